//! Runs the commands of a transaction. A script that is sent alone is a transaction of one command.
//!
//! In an ordinary namespace, the command with a second key gets `CROSSSLOT` instead of `QUEUED`, and `EXEC` fails.
//! `MGET`, `MSET`, `DEL`, `UNLINK`, `EXISTS` and `TOUCH` count as one command for each key. Other commands on several
//! keys or on the whole database are rejected. A script must declare the key that the other commands use.

use dynamomini_collections::ValueKind;
use dynamomini_wire::blob::Blob;

use crate::args::Args;
use crate::command::{Command, Flag, KeyAccess, Run};
use crate::envelope::TransactionReply;
use crate::executor::Executor;
use crate::reply::{CommandError, ErrorKind, Reply};
use crate::script_host::ScriptRunner;
use crate::storage::Storage;
use crate::{envelope, limits, table};

/// Runs commands in order. As in Redis, the other commands run even if one fails. A missing grant or an exceeded limit
/// aborts the transaction, which then changes nothing. `scripts` is needed only if a command is a script.
pub(super) fn run<S: Storage>(
    executor: &mut Executor<S>,
    commands: &[Args],
    resp3: bool,
    scripts: Option<&mut ScriptRunner>,
) -> TransactionReply {
    let savepoint = executor.storage.savepoint();
    match run_until_abort(executor, &savepoint, commands, resp3, scripts) {
        Ok(replies) => TransactionReply::Committed(replies),
        Err(error) => {
            executor.storage.roll_back(&savepoint);
            TransactionReply::Aborted(error.text.into_owned())
        }
    }
}

fn run_until_abort<S: Storage>(
    executor: &mut Executor<S>,
    savepoint: &S::Savepoint,
    commands: &[Args],
    resp3: bool,
    mut scripts: Option<&mut ScriptRunner>,
) -> Result<Vec<Blob>, CommandError> {
    let mut replies = Vec::with_capacity(commands.len());
    let mut work = 0;
    let mut reply_bytes = 0;

    for (index, args) in commands.iter().enumerate() {
        let command = table::find_forwarded(args)?;
        work += work_of(command, &executor.storage) as u64;
        if work > limits::REDIS_TRANSACTION_WORK_MAX {
            return Err(CommandError::err(format!(
                "the transaction would process more than {} bytes, because each command processes the whole value; \
                 give each command more members, or split the transaction",
                limits::REDIS_TRANSACTION_WORK_MAX
            )));
        }

        let result = match (command.run, &mut scripts) {
            (Run::Script(kind), Some(runner)) => runner.run(executor, index, kind, args)?,
            _ => match executor.run(command, args) {
                Err(denial) if denial.kind == ErrorKind::Denied => return Err(denial),
                result => result,
            },
        };
        executor.storage.release_after(savepoint);

        let reply = Reply::from(result);
        reply_bytes += reply.size();
        // If the storage has failed, the sequencer replaces this error with the reason.
        if reply_bytes > limits::REDIS_TRANSACTION_REPLY_MAX
            || !executor.storage.reserve(reply_bytes)
            || executor.storage.has_failed()
        {
            return Err(envelope::replies_too_large());
        }
        replies.push(Blob(reply.encode(resp3)));
    }
    Ok(replies)
}

/// Returns an upper bound on the bytes of the only key that a command scans or copies. A draft limits the work itself.
pub(super) fn work_of(command: &Command, storage: &impl Storage) -> usize {
    let Some(value) = storage.only_value() else { return 0 };
    let scans =
        value.kind() != ValueKind::String || command.access == KeyAccess::Write || command.has(Flag::ScansString);
    if scans { value.stored().len() } else { 0 }
}
