//! Reads and changes the parts of a stored stream, in logarithmic time each.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;

use crate::model::collection::stream::layout::{
    self, ConsumerState, GROUPS, GroupState, MALFORMED, METADATA, Metadata, PendingName, StoredEntry,
};
use crate::model::collection::stream::{InvalidStream, PendingEntry, StreamId};
use crate::model::collection::{EncodedValue, Member, Value, ValueKind};

/// The number of pending entries that a [`PendingScan`] reads at a time at most.
const SCAN_STEP_MAX: usize = 16 * 1024;
/// The number of names from which it pays to check whether they are close together in the stream.
const MERGED_NAMES_MIN: usize = 64;

/// A stream, with the changes that one command has made to it. The default is a new stream.
///
/// A lookup of a single entry, group, consumer or pending entry sees those changes, except for the removal of a range.
/// Indices, counts and lists always describe the unchanged stream.
///
/// A page that is not available looks empty, so that a command goes on to request its other pages. The page's source
/// then discards the results.
#[derive(Debug, Default)]
pub struct StoredStream {
    /// The stream if it has pages.
    paged: Option<EncodedValue>,
    /// The members if it has none.
    inline: Vec<(Bytes, Bytes)>,
    /// The number of entries.
    len: usize,
    /// The current metadata.
    pub metadata: Metadata,
    /// The metadata before the changes, unless the stream is new.
    stored_metadata: Option<Metadata>,
    /// The new values of members by name. `None` removes a member.
    changes: BTreeMap<Bytes, Option<Bytes>>,
    /// The indices of further members to remove. No name in `changes` lies among them.
    removed: Range<usize>,
    /// Whether the changes create a consumer.
    pub has_new_consumer: bool,
}

/// The result of searching for a name.
struct Lookup<'a> {
    /// The index of the member, or the index at which it belongs.
    index: usize,
    value: Option<&'a [u8]>,
}

impl StoredStream {
    /// Opens a value of the kind [`ValueKind::Stream`].
    ///
    /// # Errors
    /// Fails if the metadata cannot be read.
    pub fn open(value: EncodedValue) -> Result<Self, InvalidStream> {
        debug_assert_eq!(value.kind(), ValueKind::Stream);
        if value.is_paged() {
            return Self { paged: Some(value), ..Self::default() }.with_metadata();
        }
        let Value::Stream(members) = value.read() else { return Err(MALFORMED) };
        Self::of_members(members)
    }

    pub(super) fn of_members(inline: Vec<(Bytes, Bytes)>) -> Result<Self, InvalidStream> {
        Self { inline, ..Self::default() }.with_metadata()
    }

    fn with_metadata(self) -> Result<Self, InvalidStream> {
        let Some(Lookup { index, value: Some(value) }) = self.look_up(METADATA) else { return Err(MALFORMED) };
        let metadata = Metadata::decode(value)?;
        Ok(Self { len: index, metadata, stored_metadata: Some(metadata), ..self })
    }

    // Members.

    /// Returns the number of leading members whose names satisfy `is_before`.
    fn partition_point(&self, is_before: &dyn Fn(&[u8]) -> bool) -> Option<usize> {
        match &self.paged {
            Some(value) => value.paged.as_ref()?.partition_point(|member| is_before(member.name)),
            None => Some(self.inline.partition_point(|(name, _)| is_before(name))),
        }
    }

