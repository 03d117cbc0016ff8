//! Runs commands against one key that is held in memory.

use bytes::Bytes;

use crate::model::collection::{EncodedValue, ValueKind};
use crate::resp::envelope::{Caller, DELETE_DENIED, PUT_DENIED};
use crate::resp::limits;
use crate::resp::reply::{CommandError, CommandResult, Reply};
use crate::resp::table::{Command, KeyAccess, Run};
use crate::resp::update::{KeyState, UpdateContext, UpdateResult, Write};
use crate::wire::command::{Expiry, KeyChange, LiveValue};
use crate::wire::rpc::check_value;

const OTHER_KEY: CommandError =
    CommandError::from_static("ERR the command uses a key other than the one key of its transaction or script");

/// A key, with the changes that a sequence of commands has made to it. All of these commands see the same current time.
///
/// Cloning is cheap because the clone shares the value. To be able to roll back, run commands on a clone.
#[derive(Debug, Clone)]
pub(super) struct Workspace {
    /// The only key that commands may use, or `None` if they may use none.
    key: Option<Bytes>,
    state: KeyState,
    /// The expiry that the value is written with.
    expiry: Expiry,
    is_changed: bool,
    caller: Caller,
    context: UpdateContext,
}

impl Workspace {
    /// Creates a workspace for a key and its value. Fails if the value has an unknown format.
    pub(super) fn new(
        key: Option<Bytes>,
        current: Option<LiveValue>,
        caller: Caller,
        context: UpdateContext,
    ) -> Result<Self, CommandError> {
        let state = KeyState::new(current)?;
        Ok(Self { key, expiry: state.expiry(), state, is_changed: false, caller, context })
    }

    /// Runs a command whose arity the caller has checked. An error leaves the key unchanged.
    pub(super) fn run(&mut self, command: &Command, args: &[Bytes]) -> CommandResult {
        let (write, reply) = self.evaluate(command, args)?;
        self.apply(write)?;
        self.next_seed();
        Ok(reply)
    }

    /// Returns the only key that commands may use.
    pub(super) fn key(&self) -> Option<&Bytes> {
        self.key.as_ref()
    }

    /// Returns the current value of the key.
    pub(super) fn value(&self) -> Option<&EncodedValue> {
        self.state.value.as_ref()
    }

    /// Returns whether the client has the `put` grant for the key.
    pub(super) fn may_put(&self) -> bool {
        self.caller.may_put
    }

    /// Returns what a command would write and reply if the key held `collection`.
    pub(super) fn evaluate_on(&self, collection: EncodedValue, command: &Command, args: &[Bytes]) -> UpdateResult {
        let state = KeyState { value: (!collection.is_empty()).then_some(collection), ..self.state };
        Self { key: self.key.clone(), state, ..*self }.evaluate(command, args)
    }

    /// Returns the seed of the current command, and advances to that of the next command.
    pub(super) fn next_seed(&mut self) -> u64 {
        self.context.next_seed()
    }

    /// Returns an upper bound on the number of bytes that a command would scan or copy.
    pub(super) fn cost(&self, command: &Command) -> usize {
        let is_collection = self.state.value.as_ref().is_some_and(|value| value.kind() != ValueKind::String);
        // Reading a string does not copy it. Among the read commands, only `BITCOUNT`, `BITPOS` and `DUMP` scan the
        // string's bytes.
        let scans = is_collection
            || command.access == KeyAccess::Write
            || matches!(command.name, "bitcount" | "bitpos" | "dump");
        if scans { self.state.size() } else { 0 }
    }

    /// Returns the combined change of all commands.
    pub(super) fn finish(self) -> KeyChange {
        match self.state.value {
            _ if !self.is_changed => KeyChange::Keep,
            None => KeyChange::Delete,
            Some(value) => KeyChange::Put { value: value.stored().clone(), expiry: self.expiry },
        }
    }

    fn evaluate(&self, command: &Command, args: &[Bytes]) -> UpdateResult {
        if command.run.is_pure() && command.keys_of(args).any(|key| Some(key) != self.key.as_ref()) {
            return Err(OTHER_KEY);
        }
        // A command such as `SUNION` can name the key many times, and then processes the value once per occurrence.
        if matches!(command.run, Run::ReadAll(_) | Run::Store(_))
            && command.keys_of(args).count().saturating_mul(self.state.size()) > limits::REDIS_REPLY_MAX
        {
            return Err(CommandError::values_too_large());
        }
        let states = |skipped| command.keys_of(args).skip(skipped).map(|_| self.state.clone()).collect();

        match command.run {
            Run::Keyless(run) => Ok((Write::Nothing, run(args, self.context.now_ms.saturating_mul(1_000))?)),
            Run::Read(read) => Ok((Write::Nothing, read(args, self.context, self.state.clone())?)),
            Run::ReadAll(read) => Ok((Write::Nothing, read(args, states(0))?)),
            Run::Store(compute) => {
                let value = compute(args, states(1))?;
                let size = Reply::count(value.len());
                Ok((Write::Replace(value, Expiry::NamespaceDefault), size))
            }
            Run::Put(parse) => {
                let put = parse(args, self.context.now_ms)?;
                match put.if_exists.filter(|_| self.state.value.is_some()) {
                    Some(rejection) => Ok((Write::Nothing, rejection?)),
                    None => Ok((Write::Replace(put.value, put.expiry), put.reply)),
                }
            }
            Run::Update(parse) | Run::Composite(_, parse) => parse(args)?(self.context, self.state.clone()),
            _ => {
                let name = command.name.to_uppercase();
                Err(CommandError::err(format!("{name} cannot run as part of an atomic operation on one key")))
            }
        }
    }

