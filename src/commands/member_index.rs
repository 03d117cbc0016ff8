//! Speeds up a script that runs many commands on single members of a large collection.
//!
//! A command scans or copies the whole encoded collection, so such a script would take quadratic time. After a streak of
//! these commands, the collection is therefore decoded into an [`Index`]. It is encoded again when another command needs
//! it, or when the script ends.
//!
//! The index handles only the ordinary cases. A command that would exceed a limit, lacks a grant or removes the last
//! member runs on the encoded collection, which produces the error or deletes the key.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use dynamomini_collections::{EncodedValue, Member, ValueKind};
use dynamomini_common::knobs::Knob;
use dynamomini_model::permission::Permission;

use crate::args::integer;
use crate::command::{Command, Indexed, Run};
use crate::executor::Executor;
use crate::limits;
use crate::reply::{CommandError, CommandResult, Reply};
use crate::storage::Storage;
use crate::types::lists;
use crate::types::members::End;
use crate::update::{KeyState, Keys, Write};

/// The number of consecutive suitable commands before an index is built. Building it costs about as much as that many
/// commands, so a script that cannot profit loses only a constant factor.
const STREAK_MIN: usize = 32;
/// The size of the smallest collection that is indexed.
const MEMBERS_MIN: usize = 64;
/// An upper bound for the encoded size of a member besides its name and value, and for that of a collection's header.
const OVERHEAD: usize = 12;

/// Runs the commands of one script on a storage of one key. The stored value is outdated until [`Self::flush`].
#[derive(Debug, Default)]
pub(super) struct IndexingRunner {
    streak: usize,
    index: Option<Index>,
}

impl IndexingRunner {
    /// Like [`Executor::run`].
    pub(super) fn run(
        &mut self,
        executor: &mut Executor<impl Storage>,
        command: &Command,
        args: &[Bytes],
    ) -> CommandResult {
        let value =
            executor.storage.only_value().filter(|value| Some(value.kind()) == command.indexed.map(Indexed::kind));
        match value.filter(|value| value.len() >= MEMBERS_MIN) {
            None => self.streak = 0,
            Some(value) => {
                self.streak += 1;
                if self.index.is_none() && self.streak >= STREAK_MIN {
                    self.index = Index::new(&args[1], value);
                    self.streak = 0;
                }
                if let Some(result) = self.index.as_mut().and_then(|index| index.run(executor, command, args)) {
                    return result;
                }
            }
        }
        self.flush(executor)?;
        executor.run(command, args)
    }

    /// Writes the changes to the storage, and drops the index.
    pub(super) fn flush(&mut self, executor: &mut Executor<impl Storage>) -> Result<(), CommandError> {
        let Some(index) = self.index.take() else { return Ok(()) };
        self.streak = 0;
        if !index.is_changed {
            return Ok(());
        }
        let old = executor.read(&index.key)?;
        executor.write(&index.key, Some(&old), Write::Collection(index.encode()))
    }
}

/// A decoded collection, which is never empty.
#[derive(Debug)]
struct Index {
    key: Bytes,
    kind: ValueKind,
    /// The elements of a list.
    elements: VecDeque<Bytes>,
    /// The members of any other collection, by name.
    members: BTreeMap<Bytes, Slot>,
    /// The rank of the next new member.
    next_rank: usize,
    /// An upper bound for the encoded size.
    size: usize,
    is_changed: bool,
}

#[derive(Debug)]
struct Slot {
    /// Orders the members of a hash or a set, which are stored in the order of their insertion.
    rank: usize,
    value: Bytes,
    score: f64,
}

impl Slot {
    fn member<'a>(&'a self, name: &'a [u8]) -> Member<'a> {
        Member { name, value: &self.value, score: self.score }
    }
}

fn encoded_size<'a>(members: impl Iterator<Item = Member<'a>>) -> usize {
    members.map(|member| OVERHEAD + member.name.len() + member.value.len()).sum()
}

fn encode(kind: ValueKind, members: Vec<Member<'_>>) -> EncodedValue {
    let empty = EncodedValue::empty(kind);
    let mut edit = empty.edit();
    if kind == ValueKind::SortedSet {
        edit.insert_sorted(members);
    } else {
        members.into_iter().for_each(|member| edit.insert(empty.end(), member));
    }
    edit.apply()
}

