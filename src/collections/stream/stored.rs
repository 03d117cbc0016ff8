//! Reads and changes the parts of a stored stream, in logarithmic time each.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use dynamomini_model::limits;

use crate::stream::layout::{
    ConsumerState, GROUPS, GroupState, MALFORMED, METADATA, Metadata, PendingName, PendingValue, StoredEntry,
};
use crate::stream::{InvalidStream, PendingEntry, StreamId, layout};
use crate::tree::{Boundary, MissedLeaf};
use crate::{EncodedValue, Member, Value, ValueKind};

/// The number of pending entries that a [`PendingScan`] holds at most.
const SCAN_BUFFER_MAX: usize = 16 * 1024;
/// The number of a consumer's pending entries up to which each of them is looked up in the list of the group.
const LOOKED_UP_MAX: usize = 64;
/// The number of members of that list that cost about as much to read as one lookup.
const MEMBERS_PER_LOOKUP: usize = 8;
/// The number of parts into which [`StoredStream::find_runs`] divides more entries.
const RUN_PARTS: usize = 16;

const _: () = assert!(limits::STREAM_COMMAND_ENTRIES_MAX == 100_000, "the error names the limit");
const TOO_INTERLEAVED: InvalidStream = InvalidStream(
    "the consumer's pending entries that alternate with those of other consumers exceed the limit of 100000; \
     acknowledge or claim some of them first",
);

