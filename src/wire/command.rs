//! Read-modify-write commands that run at an owner of their key.
//!
//! A command and its reply are opaque to the node. An [`Interpreter`] gives them their meaning.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_model::event_flags::{EventFlag, EventFlags};
use dynamomini_model::internal_key::PageSource;
use dynamomini_model::types::{Consistency, Namespace};
use serde::{Deserialize, Serialize};

use crate::blob::Blob;
use crate::data::KeyContext;
use crate::modify::Modification;
use crate::pubsub::Message;
use crate::script::{ScriptId, ScriptRequest};

/// The live value of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LiveValue {
    /// The value as it is stored.
    pub value: Bytes,
    /// The expiry time in milliseconds since the Unix epoch, if the value has one.
    pub expires_at: Option<u64>,
}

/// The live value of a key, which may be cut short.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PartialValue {
    /// The first part of the value, with its expiry.
    pub live: LiveValue,
    /// The number of bytes that are missing from the end of the value.
    pub omitted_bytes: usize,
}

/// The expiry of a value that is being written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expiry {
    /// The TTL of the namespace applies, if the namespace has one.
    NamespaceDefault,
    /// The value expires at this time, in milliseconds since the Unix epoch.
    At(u64),
    /// The value does not expire.
    Never,
}

impl Expiry {
    /// Returns the time at which the value expires, given that time for [`Self::NamespaceDefault`].
    pub fn resolve(self, default_expiry: Option<u64>) -> Option<u64> {
        match self {
            Self::NamespaceDefault => default_expiry,
            Self::At(at) => Some(at),
            Self::Never => None,
        }
    }
}

/// The change that a command makes to its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeyChange {
    /// Leaves the key unchanged.
    Keep,
    /// Deletes the key.
    Delete,
    /// Replaces the value of the key.
    Put {
        /// The new value as it is stored.
        value: Bytes,
        /// The expiry of the new value.
        expiry: Expiry,
    },
}

/// The result of interpreting a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Effect {
    /// The change to commit.
    pub change: KeyChange,
    /// The reply that the caller receives once the change is committed.
    pub reply: Bytes,
    /// Whether the command replaces or deletes the value regardless of what it was, as `DEL` does. Such a command is
    /// ordered by its own time among the writes that bypass consensus.
    pub is_overwrite: bool,
}

/// Everything that the effect of a command may depend on, apart from a script's own reading of the clock.
#[derive(Debug, Clone, Copy)]
pub struct Inputs<'a> {
    /// The encoded command.
    pub command: &'a Bytes,
    /// The value of the key, or `None` if the key is absent or has expired.
    pub current: Option<&'a LiveValue>,
    /// Whether the key has further live values, which a change would discard. `current` is then the newest one.
    pub has_siblings: bool,
    /// The current time in milliseconds since the Unix epoch.
    pub now_ms: u64,
    /// The time from which a new TTL counts. It is later than `now_ms` while the clocks leave the time in doubt.
    pub ttl_start_ms: u64,
    /// The seed for commands that choose at random.
    pub seed: u64,
    /// The time at which a value with [`Expiry::NamespaceDefault`] expires, if the namespace has a TTL.
    pub default_expiry: Option<u64>,
}

/// One step of a scan in a transaction.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyPage {
    /// The live keys that the step has found.
    pub keys: Vec<Bytes>,
    /// The cursor of the next step, or 0 at the end.
    pub next: u64,
}

/// The keys of an atomic namespace, as a transaction sees them.
///
/// Only some keys are in memory. Any other key has a guessed value or appears to be absent, which counts as a *miss*. A
/// transaction with a miss is undone, and runs again when the key has been loaded. It should therefore continue for a
/// while, in order to find the other keys that it needs.
pub trait Store: PageSource {
    /// Returns the live value of a key.
    fn get(&self, key: &[u8]) -> Option<LiveValue>;

    /// Like [`Self::get`], but a large value need not be loaded. With `needs_type`, only a string is cut short.
    fn get_header(&self, key: &[u8], _needs_type: bool) -> Option<PartialValue> {
        self.get(key).map(|live| PartialValue { live, omitted_bytes: 0 })
    }

    /// Returns a number that changes whenever the key is written or expires. It is zero if the key has no record.
    fn version(&self, key: &[u8]) -> u64;

    /// Writes a key, or deletes it if the value is `None`.
    fn put(&self, key: Bytes, value: Option<LiveValue>);

    /// Returns about `count` of the live keys that start with a prefix. A scan starts and ends with the cursor 0.
    fn scan(&self, prefix: &[u8], cursor: u64, count: usize) -> KeyPage;

    /// Returns the number of live keys, or `None` if the caller must list them. With `may_give_up`, it also returns
    /// `None` if counting would hold up other transactions for long.
    fn count(&self, _may_give_up: bool) -> Option<usize> {
        None
    }

    /// Deletes all keys without listing them. Returns false, and does nothing, if the caller must delete each key.
    fn delete_all(&self) -> bool {
        false
    }

    /// Publishes a message once the transaction has committed. A rollback undoes this like a write. With `is_counted`,
    /// the caller of the transaction learns the number of receivers.
    ///
    /// Returns false, and does nothing, if the caller of the transaction must publish the message instead.
    fn publish(&self, _message: &Message, _is_counted: bool) -> bool {
        false
    }

