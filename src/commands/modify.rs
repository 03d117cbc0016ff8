//! Runs the increments and expiry changes of native clients as `INCRBY` and `PEXPIRE`.

use std::time::Duration;

use bytes::Bytes;
use dynamomini_wire::command::{Effect, Inputs, KeyChange};
use dynamomini_wire::modify::{CounterTtl, Modification, Modified};

use crate::envelope::Caller;
use crate::executor::Executor;
use crate::reply::{CommandError, CommandResult, Reply};
use crate::storage::{AllKeys, OneKey, Storage};
use crate::table;
use crate::update::Keys;

/// The longest TTL, to which any time can be added without an overflow.
const TTL_MS_MAX: u128 = 1 << 62;
/// The client's node has checked the grants.
const CALLER: Caller = Caller { resp3: false, may_put: true, may_delete: false };

/// Applies modifications to the key of an ordinary namespace.
pub(super) fn run_on_key(key: &Bytes, modifications: &[Modification], inputs: Inputs<'_>) -> Effect {
    let effect =
        |change, outcomes: &[_]| Effect { change, reply: Modified::encode_all(outcomes).0, is_overwrite: false };
    let mut executor = match OneKey::new(Some(key.clone()), inputs.current.cloned(), CALLER) {
        Ok(storage) => Executor::new(storage, inputs.into()),
        Err(error) => return effect(KeyChange::Keep, &vec![failure(error); modifications.len()]),
    };

    // An increment continues from the newest of several values, and replaces them all.
    let mut has_siblings = inputs.has_siblings;
    let mut outcomes = Vec::with_capacity(modifications.len());
    for modification in modifications {
        let outcome = match modification {
            Modification::Expire(_) if has_siblings => Modified::Siblings,
            _ => apply(&mut executor, key, *modification).unwrap_or_else(failure),
        };
        has_siblings &= !outcome.is_change();
        outcomes.push(outcome);
    }
    effect(executor.storage.finish(), &outcomes)
}

/// Applies modifications to a key of an atomic namespace, and returns the reply.
pub(super) fn run_on_draft(executor: &mut Executor<AllKeys>, key: &Bytes, modifications: &[Modification]) -> Bytes {
    let outcomes = modifications.iter().map(|modification| apply(executor, key, *modification).unwrap_or_else(failure));
    Modified::encode_all(&outcomes.collect::<Vec<_>>()).0
}

fn apply<S: Storage>(
    executor: &mut Executor<S>,
    key: &Bytes,
    modification: Modification,
) -> Result<Modified, CommandError> {
    let (delta, ttl) = match modification {
        Modification::Add(delta, ttl) => (delta, ttl),
        Modification::Expire(ttl) => {
            return Ok(if expire(executor, key, ttl)? { Modified::TtlSet } else { Modified::Missing });
        }
    };

    let ttl = match ttl {
        CounterTtl::Keep => None,
        CounterTtl::Replace(ttl) => Some(ttl),
        CounterTtl::IfNew(ttl) => executor.read(key)?.value.is_none().then_some(ttl),
    };
    let Reply::Integer(sum) = run(executor, "incrby", key, delta.to_string())? else {
        return Err(CommandError::MALFORMED_REPLY);
    };
    if let Some(ttl) = ttl {
        expire(executor, key, ttl)?;
    }
    Ok(Modified::Sum(sum))
}

/// Sets a TTL, and returns whether the key exists. A TTL of zero would delete the key, which needs another grant.
fn expire<S: Storage>(executor: &mut Executor<S>, key: &Bytes, ttl: Duration) -> Result<bool, CommandError> {
    let ttl_ms = ttl.as_millis().clamp(1, TTL_MS_MAX);
    Ok(run(executor, "pexpire", key, ttl_ms.to_string())? == Reply::boolean(true))
}

fn run<S: Storage>(executor: &mut Executor<S>, name: &'static str, key: &Bytes, argument: String) -> CommandResult {
    let args = [name.into(), key.clone(), argument.into()];
    executor.run(table::find_forwarded(&args)?, &args)
}

fn failure(error: CommandError) -> Modified {
    if error == CommandError::NOT_AN_INTEGER {
        Modified::NotAnInteger
    } else if error == CommandError::WRONG_TYPE {
        Modified::Collection
    } else if error == CommandError::OVERFLOW {
        Modified::Overflow
    } else {
        Modified::Failed(error.text.into_owned())
    }
}
