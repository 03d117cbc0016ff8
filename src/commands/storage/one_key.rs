//! The storage of an ordinary namespace: one key in memory, at one of its owners.

use std::sync::Arc;

use bytes::Bytes;
use dynamomini_collections::EncodedValue;
use dynamomini_model::internal_key::PageSource;
use dynamomini_model::permission::Permission;
use dynamomini_wire::command::{Inputs, KeyChange, KeyPage, LiveValue};

use crate::envelope::{Caller, DELETE_DENIED, PUT_DENIED};
use crate::reply::CommandError;
use crate::storage::Storage;
use crate::update::KeyState;

const OTHER_KEY: CommandError =
    CommandError::from_static("ERR the command uses a key other than the one key of its transaction or script");

#[derive(Debug, Clone)]
pub(crate) struct OneKey {
    /// The only key that commands may use, or `None` if they may use none.
    key: Option<Bytes>,
    caller: Caller,
    original: KeyState,
    /// Whether the original state is only the newest of several values.
    has_siblings: bool,
    /// The state of the key, once a command has written it.
    changed: Option<KeyState>,
}

impl OneKey {
    /// Creates the storage for a key and its value. Fails if the value has an unknown format.
    pub(crate) fn new(key: Option<Bytes>, current: Option<LiveValue>, caller: Caller) -> Result<Self, CommandError> {
        Ok(Self { key, caller, original: KeyState::new(current)?, has_siblings: false, changed: None })
    }

    /// Like [`Self::new`], for the key of a command at an owner.
    pub(crate) fn of_inputs(key: Option<Bytes>, inputs: Inputs<'_>, caller: Caller) -> Result<Self, CommandError> {
        Ok(Self { has_siblings: inputs.has_siblings, ..Self::new(key, inputs.current.cloned(), caller)? })
    }

    fn state(&self) -> &KeyState {
        self.changed.as_ref().unwrap_or(&self.original)
    }

    /// Returns the combined change of all commands.
    pub(crate) fn finish(self) -> KeyChange {
        let Some(state) = self.changed else { return KeyChange::Keep };
        match &state.value {
            Some(value) => KeyChange::Put { value: value.stored().clone(), expiry: state.expiry() },
            None => KeyChange::Delete,
        }
    }
}

impl Storage for OneKey {
    const HAS_ALL_KEYS: bool = false;

    type Savepoint = Option<KeyState>;

    fn check_key(&self, key: &[u8]) -> Result<(), CommandError> {
        if self.key.as_deref() == Some(key) { Ok(()) } else { Err(OTHER_KEY) }
    }

    fn authorize(&self, permission: Permission, _: &[u8]) -> Result<(), CommandError> {
        match permission {
            Permission::Put if !self.caller.may_put => Err(PUT_DENIED),
            Permission::Delete if !self.caller.may_delete => Err(DELETE_DENIED),
            // The client's node has checked the grants that do not depend on a command's effect.
            _ => Ok(()),
        }
    }

    fn get(&self, key: &Bytes) -> Result<KeyState, CommandError> {
        if self.has_siblings() {
            return Err(CommandError::SIBLINGS);
        }
        self.get_header(key, true)
    }

    fn get_header(&self, key: &Bytes, _: bool) -> Result<KeyState, CommandError> {
        debug_assert!(self.check_key(key).is_ok(), "the executor checks every key");
        Ok(self.state().clone())
    }

    fn has_siblings(&self) -> bool {
        self.has_siblings && self.changed.is_none()
    }

    fn put(&mut self, key: &Bytes, state: KeyState) {
        debug_assert!(self.check_key(key).is_ok(), "the executor checks every key");
        self.changed = Some(state);
    }

    fn scan(&self, _: &[u8], _: u64, _: usize) -> Result<KeyPage, CommandError> {
        Err(OTHER_KEY)
    }

    fn list(&self, _: &[u8]) -> Result<Vec<Bytes>, CommandError> {
        Err(OTHER_KEY)
    }

