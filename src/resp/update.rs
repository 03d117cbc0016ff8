//! Read-modify-write commands as pure functions of one key.
//!
//! Such a command has two phases. Its [`ParseUpdate`] function validates the arguments, and the [`Update`] that it
//! returns computes the write and the reply from the state of the key. The listener runs only the first phase, to
//! reject bad arguments early. An owner of the key runs both, possibly several times, so neither may have side effects.

use bytes::Bytes;
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::model::collection::{EncodedValue, Value};
use crate::resp::reply::{CommandError, Reply};
use crate::wire::command::{Expiry, LiveValue};

/// Parses the arguments of a command, the first of which is its name. The caller has checked the arity.
pub(super) type ParseUpdate = fn(&[Bytes]) -> Parsed<'_>;

/// An update, or the error in its arguments.
pub(super) type Parsed<'a> = Result<Update<'a>, CommandError>;

/// A command with valid arguments. An error leaves the key unchanged.
pub(super) type Update<'a> = Box<dyn FnOnce(UpdateContext, KeyState) -> UpdateResult + 'a>;

/// The write and the reply of an update.
pub(super) type UpdateResult = Result<(Write, Reply), CommandError>;

/// Wraps the second phase of a command as the result of the first.
pub(super) fn update<'a>(apply: impl FnOnce(UpdateContext, KeyState) -> UpdateResult + 'a) -> Parsed<'a> {
    Ok(Box::new(apply))
}

/// The inputs of an update other than its arguments and its key.
#[derive(Debug, Clone, Copy)]
pub(super) struct UpdateContext {
    /// The current time in milliseconds since the Unix epoch.
    pub(super) now_ms: u64,
    pub(super) seed: u64,
}

impl UpdateContext {
    /// Returns a random number generator that depends only on the seed.
    pub(super) fn rng(self) -> StdRng {
        StdRng::seed_from_u64(self.seed)
    }
}

/// The value and expiry of a key.
#[derive(Debug, Default)]
pub(super) struct KeyState {
    /// The value, with its encoding validated, or `None` if the key is absent.
    pub(super) value: Option<EncodedValue>,
    /// The expiry time in milliseconds since the Unix epoch.
    pub(super) expires_at: Option<u64>,
    /// The value as it is stored; empty if the key is absent.
    pub(super) stored: Bytes,
}

impl KeyState {
    /// Decodes an entry. Fails if a later version wrote the value in a format that this version does not know.
    pub(super) fn new(entry: Option<LiveValue>) -> Result<Self, CommandError> {
        let Some(LiveValue { value, expires_at }) = entry else { return Ok(Self::default()) };
        Ok(Self { value: Some(EncodedValue::new(&value)?), expires_at, stored: value })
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
    /// Replaces both the value and the expiry.
    Replace(Value, Expiry),
    /// Replaces the expiry and preserves the value.
    Expiry(Expiry),
}
