//! The entry point for the node that has the keys: decodes an envelope, runs it on the right storage, and encodes the
//! reply.

use std::sync::Arc;

use bytes::Bytes;
use dynamomini_model::permission::Permission;
use dynamomini_wire::blob;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::command::{Effect, Inputs, Interpreter, KeyChange, TransactionInputs};
use dynamomini_wire::modify::Modification;
use dynamomini_wire::script::{ScriptId, ScriptRequest};

use crate::abbreviation::Expansion;
use crate::access::Access;
use crate::args::Args;
use crate::command::{Flag, KeyAccess};
use crate::envelope::{Caller, Payload, ScriptedTransaction, TransactionReply};
use crate::executor::Executor;
use crate::message::{Body, Message, to_args, to_blobs};
use crate::reply::{CommandError, Reply};
use crate::script::ScriptRuntime;
use crate::script_host::ScriptRunner;
use crate::storage::{AllKeys, OneKey, Storage};
use crate::table::UNSUPPORTED;
use crate::types::streams;
use crate::update::UpdateContext;
use crate::{abbreviation, envelope, limits, modify, series, table, transaction};

/// The [`Interpreter`] for Redis commands.
pub struct CommandInterpreter {
    runtime: Arc<dyn ScriptRuntime>,
}

impl CommandInterpreter {
    pub fn new(runtime: Arc<dyn ScriptRuntime>) -> Self {
        Self { runtime }
    }
}

impl Interpreter for CommandInterpreter {
    fn interpret(&self, inputs: Inputs<'_>) -> Effect {
        if let Some((key, modifications)) = envelope::decode_modifications(inputs.command) {
            return modify::run_on_key(&key.0, &modifications, inputs);
        }
        let expansion = Expansion::of(inputs.command, &*self.runtime);
        let encoded = expansion.as_ref().map_or(inputs.command, |expansion| &expansion.encoded);
        let Some((caller, payload)) = envelope::decode(encoded) else { return rejection(UNSUPPORTED) };
        match payload {
            Payload::Command(args) => run_on_key(caller, &args, inputs).unwrap_or_else(rejection),
            Payload::Series(commands) => series::run(caller, &commands, inputs).unwrap_or_else(rejection),
            Payload::Transaction(commands) => {
                // The first command determines the key. The list is empty if the client has only watched the key.
                let mut key = None;
                let mut is_overwrite = false;
                if let Some(args) = commands.first()
                    && let Ok(command) = table::find_forwarded(args)
                {
                    key = command.keys_of(args).next().cloned();
                    is_overwrite = command.is_overwrite(args);
                }
                let (change, outcome) = transact_on_key(caller, key, &commands, inputs, None);
                Effect { change, reply: blob::encode(&outcome).0, is_overwrite }
            }
            Payload::Scripted(ScriptedTransaction { key, channels, commands }) => {
                let key = key.map(|key| key.0);
                let commands = abbreviation::to_commands(commands, expansion.as_ref());
                let mut runner = ScriptRunner::new(self.runtime.clone(), caller.resp3, channels);
                let (change, outcome) = transact_on_key(caller, key, &commands, inputs, Some(&mut runner));
                Effect { change, reply: blob::encode(&runner.finish(outcome)).0, is_overwrite: false }
            }
        }
    }

    fn transact(&self, inputs: TransactionInputs<'_>) -> Option<Bytes> {
        let TransactionInputs { commands, store, now_ms, ttl_start_ms, seed, default_expiry, has_blocked } = inputs;
        let context = UpdateContext { now_ms, ttl_start_ms, seed, default_expiry };
        if let Some((key, modifications)) = envelope::decode_modifications(commands) {
            let mut executor = Executor::new(AllKeys::new(store, Access::default()), context);
            return Some(modify::run_on_draft(&mut executor, &key.0, &modifications));
        }
        let expansion = Expansion::of(commands, &*self.runtime);
        let encoded = expansion.as_ref().map_or(commands, |expansion| &expansion.encoded);
        let Some(Message { resp3, access, body }) = envelope::decode_atomic(encoded) else {
            return Some(Reply::Error(UNSUPPORTED).encode(false));
        };
        let mut executor = Executor::new(AllKeys::new(store, access), context);
        executor.has_blocked = has_blocked;
        executor.storage.is_single_command = matches!(body, Body::Command(_));

        match body {
            Body::Command(args) => Some(run_on_draft(&mut executor, &to_args(args)).encode(resp3)),
            Body::Blocking(args) => match run_on_draft(&mut executor, &to_args(args)) {
                Reply::Null | Reply::NullArray => None,
                reply => Some(reply.encode(resp3)),
            },
            Body::Transaction { commands, watched, channels } => {
                let mut reply = None;
                if !has_changed(&executor.storage, &watched) {
                    let commands = abbreviation::to_commands(commands, expansion.as_ref());
                    let mut runner = ScriptRunner::new(self.runtime.clone(), resp3, channels);
                    let outcome = transaction::run(&mut executor, &commands, resp3, Some(&mut runner));
                    reply = Some(runner.finish(outcome));
                }
                Some(blob::encode(&reply).0)
            }
            Body::ResolveIds(args) => {
                let args = to_args(args);
                let resolved = table::find_forwarded(&args).and_then(|_| streams::read::resolve_ids(&executor, &args));
                Some(blob::encode(&resolved.map(|args| to_blobs(&args)).map_err(|error| error.text)).0)
            }
            Body::Watch(keys) => Some(blob::encode(&versions(&executor, &keys).map_err(|error| error.text)).0),
        }
    }

