//! The sequential specification of a stream with consumer groups, as Redis 7.0 has it.
//!
//! The model has no clock. Before a history is checked, each `XADD` gets the ID that clients have seen for its entry, and
//! the model requires that ID to exceed all earlier ones. A blocking read takes effect at one instant, like any other.
//! Commands and replies have `K` in place of the key, and every entry has the single field `n`.

use std::collections::BTreeMap;
use std::fmt;

use crate::linearizability::model::{NO_SUCH_KEY, array, count, error, flag, parse, unknown};
use crate::resp_client::Reply;

pub(crate) const NO_GROUP: &str = "NOGROUP";
pub(crate) const GROUP_EXISTS: &str = "BUSYGROUP";
pub(crate) const KEY_REQUIRED: &str = "ERR The XGROUP subcommand requires the key to exist";
/// The text of an ID that no client has seen together with its entry.
pub(crate) const UNSEEN_ID: &str = "?";
/// The fields of `XINFO STREAM` and `XINFO GROUPS` that the model predicts.
const INFO_FIELDS: [&str; 6] = ["length", "last-generated-id", "entries-added", "name", "pending", "last-delivered-id"];

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Id {
    milliseconds: u64,
    sequence: u64,
    /// An unseen ID is assumed to be the lowest possible one, which has the same order among the others as the real one.
    is_unseen: bool,
}

