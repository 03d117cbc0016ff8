//! The listener's part of a command that waits for an element, such as `BLPOP`.

use std::future::pending;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use dynamomini_commands::args::Args;
use dynamomini_commands::command::Command;
use dynamomini_commands::message::{Body, to_args, to_blobs};
use dynamomini_commands::reply::{CommandError, CommandResult, Reply};
use dynamomini_commands::types::blocking::BlockingForm;
use dynamomini_model::types::Namespace;
use dynamomini_transport::{Identity, Permission};
use dynamomini_wire::blob;
use dynamomini_wire::blob::Blob;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::atomic_request::{prepare, send};
use crate::scope::CommandScope;

/// The number of copies of its arguments that a waiting command needs: its message, and the sequencer's.
const ARGUMENT_COPIES: usize = 2;
/// The approximate memory of one awaited key, in the lists of the listener and in the index of the sequencer.
const AWAITED_KEY_OVERHEAD: usize = 512;

/// A blocking command in flight. Its connection can end the wait.
#[derive(Debug)]
pub(crate) struct BlockingCommand {
    namespace: Namespace,
    keys: Vec<Bytes>,
    cancelled: CancellationToken,
    /// The error that replaces the null reply, if the wait has ended because of a lost grant or a lack of memory.
    denial: OnceLock<CommandError>,
}

impl BlockingCommand {
    pub(crate) fn new(namespace: Namespace, keys: Vec<Bytes>) -> Arc<Self> {
        Arc::new(Self { namespace, keys, cancelled: CancellationToken::new(), denial: OnceLock::new() })
    }

    /// Ends the wait as if it had timed out. An element that has already been popped is still returned.
    pub(crate) fn cancel(&self) {
        self.cancelled.cancel();
    }

    /// Ends the wait with an error.
    fn deny(&self, error: CommandError) {
        self.denial.get_or_init(|| error);
        self.cancel();
    }

    /// Ends the wait if the client has lost a grant for one of the keys, because the sequencer knows only the grants
    /// with which the command has started. After any other change, the client keeps its position among the waiters.
    pub(crate) fn on_grants_changed(&self, old: &Identity, new: &Identity) {
        let Identity::Client { name, grants } = new else { return };
        for key in &self.keys {
            for permission in [Permission::Get, Permission::Put, Permission::Delete] {
                let was_allowed = match old {
                    Identity::Client { grants, .. } => grants.allows(permission, &self.namespace, key),
                    Identity::Node(_) | Identity::Admin(_) => true,
                };
                if was_allowed && !grants.allows(permission, &self.namespace, key) {
                    let message = grants.denial_message(name, permission, &self.namespace);
                    return self.deny(CommandError::denied(message));
                }
            }
        }
    }

    /// Runs the command until it finds an element, its timeout passes or it is cancelled.
    pub(crate) async fn run(
        self: Arc<Self>,
        scope: CommandScope,
        command: &'static Command,
        form: BlockingForm,
        mut args: Args,
    ) -> CommandResult {
        let timeout = form.timeout(&args)?;
        if form.has_unresolved_ids(&args) {
            args = self.resolve_ids(&scope, &args).await?;
        }
        let encoded = prepare(&scope, &self.namespace, Body::Blocking(to_blobs(&args)), false).await?;
        let keys = to_blobs(form.awaited_keys(&self.keys));
        let mut memory = scope.budget.reservation();
        if let Err(error) = memory.set(ARGUMENT_COPIES * encoded.len() + AWAITED_KEY_OVERHEAD * keys.len()) {
            // The command may not wait. It still takes an element that is available, because that frees memory.
            self.deny(error);
        }
        let timer = async {
            match timeout {
                Some(timeout) => sleep(timeout.saturating_sub(scope.started.elapsed())).await,
                None => pending().await,
            }
        };
        let until = async {
            self.cancelled.run_until_cancelled(timer).await;
        };

        let server = &scope.server;
        let mut blocked = None;
        let on_blocked = || blocked = Some(server.blocked_clients.hold());
        let reply = server.local.block(
            scope.principal()?,
            &self.namespace,
            (encoded, keys),
            server.settings.timeout,
            on_blocked,
            until,
        );
        let served = reply.await.map_err(|error| match CommandError::from_write(&error) {
            error if error.is_uncertain() && !command.has_effects() => CommandError::READ_UNAVAILABLE,
            error => error,
        });
        if let Some(encoded) = served? {
            return Reply::from_encoded(encoded);
        }
        match self.denial.get() {
            Some(denial) => Err(denial.clone()),
            None => Ok(Reply::NullArray),
        }
    }

    /// Returns the arguments of an `XREAD` with the current last ID of a stream in place of each `$`.
    async fn resolve_ids(&self, scope: &CommandScope, args: &[Bytes]) -> Result<Args, CommandError> {
        let encoded = send(scope, &self.namespace, Body::ResolveIds(to_blobs(args)), false, false).await?;
        match blob::decode::<Result<Vec<Blob>, String>>(&encoded) {
            Ok(resolved) => resolved.map(to_args).map_err(CommandError::verbatim),
            // A sequencer that does not know the request replies with an error in RESP.
            Err(_) => Err(Reply::from_encoded(encoded).err().unwrap_or(CommandError::MALFORMED_REPLY)),
        }
    }
}