    fn encode_modifications(&self, key: &Blob, modifications: &[Modification]) -> Blob {
        envelope::encode_modifications(key, modifications)
    }

    fn wait_condition(&self, command: &Bytes) -> Option<Bytes> {
        let Message { body: Body::Blocking(args), .. } = envelope::decode_atomic(command)? else { return None };
        streams::read::wait_condition(&to_args(args))
    }

    fn is_expensive(&self, command: &[u8]) -> bool {
        envelope::is_expensive(command)
    }

    fn needs_value(&self, command: &[u8]) -> bool {
        // Some of the reads that need only a header report the size of the value.
        let command = envelope::command_name(command).and_then(table::find);
        !command.is_some_and(|command| command.has(Flag::HeaderOnly) && command.access == KeyAccess::Write)
    }

    fn serve_script(&self, request: ScriptRequest) -> Option<Bytes> {
        self.runtime.serve_cache(request)
    }

    fn omitted_scripts(&self, command: &Bytes) -> Vec<ScriptId> {
        abbreviation::omitted_scripts(command)
    }

    fn pin_scripts(&self, command: &Bytes, sources: &[(ScriptId, Bytes)]) -> Bytes {
        let pins = sources.iter().map(|(id, source)| self.runtime.pin(*id, source));
        abbreviation::with_pins(command.clone(), pins.collect())
    }
}

/// Returns the effect of a command that could not start.
fn rejection(error: CommandError) -> Effect {
    Effect { change: KeyChange::Keep, reply: Reply::Error(error).encode(false), is_overwrite: false }
}

fn run_on_key(caller: Caller, args: &[Bytes], inputs: Inputs<'_>) -> Result<Effect, CommandError> {
    let command = table::find_forwarded(args)?;
    let storage = OneKey::of_inputs(command.keys_of(args).next().cloned(), inputs, caller)?;
    let mut executor = Executor::new(storage, inputs.into());
    let reply = Reply::from(executor.run(command, args)).encode(caller.resp3);
    Ok(Effect { change: executor.storage.finish(), reply, is_overwrite: command.is_overwrite(args) })
}

fn transact_on_key(
    caller: Caller,
    key: Option<Bytes>,
    commands: &[Args],
    inputs: Inputs<'_>,
    scripts: Option<&mut ScriptRunner>,
) -> (KeyChange, TransactionReply) {
    let mut executor = match OneKey::of_inputs(key, inputs, caller) {
        Ok(storage) => Executor::new(storage, inputs.into()),
        Err(error) => return (KeyChange::Keep, TransactionReply::Aborted(error.text.into_owned())),
    };
    let outcome = transaction::run(&mut executor, commands, caller.resp3, scripts);
    (executor.storage.finish(), outcome)
}

fn run_on_draft(executor: &mut Executor<AllKeys>, args: &[Bytes]) -> Reply {
    let savepoint = executor.storage.savepoint();
    let reply = Reply::from(table::find_forwarded(args).and_then(|command| executor.run(command, args)));
    let size = reply.size();
    // If the storage has failed, the sequencer replaces this error with the reason.
    if size > limits::REDIS_TRANSACTION_REPLY_MAX || !executor.storage.reserve(size) {
        executor.storage.roll_back(&savepoint);
        return Reply::Error(envelope::replies_too_large());
    }
    reply
}

/// Returns the versions of keys for `WATCH`.
fn versions(executor: &Executor<AllKeys>, keys: &[Blob]) -> Result<Vec<u64>, CommandError> {
    let mut versions = Vec::with_capacity(keys.len());
    for key in keys {
        executor.check(key, Permission::Get)?;
        versions.push(executor.storage.version(key));
    }
    Ok(versions)
}