/// A stream, with the changes that one command has made to it. The default is a new stream.
///
/// A lookup of a single entry, group, consumer or pending entry sees those changes, except for the removal of ranges.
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
    /// The indices of further members to remove, in ascending order. No name in `changes` lies within a range.
    removed: Vec<Range<usize>>,
    /// The group in which the changes create a consumer, if any.
    pub group_of_new_consumer: Option<GroupState>,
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

    /// Finds the boundary after the leading members whose names satisfy `is_before`.
    fn search(&self, is_before: &dyn Fn(&[u8]) -> bool) -> Option<Boundary<'_>> {
        if let Some(value) = &self.paged {
            return value.paged.as_ref()?.search_names(is_before);
        }
        let index = self.inline.partition_point(|(name, _)| is_before(name));
        Some(Boundary { index, previous: self.inline[..index].last().map(|(name, value)| Member::field(name, value)) })
    }

    /// Finds a member of the unchanged stream. Returns `None` if a page is not available.
    fn look_up(&self, name: &[u8]) -> Option<Lookup<'_>> {
        // A search for the member's start would read the previous leaf if the member is the first of its own.
        let Boundary { index, previous } = self.search(&|other| other <= name)?;
        Some(match previous.filter(|member| member.name == name) {
            Some(member) => Lookup { index: index - 1, value: Some(member.value) },
            None => Lookup { index, value: None },
        })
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
        let start = self.search(&|name| name < first);
        let end = self.search(&|name| name < last || name.starts_with(last));
        start.zip(end).map_or(0..0, |(start, end)| start.index..start.index.max(end.index))
    }

    fn members_at(&self, indices: Range<usize>) -> Vec<(Bytes, Bytes)> {
        match &self.paged {
            Some(paged) => paged.members_at(indices).map(|one| (paged.part(one.name), paged.part(one.value))).collect(),
            None => self.inline.get(indices).unwrap_or_default().to_vec(),
        }
    }

    /// Iterates over members without copying them. Returns `None` if a page is not available.
    fn try_members_at(&self, indices: Range<usize>) -> Option<impl Iterator<Item = Member<'_>>> {
        let paged = match &self.paged {
            Some(value) => Some(value.try_members_at(indices.clone())?),
            None => None,
        };
        let inline = self.inline.get(indices).unwrap_or_default();
        Some(paged.into_iter().flatten().chain(inline.iter().map(|(name, value)| Member::field(name, value))))
    }

    /// Reserves the memory to collect this many members. If this returns false, the command's result is discarded.
    fn reserve(&self, count: usize) -> bool {
        self.paged.as_ref().is_none_or(|paged| paged.reserve_members(count))
    }

    /// Copies a part of a member.
    fn part(&self, part: &[u8]) -> Bytes {
        self.paged.as_ref().map_or_else(|| Bytes::copy_from_slice(part), |paged| paged.part(part))
    }

    /// Removes a range of members. Ranges must be removed in ascending order.
    fn remove_range(&mut self, indices: Range<usize>) {
        debug_assert!(indices.is_empty() || self.removed.last().is_none_or(|last| last.end <= indices.start));
        match self.removed.last_mut() {
            _ if indices.is_empty() => {}
            Some(last) if last.end == indices.start => last.end = indices.end,
            _ => self.removed.push(indices),
        }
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
        Some(self.search(&|name| name <= &last[..])?.index)
    }

    /// Returns the entries with these indices.
    pub fn entries_at(&self, indices: Range<usize>) -> Result<Vec<StoredEntry>, InvalidStream> {
        self.members_at(indices).into_iter().map(|(name, value)| StoredEntry::decode(&name, value)).collect()
    }

    /// Shortens a range of entries, so that reading them loads little more than `bytes`.
    pub fn limit_to_size(&self, indices: Range<usize>, bytes: usize) -> Range<usize> {
        let Some(paged) = self.paged.as_ref().and_then(|value| value.paged.as_ref()) else { return indices };
        indices.start..paged.end_at_size(indices.clone(), bytes).unwrap_or(indices.start)
    }

    /// Returns the leaf of an entry, if a lookup of that entry has failed because the leaf is not available.
    pub fn missed_leaf(&self, id: StreamId) -> Option<MissedLeaf> {
        let name = layout::entry_name(id);
        self.paged.as_ref()?.paged.as_ref()?.missed_leaf(&|other| other <= &name[..])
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
                self.group_of_new_consumer = Some(group.clone());
                self.metadata.take_number()
            }
        };
        let consumer = ConsumerState { name: name.clone(), number, seen_ms };
        self.changes.insert(group.consumer_name(name), Some(consumer.encode()));
        Ok(consumer)
    }

    /// Removes a consumer with its pending entries. Returns the number of those.
    ///
    /// The consumer's index is one range. In the list of the group, its entries form *runs* between those of other
    /// consumers. The work depends on the number of runs, because the pages within a range are not read.
    pub fn remove_consumer(&mut self, group: &GroupState, consumer: &ConsumerState) -> Result<usize, InvalidStream> {
        let owned = self.pending_between(group, Some(consumer), StreamId::MIN, StreamId::MAX);
        if self.may_exceed_runs(group, owned.clone(), limits::STREAM_COMMAND_ENTRIES_MAX)? {
            return Err(TOO_INTERLEAVED);
        }
        let mut runs = Vec::new();
        self.find_runs(group, owned.clone(), &mut runs)?;
        for indices in runs.into_iter().chain([owned.clone()]) {
            if self.removed.last().is_some_and(|last| indices.start < last.end) {
                return Err(MALFORMED);
            }
            self.remove_range(indices);
        }
        if !self.reserve(self.removed.len()) {
            self.removed.clear();
        }
        self.changes.insert(group.consumer_name(&consumer.name), None);
        Ok(owned.len())
    }

    /// Checks whether the entries in a consumer's index may form more than about `max` runs. This reads only the ends of
    /// a fixed number of parts.
    fn may_exceed_runs(&self, group: &GroupState, owned: Range<usize>, max: usize) -> Result<bool, InvalidStream> {
        debug_assert!(max >= RUN_PARTS * RUN_PARTS, "no part is empty");
        if owned.len() <= max {
            return Ok(false);
        }
        for count in [1, RUN_PARTS, RUN_PARTS * RUN_PARTS] {
            let mut gaps = 0;
            let mut is_complete = true;
            for part in divide(owned.clone(), count) {
                match self.span_in_group(group, part.clone())? {
                    Some(span) => gaps += part.len().min(span.len().saturating_sub(part.len())),
                    None => is_complete = false,
                }
            }
            // Without all pages, the command must end here. Its result is discarded.
            if !is_complete {
                return Ok(true);
            }
            if gaps <= max {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Appends the indices that the entries of a part of a consumer's index have in the list of the group.
    fn find_runs(
        &self,
        group: &GroupState,
        owned: Range<usize>,
        runs: &mut Vec<Range<usize>>,
    ) -> Result<(), InvalidStream> {
        if owned.len() <= LOOKED_UP_MAX {
            for member in self.try_members_at(owned).into_iter().flatten() {
                runs.extend(self.index_in_group(group, member)?.map(|index| index..index + 1));
            }
            return Ok(());
        }
        match self.span_in_group(group, owned.clone())? {
            Some(span) if span.len() == owned.len() => runs.push(span),
            Some(_) => {
                for part in divide(owned.clone(), RUN_PARTS.min(owned.len().div_ceil(LOOKED_UP_MAX))) {
                    self.find_runs(group, part, runs)?;
                }
            }
            None => {}
        }
        Ok(())
    }

    /// Returns the indices in the list of the group from the first to the last entry of a part of a consumer's index.
    /// Returns `None` if a page is not available.
    fn span_in_group(&self, group: &GroupState, owned: Range<usize>) -> Result<Option<Range<usize>>, InvalidStream> {
        let locate = |index: usize| match self.try_members_at(index..index + 1).and_then(|mut members| members.next()) {
            Some(member) => self.index_in_group(group, member),
            None => Ok(None),
        };
        let first = locate(owned.start)?;
        let last = locate(owned.end - 1)?;
        Ok(first.zip(last).map(|(first, last)| first..last + 1))
    }

    /// Finds a member of a consumer's index in the list of the group. Returns `None` if a page is not available.
    fn index_in_group(&self, group: &GroupState, member: Member<'_>) -> Result<Option<usize>, InvalidStream> {
        let PendingName::InIndex(id) = PendingName::decode(member.name)? else { return Err(MALFORMED) };
        match self.look_up(&group.pending_name(None, id)) {
            Some(Lookup { value: None, .. }) => Err(MALFORMED),
            found => Ok(found.map(|found| found.index)),
        }
    }

    // Pending entries.

    /// Returns the pending entry with this ID.
    pub fn pending(&self, group: &GroupState, id: StreamId) -> Result<Option<PendingEntry>, InvalidStream> {
        let Some(value) = self.get(&group.pending_name(None, id)) else { return Ok(None) };
        let pending = PendingValue::decode(&value)?;
        Ok(Some(pending.to_entry(id, value.slice_ref(pending.consumer))))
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

    /// Like [`Self::put_pending`], for an entry that is pending for no other consumer of the group.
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
        self.changes.insert(group.pending_name(Some(PendingValue::decode(&value)?.owner), id), None);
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
        for indices in &self.removed {
            edit.remove(value.span(indices.clone()));
        }
        let lookups: Vec<_> = self.changes.keys().map(|name| self.look_up(name)).collect();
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
        let mut removed = removed.into_iter().flatten().peekable();
        let mut index = 0;
        inline.retain(|_| {
            let is_removed = removed.next_if_eq(&index).is_some();
            index += 1;
            !is_removed
        });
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

/// Divides indices into parts of similar length.
fn divide(indices: Range<usize>, parts: usize) -> impl Iterator<Item = Range<usize>> {
    let start = move |part: usize| indices.start + indices.len() * part / parts;
    (0..parts).map(move |part| start(part)..start(part + 1))
}

/// Reads pending entries of the unchanged stream in growing steps, so that a search which ends early reads few pages, and
/// a long one waits for its pages only a few times.
#[derive(Debug)]
pub struct PendingScan {
    unread: Range<usize>,
    step: usize,
    delivered_until_ms: u64,
    /// The number of the consumer whose index is scanned, if the list of the group may be read instead.
    owner: Option<u64>,
    found: VecDeque<PendingEntry>,
}

impl PendingScan {
    /// Starts a scan of [some indices](StoredStream::pending_between), which will probably end after `expected` entries.
    pub fn new(indices: Range<usize>, expected: usize) -> Self {
        Self {
            unread: indices,
            step: expected.max(1),
            delivered_until_ms: u64::MAX,
            owner: None,
            found: VecDeque::new(),
        }
    }

    /// Skips the entries that were delivered after this time. `consumer` is the one whose entries are scanned, if any.
    #[must_use]
    pub fn delivered_until(self, delivered_until_ms: u64, consumer: Option<&ConsumerState>) -> Self {
        Self { delivered_until_ms, owner: consumer.map(|consumer| consumer.number), ..self }
    }

    /// Returns the next pending entry.
    pub fn next(&mut self, stream: &StoredStream, group: &GroupState) -> Result<Option<PendingEntry>, InvalidStream> {
        while self.found.is_empty() && !self.unread.is_empty() {
            if !self.read_step(stream, group)? {
                self.unread = 0..0;
            }
        }
        Ok(self.found.pop_front())
    }

    /// Reads the next step. Returns false if the scan must end, because a page or some memory is not available.
    fn read_step(&mut self, stream: &StoredStream, group: &GroupState) -> Result<bool, InvalidStream> {
        let start = self.unread.start;
        let mut indices = start..start + self.unread.len().min(self.step);
        if self.owner.is_some() && indices.len() > LOOKED_UP_MAX {
            let Some(span) = stream.span_in_group(group, indices.clone())? else { return Ok(false) };
            if span.len() / MEMBERS_PER_LOOKUP <= indices.len() {
                indices = span;
            }
        }
        let Some(members) = stream.try_members_at(indices) else { return Ok(false) };
        self.step = self.step.saturating_mul(4);
        let mut is_complete = true;
        for member in members {
            let (id, value) = match PendingName::decode(member.name)? {
                PendingName::Entry(id) => (id, member.value),
                PendingName::InIndex(id) => match stream.look_up(&group.pending_name(None, id)) {
                    Some(Lookup { value, .. }) => (id, value.ok_or(MALFORMED)?),
                    None => {
                        // Continue, so that all pages of this step are requested together.
                        is_complete = false;
                        continue;
                    }
                },
            };
            let pending = PendingValue::decode(value)?;
            if self.owner.is_some_and(|owner| owner != pending.owner) {
                continue;
            }
            self.unread.start += 1;
            if pending.delivered_ms <= self.delivered_until_ms {
                self.found.push_back(pending.to_entry(id, stream.part(pending.consumer)));
                if self.found.len() == SCAN_BUFFER_MAX {
                    break;
                }
            }
        }
        Ok(stream.reserve(self.found.len()) && is_complete && self.unread.start > start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_short_runs_exceed_the_limit() {
        for (run_len, exceeds) in [(1_u64, true), (100, false), (2_000, false)] {
            let mut stream = StoredStream::default();
            let group = stream.create_group(&"g".into(), StreamId::MIN, None).unwrap();
            let own = stream.touch_consumer(&group, &"own".into(), 0).unwrap();
            let other = stream.touch_consumer(&group, &"other".into(), 0).unwrap();
            for ms in 0..4_000_u64 {
                let consumer = if (ms / run_len).is_multiple_of(2) { &own } else { &other };
                stream.add_pending(&group, consumer, StreamId { ms, seq: 1 }, 0, 1);
            }

            let stream = StoredStream::of_members(stream.into_members()).unwrap();
            let owned = stream.pending_between(&group, Some(&own), StreamId::MIN, StreamId::MAX);
            assert_eq!(stream.may_exceed_runs(&group, owned, 1_000), Ok(exceeds), "runs of {run_len}");
        }
    }
}
