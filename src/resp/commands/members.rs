//! Helpers shared by the collection commands: member lookup and random sampling.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::index;

use crate::common::limits;
use crate::resp::args::{integer, is};
use crate::resp::reply::CommandError;

/// The number of lookups up to which a linear search is used instead of building an index.
const LINEAR_SEARCH_MAX: usize = 4;

/// The members of a collection, with lookup by name.
pub(super) struct Members<T> {
    items: Vec<T>,
    name: fn(&T) -> &Bytes,
    /// The position of each member by name. Built only if many lookups are expected.
    positions: Option<BTreeMap<Bytes, usize>>,
}

impl<T> Members<T> {
    /// Wraps `items`. `lookups` is the expected number of calls to `find`.
    pub(super) fn new(items: Vec<T>, lookups: usize, name: fn(&T) -> &Bytes) -> Self {
        let positions = || items.iter().enumerate().map(|(index, member)| (name(member).clone(), index)).collect();
        let positions = (lookups > LINEAR_SEARCH_MAX).then(positions);
        Self { items, name, positions }
    }

    /// Returns the member with this name.
    pub(super) fn find(&mut self, name: &[u8]) -> Option<&mut T> {
        let index = match &self.positions {
            Some(positions) => positions.get(name).copied(),
            None => self.items.iter().position(|member| (self.name)(member) == name),
        };
        self.items.get_mut(index?)
    }

    /// Appends a member. The caller must have checked that it is not present.
    pub(super) fn push(&mut self, member: T) {
        if let Some(positions) = &mut self.positions {
            positions.insert((self.name)(&member).clone(), self.items.len());
        }
        self.items.push(member);
    }

    pub(super) fn into_vec(self) -> Vec<T> {
        self.items
    }
}

/// Removes the members with the given names, and returns how many were removed.
pub(super) fn remove<T>(items: &mut Vec<T>, names: &[Bytes], name: fn(&T) -> &Bytes) -> usize {
    let before = items.len();
    if names.len() > LINEAR_SEARCH_MAX {
        let names: BTreeSet<&Bytes> = names.iter().collect();
        items.retain(|member| !names.contains(name(member)));
    } else {
        items.retain(|member| !names.contains(name(member)));
    }
    before - items.len()
}

/// Parses `[count [keyword]]` for the random-member commands. Returns the count and whether `keyword` was given.
pub(super) fn parse_sample_args(args: &[Bytes], keyword: &str) -> Result<(Option<i64>, bool), CommandError> {
    let [count, rest @ ..] = args else { return Ok((None, false)) };
    let count = integer(count)?;
    if count == i64::MIN {
        return Err(CommandError::err(format!(
            "value is out of range, value must between {} and {}",
            -i64::MAX,
            i64::MAX
        )));
    }

    match rest {
        [] => Ok((Some(count), false)),
        // The reply has two elements per member, so twice the count must not overflow.
        [arg] if is(arg, keyword) && count.abs() > i64::MAX / 2 => {
            Err(CommandError::from_static("ERR value is out of range"))
        }
        [arg] if is(arg, keyword) => Ok((Some(count), true)),
        _ => Err(CommandError::SYNTAX),
    }
}

/// Returns `count` distinct random indices below `length`. A negative count allows repeats.
pub(super) fn sample_indices(mut rng: StdRng, length: usize, count: i64) -> Result<Vec<usize>, CommandError> {
    let amount = usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX);
    if length == 0 {
        return Ok(Vec::new());
    }

    if count >= 0 {
        let sampled = index::sample(&mut rng, length, amount.min(length));
        return Ok(sampled.into_vec());
    }

    if amount > limits::REDIS_LISTED_MAX {
        return Err(CommandError::from_static("ERR value is out of range"));
    }
    Ok((0..amount).map(|_| rng.random_range(0..length)).collect())
}