/// Checks whether a watched key is known to have another version. Every key is looked up, and a miss lets the commands
/// run, so that all keys of the transaction are loaded together.
fn has_changed(storage: &AllKeys, watched: &[(Blob, u64)]) -> bool {
    let misses = storage.misses();
    let changed = watched.iter().filter(|(key, version)| storage.version(key) != *version).count();
    changed > 0 && storage.misses() == misses
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use dynamomini_wire::command::{Expiry, LiveValue};

    use super::*;
    use crate::tests::interpreter;

    const NOW_MS: u64 = 1_000_000;
    const ADMIN: Caller = Caller { resp3: false, may_put: true, may_delete: true };

    fn interpret(inputs: Inputs<'_>) -> Effect {
        interpreter().interpret(inputs)
    }

    fn encode(caller: Caller, line: &str) -> Bytes {
        let args: Vec<Bytes> = line.split(' ').map(|argument| argument.to_owned().into()).collect();
        envelope::encode(caller, &args).unwrap()
    }

    fn effect(caller: Caller, line: &str, current: Option<&LiveValue>) -> Effect {
        interpret(Inputs {
            command: &encode(caller, line),
            current,
            now_ms: NOW_MS,
            ttl_start_ms: NOW_MS,
            has_siblings: false,
            seed: 0,
            default_expiry: None,
        })
    }

    /// Runs a command on a key that does not exist, and returns the value that the command stores.
    fn created_by(line: &str) -> LiveValue {
        let KeyChange::Put { value, .. } = effect(ADMIN, line, None).change else { panic!("{line} wrote nothing") };
        LiveValue { value, expires_at: None }
    }

    fn put(value: &'static str, expiry: Expiry, reply: &'static str) -> Effect {
        Effect { change: KeyChange::Put { value: value.into(), expiry }, reply: reply.into(), is_overwrite: false }
    }

    fn keep(reply: &'static str) -> Effect {
        Effect { change: KeyChange::Keep, reply: reply.into(), is_overwrite: false }
    }

    #[test]
    fn expiry_follows_the_inputs() {
        let entry = LiveValue { value: "1".into(), expires_at: Some(NOW_MS + 5) };
        assert_eq!(effect(ADMIN, "incr k", None), put("1", Expiry::Never, ":1\r\n"));
        assert_eq!(effect(ADMIN, "incr k", Some(&entry)), put("2", Expiry::At(NOW_MS + 5), ":2\r\n"));
        assert_eq!(effect(ADMIN, "expire k 2", Some(&entry)), put("1", Expiry::At(NOW_MS + 2_000), ":1\r\n"));
        assert_eq!(effect(ADMIN, "persist k", Some(&entry)), put("1", Expiry::Never, ":1\r\n"));
        assert_eq!(effect(ADMIN, "pexpireat k 1000000", Some(&entry)).change, KeyChange::Delete);
    }

    #[test]
    fn required_grant_depends_on_the_effect() {
        let list = created_by("rpush k a b");
        let no_delete = Caller { may_delete: false, ..ADMIN };
        assert_eq!(effect(no_delete, "lpop k", Some(&list)).reply, "$1\r\na\r\n");
        assert_eq!(effect(no_delete, "lpop k 2", Some(&list)), keep("-NOPERM delete\r\n"));
        assert_eq!(effect(no_delete, "del k", None), Effect { is_overwrite: true, ..keep(":0\r\n") });

        let no_put = Caller { may_put: false, ..ADMIN };
        assert_eq!(effect(no_put, "lpop k", Some(&list)), keep("-NOPERM put\r\n"));
        assert_eq!(effect(no_put, "lpop k 2", Some(&list)).change, KeyChange::Delete);
    }

    #[test]
    fn only_blind_writes_are_overwrites() {
        let is_overwrite = |line: &&str| effect(ADMIN, line, None).is_overwrite;
        assert!(["DEL k", "set k nx", "set k v ex 5", "setex k 5 v"].iter().all(is_overwrite));
        assert!(!["getdel k", "getset k v", "set k v NX", "set k v keepttl", "expire k 0"].iter().any(is_overwrite));
    }

    #[test]
    fn deletes_need_no_value() {
        let needs_value = |line: &&str| interpreter().needs_value(&encode(ADMIN, line));
        assert!(!["del k", "UNLINK k", "setnx k v"].iter().any(needs_value));
        assert!(["getdel k", "expire k 1", "strlen k", "nope k"].iter().all(needs_value));
    }

    #[test]
    fn oversized_value_is_rejected() {
        let effect = effect(ADMIN, &format!("getset k {}", "x".repeat(limits::VALUE_MAX + 1)), None);
        assert!(effect.change == KeyChange::Keep && effect.reply.starts_with(b"-ERR the value has"));
    }

    #[test]
    fn spop_depends_only_on_the_seed() {
        let (set, command) = (created_by("sadd k a b c d"), encode(ADMIN, "spop k"));
        let pop = |seed| {
            interpret(Inputs {
                command: &command,
                current: Some(&set),
                now_ms: NOW_MS,
                ttl_start_ms: NOW_MS,
                has_siblings: false,
                seed,
                default_expiry: None,
            })
        };
        assert!((0..64).all(|seed| pop(seed) == pop(seed)));
        assert_eq!((0..64).map(|seed| pop(seed).reply).collect::<BTreeSet<_>>().len(), 4);
    }

    /// Runs a transaction. Returns its change to the key, and its error message if it was aborted.
    fn transaction(caller: Caller, lines: &[&str], current: Option<&LiveValue>) -> (KeyChange, Option<String>) {
        let split = |line: &&str| line.split(' ').map(|argument| argument.to_owned().into()).collect();
        let command = &envelope::encode_transaction(caller, &lines.iter().map(split).collect::<Vec<Args>>()).unwrap();
        let effect = interpret(Inputs {
            command,
            current,
            now_ms: NOW_MS,
            ttl_start_ms: NOW_MS,
            has_siblings: false,
            seed: 0,
            default_expiry: None,
        });
        match dynamomini_wire::blob::decode(&effect.reply).unwrap() {
            TransactionReply::Committed(_) => (effect.change, None),
            TransactionReply::Aborted(error) => (effect.change, Some(error)),
        }
    }

    #[test]
    fn denied_command_aborts_transaction() {
        let no_delete = Caller { may_delete: false, ..ADMIN };
        let outcome = transaction(no_delete, &["set k 1", "del k", "set k 2"], None);
        assert_eq!(outcome, (KeyChange::Keep, Some("NOPERM delete".to_owned())));
    }

    #[test]
    fn exceeded_limit_aborts_transaction() {
        let list = created_by(&format!("rpush k {}", "x".repeat(limits::VALUE_MAX / 2)));
        for (command, count, expected) in [("lindex k 0", 8, "the replies"), ("llen k", 512, "would process")] {
            let lines = [vec!["rpush k a"], vec![command; count]].concat();
            let (change, error) = transaction(ADMIN, &lines, Some(&list));
            assert!(change == KeyChange::Keep && error.unwrap().contains(expected), "{command}");
            assert_eq!(transaction(ADMIN, &lines[..count - 1], Some(&list)).1, None);
        }
    }

    #[test]
    fn corrupt_transaction_does_not_panic() {
        let commands = [vec!["rpush".into(), "k".into(), "a".into()], vec!["lpop".into(), "k".into()]];
        let valid = envelope::encode_transaction(ADMIN, &commands).unwrap();
        for (index, byte) in (0..valid.len()).flat_map(|index| [0, 1, 2, 0x7f, 0xff].map(|byte| (index, byte))) {
            let command = &[&valid[..index], &[byte], &valid[index + 1..]].concat().into();
            let effect = interpret(Inputs {
                command,
                current: None,
                now_ms: NOW_MS,
                ttl_start_ms: NOW_MS,
                has_siblings: false,
                seed: 0,
                default_expiry: None,
            });
            assert!(!effect.reply.is_empty());
        }
    }

    #[test]
    fn malformed_commands_change_nothing() {
        let valid = encode(ADMIN, "incrby k 5");
        let mut commands: Vec<Bytes> = (0..valid.len()).map(|length| valid.slice(..length)).collect();
        commands.push([b"\x7f", &valid[1..]].concat().into());
        commands.push([&valid[..4], &[0xff; 9], b"\x01"].concat().into());
        commands.extend(["keys k", "nope k", "lmpop 0 k left", "lmpop 9 k left"].map(|line| encode(ADMIN, line)));

        for command in &commands {
            let effect = interpret(Inputs {
                command,
                current: None,
                now_ms: NOW_MS,
                ttl_start_ms: NOW_MS,
                has_siblings: false,
                seed: 0,
                default_expiry: None,
            });
            assert!(effect.change == KeyChange::Keep && effect.reply.starts_with(b"-ERR "), "{command:?}: {effect:?}");
        }
    }
}
