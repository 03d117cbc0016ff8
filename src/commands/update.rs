//! The function signatures that commands implement. Commands are pure functions, so the same code runs in both kinds of
//! namespace.
//!
//! A read-modify-write command has two phases. First, its [`ParseUpdate`] function validates the arguments and returns
//! an [`Update`]. Then the `Update` computes the write and the reply from the state of the key. The listener runs only
//! the first phase, to reject bad arguments early. An owner of the key runs both, possibly several times.

use bytes::Bytes;
use dynamomini_collections::{Edit, EncodedValue, Value, ValueKind};
use dynamomini_common::time_bounds::TimeBounds;
use dynamomini_model::event_flags::EventFlag;
use dynamomini_wire::command::{Expiry, Inputs, KeyPage, LiveValue};
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::reply::{CommandError, CommandResult, Reply};

/// Computes the reply of a command from the state of its key, which is its first argument.
pub type Read = fn(&[Bytes], UpdateContext, KeyState) -> CommandResult;

/// Computes the reply of a command from the states of all its keys, in the order of the arguments.
pub type ReadAll = fn(&[Bytes], Vec<KeyState>) -> CommandResult;

/// Computes a value for the first key of a command from the states of its other keys.
pub type Store = fn(&[Bytes], Vec<KeyState>) -> Result<Value, CommandError>;

/// Parses the arguments of a plain write, given the current time in milliseconds since the Unix epoch.
pub type ParsePut = fn(&[Bytes], TimeBounds, Reserve<'_>) -> Result<Put, CommandError>;

/// Sets the memory that a [`ParsePut`] function holds in addition to its arguments. Fails if that much is not available.
pub type Reserve<'a> = &'a mut dyn FnMut(usize) -> Result<(), CommandError>;

/// Runs a command that may read and change several keys. If it fails, the caller undoes its writes.
pub type OnKeys = fn(&mut dyn Keys, &[Bytes]) -> CommandResult;

/// The executor as an [`OnKeys`] function sees it. Every access to a key checks the client's grants.
pub trait Keys {
    fn context(&self) -> UpdateContext;

    fn read(&self, key: &Bytes) -> Result<KeyState, CommandError>;

    /// Reserves memory until the command ends.
    fn reserve(&self, bytes: usize) -> Result<(), CommandError>;

    /// Makes the command's writes fail in a full namespace, although commands of its kind normally run there.
    fn subject_to_limits(&mut self);

    /// Checks whether the command is a blocking one that has waited before.
    fn has_blocked(&self) -> bool;

    /// Checks whether a key holds a collection to pop from. Fails if the key has another type, unless the command has
    /// waited. Like Redis, a waiting command ignores a key that was created with another type.
    fn has_elements(&self, key: &Bytes, kind: ValueKind) -> Result<bool, CommandError>;

    /// Applies a write. `old` is the state that the write was computed from, if the command has read one.
    fn write(&mut self, key: &Bytes, old: Option<&KeyState>, write: Write) -> Result<(), CommandError>;

    /// Publishes a keyspace event that the writes do not reveal, if its class is turned on.
    fn notify(&self, class: EventFlag, name: &'static str, key: &[u8]);

    /// Reads a key, applies an update to it, and returns the update's reply.
    fn update(&mut self, key: &Bytes, update: Update<'_>) -> CommandResult;

    /// Returns about `count` of the keys that start with a prefix. A scan starts and ends with the cursor 0.
    fn scan(&self, prefix: &[u8], cursor: u64, count: usize) -> Result<KeyPage, CommandError>;

    /// Returns all keys that start with a prefix.
    fn list(&self, prefix: &[u8]) -> Result<Vec<Bytes>, CommandError>;

    /// Returns the number of keys.
    fn count(&self) -> Result<usize, CommandError>;

    /// Deletes all keys.
    fn clear(&mut self) -> Result<(), CommandError>;
}

/// A write whose value does not depend on the current one.
#[derive(Debug)]
pub struct Put {
    pub value: Value,
    pub expiry: Expiry,
    /// The reply if the value is written.
    pub reply: Reply,
    /// The outcome if the key already exists, in which case nothing is written. If this is `None`, an existing key is
    /// overwritten.
    pub if_exists: Option<CommandResult>,
}

/// Parses the arguments of a command, the first of which is its name. The caller has checked the arity.
pub type ParseUpdate = fn(&[Bytes]) -> Parsed<'_>;

/// The result of parsing a command: the update to apply, or an error that describes the invalid arguments.
pub type Parsed<'a> = Result<Update<'a>, CommandError>;

/// The second phase of a command, which computes the write and the reply from the key's state. If it returns an error,
/// the key is left unchanged.
pub type Update<'a> = Box<dyn FnOnce(UpdateContext, KeyState) -> UpdateResult + 'a>;

/// The write and the reply of an update.
pub type UpdateResult = Result<(Write, Reply), CommandError>;

/// Boxes a closure as an `Update` and wraps it in `Ok`, so that a `ParseUpdate` function can return it.
pub(crate) fn update<'a>(apply: impl FnOnce(UpdateContext, KeyState) -> UpdateResult + 'a) -> Parsed<'a> {
    Ok(Box::new(apply))
}

/// The inputs of a command other than its arguments and its key.
#[derive(Debug, Clone, Copy)]
pub struct UpdateContext {
    /// The current time in milliseconds since the Unix epoch.
    pub now_ms: u64,
    /// The time from which a new TTL counts. It is later than `now_ms` while the clocks leave the time in doubt.
    pub ttl_start_ms: u64,
    pub seed: u64,
    /// The time at which a value that is written with [`Expiry::NamespaceDefault`] expires, if any.
    pub default_expiry: Option<u64>,
}

impl From<Inputs<'_>> for UpdateContext {
    fn from(inputs: Inputs<'_>) -> Self {
        Self {
            now_ms: inputs.now_ms,
            ttl_start_ms: inputs.ttl_start_ms,
            seed: inputs.seed,
            default_expiry: inputs.default_expiry,
        }
    }
}

