//! Obtains the scripts that another node has replaced with their IDs in the commands of a request.

use bytes::Bytes;
use dynamomini_common::coverage::Branch;
use dynamomini_common::{coverage, limits};
use dynamomini_membership::members::peers::CallOptions;
use dynamomini_model::types::NodeId;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc::{Reply, Request};
use dynamomini_wire::script::{ScriptId, ScriptRequest};

use crate::core::Core;

/// Checks whether a request needs [`pin_scripts`] before it can be served.
pub(crate) fn is_abbreviated(core: &Core, request: &Request) -> bool {
    let Some(interpreter) = core.coordinator.interpreter.get() else { return false };
    let has_omitted = |command: &Blob| !interpreter.omitted_scripts(&command.0).is_empty();
    match request {
        Request::Submit(submission) => submission.commands().any(|command| has_omitted(&command.encoded)),
        Request::Bundle(bundle) => {
            bundle.transactions.iter().filter_map(|(transaction, _)| transaction.commands()).any(has_omitted)
        }
        _ => false,
    }
}

/// Pins the omitted scripts of a request, and returns the size of those that had to be fetched from the sender.
pub(crate) async fn pin_scripts(
    core: &Core,
    request: &mut Request,
    sender: NodeId,
    options: CallOptions,
) -> Result<usize, ServeError> {
    let Some(interpreter) = core.coordinator.interpreter.get() else { return Ok(0) };
    let commands: Vec<&mut Blob> = match request {
        Request::Submit(submission) => submission.commands_mut().map(|command| &mut command.encoded).collect(),
        Request::Bundle(bundle) => {
            bundle.transactions.iter_mut().filter_map(|(transaction, _)| transaction.commands_mut()).collect()
        }
        _ => Vec::new(),
    };

    let mut source_bytes = 0;
    for command in commands {
        let mut sources = Vec::new();
        for id in interpreter.omitted_scripts(&command.0) {
            let source = match interpreter.serve_script(ScriptRequest::Fetch(id)) {
                Some(source) => source,
                None => {
                    coverage::reached(Branch::OmittedScriptFetched);
                    let source = fetch(core, id, sender, options).await?;
                    interpreter.serve_script(ScriptRequest::Store(Blob(source.clone())));
                    source_bytes += source.len();
                    source
                }
            };
            if source_bytes > limits::FRAME_MAX {
                let limit = limits::FRAME_MAX;
                return Err(ServeError::Invalid(format!("the scripts of the request exceed {limit} bytes")));
            }
            sources.push((id, source));
        }
        if !sources.is_empty() {
            *command = Blob(interpreter.pin_scripts(&command.0, &sources));
        }
    }
    Ok(source_bytes)
}

/// Fetches a script from the sender of a request.
async fn fetch(core: &Core, id: ScriptId, sender: NodeId, options: CallOptions) -> Result<Bytes, ServeError> {
    let reason = match core.peers.request(sender, Request::Script(ScriptRequest::Fetch(id)), options).await {
        Ok(Reply::Script(Some(source))) => return Ok(source.0),
        Ok(reply) => reply.error().map_or_else(|| "it is no longer cached".to_owned(), ToString::to_string),
        Err(error) => error.to_string(),
    };
    Err(ServeError::Unavailable(format!("failed to fetch a script from the sender of the request: {reason}").into()))
}
