//! The command interpreter, and scripts that run on this node.

use std::sync::Arc;

use bytes::Bytes;
use dynamomini_membership::members::peers::CallOptions;
use dynamomini_wire::command::{Inputs, Interpreter};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc::{Reply, Request};
use dynamomini_wire::script::ScriptRequest;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use rand::Rng;
use tokio::time::Instant;

use crate::limits;
use crate::local::LocalClient;

impl LocalClient {
    /// Registers the interpreter that evaluates read-modify-write commands, such as Redis's `INCR`. Only the first call
    /// has an effect.
    pub fn set_interpreter(&self, interpreter: Arc<dyn Interpreter>) {
        self.core().coordinator.interpreter.get_or_init(|| interpreter);
    }

    /// Runs a job that compiles or evaluates scripts, outside the network threads. The job must have no side effects.
    ///
    /// # Errors
    /// Fails if the deadline passes while the node is still running its maximum number of scripts.
    pub async fn run_scripts<T: Send + 'static>(
        &self,
        deadline: Instant,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ServeError> {
        self.core().coordinator.run_scripts(deadline, job).await
    }

    /// Runs a script that does not access any key, and returns its reply. The script runs on this node.
    ///
    /// # Errors
    /// Fails in the same case as [`LocalClient::run_scripts`].
    pub async fn execute_without_key(&self, command: Bytes, deadline: Instant) -> Result<Bytes, ServeError> {
        let (interpreter, env) = (self.interpreter()?.clone(), &self.core().env);
        let (now_ms, seed) = (env.wall_ms(), env.rng("command").next_u64());
        let run = move || {
            interpreter
                .interpret(Inputs {
                    command: &command,
                    current: None,
                    has_siblings: false,
                    now_ms,
                    ttl_start_ms: now_ms,
                    seed,
                    default_expiry: None,
                })
                .reply
        };
        self.run_scripts(deadline, run).await
    }

    fn interpreter(&self) -> Result<&Arc<dyn Interpreter>, ServeError> {
        let interpreter = self.core().coordinator.interpreter.get();
        interpreter.ok_or_else(|| ServeError::Unavailable("the node cannot run commands".into()))
    }

    /// Sends a request to the script cache of every other responsive member. Returns the first script source that a
    /// member sends back, or `None` if no member sends a source.
    pub async fn send_to_script_caches(&self, request: ScriptRequest) -> Option<Bytes> {
        let (core, view) = (self.core(), self.view());
        let options = CallOptions::internal(limits::SCRIPT_PEER_TIMEOUT);
        let peers = view.members().keys().filter(|node| **node != core.id && self.is_up(**node));
        let mut calls: FuturesUnordered<_> =
            peers.map(|node| core.peers.request(*node, Request::Script(request.clone()), options)).collect();
        while let Some(response) = calls.next().await {
            match response {
                Ok(Reply::Script(Some(source))) => return Some(source.0),
                Ok(_) => {}
                Err(error) => tracing::debug!(%error, "failed to reach the script cache of a member"),
            }
        }
        None
    }
}