    fn look_up(&self, name: &[u8]) -> Option<Lookup<'_>> {
        // A search for the member's start would read the previous leaf if the member is the first of its own.
        let end = self.partition_point(&|other| other <= name)?;
        let Some(index) = end.checked_sub(1) else { return Some(Lookup { index: 0, value: None }) };
        let last = match &self.paged {
            Some(value) => value.try_members_at(index..end)?.next()?,
            None => Member::field(&self.inline[index].0, &self.inline[index].1),
        };
        Some(if last.name == name {
            Lookup { index, value: Some(last.value) }
        } else {
            Lookup { index: end, value: None }
        })
    }

    /// Appends the result of [`Self::look_up`] for each name. The names must be sorted. Those that are close together in
    /// the stream are found in one pass over its members, so that a leaf is not decoded again for each of them.
    fn look_up_all<'a>(&'a self, paged: &'a EncodedValue, names: &[&[u8]], results: &mut Vec<Option<Lookup<'a>>>) {
        if names.len() < MERGED_NAMES_MIN {
            results.extend(names.iter().map(|name| self.look_up(name)));
            return;
        }
        let bounds = self.look_up(names[0]).zip(self.look_up(names[names.len() - 1]));
        let indices = bounds.map(|(first, last)| first.index..last.index + usize::from(last.value.is_some()));
        let Some(indices) = indices.filter(|indices| indices.len() <= 2 * names.len()) else {
            let (left, right) = names.split_at(names.len() / 2);
            self.look_up_all(paged, left, results);
            self.look_up_all(paged, right, results);
            return;
        };

        let mut index = indices.start;
        let Some(members) = paged.try_members_at(indices) else {
            results.extend(names.iter().map(|_| None));
            return;
        };
        let mut members = members.peekable();
        for name in names {
            while members.next_if(|member| member.name < *name).is_some() {
                index += 1;
            }
            let value = members.peek().filter(|member| member.name == *name).map(|member| member.value);
            results.push(Some(Lookup { index, value }));
        }
    }

    fn get(&self, name: &[u8]) -> Option<Bytes> {
        if let Some(changed) = self.changes.get(name) {
            return changed.clone();
        }
        let Lookup { index, value } = self.look_up(name)?;
        let value = value?;
        Some(match &self.paged {
            Some(paged) => paged.part(value),
            None => self.inline[index].1.clone(),
        })
    }

    /// Returns the indices of the members from the name `first` up to the last name that starts with `last`.
    fn between(&self, first: &[u8], last: &[u8]) -> Range<usize> {
        let start = self.partition_point(&|name| name < first);
        let end = self.partition_point(&|name| name < last || name.starts_with(last));
        start.zip(end).map_or(0..0, |(start, end)| start..start.max(end))
    }

    fn members_at(&self, indices: Range<usize>) -> Vec<(Bytes, Bytes)> {
        match &self.paged {
            Some(paged) => paged.members_at(indices).map(|one| (paged.part(one.name), paged.part(one.value))).collect(),
            None => self.inline.get(indices).unwrap_or_default().to_vec(),
        }
    }

    fn remove_range(&mut self, indices: Range<usize>) {
        debug_assert!(self.removed.is_empty(), "a command removes only one range");
        self.removed = indices;
    }

    // Entries.

    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether the stream has no entries.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the indices of the entries between two inclusive IDs.
    pub fn entries_between(&self, first: StreamId, last: StreamId) -> Range<usize> {
        let start = match first.predecessor() {
            Some(previous) => self.count_up_to(previous),
            None => Some(0),
        };
        start.zip(self.count_up_to(last)).map_or(0..0, |(start, end)| start..start.max(end))
    }

    fn count_up_to(&self, id: StreamId) -> Option<usize> {
        if self.stored_metadata.is_none_or(|stored| id >= stored.last_id) {
            return Some(self.len);
        }
        let last = layout::entry_name(id);
        self.partition_point(&|name| name <= &last[..])
    }

    /// Returns the entries with these indices.
    pub fn entries_at(&self, indices: Range<usize>) -> Result<Vec<StoredEntry>, InvalidStream> {
        self.members_at(indices).into_iter().map(|(name, value)| StoredEntry::decode(&name, value)).collect()
    }

    /// Returns the ID of the entry with this index, or [`StreamId::MIN`] if there is none.
    pub fn id_at(&self, index: usize) -> StreamId {
        let name = match &self.paged {
            Some(value) => value.entry(index).map(|entry| entry.member.name),
            None => self.inline.get(index).map(|(name, _)| &name[..]),
        };
        name.and_then(|name| StoredEntry::decode(name, Bytes::new()).ok()).map_or(StreamId::MIN, |entry| entry.id)
    }

    /// Returns the entry with this ID.
    pub fn entry(&self, id: StreamId) -> Option<StoredEntry> {
        Some(StoredEntry { id, value: self.get(&layout::entry_name(id))? })
    }

    /// Checks whether an entry exists, without copying it.
    pub fn has_entry(&self, id: StreamId) -> bool {
        let name = layout::entry_name(id);
        match self.changes.get(&name) {
            Some(changed) => changed.is_some(),
            None => self.look_up(&name).is_some_and(|found| found.value.is_some()),
        }
    }

    /// Adds an entry. The caller updates the metadata.
    pub fn put_entry(&mut self, entry: StoredEntry) {
        self.changes.insert(layout::entry_name(entry.id), Some(entry.value));
    }

    /// Removes an entry. The caller updates the metadata.
    pub fn remove_entry(&mut self, id: StreamId) {
        self.changes.insert(layout::entry_name(id), None);
    }

    /// Removes up to `count` of the oldest entries.
    pub fn trim(&mut self, count: usize) {
        self.remove_range(0..count.min(self.len));
    }

    // Groups.

    /// Returns the group with this name.
    pub fn group(&self, name: &Bytes) -> Result<Option<GroupState>, InvalidStream> {
        self.get(&layout::group_name(name)).map(|value| GroupState::decode(name.clone(), &value)).transpose()
    }

    /// Returns the number of groups.
    pub fn group_count(&self) -> usize {
        self.between(GROUPS, GROUPS).len()
    }

    /// Returns all groups in the order of their names.
    pub fn groups(&self) -> Result<Vec<GroupState>, InvalidStream> {
        let members = self.members_at(self.between(GROUPS, GROUPS));
        members.iter().map(|(name, value)| GroupState::decode(without_prefix(name, GROUPS)?, value)).collect()
    }

    /// Adds a group that does not exist.
    pub fn create_group(
        &mut self,
        name: &Bytes,
        last_id: StreamId,
        entries_read: Option<u64>,
    ) -> Result<GroupState, InvalidStream> {
        layout::check_name(name)?;
        let group = GroupState { name: name.clone(), number: self.metadata.take_number(), last_id, entries_read };
        self.put_group(&group);
        Ok(group)
    }

    /// Stores the changes to a group.
    pub fn put_group(&mut self, group: &GroupState) {
        self.changes.insert(layout::group_name(&group.name), Some(group.encode()));
    }

    /// Removes a group with its consumers and pending entries.
    pub fn remove_group(&mut self, group: &GroupState) {
        self.changes.insert(layout::group_name(&group.name), None);
        let prefix = group.prefix();
        self.remove_range(self.between(&prefix, &prefix));
    }

    // Consumers.

    /// Returns the consumer with this name.
    pub fn consumer(&self, group: &GroupState, name: &Bytes) -> Result<Option<ConsumerState>, InvalidStream> {
        self.get(&group.consumer_name(name)).map(|value| ConsumerState::decode(name.clone(), &value)).transpose()
    }

    /// Returns the number of consumers in a group.
    pub fn consumer_count(&self, group: &GroupState) -> usize {
        let prefix = group.consumer_name(b"");
        self.between(&prefix, &prefix).len()
    }

    /// Returns the consumers of a group in the order of their names.
    pub fn consumers(&self, group: &GroupState) -> Result<Vec<ConsumerState>, InvalidStream> {
        let prefix = group.consumer_name(b"");
        let members = self.members_at(self.between(&prefix, &prefix));
        members.iter().map(|(name, value)| ConsumerState::decode(without_prefix(name, &prefix)?, value)).collect()
    }

    /// Sets the time at which a consumer was last seen. Creates the consumer if it does not exist.
    pub fn touch_consumer(
        &mut self,
        group: &GroupState,
        name: &Bytes,
        seen_ms: u64,
    ) -> Result<ConsumerState, InvalidStream> {
        layout::check_name(name)?;
        let number = match self.consumer(group, name)? {
            Some(known) => known.number,
            None => {
                self.has_new_consumer = true;
                self.metadata.take_number()
            }
        };
        let consumer = ConsumerState { name: name.clone(), number, seen_ms };
        self.changes.insert(group.consumer_name(name), Some(consumer.encode()));
        Ok(consumer)
    }

    /// Removes a consumer with its pending entries. Returns the number of those.
    pub fn remove_consumer(&mut self, group: &GroupState, consumer: &ConsumerState) -> Result<usize, InvalidStream> {
        let owned = self.pending_between(group, Some(consumer), StreamId::MIN, StreamId::MAX);
        for (name, _) in self.members_at(owned.clone()) {
            let PendingName::InIndex(id) = PendingName::decode(&name)? else { return Err(MALFORMED) };
            self.changes.insert(group.pending_name(None, id), None);
        }
        self.changes.insert(group.consumer_name(&consumer.name), None);
        self.remove_range(owned.clone());
        Ok(owned.len())
    }

    // Pending entries.

    /// Returns the pending entry with this ID.
    pub fn pending(&self, group: &GroupState, id: StreamId) -> Result<Option<PendingEntry>, InvalidStream> {
        self.get(&group.pending_name(None, id)).map(|value| layout::decode_pending(id, &value)).transpose()
    }

    /// Returns the indices of the pending entries of a group, or of one of its consumers, between two inclusive IDs. A
    /// [`PendingScan`] reads them.
    pub fn pending_between(
        &self,
        group: &GroupState,
        consumer: Option<&ConsumerState>,
        first: StreamId,
        last: StreamId,
    ) -> Range<usize> {
        let number = consumer.map(|consumer| consumer.number);
        self.between(&group.pending_name(number, first), &group.pending_name(number, last))
    }

    /// Makes an entry pending for a consumer, and takes it from its previous consumer.
    pub fn put_pending(
        &mut self,
        group: &GroupState,
        consumer: &ConsumerState,
        id: StreamId,
        delivered_ms: u64,
        deliveries: u64,
    ) -> Result<(), InvalidStream> {
        self.remove_pending(group, id)?;
        self.add_pending(group, consumer, id, delivered_ms, deliveries);
        Ok(())
    }

    /// Like [`Self::put_pending`], for an entry that is not pending in this group.
    pub fn add_pending(
        &mut self,
        group: &GroupState,
        consumer: &ConsumerState,
        id: StreamId,
        delivered_ms: u64,
        deliveries: u64,
    ) {
        let value = layout::encode_pending(consumer, delivered_ms, deliveries);
        self.changes.insert(group.pending_name(None, id), Some(value));
        self.changes.insert(group.pending_name(Some(consumer.number), id), Some(Bytes::new()));
    }

    /// Removes a pending entry. Returns whether it existed.
    pub fn remove_pending(&mut self, group: &GroupState, id: StreamId) -> Result<bool, InvalidStream> {
        let name = group.pending_name(None, id);
        let Some(value) = self.get(&name) else { return Ok(false) };
        self.changes.insert(group.pending_name(Some(layout::decode_owner(&value)?), id), None);
        self.changes.insert(name, None);
        Ok(true)
    }

    // The result.

    /// Returns the changed stream, or `None` if there is nothing to write.
    pub fn finish(mut self) -> Option<EncodedValue> {
        self.store_metadata();
        if self.changes.is_empty() && self.removed.is_empty() {
            return None;
        }
        let Some(value) = &self.paged else {
            let members = self.merge();
            let members: Vec<Member<'_>> = members.iter().map(|(name, value)| Member::field(name, value)).collect();
            return Some(EncodedValue::of_members(ValueKind::Stream, &members));
        };

        let mut edit = value.edit();
        edit.remove(value.span(self.removed.clone()));
        let names: Vec<&[u8]> = self.changes.keys().map(|name| &name[..]).collect();
        let mut lookups = Vec::with_capacity(names.len());
        self.look_up_all(value, &names, &mut lookups);
        for ((name, new), lookup) in self.changes.iter().zip(lookups) {
            // If any pages are unavailable, all of them have been requested by now.
            let Lookup { index, value: old } = lookup?;
            let span = value.span(index..index + usize::from(old.is_some()));
            match new {
                Some(new) if old == Some(&new[..]) => {}
                Some(new) => edit.replace(span, Member::field(name, new)),
                None => edit.remove(span),
            }
        }
        (!edit.is_empty()).then(|| edit.apply())
    }

    /// Returns all members of a stream without pages.
    pub(super) fn into_members(mut self) -> Vec<(Bytes, Bytes)> {
        self.store_metadata();
        self.merge()
    }

    fn store_metadata(&mut self) {
        if self.stored_metadata != Some(self.metadata) {
            self.changes.insert(Bytes::from_static(METADATA), Some(self.metadata.encode()));
        }
    }

    /// Applies the changes to the members of a stream without pages.
    fn merge(self) -> Vec<(Bytes, Bytes)> {
        debug_assert!(self.paged.is_none());
        let Self { mut inline, changes, removed, .. } = self;
        inline.drain(removed);
        let mut merged = Vec::with_capacity(inline.len() + changes.len());
        let mut old = inline.into_iter().peekable();
        for (name, new) in changes {
            while let Some(member) = old.next_if(|(other, _)| *other <= name) {
                if member.0 != name {
                    merged.push(member);
                }
            }
            if let Some(value) = new {
                merged.push((name, value));
            }
        }
        merged.extend(old);
        merged
    }
}

