//! The function signatures that commands implement. Commands are pure functions, so the same code runs both against the
//! store (`dispatch`) and against a key in memory (`workspace`).
//!
//! A read-modify-write command has two phases. First, its [`ParseUpdate`] function validates the arguments and returns
//! an [`Update`]. Then the `Update` computes the write and the reply from the state of the key. The listener runs only
//! the first phase, to reject bad arguments early. An owner of the key runs both, possibly several times.

use bytes::Bytes;
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::model::collection::{Edit, EncodedValue, Value, ValueKind};
use crate::resp::args::is;
use crate::resp::reply::{CommandError, CommandResult, Reply};
use crate::wire::command::{Expiry, Inputs, LiveValue};

/// Computes the reply of a command from the state of its key, which is its first argument.
pub(super) type Read = fn(&[Bytes], UpdateContext, KeyState) -> CommandResult;

/// Computes the reply of a command from the states of all its keys, in the order of the arguments.
pub(super) type ReadAll = fn(&[Bytes], Vec<KeyState>) -> CommandResult;

/// Computes a collection for the first key of a command from the states of its other keys.
pub(super) type Store = fn(&[Bytes], Vec<KeyState>) -> Result<Value, CommandError>;

/// Parses the arguments of a plain write, given the current time in milliseconds since the Unix epoch.
pub(super) type ParsePut = fn(&[Bytes], u64) -> Result<Put, CommandError>;

/// A write whose value does not depend on the current one.
#[derive(Debug)]
pub(super) struct Put {
    pub(super) value: Value,
    pub(super) expiry: Expiry,
    /// The reply if the value is written.
    pub(super) reply: Reply,
    /// The outcome if the key already exists, in which case nothing is written. If this is `None`, an existing key is
    /// overwritten.
    pub(super) if_exists: Option<CommandResult>,
}

/// Parses the arguments of a command, the first of which is its name. The caller has checked the arity.
pub(super) type ParseUpdate = fn(&[Bytes]) -> Parsed<'_>;

/// The result of parsing a command: the update to apply, or an error that describes the invalid arguments.
pub(super) type Parsed<'a> = Result<Update<'a>, CommandError>;

/// The second phase of a command, which computes the write and the reply from the key's state. If it returns an error,
/// the key is left unchanged.
pub(super) type Update<'a> = Box<dyn FnOnce(UpdateContext, KeyState) -> UpdateResult + 'a>;

/// The write and the reply of an update.
pub(super) type UpdateResult = Result<(Write, Reply), CommandError>;

/// Boxes a closure as an `Update` and wraps it in `Ok`, so that a `ParseUpdate` function can return it.
pub(super) fn update<'a>(apply: impl FnOnce(UpdateContext, KeyState) -> UpdateResult + 'a) -> Parsed<'a> {
    Ok(Box::new(apply))
}

/// Checks whether a command replaces or deletes its key without using the old value.
pub(super) fn is_overwrite(args: &[Bytes]) -> bool {
    let is_any = |arg: &Bytes, names: &[&str]| names.iter().any(|name| is(arg, name));
    match args {
        [name, _, _, options @ ..] if is(name, "set") => {
            !options.iter().any(|option| is_any(option, &["nx", "xx", "get", "keepttl"]))
        }
        [name, ..] => is_any(name, &["del", "unlink", "setex", "psetex", "mset"]),
        [] => false,
    }
}

/// The inputs of a command other than its arguments and its key.
#[derive(Debug, Clone, Copy)]
pub(super) struct UpdateContext {
    /// The current time in milliseconds since the Unix epoch.
    pub(super) now_ms: u64,
    pub(super) seed: u64,
    /// The time at which a value that is written with [`Expiry::NamespaceDefault`] expires, if any.
    pub(super) default_expiry: Option<u64>,
}

impl From<Inputs<'_>> for UpdateContext {
    fn from(inputs: Inputs<'_>) -> Self {
        Self { now_ms: inputs.now_ms, seed: inputs.seed, default_expiry: inputs.default_expiry }
    }
}

impl UpdateContext {
    /// Returns the seed of the current command, and advances to that of the next command.
    pub(super) fn next_seed(&mut self) -> u64 {
        /// The step is odd, so the seed cycles through all 64-bit values before it repeats.
        const STEP: u64 = 0x9e37_79b9_7f4a_7c15;
        let next = self.seed.wrapping_add(STEP);
        std::mem::replace(&mut self.seed, next)
    }

    /// Returns a random number generator that depends only on the seed.
    pub(super) fn rng(self) -> StdRng {
        StdRng::seed_from_u64(self.seed)
    }
}

/// The value and expiry of a key.
#[derive(Debug, Clone, Default)]
pub(super) struct KeyState {
    /// The value, with its encoding validated, or `None` if the key is absent.
    pub(super) value: Option<EncodedValue>,
    /// The expiry time in milliseconds since the Unix epoch.
    pub(super) expires_at: Option<u64>,
}

impl KeyState {
    /// Decodes a stored value. Fails if a newer release wrote the value in a format that this release does not know.
    pub(super) fn new(entry: Option<LiveValue>) -> Result<Self, CommandError> {
        let Some(LiveValue { value, expires_at }) = entry else { return Ok(Self::default()) };
        Ok(Self { value: Some(EncodedValue::new(&value)?), expires_at })
    }

    /// Returns the size of the stored value in bytes.
    pub(super) fn size(&self) -> usize {
        self.value.as_ref().map_or(0, |value| value.stored().len())
    }

    /// Returns the key's collection, which is empty if the key is absent. Fails if the key holds another type.
    pub(super) fn collection(self, kind: ValueKind) -> Result<EncodedValue, CommandError> {
        let value = self.value.unwrap_or_else(|| EncodedValue::empty(kind));
        if value.kind() == kind { Ok(value) } else { Err(CommandError::WRONG_TYPE) }
    }

    /// Returns the expiry that a write must carry to preserve the key's TTL.
    pub(super) fn expiry(&self) -> Expiry {
        match (&self.value, self.expires_at) {
            (None, _) => Expiry::NamespaceDefault,
            (_, None) => Expiry::Never,
            (_, Some(expires_ms)) => Expiry::At(expires_ms),
        }
    }
}

/// The write that an update requests. Writing an empty collection deletes the key.
#[derive(Debug)]
pub(super) enum Write {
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
    pub(super) fn edit(edit: Edit<'_>) -> Result<Self, CommandError> {
        Ok(if edit.is_empty() { Self::Nothing } else { Self::Collection(edit.apply()?) })
    }
}
