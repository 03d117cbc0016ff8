//! Runs a series: consecutive commands of one pipeline on one key, which share a proposal.
//!
//! Unlike a transaction, a series promises the client nothing as a whole. Each command succeeds or fails as it would
//! alone, and a limit ends the series early instead of aborting it. The listener sends the remaining commands again.
//! The limits are low enough for a series to run on a network thread.

use dynamomini_wire::blob;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::command::{Effect, Inputs};

use crate::args::Args;
use crate::envelope::{Caller, SeriesOutput, SeriesReply};
use crate::executor::Executor;
use crate::reply::{CommandError, Reply};
use crate::storage::{OneKey, Storage};
use crate::table::UNSUPPORTED;
use crate::transaction::work_of;
use crate::{limits, table};

/// Runs as many of the commands as the limits allow. An error means that no command has had an effect.
pub(super) fn run(caller: Caller, commands: &[Args], inputs: Inputs<'_>) -> Result<Effect, CommandError> {
    let first = commands.first().ok_or(UNSUPPORTED)?;
    let key = table::find_forwarded(first)?.keys_of(first).next().cloned();
    let mut executor = Executor::new(OneKey::of_inputs(key, inputs, caller)?, inputs.into());
    let mut outputs = Vec::new();
    let mut is_overwrite = false;
    let mut work = 0;
    let mut reply_bytes = 0;

    for args in commands.iter().take(limits::REDIS_IN_FLIGHT_MAX) {
        let command = table::find_forwarded(args)?;
        work += work_of(command, &executor.storage);
        if work > limits::REDIS_SERIES_WORK_MAX {
            break;
        }

        let savepoint = executor.storage.savepoint();
        let key_existed = executor.storage.only_value().is_some();
        let reply = Reply::from(executor.run(command, args));
        reply_bytes += reply.size();
        if reply_bytes > limits::REDIS_SERIES_REPLY_MAX {
            executor.storage.roll_back(&savepoint);
            break;
        }
        is_overwrite |= command.is_overwrite(args) && !matches!(reply, Reply::Error(_));
        outputs.push(SeriesOutput { reply: Blob(reply.encode(caller.resp3)), key_existed });
    }

    let reply = blob::encode(&SeriesReply::Outputs(outputs)).0;
    Ok(Effect { change: executor.storage.finish(), reply, is_overwrite })
}

#[cfg(test)]
mod tests {
    use dynamomini_wire::command::{Expiry, Interpreter, KeyChange, LiveValue};

    use super::*;
    use crate::envelope;
    use crate::tests::interpreter;

    const ADMIN: Caller = Caller { resp3: false, may_put: true, may_delete: true };

    /// Runs a series on a string of this length. Returns the effect, and the replies on one line.
    fn series(caller: Caller, lines: &[&str], length: usize) -> (Effect, String) {
        let split = |line: &&str| line.split(' ').map(|argument| argument.to_owned().into()).collect();
        let commands: Vec<Args> = lines.iter().map(split).collect();
        let command = &envelope::encode_series(caller, &commands.iter().collect::<Vec<_>>());
        assert!(!envelope::is_expensive(command));
        let current = LiveValue { value: "1".repeat(length).into(), expires_at: None };
        let inputs = Inputs {
            command,
            current: Some(&current),
            has_siblings: false,
            now_ms: 1,
            ttl_start_ms: 1,
            seed: 0,
            default_expiry: None,
        };
        let effect = interpreter().interpret(inputs);

        let outputs = envelope::decode_series_reply(&effect.reply).unwrap();
        let replies: Vec<_> = outputs.iter().map(|output| String::from_utf8_lossy(&output.reply)).collect();
        (effect, replies.concat().trim_end().replace("\r\n", " "))
    }

    #[test]
    fn denied_command_fails_alone() {
        let (effect, replies) = series(Caller { may_delete: false, ..ADMIN }, &["incr k", "del k", "incr k"], 1);
        assert_eq!(replies, ":2 -NOPERM delete :3");
        assert_eq!(effect.change, KeyChange::Put { value: "3".into(), expiry: Expiry::Never });
        assert!(!effect.is_overwrite);
    }

    #[test]
    fn any_overwrite_makes_an_overwrite() {
        assert!(series(ADMIN, &["incr k", "set k 5", "incr k"], 1).0.is_overwrite);
    }

    #[test]
    fn large_reply_ends_the_series_before_its_command() {
        let (effect, replies) = series(ADMIN, &["persist k", "getdel k", "set k 1"], limits::REDIS_SERIES_REPLY_MAX);
        assert_eq!(replies, ":0");
        assert!(effect.change == KeyChange::Keep && !effect.is_overwrite);
    }

    #[test]
    fn work_is_limited() {
        let (_, replies) = series(ADMIN, &["persist k"; 100], limits::REDIS_SERIES_WORK_MAX / 8);
        assert_eq!(replies, [":0"; 8].join(" "));
    }

    #[test]
    fn rejected_series_has_no_outputs() {
        assert!(envelope::decode_series_reply(&Reply::Error(UNSUPPORTED).encode(false)).unwrap().is_empty());
    }
}