impl UpdateContext {
    /// Returns the seed of the current command, and advances to that of the next command.
    pub(crate) fn next_seed(&mut self) -> u64 {
        /// The step is odd, so the seed cycles through all 64-bit values before it repeats.
        const STEP: u64 = 0x9e37_79b9_7f4a_7c15;
        let next = self.seed.wrapping_add(STEP);
        std::mem::replace(&mut self.seed, next)
    }

    /// Returns a random number generator that depends only on the seed.
    pub(crate) fn rng(self) -> StdRng {
        StdRng::seed_from_u64(self.seed)
    }
}

/// The value and expiry of a key.
#[derive(Debug, Clone, Default)]
pub struct KeyState {
    /// The value, with its encoding validated, or `None` if the key is absent.
    pub value: Option<EncodedValue>,
    /// The expiry time in milliseconds since the Unix epoch.
    pub expires_at: Option<u64>,
    /// The size of the stored value, if its contents were not read. Only a `HeaderOnly` command gets such a state.
    pub(crate) omitted_bytes: usize,
}

impl KeyState {
    /// Decodes a stored value. Fails if a newer release wrote the value in a format that this release does not know.
    pub fn new(entry: Option<LiveValue>) -> Result<Self, CommandError> {
        let Some(LiveValue { value, expires_at }) = entry else { return Ok(Self::default()) };
        Ok(Self { value: Some(EncodedValue::new(&value)?), expires_at, omitted_bytes: 0 })
    }

    /// Returns the state of a key whose stored value has `length` bytes. The value looks like an empty string.
    pub fn of_header(length: usize, expires_at: Option<u64>) -> Self {
        Self { value: Some(EncodedValue::empty(ValueKind::String)), expires_at, omitted_bytes: length }
    }

    /// Drops the contents of the value, and keeps its existence, type and expiry.
    pub fn into_header(self) -> Self {
        let omitted_bytes = self.size() + self.omitted_bytes;
        Self {
            value: self.value.map(|value| EncodedValue::empty(value.kind())),
            expires_at: self.expires_at,
            omitted_bytes,
        }
    }

    /// Returns the size of the stored value in bytes.
    pub fn size(&self) -> usize {
        self.value.as_ref().map_or(0, |value| value.stored().len())
    }

    /// Returns the key's collection, which is empty if the key is absent. Fails if the key holds another type.
    pub(crate) fn collection(self, kind: ValueKind) -> Result<EncodedValue, CommandError> {
        let value = self.value.unwrap_or_else(|| EncodedValue::empty(kind));
        if value.kind() == kind { Ok(value) } else { Err(CommandError::WRONG_TYPE) }
    }

    /// Returns the expiry that a write must carry to preserve the key's TTL.
    pub fn expiry(&self) -> Expiry {
        match (&self.value, self.expires_at) {
            (None, _) => Expiry::NamespaceDefault,
            (_, None) => Expiry::Never,
            (_, Some(expires_ms)) => Expiry::At(expires_ms),
        }
    }
}

/// The write that an update requests. Writing an empty collection deletes the key.
#[derive(Debug)]
pub enum Write {
    /// Leaves the key unchanged.
    Nothing,
    /// Deletes the key.
    Delete,
    /// Replaces the value and preserves the expiry.
    Value(Value),
    /// Like [`Self::Value`], for a collection that is already encoded.
    Collection(EncodedValue),
    /// Replaces both the value and the expiry.
    Replace(Value, Expiry),
    /// Replaces the expiry and preserves the value.
    Expiry(Expiry),
}

impl Write {
    /// Returns the write that applies an edit to a collection. An edit without changes writes nothing.
    pub(crate) fn edit(edit: Edit<'_>) -> Self {
        if edit.is_empty() { Self::Nothing } else { Self::Collection(edit.apply()) }
    }
}