impl Index {
    /// Decodes a collection. Returns `None` if it has duplicate names, which only a native client can have written.
    fn new(key: &Bytes, value: &EncodedValue) -> Option<Self> {
        let mut elements = VecDeque::new();
        let mut members = BTreeMap::new();
        if value.kind() == ValueKind::List {
            elements = value.members().map(|element| value.part(element.name)).collect();
        } else {
            let entry = |(rank, member): (usize, Member<'_>)| {
                (value.part(member.name), Slot { rank, value: value.part(member.value), score: member.score })
            };
            members = value.members().enumerate().map(entry).collect();
        }
        let size = OVERHEAD + encoded_size(value.members());
        let index = Self {
            key: key.clone(),
            kind: value.kind(),
            elements,
            members,
            next_rank: value.len(),
            size,
            is_changed: false,
        };
        (index.len() == value.len()).then_some(index)
    }

    fn len(&self) -> usize {
        self.elements.len() + self.members.len()
    }

    fn encode(&self) -> EncodedValue {
        let mut slots: Vec<_> = self.members.iter().collect();
        slots.sort_unstable_by_key(|(_, slot)| slot.rank);
        let members = slots.into_iter().map(|(name, slot)| slot.member(name));
        encode(self.kind, members.chain(self.elements.iter().map(|element| Member::named(element))).collect())
    }

    /// Runs a command. Returns `None`, and changes nothing, if the command must run on the encoded collection.
    fn run(&mut self, executor: &Executor<impl Storage>, command: &Command, args: &[Bytes]) -> Option<CommandResult> {
        let reply = match (command.indexed?, &args[2..]) {
            (Indexed::Length(_), _) => Reply::count(self.len()),
            (Indexed::Element, [index]) => {
                let index = lists::resolve_index(integer(index).ok()?, self.len());
                Reply::bulk_or_null(index.map(|index| self.elements[index].clone()))
            }
            (Indexed::Push(end), elements) => {
                let added = encoded_size(elements.iter().map(|element| Member::named(element)));
                self.resize(executor, self.len() + elements.len(), self.size + added)?;
                for element in elements {
                    match end {
                        End::Left => self.elements.push_front(element.clone()),
                        End::Right => self.elements.push_back(element.clone()),
                    }
                }
                Reply::count(self.len())
            }
            (Indexed::Pop(end), []) => {
                let index = if end == End::Left { 0 } else { self.len() - 1 };
                self.resize(executor, self.len() - 1, self.size - OVERHEAD - self.elements[index].len())?;
                Reply::bulk_or_null(self.elements.remove(index))
            }
            (Indexed::Element | Indexed::Pop(_), _) => return None,
            (Indexed::Members(_), _) => return self.run_on_named_members(executor, command, args),
        };
        Some(Ok(reply))
    }

    /// Runs the ordinary implementation of a command on a collection that holds only the members that the command
    /// names, and merges the result into the index. Every argument is taken for a name, because additional members do
    /// not affect the command.
    fn run_on_named_members(
        &mut self,
        executor: &Executor<impl Storage>,
        command: &Command,
        args: &[Bytes],
    ) -> Option<CommandResult> {
        let names: BTreeSet<&Bytes> = args[2..].iter().collect();
        let named = names.into_iter().filter_map(|name| Some(self.members.get(name)?.member(name)));
        let before = encode(self.kind, named.collect());
        let state = KeyState { value: (!before.is_empty()).then(|| before.clone()), ..KeyState::default() };
        let result = match command.run {
            Run::Read(read) => read(args, executor.context(), state).map(|reply| (Write::Nothing, reply)),
            Run::Update(parse) => parse(args).and_then(|update| update(executor.context(), state)),
            _ => return None,
        };
        let (after, reply) = match result {
            Ok((Write::Nothing, reply)) => return Some(Ok(reply)),
            Ok((Write::Collection(after), reply)) => (after, reply),
            _ => return None,
        };

        let size = self.size - encoded_size(before.members()) + encoded_size(after.members());
        self.resize(executor, self.len() - before.len() + after.len(), size)?;
        let mut removed: BTreeSet<&[u8]> = before.members().map(|member| member.name).collect();
        for member in after.members() {
            // Copy the bytes, because a slice would keep the other members of `after` in memory.
            let value = Bytes::copy_from_slice(member.value);
            let score = member.score;
            removed.remove(member.name);
            if let Some(slot) = self.members.get_mut(member.name) {
                (slot.value, slot.score) = (value, score);
            } else {
                self.members.insert(Bytes::copy_from_slice(member.name), Slot { rank: self.next_rank, value, score });
                self.next_rank += 1;
            }
        }
        for name in removed {
            self.members.remove(name);
        }
        Some(Ok(reply))
    }

