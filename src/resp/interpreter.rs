//! Runs a read-modify-write command against the current value of its key.

use bytes::Bytes;

use crate::resp::envelope::Caller;
use crate::resp::reply::{CommandError, Reply};
use crate::resp::workspace::Workspace;
use crate::resp::{envelope, table};
use crate::wire::command::{Effect, Inputs, KeyChange};

const UNSUPPORTED: CommandError = CommandError::from_static(
    "ERR the node that owns this key does not support the command; it may run an older version",
);

/// The [`Interpreter`](crate::wire::command::Interpreter) for Redis commands. Every node needs it, with or without a
/// listener, because a command runs at an owner of its key.
pub fn interpret(inputs: Inputs<'_>) -> Effect {
    let decoded = envelope::decode(inputs.command);
    let resp3 = decoded.as_ref().is_some_and(|(caller, _)| caller.resp3);
    let outcome = decoded.ok_or(UNSUPPORTED).and_then(|(caller, args)| run(caller, &args, inputs));
    let (change, reply) = outcome.unwrap_or_else(|error| (KeyChange::Keep, Reply::Error(error)));

    let mut encoded = Vec::new();
    reply.write(&mut encoded, resp3);
    Effect { change, reply: encoded.into() }
}

fn run(caller: Caller, args: &[Bytes], inputs: Inputs<'_>) -> Result<(KeyChange, Reply), CommandError> {
    let command = args.first().and_then(|name| table::find(name));
    let command = command.filter(|command| command.accepts_arity(args.len())).ok_or(UNSUPPORTED)?;
    let key = command.keys_of(args).next().cloned();
    let mut workspace = Workspace::new(key, inputs.current.cloned(), caller, inputs.into())?;
    let reply = workspace.run(command, args)?;
    Ok((workspace.finish(), reply))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::common::limits;
    use crate::wire::command::{Expiry, LiveValue};

    const NOW_MS: u64 = 1_000_000;
    const ADMIN: Caller = Caller { resp3: false, may_put: true, may_delete: true };

    fn encode(caller: Caller, line: &str) -> Bytes {
        let args: Vec<Bytes> = line.split(' ').map(|argument| argument.to_owned().into()).collect();
        envelope::encode(caller, &args).unwrap()
    }

    fn effect(caller: Caller, line: &str, current: Option<&LiveValue>) -> Effect {
        interpret(Inputs { command: &encode(caller, line), current, now_ms: NOW_MS, seed: 0, default_expiry: None })
    }

    /// Returns the entry that a command creates.
    fn created_by(line: &str) -> LiveValue {
        let KeyChange::Put { value, .. } = effect(ADMIN, line, None).change else { panic!("{line} wrote nothing") };
        LiveValue { value, expires_at: None }
    }

    fn put(value: &'static str, expiry: Expiry, reply: &'static str) -> Effect {
        Effect { change: KeyChange::Put { value: value.into(), expiry }, reply: reply.into() }
    }

    fn keep(reply: &'static str) -> Effect {
        Effect { change: KeyChange::Keep, reply: reply.into() }
    }

    #[test]
    fn expiry_follows_the_inputs() {
        let entry = LiveValue { value: "1".into(), expires_at: Some(NOW_MS + 5) };
        assert_eq!(effect(ADMIN, "incr k", None), put("1", Expiry::NamespaceDefault, ":1\r\n"));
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
        assert_eq!(effect(no_delete, "del k", None), keep(":0\r\n"));

        let no_put = Caller { may_put: false, ..ADMIN };
        assert_eq!(effect(no_put, "lpop k", Some(&list)), keep("-NOPERM put\r\n"));
        assert_eq!(effect(no_put, "lpop k 2", Some(&list)).change, KeyChange::Delete);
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
            interpret(Inputs { command: &command, current: Some(&set), now_ms: NOW_MS, seed, default_expiry: None })
        };
        assert!((0..64).all(|seed| pop(seed) == pop(seed)));
        assert_eq!((0..64).map(|seed| pop(seed).reply).collect::<BTreeSet<_>>().len(), 4);
    }

    #[test]
    fn malformed_commands_change_nothing() {
        let valid = encode(ADMIN, "incrby k 5");
        let mut commands: Vec<Bytes> = (0..valid.len()).map(|length| valid.slice(..length)).collect();
        commands.push([b"\x01", &valid[1..]].concat().into());
        commands.push([&valid[..4], &[0xff; 9], b"\x01"].concat().into());
        commands.extend(["keys k", "nope k", "lmpop 0 k left", "lmpop 9 k left"].map(|line| encode(ADMIN, line)));

        for command in &commands {
            let effect = interpret(Inputs { command, current: None, now_ms: NOW_MS, seed: 0, default_expiry: None });
            assert!(effect.change == KeyChange::Keep && effect.reply.starts_with(b"-ERR "), "{command:?}: {effect:?}");
        }
    }
}