impl Id {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (milliseconds, sequence) = text.split_once('-')?;
        Some(Self { milliseconds: milliseconds.parse().ok()?, sequence: sequence.parse().ok()?, is_unseen: false })
    }

    fn reply(self) -> Reply {
        Reply::bulk(self.to_string())
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_unseen { f.write_str(UNSEEN_ID) } else { write!(f, "{}-{}", self.milliseconds, self.sequence) }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Pending {
    consumer: String,
    deliveries: usize,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Group {
    last_delivered: Id,
    pending: BTreeMap<Id, Pending>,
}

/// The value of the field `n` in each entry.
type Entries = BTreeMap<Id, u64>;

#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Stream {
    exists: bool,
    entries: Entries,
    last_id: Id,
    entries_added: usize,
    groups: BTreeMap<String, Group>,
}

impl Stream {
    /// Runs a command. Returns `None` for an `XADD` whose ID is too low.
    pub(crate) fn execute(&mut self, arguments: &[&str]) -> Option<Reply> {
        Some(match *arguments {
            ["XADD", "K", ref trim @ .., text, "n", value] => {
                let next = Id { sequence: self.last_id.sequence + 1, is_unseen: true, ..self.last_id };
                let added = if text == "*" { next } else { id(text) };
                if added <= self.last_id {
                    return None;
                }
                self.exists = true;
                self.last_id = added;
                self.entries_added += 1;
                self.entries.insert(added, parse(value));
                self.trim(trim);
                added.reply()
            }
            ["XTRIM", "K", ref trim @ ..] => count(self.trim(trim)),
            ["XDEL", "K", ref ids @ ..] => count(ids.iter().filter_map(|text| self.entries.remove(&id(text))).count()),
            ["XLEN", "K"] => count(self.entries.len()),
            ["XRANGE", "K", "-", "+"] => entries(&self.entries, self.entries.keys().copied()),
            ["XREVRANGE", "K", end, "-", "COUNT", limit] => {
                entries(&self.entries, self.entries.range(..=id(end)).rev().take(parse(limit)).map(|(id, _)| *id))
            }
            ["XREAD", "COUNT", limit, .., "STREAMS", "K", last] => match following(&self.entries, id(last), limit) {
                ids if ids.is_empty() => Reply::Nil,
                ids => with_key(entries(&self.entries, ids)),
            },
            ["XINFO", ..] if !self.exists => error(NO_SUCH_KEY),
            ["XINFO", "STREAM", "K"] => {
                Reply::Array(vec![count(self.entries.len()), self.last_id.reply(), count(self.entries_added)])
            }
            ["XINFO", "GROUPS", "K"] => {
                let describe = |(name, group): (&String, &Group)| {
                    Reply::Array(vec![Reply::bulk(name), count(group.pending.len()), group.last_delivered.reply()])
                };
                Reply::Array(self.groups.iter().map(describe).collect())
            }
            ["XGROUP", "CREATE", "K", name, ..] if self.groups.contains_key(name) => error(GROUP_EXISTS),
            ["XGROUP", "CREATE", "K", name, start, "MKSTREAM"] => {
                self.exists = true;
                let last_delivered = if start == "$" { self.last_id } else { id(start) };
                self.groups.insert(name.to_owned(), Group { last_delivered, pending: BTreeMap::new() });
                Reply::ok()
            }
            ["XGROUP", ..] if !self.exists => error(KEY_REQUIRED),
            ["XGROUP", "DESTROY", "K", name] => flag(self.groups.remove(name).is_some()),
            ["XACK", "K", name, ..] if !self.groups.contains_key(name) => count(0),
            ["XGROUP", _, "K", name, ..] | [_, "K" | "GROUP", name, ..] => match self.groups.get_mut(name) {
                Some(group) => group.execute(&self.entries, arguments),
                None => error(NO_GROUP),
            },
            _ => unknown(arguments),
        })
    }

    /// Removes the oldest entries, and returns their number. They stay pending.
    fn trim(&mut self, options: &[&str]) -> usize {
        let excess = match *options {
            [] => 0,
            ["MAXLEN", length] => self.entries.len().saturating_sub(parse(length)),
            ["MINID", first] => self.entries.range(..id(first)).count(),
            _ => unknown(options),
        };
        for _ in 0..excess {
            self.entries.pop_first();
        }
        excess
    }
}

impl Group {
    fn execute(&mut self, stored: &Entries, arguments: &[&str]) -> Reply {
        match *arguments {
            ["XGROUP", "SETID", "K", _, last] => {
                self.last_delivered = id(last);
                Reply::ok()
            }
            ["XGROUP", "DELCONSUMER", "K", _, consumer] => {
                let before = self.pending.len();
                self.pending.retain(|_, pending| pending.consumer != consumer);
                count(before - self.pending.len())
            }
            ["XREADGROUP", "GROUP", _, consumer, "COUNT", limit, ref options @ .., "STREAMS", "K", ">"] => {
                let ids = following(stored, self.last_delivered, limit);
                let Some(last) = ids.last() else { return Reply::Nil };
                self.last_delivered = *last;
                if !options.contains(&"NOACK") {
                    let first_delivery = Pending { consumer: consumer.to_owned(), deliveries: 1 };
                    self.pending.extend(ids.iter().map(|id| (*id, first_delivery.clone())));
                }
                with_key(entries(stored, ids))
            }
            ["XREADGROUP", "GROUP", _, consumer, "COUNT", limit, "STREAMS", "K", "0"] => {
                let mut ids = Vec::new();
                let own = self.pending.iter_mut().filter(|(_, pending)| pending.consumer == consumer);
                for (id, pending) in own.take(parse(limit)) {
                    pending.deliveries += usize::from(stored.contains_key(id));
                    ids.push(*id);
                }
                with_key(entries(stored, ids))
            }
            ["XACK", "K", _, ref ids @ ..] => {
                count(ids.iter().filter_map(|text| self.pending.remove(&id(text))).count())
            }
            ["XCLAIM", "K", _, consumer, "0", ref ids @ ..] => {
                entries(stored, ids.iter().map(|text| id(text)).filter(|id| self.claim(stored, *id, consumer)))
            }
            ["XAUTOCLAIM", "K", _, consumer, "0", start, "COUNT", limit] => {
                let mut remaining = self.pending.range(id(start)..).map(|(id, _)| *id);
                let examined: Vec<Id> = remaining.by_ref().take(parse(limit)).collect();
                let cursor = remaining.next().unwrap_or_default();
                let (claimed, deleted): (Vec<Id>, Vec<Id>) =
                    examined.into_iter().partition(|id| self.claim(stored, *id, consumer));
                Reply::Array(vec![cursor.reply(), entries(stored, claimed), array(deleted.iter().map(Id::to_string))])
            }
            ["XPENDING", "K", _, "-", "+", limit] => {
                let describe = |(id, pending): (&Id, &Pending)| {
                    Reply::Array(vec![id.reply(), Reply::bulk(&pending.consumer), count(pending.deliveries)])
                };
                Reply::Array(self.pending.iter().take(parse(limit)).map(describe).collect())
            }
            ["XPENDING", "K", _] => self.summary(),
            _ => unknown(arguments),
        }
    }

    /// Gives a pending entry to a consumer, and returns whether that was possible. A deleted entry ceases to be pending.
    fn claim(&mut self, stored: &Entries, id: Id, consumer: &str) -> bool {
        if !stored.contains_key(&id) {
            self.pending.remove(&id);
        }
        let Some(pending) = self.pending.get_mut(&id) else { return false };
        *pending = Pending { consumer: consumer.to_owned(), deliveries: pending.deliveries + 1 };
        true
    }

    fn summary(&self) -> Reply {
        let Some((first, last)) = self.pending.keys().next().zip(self.pending.keys().next_back()) else {
            return Reply::Array(vec![count(0), Reply::Nil, Reply::Nil, Reply::Nil]);
        };
        let mut counts: BTreeMap<String, usize> = BTreeMap::new();
        for pending in self.pending.values() {
            *counts.entry(pending.consumer.clone()).or_default() += 1;
        }
        let consumers = counts.into_iter().map(|(consumer, count)| array([consumer, count.to_string()])).collect();
        Reply::Array(vec![count(self.pending.len()), first.reply(), last.reply(), Reply::Array(consumers)])
    }
}

/// Removes the parts of a reply that the model does not predict, such as idle times.
pub(crate) fn normalize(arguments: &[&str], reply: &Reply) -> Reply {
    let Reply::Array(items) = reply else { return reply.clone() };
    match (arguments, &items[..]) {
        (["XINFO", "GROUPS", ..] | ["XPENDING", _, _, _, ..], [Reply::Array(_), ..]) => {
            Reply::Array(items.iter().map(|item| normalize(arguments, item)).collect())
        }
        (["XINFO", ..], _) => {
            let is_predicted = |pair: &&[Reply]| INFO_FIELDS.iter().any(|field| pair[0] == Reply::bulk(field));
            Reply::Array(items.chunks(2).filter(is_predicted).map(|pair| pair[1].clone()).collect())
        }
        (["XPENDING", _, _, _, ..], [id, consumer, Reply::Integer(0..), deliveries]) => {
            Reply::Array(vec![id.clone(), consumer.clone(), deliveries.clone()])
        }
        _ => reply.clone(),
    }
}

fn id(text: &str) -> Id {
    Id::parse(text).unwrap_or_else(|| panic!("{text:?} is not an ID"))
}

/// Returns the first IDs that exceed `last`.
fn following(stored: &Entries, last: Id, limit: &str) -> Vec<Id> {
    stored.keys().copied().filter(|id| *id > last).take(parse(limit)).collect()
}

/// Lists entries. A deleted entry has nil in place of its fields.
fn entries(stored: &Entries, ids: impl IntoIterator<Item = Id>) -> Reply {
    let fields = |id: Id| stored.get(&id).map_or(Reply::Nil, |value| array(["n", &value.to_string()]));
    Reply::Array(ids.into_iter().map(|id| Reply::Array(vec![id.reply(), fields(id)])).collect())
}

fn with_key(entries: Reply) -> Reply {
    Reply::Array(vec![Reply::Array(vec![Reply::bulk("K"), entries])])
}