    /// Accounts for a change that the caller is about to make. Returns `None` if the index cannot handle the change.
    fn resize(&mut self, executor: &Executor<impl Storage>, count: usize, size: usize) -> Option<()> {
        let fits =
            (1..=Knob::ValueMembers.size(limits::COLLECTION_MEMBERS_MAX)).contains(&count) && size <= limits::VALUE_MAX;
        if !fits || executor.check(&self.key, Permission::Put).is_err() {
            return None;
        }
        self.size = size;
        self.is_changed = true;
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::seq::IndexedRandom;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::envelope::Caller;
    use crate::storage::OneKey;
    use crate::table;
    use crate::update::UpdateContext;

    /// Runs commands with and without an index, and checks that the results are the same. Returns the number of
    /// commands that ran on the index.
    fn compare(caller: Caller, lines: impl Iterator<Item = String>) -> usize {
        let context = UpdateContext { now_ms: 1, ttl_start_ms: 1, seed: 0, default_expiry: None };
        let mut plain = Executor::new(OneKey::new(Some("k".into()), None, caller).unwrap(), context);
        let mut indexed = plain.clone();
        let mut runner = IndexingRunner::default();
        let mut hits = 0;
        for line in lines {
            let args: Vec<Bytes> = line.split(' ').map(|argument| argument.to_owned().into()).collect();
            let command = table::find(&args[0]).unwrap();
            assert!(runner.run(&mut indexed, command, &args) == plain.run(command, &args), "{line:.80}");
            hits += usize::from(runner.index.is_some());
        }
        runner.flush(&mut indexed).unwrap();
        assert!(indexed.storage.finish() == plain.storage.finish());
        hits
    }

    const ADMIN: Caller = Caller { resp3: false, may_put: true, may_delete: true };

    #[test]
    fn random_commands_give_the_same_results() {
        // In each row, the first command fills the collection, and the last one is rare and needs the encoded value.
        for templates in [
            "hset k # #,hmset k # # # #,hsetnx k # #,hdel k # #,hget k #,hmget k # #,hexists k #,hstrlen k #,hlen k,\
             hincrby k # #,hincrbyfloat k # 0.5,hgetall k",
            "sadd k # #,srem k # #,sismember k #,smismember k # #,scard k,hget k #",
            "zadd k # #,zadd k xx ch # # # #,zadd k gt incr # #,zincrby k -# #,zrem k # #,zscore k #,zmscore k # #,\
             zcard k,expire k #1",
            "rpush k #,lpush k # #,lpop k,rpop k,lindex k #,lindex k -1#,llen k,lpop k 2",
        ] {
            let templates: Vec<&str> = templates.split(',').collect();
            let (rare, common) = templates.split_last().unwrap();
            let mut rng = StdRng::seed_from_u64(1);
            let lines = (0..3_000).map(|step| {
                let template = match step {
                    ..200 => common[0],
                    _ if step % 300 == 0 => rare,
                    _ => common.choose(&mut rng).unwrap(),
                };
                let fill =
                    |symbol| if symbol == '#' { rng.random_range(1..200).to_string() } else { String::from(symbol) };
                template.chars().map(fill).collect()
            });
            assert!(compare(ADMIN, lines) > 500, "{rare}: the index was hardly used");
        }
    }

    #[test]
    fn last_member_and_limits_give_the_same_results() {
        for caller in [ADMIN, Caller { may_delete: false, ..ADMIN }] {
            for (add, remove) in [("sadd k #", "srem k #"), ("rpush k #", "lpop k")] {
                let repeat =
                    |template: &'static str| (0..200).map(move |number| template.replace('#', &number.to_string()));
                assert!(compare(caller, repeat(add).chain(repeat(remove)).chain(repeat(remove))) > 200);
            }
        }
        let large = "x".repeat(limits::VALUE_MAX / 110);
        assert!(compare(ADMIN, (0..120).map(|number| format!("hset k {number} {large}"))) > 0);
        let almost_full = format!("rpush k{}", " x".repeat(limits::COLLECTION_MEMBERS_MAX - 40));
        assert!(compare(ADMIN, [almost_full].into_iter().chain(vec!["rpush k y".to_owned(); 45])) > 0);
    }
}