fn without_prefix(name: &Bytes, prefix: &[u8]) -> Result<Bytes, InvalidStream> {
    if name.starts_with(prefix) { Ok(name.slice(prefix.len()..)) } else { Err(MALFORMED) }
}

/// Reads pending entries in growing steps, so that a search which ends early reads few pages.
#[derive(Debug)]
pub struct PendingScan {
    unread: Range<usize>,
    step: usize,
    members: std::vec::IntoIter<(Bytes, Bytes)>,
}

impl PendingScan {
    /// Starts a scan of [some indices](StoredStream::pending_between), which will probably end after `expected` entries.
    pub fn new(indices: Range<usize>, expected: usize) -> Self {
        Self { unread: indices, step: expected.max(1), members: Vec::new().into_iter() }
    }

    /// Returns the next pending entry.
    pub fn next(&mut self, stream: &StoredStream, group: &GroupState) -> Result<Option<PendingEntry>, InvalidStream> {
        loop {
            if self.members.as_slice().is_empty() {
                let end = self.unread.end.min(self.unread.start.saturating_add(self.step));
                self.members = stream.members_at(self.unread.start..end).into_iter();
                self.unread.start = end;
                self.step = self.step.saturating_mul(4).min(SCAN_STEP_MAX);
            }
            let Some((name, value)) = self.members.next() else { return Ok(None) };
            let entry = match PendingName::decode(&name)? {
                PendingName::Entry(id) => Some(layout::decode_pending(id, &value)?),
                PendingName::InIndex(id) => stream.pending(group, id)?,
            };
            if entry.is_some() {
                return Ok(entry);
            }
        }
    }
}
