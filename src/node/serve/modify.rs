//! Takes the increments and expiry changes of a native client to the executor of Redis commands.

use std::time::Duration;

use dynamomini_coordinator::scope::{OwnedScope, Respond};
use dynamomini_coordinator::{check_not_recreated, check_owners_are_upgraded, consensus, keyspace};
use dynamomini_wire::atomic::{Output, Transaction};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::command::CommandRequest;
use dynamomini_wire::consensus::{Applied, Attempt, Forwarded};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::modify::{Modified, ModifyRequest};

use crate::serve::Serve;

impl Serve {
    /// Starts a request. `respond` receives one outcome for each modification, in order.
    pub(super) fn modify(&self, request: ModifyRequest, scope: OwnedScope, respond: impl Respond<Vec<Modified>>) {
        let core = &self.0;
        let command = match self.encode_modifications(&request, &scope) {
            Ok(command) => command,
            Err(error) => return respond(Err(error), &scope),
        };
        let ModifyRequest { namespace, key, modifications, w, is_atomic, id, attempt, age_ms } = request;
        let id = id.without_retry_flag();
        core.meters.puts.count(modifications.len());

        if is_atomic {
            let transaction = Transaction::Once { encoded: command, id, is_retry: attempt > 0 };
            let outcome =
                core.atomic.submit_for(scope.trace.0, &namespace, transaction, scope.deadline, Duration::ZERO);
            return core.env.spawn("modify", async move {
                let reply =
                    outcome.await.map(|output| if let Output::Reply(reply) = output { Some(reply) } else { None });
                respond(reply.and_then(decode), &scope);
            });
        }

        let mut submission = match consensus::command(core, CommandRequest { namespace, key, command, watch: None, w })
        {
            Ok(submission) => submission,
            Err(error) => return respond(Err(error), &scope),
        };
        // The owners treat the client like a node that has forwarded a command, and that may repeat it elsewhere.
        let attempt = Attempt { id, number: attempt };
        submission.forwarded = Some(Box::new(Forwarded { attempt, age_ms: 0, more: Vec::new() }));
        submission.age_ms = age_ms;
        let respond = move |applied: Result<Applied, ServeError>, scope: &OwnedScope| {
            let reply = applied.and_then(|applied| match applied {
                Applied::Replies { mut replies, .. } => replies.pop().transpose(),
                _ => Ok(None),
            });
            respond(reply.and_then(decode), scope);
        };
        consensus::run(&core.coordinator, submission, consensus::Submitter::Local, scope, respond);
    }

    /// Checks that a request can run, and returns its command.
    fn encode_modifications(&self, request: &ModifyRequest, scope: &OwnedScope) -> Result<Blob, ServeError> {
        let core = &self.0;
        let view = core.view();
        let namespace = &request.namespace;
        request.validate()?;
        keyspace(&view, namespace)?;
        check_not_recreated(core, &view, namespace, scope.borrow())?;
        check_owners_are_upgraded(core, &view, namespace, &request.key)?;
        let is_atomic = core.atomic.serves(&view, namespace);
        if is_atomic != request.is_atomic {
            return Err(ServeError::other_namespace_kind(is_atomic));
        }

        let interpreter = core.coordinator.interpreter.get();
        let interpreter =
            interpreter.ok_or_else(|| ServeError::Unavailable("this node cannot run commands yet".into()))?;
        Ok(interpreter.encode_modifications(&request.key, &request.modifications))
    }
}

/// Decodes the reply of the interpreter, or fails if the result had another type.
fn decode(reply: Option<Blob>) -> Result<Vec<Modified>, ServeError> {
    let reply = reply.ok_or_else(|| ServeError::Internal("a command returned an unexpected result type".to_owned()))?;
    // An owner with 0.5.0 that has only just connected rejects the command without changing the key.
    Modified::decode_all(&reply).ok_or_else(|| ServeError::old_release("an owner of the key"))
}