    /// Returns the keyspace events that are turned on.
    fn event_flags(&self) -> EventFlags {
        EventFlags::default()
    }

    /// Like [`Self::publish`], for a keyspace event. Does nothing if its class is turned off. The store adds the events
    /// `new` and `expired` itself.
    fn notify(&self, _class: EventFlag, _name: &'static str, _key: &[u8]) {}

    /// Returns the number of misses in this run. Missing the same key again need not count.
    fn misses(&self) -> usize;

    /// Returns the part of their time limit that the scripts of this run may use.
    fn script_timeout(&self, limit: Duration) -> Duration {
        limit
    }

    /// Checks whether the transaction has failed, because it has exceeded a limit or has found a corrupt page.
    fn has_failed(&self) -> bool;

    /// Returns the point to which [`Self::roll_back`] can return.
    fn savepoint(&self) -> usize;

    /// Undoes the writes since a savepoint.
    fn roll_back(&self, savepoint: usize);

    /// Declares that the previous command has freed its memory. A command that only removes data runs even if memory is
    /// short.
    fn begin_command(&self, _is_removal: bool) {}

    /// Declares that the writes since a savepoint must succeed even if the namespace or its owners are full.
    fn exempt_from_limits(&self, savepoint: usize);

    /// Declares that no savepoint after this one is in use, so that the values between them can be freed.
    fn release_after(&self, savepoint: usize);

    /// Returns the transaction's next reading of a clock. A transaction that runs again after a miss gets its earlier
    /// readings again, because it could otherwise name another key each time.
    fn next_reading(&self, clock: &dyn Fn() -> u64) -> u64;
}

/// Everything that a transaction in an atomic namespace may depend on.
#[derive(Debug, Clone)]
pub struct TransactionInputs<'a> {
    /// The encoded commands.
    pub commands: &'a Bytes,
    /// The keys of the namespace.
    pub store: Arc<dyn Store>,
    /// The current time in milliseconds since the Unix epoch.
    pub now_ms: u64,
    /// The time from which a new TTL counts. It is later than `now_ms` while the clocks leave the time in doubt.
    pub ttl_start_ms: u64,
    /// A random number, from which the IDs of new collections are derived too.
    pub seed: u64,
    /// The time at which a value with [`Expiry::NamespaceDefault`] expires, if the namespace has a TTL.
    pub default_expiry: Option<u64>,
    /// Whether the transaction is a blocking command that has waited before.
    pub has_blocked: bool,
}

/// Runs commands for a node.
pub trait Interpreter: Send + Sync {
    /// Computes the effect of a command. This must have no side effects, because a command may be interpreted several
    /// times and at several nodes before one effect is committed.
    fn interpret(&self, inputs: Inputs<'_>) -> Effect;

    /// Runs commands in an atomic namespace and returns their reply. Returns `None`, and changes nothing, if a blocking
    /// command must wait. This must have no side effects other than those on the store.
    fn transact(&self, inputs: TransactionInputs<'_>) -> Option<Bytes>;

    /// Encodes the modifications of a native client as one command for [`Self::interpret`] or [`Self::transact`], whose
    /// reply has their [outcomes](crate::modify::Modified::decode_all). The caller must have checked the grants.
    fn encode_modifications(&self, key: &Blob, modifications: &[Modification]) -> Blob;

    /// Returns the condition for which a blocking command waits, if it has one besides the existence of its keys. If a
    /// command blocks, then none of its keys can end the wait of another command with the same condition.
    fn wait_condition(&self, _command: &Bytes) -> Option<Bytes> {
        None
    }

    /// Returns whether a command may run for a long time, as a Lua script can. Such a command must not be interpreted
    /// on a thread that serves the network.
    fn is_expensive(&self, command: &[u8]) -> bool;

    /// Returns whether the effect of a command may depend on the contents or the size of its key's value. If it does
    /// not, [`Self::interpret`] may be given an empty value in place of the real one.
    fn needs_value(&self, _command: &[u8]) -> bool {
        true
    }

    /// Serves another node's request to the script cache. If the request asks for a script and the script is cached,
    /// returns its source code.
    fn serve_script(&self, request: ScriptRequest) -> Option<Bytes>;

    /// Returns the distinct IDs that a command has in place of its large scripts.
    fn omitted_scripts(&self, _command: &Bytes) -> Vec<ScriptId> {
        Vec::new()
    }

    /// Returns a copy of a command that keeps its [omitted scripts](Self::omitted_scripts) available on this node for as
    /// long as it exists.
    fn pin_scripts(&self, command: &Bytes, _sources: &[(ScriptId, Bytes)]) -> Bytes {
        command.clone()
    }
}

/// A precondition for a command, used for the Redis `WATCH` command. It holds if the key has neither been written nor
/// expired since an earlier linearizable read.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Watch {
    /// The context that the read returned.
    pub context: KeyContext,
    /// Whether the read found a live value.
    pub existed: bool,
}

/// A request to run a command on one key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CommandRequest {
    /// The namespace of the key.
    pub namespace: Namespace,
    /// The key that the command reads and may change.
    pub key: Blob,
    /// The encoded command.
    pub command: Blob,
    /// The condition under which the command runs, if any.
    pub watch: Option<Box<Watch>>,
    /// The number of replicas that must store the change; the namespace's W when absent.
    pub w: Option<Consistency>,
}