    /// Applies the write of a command. An error leaves the key unchanged.
    pub(super) fn apply(&mut self, write: Write) -> Result<(), CommandError> {
        let (value, expiry) = match write {
            Write::Nothing => return Ok(()),
            Write::Delete => (None, self.expiry),
            Write::Value(value) => (Some(EncodedValue::new(&value.encode()?)?), self.expiry),
            Write::Collection(collection) => (Some(collection), self.expiry),
            Write::Replace(value, expiry) => (Some(EncodedValue::new(&value.encode()?)?), expiry),
            Write::Expiry(expiry) => (self.state.value.clone(), expiry),
        };
        let value = value.filter(|value| !value.is_empty());

        // The required grant depends on the effect: `LPOP` needs `delete` only when it removes the last element.
        match &value {
            None if self.state.value.is_none() => return Ok(()),
            None if !self.caller.may_delete => return Err(DELETE_DENIED),
            None => {}
            Some(_) if !self.caller.may_put => return Err(PUT_DENIED),
            Some(value) => check_value(value.stored().len()).map_err(CommandError::err)?,
        }

        let expires_at = expiry.resolve(self.context.default_expiry);
        self.is_changed = true;
        (self.state, self.expiry) = match value.filter(|_| expires_at.is_none_or(|at| self.context.now_ms < at)) {
            None => (KeyState::default(), Expiry::NamespaceDefault),
            value => (KeyState { value, expires_at }, expiry),
        };
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resp::table;

    const NOW_MS: u64 = 1_000_000;
    const ADMIN: Caller = Caller { resp3: false, may_put: true, may_delete: true };

    fn workspace(default_expiry: Option<u64>) -> Workspace {
        Workspace::new(Some("k".into()), None, ADMIN, UpdateContext { now_ms: NOW_MS, seed: 0, default_expiry })
            .unwrap()
    }

    /// Runs commands that are separated by semicolons, and returns their encoded replies on one line.
    fn run(workspace: &mut Workspace, commands: &str) -> String {
        let mut encoded = Vec::new();
        for line in commands.split("; ") {
            let args: Vec<Bytes> = line.split(' ').map(|argument| argument.to_owned().into()).collect();
            Reply::from(workspace.run(table::find(&args[0]).unwrap(), &args)).write(&mut encoded, false);
        }
        String::from_utf8(encoded).unwrap().trim_end().replace("\r\n", " ")
    }

    #[test]
    fn commands_see_earlier_changes() {
        for (commands, replies) in [
            ("get k; set k 1; incr k; mget k k; del k k; exists k", "$-1 +OK :2 *2 $1 2 $1 2 :1 :0"),
            ("setnx k a; setnx k b; msetnx k c; mset k d k e; get k", ":1 :0 :0 +OK $1 e"),
            ("setex k 5 a; append k b; ttl k; set k c; ttl k", "+OK :2 :5 +OK :-1"),
            ("set k a pxat 1; get k; rpush k a; ttl k; lpop k; type k", "+OK $-1 :1 :-1 $1 a +none"),
            ("zadd k 2 a; zunionstore k 1 k weights 3; zscore k a", ":1 :1 $1 6"),
            ("ping; echo a; time", "+PONG $1 a *2 $4 1000 $1 0"),
        ] {
            assert_eq!(run(&mut workspace(None), commands), replies, "{commands}");
        }
    }

    #[test]
    fn repeated_keys_count_towards_the_size_limit() {
        let mut workspace = workspace(None);
        run(&mut workspace, &format!("sadd k {}", "x".repeat(1 << 20)));
        assert!(run(&mut workspace, &format!("sunion{}", " k".repeat(100))).starts_with("-ERR the values exceed"));
    }

    #[test]
    fn namespace_ttl_is_visible() {
        let mut workspace = workspace(Some(NOW_MS + 9_000));
        assert_eq!(run(&mut workspace, "incr k; incr k; ttl k"), ":1 :2 :9");
        assert_eq!(workspace.finish(), KeyChange::Put { value: "2".into(), expiry: Expiry::NamespaceDefault });
    }

    #[test]
    fn errors_and_reads_change_nothing() {
        let mut workspace = workspace(None);
        for command in ["set other 1", "del k other", "flushdb", "select 1", "lset k 0 a"] {
            assert!(run(&mut workspace, command).starts_with("-ERR "), "{command}");
        }
        assert_eq!(run(&mut workspace, "get k; del k; sinterstore k k"), "$-1 :0 :0");
        assert_eq!(workspace.finish(), KeyChange::Keep);
    }

    #[test]
    fn create_and_delete_is_a_change() {
        let mut workspace = workspace(None);
        run(&mut workspace, "set k 1; del k");
        assert_eq!(workspace.finish(), KeyChange::Delete);
    }
}
