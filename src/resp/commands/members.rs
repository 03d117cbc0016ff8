//! What commands on collections have in common: finding members, and drawing some by chance.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::index;

use crate::common::limits;
use crate::resp::reply::Refusal;
use crate::resp::words::{integer, is};

/// Members looked for up to which each is looked for by itself.
const FEW: usize = 4;

/// Members with a way to find them by name.
pub(super) struct Members<T> {
    all: Vec<T>,
    name: fn(&T) -> &Bytes,
    /// Their places, where many are looked for.
    places: Option<BTreeMap<Bytes, usize>>,
}

impl<T> Members<T> {
    /// These, of which so many will be looked for.
    pub(super) fn new(all: Vec<T>, wanted: usize, name: fn(&T) -> &Bytes) -> Self {
        let places = || all.iter().enumerate().map(|(at, member)| (name(member).clone(), at)).collect();
        let places = (wanted > FEW).then(places);
        Self { all, name, places }
    }

    /// The member with this name.
    pub(super) fn find(&mut self, name: &[u8]) -> Option<&mut T> {
        let at = match &self.places {
            Some(places) => places.get(name).copied(),
            None => self.all.iter().position(|member| (self.name)(member) == name),
        };
        self.all.get_mut(at?)
    }

    /// Adds one that is not there.
    pub(super) fn push(&mut self, member: T) {
        if let Some(places) = &mut self.places {
            places.insert((self.name)(&member).clone(), self.all.len());
        }
        self.all.push(member);
    }

    pub(super) fn into_all(self) -> Vec<T> {
        self.all
    }
}

/// Removes the members with these names. Returns how many there were.
pub(super) fn remove<T>(all: &mut Vec<T>, names: &[Bytes], name: fn(&T) -> &Bytes) -> usize {
    let before = all.len();
    if names.len() > FEW {
        let names: BTreeSet<&Bytes> = names.iter().collect();
        all.retain(|member| !names.contains(name(member)));
    } else {
        all.retain(|member| !names.contains(name(member)));
    }
    before - all.len()
}

/// How many are to be drawn, if that is told, and whether with what belongs to them.
pub(super) fn wanted(words: &[Bytes], with: &str) -> Result<(Option<i64>, bool), Refusal> {
    let [count, rest @ ..] = words else { return Ok((None, false)) };
    let count = integer(count)?;
    if count == i64::MIN {
        return Err(Refusal::err(format!("value is out of range, value must between {} and {}", -i64::MAX, i64::MAX)));
    }

    match rest {
        [] => Ok((Some(count), false)),
        // Twice as many things must still be a number.
        [word] if is(word, with) && count.abs() > i64::MAX / 2 => Err(Refusal::of("ERR value is out of range")),
        [word] if is(word, with) => Ok((Some(count), true)),
        _ => Err(Refusal::SYNTAX),
    }
}

/// Places drawn by chance: so many different ones, or, below zero, so many of which some may be the same.
pub(super) fn draw(mut rng: StdRng, length: usize, count: i64) -> Result<Vec<usize>, Refusal> {
    let wanted = usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX);
    if length == 0 {
        return Ok(Vec::new());
    }

    if count >= 0 {
        let drawn = index::sample(&mut rng, length, wanted.min(length));
        return Ok(drawn.into_vec());
    }

    if wanted > limits::REDIS_LISTED_MAX {
        return Err(Refusal::of("ERR value is out of range"));
    }
    Ok((0..wanted).map(|_| rng.random_range(0..length)).collect())
}
