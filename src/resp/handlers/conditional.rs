//! Writes that apply only if their key is unchanged since it was read, and the retries of the commands that use them.

use std::time::Duration;

use bytes::Bytes;
use dynamomini_commands::reply::{CommandError, Reply};
use dynamomini_commands::types::dump;
use dynamomini_commands::update::KeyState;
use dynamomini_common::env::Backoff;
use dynamomini_wire::command::Watch;
use tokio::time::sleep;

use crate::limits;
use crate::scope::CommandScope;

/// The bounds of the delay before another attempt.
const BACKOFF_MIN: Duration = Duration::from_millis(1);
const BACKOFF_MAX: Duration = Duration::from_millis(20);

/// The attempts of a command that starts over when another client has changed its keys.
pub(super) struct Attempts {
    count: usize,
    backoff: Backoff,
}

impl Attempts {
    pub(super) fn new() -> Self {
        Self { count: 0, backoff: Backoff::new(BACKOFF_MIN, BACKOFF_MAX) }
    }

    /// Waits for the next attempt. Returns false if there is none.
    pub(super) async fn next(&mut self, scope: &CommandScope) -> bool {
        if self.count == limits::REDIS_CONDITIONAL_ATTEMPTS_MAX {
            return false;
        }
        if self.count > 0 {
            let delay = self.backoff.next(&mut scope.server.env.rng("redis"));
            sleep(delay).await;
        }
        self.count += 1;
        true
    }

    /// Returns the error after the last attempt.
    pub(super) fn exhausted(consequence: &str) -> CommandError {
        let attempts = limits::REDIS_CONDITIONAL_ATTEMPTS_MAX;
        CommandError::unavailable(format!(
            "other clients changed the keys during each of {attempts} attempts, so {consequence}"
        ))
    }
}

/// Gives a key a new state, or deletes it if that has no value. Returns false, and writes nothing, if the key has changed.
pub(super) async fn replace_if_unchanged(
    scope: &CommandScope,
    key: &Bytes,
    state: &KeyState,
    watch: Watch,
) -> Result<bool, CommandError> {
    let args = match &state.value {
        None => vec!["del".into(), key.clone()],
        Some(value) => {
            let expires_at = state.expires_at.unwrap_or(0).to_string().into();
            let payload = dump::native_payload(value);
            vec!["restore".into(), key.clone(), expires_at, payload, "replace".into(), "absttl".into()]
        }
    };
    let Some(mut outputs) = scope.transact(key, &[args], Some(watch)).await? else { return Ok(false) };
    match outputs.pop().ok_or(CommandError::MALFORMED_REPLY)?.reply {
        Reply::Error(error) => Err(error),
        _ => Ok(true),
    }
}