    fn savepoint(&self) -> Option<KeyState> {
        self.changed.clone()
    }

    fn roll_back(&mut self, savepoint: &Option<KeyState>) {
        self.changed.clone_from(savepoint);
    }

    fn pages(&self) -> Option<Arc<dyn PageSource>> {
        None
    }

    fn only_value(&self) -> Option<&EncodedValue> {
        self.state().value.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use dynamomini_wire::command::Expiry;

    use super::*;
    use crate::executor::Executor;
    use crate::reply::Reply;
    use crate::table;
    use crate::update::UpdateContext;

    const NOW_MS: u64 = 1_000_000;
    const ADMIN: Caller = Caller { resp3: false, may_put: true, may_delete: true };

    fn executor(default_expiry: Option<u64>) -> Executor<OneKey> {
        let storage = OneKey::new(Some("k".into()), None, ADMIN).unwrap();
        Executor::new(storage, UpdateContext { now_ms: NOW_MS, ttl_start_ms: NOW_MS, seed: 0, default_expiry })
    }

    /// Runs commands that are separated by semicolons, and returns their encoded replies on one line.
    fn run(executor: &mut Executor<OneKey>, commands: &str) -> String {
        let mut encoded = Vec::new();
        for line in commands.split("; ") {
            let args: Vec<Bytes> = line.split(' ').map(|argument| argument.to_owned().into()).collect();
            Reply::from(executor.run(table::find(&args[0]).unwrap(), &args)).write(&mut encoded, false);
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
            assert_eq!(run(&mut executor(None), commands), replies, "{commands}");
        }
    }

    #[test]
    fn only_existence_is_known_of_siblings() {
        let with_siblings = || {
            let mut executor = executor(None);
            executor.storage.original = KeyState::new(Some(LiveValue { value: "1".into(), expires_at: None })).unwrap();
            executor.storage.has_siblings = true;
            executor
        };
        for command in ["get k", "strlen k", "type k", "ttl k", "pexpiretime k", "memory usage k"] {
            assert!(run(&mut with_siblings(), command).starts_with("-CONFLICT "), "{command}");
        }
        for (commands, replies) in [
            ("exists k; touch k; setnx k a; msetnx k a", ":1 :1 :0 :0"),
            ("set k abc; strlen k", "+OK :3"),
            ("del k; ttl k", ":1 :-2"),
            ("unlink k; type k", ":1 +none"),
        ] {
            assert_eq!(run(&mut with_siblings(), commands), replies, "{commands}");
        }
    }

    #[test]
    fn repeated_keys_count_towards_the_size_limit() {
        let mut executor = executor(None);
        run(&mut executor, &format!("sadd k {}", "x".repeat(1 << 20)));
        assert!(run(&mut executor, &format!("sunion{}", " k".repeat(100))).starts_with("-ERR the values exceed"));
    }

    #[test]
    fn namespace_ttl_is_visible() {
        let mut executor = executor(Some(NOW_MS + 9_000));
        assert_eq!(run(&mut executor, "incr k; incr k; ttl k"), ":1 :2 :9");
        assert_eq!(executor.storage.finish(), KeyChange::Put { value: "2".into(), expiry: Expiry::At(NOW_MS + 9_000) });
    }

    #[test]
    fn errors_and_reads_change_nothing() {
        let mut executor = executor(None);
        for command in ["set other 1", "del k other", "flushdb", "select 1", "lset k 0 a"] {
            assert!(run(&mut executor, command).starts_with("-ERR "), "{command}");
        }
        assert_eq!(run(&mut executor, "get k; del k; sinterstore k k"), "$-1 :0 :0");
        assert_eq!(executor.storage.finish(), KeyChange::Keep);
    }

    #[test]
    fn create_and_delete_is_a_change() {
        let mut executor = executor(None);
        run(&mut executor, "set k 1; del k");
        assert_eq!(executor.storage.finish(), KeyChange::Delete);
    }
}
