//! Keeps the commands of a rejected transaction from running.
//!
//! Client libraries send `MULTI`, the commands and `EXEC` before they read a response, and take an error from `EXEC` to
//! mean that nothing was applied. Rejecting `MULTI` alone would therefore run the commands and report that they failed.

use bytes::Bytes;

use crate::resp::args::is;
use crate::resp::reply::{CommandError, Reply};
use crate::resp::unsupported;

/// Tracks whether a connection is between a rejected `MULTI` and the command that ends the transaction.
#[derive(Debug, Default)]
pub(super) struct TransactionGuard {
    open: bool,
}

impl TransactionGuard {
    /// Returns the response to a command that must not run, or `None` if the command may run.
    pub(super) fn intercept(&mut self, command: &[Bytes]) -> Option<Reply> {
        let (name, args) = command.split_first()?;
        if !self.open {
            self.open = is(name, "multi");
            return self.open.then(|| Reply::Error(unsupported::error(name)));
        }

        // As in Redis, `EXEC` ends a transaction whatever its arguments are, `DISCARD` and `RESET` do so only when they
        // are well-formed, and `QUIT` is never part of a transaction.
        if is(name, "exec") {
            self.open = false;
            let reason = unsupported::reason_for(name).unwrap_or_default();
            Some(Reply::Error(CommandError(format!("EXECABORT Transaction discarded because of: {reason}").into())))
        } else if is(name, "discard") && args.is_empty() {
            self.open = false;
            Some(Reply::OK)
        } else if is(name, "reset") && args.is_empty() {
            self.open = false;
            None
        } else if is(name, "quit") {
            None
        } else {
            Some(Reply::Error(CommandError::from_static(
                "ERR command not executed because it follows a rejected MULTI: send DISCARD to end the transaction",
            )))
        }
    }
}
