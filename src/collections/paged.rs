//! Large collections, which an atomic namespace stores in pages.
//!
//! The key of such a collection holds only a [`Header`]. The header names a root page, which holds the top level of
//! the collection's [trees](super::tree). A hash or a set is sorted by the hashes of its names, and a list by position.
//! A sorted set has one tree by score and one by name. A stream is sorted by the bytes of its names.
//!
//! The root page also names the key that owns it. A collection is therefore deleted by removing its header, and a
//! background job frees the pages of every root that its key no longer refers to.
//!
//! The removal of a large range is *deferred* in the same way. It rewrites only the pages at the ends of the range, and
//! leaves a *backlog* in the root page: the detached subtrees, and the [range tombstones](super::range_tombstones) of a
//! sorted set. The backlog and the sizes of the primary tree are the last fields, and a stored page may lack them.
//!
//! A collection is divided into pages when a Redis command changes it and it exceeds 4 KiB. The removal of a range is
//! deferred from 128 members. Until the backlog is cleared, a step of `ZSCAN` can return fewer members.

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use dynamomini_common::knobs::Knob;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::internal_key::{InternalKey, PageSource};
use dynamomini_model::limits;
use serde::{Deserialize, Serialize};

use crate::cursor::Cursor;
use crate::range_tombstones::RangeTombstones;
use crate::tree::{Boundary, Changes, HashedName, MissedLeaf, PageWrites, Shape, Sort, Subtree, Tree};
use crate::{MAGIC, Member, Members, ValueKind, tree};

/// The collection format of a header.
const VERSION: u8 = 2;

/// The number of pages that [`Root::free_by_number`] deletes at a time.
const FREED_NUMBERS_MAX: u64 = 256;

/// The size of the smallest removal that is deferred. In a sorted set, each member can cost a leaf by name.
const DEFERRED_MEMBERS_MIN: usize = 128;
/// A cleanup is urgent while at least one of this many entries by name is stale. A pass reads all leaves, so a few stale
/// entries are left to the periodic sweep, and to the steps that follow later removals.
const URGENT_ENTRIES_PER_STALE: usize = 64;

/// The size of the smallest removal after which the remaining members may be copied.
const COPY_REMOVED_MIN: usize = 512;
/// The remainder of a list is copied if it has this many times fewer members than the removed range.
const COPY_RATIO: usize = 32;
/// The same ratio for a sorted set, whose leaves by name would stay almost empty.
const SORTED_COPY_RATIO: usize = 4;
/// The size of the largest remainder that is copied.
const COPY_BYTES_MAX: usize = 256 * 1024;

/// The number of samples above which [`Paged::estimate_bytes`] reads all members in one pass.
const SIZE_SAMPLES_MAX: usize = 1024;

/// The records that a change of a collection writes: internal keys with their values. `None` deletes a record.
pub type Pages = Vec<(Bytes, Option<Bytes>)>;

/// The value that is stored under the key of a paged collection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// The type of the collection.
    pub kind: ValueKind,
    /// The number of members.
    pub count: usize,
    /// The random ID in the keys of the collection's pages.
    pub id: u64,
}

impl Header {
    /// The size of the stored value.
    pub const ENCODED_LEN: usize = MAGIC.len() + 2 + 2 * size_of::<u64>();

    /// Decodes a stored value. Returns `None` unless it is a header.
    pub fn decode(stored: &[u8]) -> Option<Self> {
        let [VERSION, kind, rest @ ..] = stored.strip_prefix(&MAGIC)? else { return None };
        let (&[count, id], []) = (<&[_; 2]>::try_from(rest.as_chunks().0).ok()?, rest.as_chunks::<8>().1) else {
            return None;
        };
        let kind = ValueKind::from_discriminant(*kind).filter(|kind| *kind != ValueKind::String)?;
        Some(Self { kind, count: usize::try_from(u64::from_be_bytes(count)).ok()?, id: u64::from_be_bytes(id) })
    }

    /// Returns the stored value.
    pub fn encode(self) -> Bytes {
        let (count, id) = ((self.count as u64).to_be_bytes(), self.id.to_be_bytes());
        [&MAGIC[..], &[VERSION, self.kind as u8], &count, &id].concat().into()
    }

    /// Returns the internal key of the root page.
    pub fn root_key(self) -> Bytes {
        InternalKey::Root.key(&[self.id])
    }
}

/// The root page of a collection.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Root {
    /// The key whose header refers to this page, unless the collection was deleted.
    pub owner: Bytes,
    /// The lowest page number that the collection has never used.
    pub next_page: u64,
    /// The members in the order in which commands see them.
    pub(super) primary: Tree,
    /// The members of a sorted set by name. It is empty for the other types.
    pub(super) by_name: Tree,
    #[serde(skip)]
    pub(super) backlog: Backlog,
}

/// The work that deferred removals have left.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Backlog {
    pub(super) detached: Vec<Subtree>,
    /// There are tombstones exactly if the tree by name has stale entries.
    pub(super) tombstones: RangeTombstones,
}

/// A step that reduces the backlog of a collection.
#[derive(Debug)]
pub struct Cleanup {
    /// The records to write.
    pub pages: Pages,
    /// Whether a further step is worth taking at once.
    pub is_urgent: bool,
}

impl Root {
    /// Decodes a root page.
    pub fn decode(page: &[u8]) -> Option<Self> {
        let (mut root, rest) = postcard::take_from_bytes::<Self>(page).ok()?;
        if !rest.is_empty() {
            let (backlog, sizes) = postcard::take_from_bytes(rest).ok()?;
            root.backlog = backlog;
            root.primary.read_sizes(sizes)?;
        }
        Some(root)
    }

    /// Checks whether an encoded root page may refer to the page with this number.
    pub fn covers(root: &[u8], page: u64) -> bool {
        Self::decode(root).is_none_or(|root| page < root.next_page)
    }

    fn encode(&self) -> Bytes {
        // Encoding into a `Vec` cannot fail.
        let mut page = postcard::to_extend(self, Vec::new()).unwrap_or_default();
        if self.has_backlog() || self.primary.has_sizes() {
            page = postcard::to_extend(&self.backlog, page).unwrap_or_default();
        }
        self.primary.append_sizes(page).into()
    }

    /// Checks whether deferred removals have left work for [`Self::clean_some`].
    pub fn has_backlog(&self) -> bool {
        !self.backlog.detached.is_empty() || !self.backlog.tombstones.is_empty()
    }

    /// Returns the size of the members in the primary tree, or zero if it is unknown.
    pub fn member_bytes(&self) -> usize {
        self.primary.bytes().unwrap_or(0)
    }

    /// Checks whether the sizes of the trees are those of a collection with this type and number of members.
    pub(super) fn matches(&self, kind: ValueKind, count: usize) -> bool {
        let names = if kind == ValueKind::SortedSet { count } else { 0 };
        let stale = self.by_name.len().and_then(|entries| entries.checked_sub(names));
        self.primary.len() == Some(count)
            && stale.is_some_and(|stale| (stale == 0) == self.backlog.tombstones.is_empty())
    }

    /// Ends the tombstones once they have nothing left to hide.
    fn drop_unused_tombstones(&mut self) {
        if !self.backlog.tombstones.is_empty() && self.by_name.len() == self.primary.len() {
            self.backlog.tombstones = RangeTombstones::default();
        }
    }

    /// Works off a part of the backlog of the collection with this ID. Its members and its header do not change. Returns
    /// `None` if a page is not available.
    pub fn clean_some(mut self, id: u64, source: &dyn PageSource) -> Option<Cleanup> {
        debug_assert!(self.has_backlog());
        let shape = Shape { source, id, kind: ValueKind::SortedSet, sort: Sort::Name, tombstones: None };
        let mut writes = PageWrites { next_page: self.next_page, ..PageWrites::default() };
        let mut is_urgent = true;
        if self.backlog.detached.is_empty() {
            is_urgent = self.remove_stale_entries(shape, &mut writes)?;
        } else {
            tree::free_subtrees(&mut self.backlog.detached, shape, &mut writes)?;
        }
        self.next_page = writes.next_page;
        writes.pages.push((InternalKey::Root.key(&[id]), Some(self.encode())));
        Some(Cleanup { pages: writes.pages, is_urgent: is_urgent && self.has_backlog() })
    }

    /// Removes the stale entries from the next group of leaves by name. Returns whether the next group is urgent.
    fn remove_stale_entries(&mut self, shape: Shape<'_>, writes: &mut PageWrites) -> Option<bool> {
        let cursor = self.backlog.tombstones.start_step();
        let shape = Shape { tombstones: Some(&self.backlog.tombstones), ..shape };
        let tree = &self.by_name;
        let len = tree.len()?;
        let first = tree.partition_point(shape, |order, _| order < cursor)?;
        let group = tree.group_of(shape, first.min(len.checked_sub(1)?))?;
        let mut entries = tree.entries_at(shape, group.clone())?;

        // The next group may start with the hash with which this one ends.
        let next = shape.order(&entries.last()?.member) + 1;
        let end = tree.partition_point(shape, |order, _| order < next)?;
        entries.extend(tree.entries_at(shape, group.end..end)?);

        let stale = (group.start..).zip(&entries).filter(|(_, entry)| entry.is_stale);
        let removed: Vec<Range<usize>> = stale.map(|(index, _)| index..index + 1).collect();
        let is_dense = removed.len() * URGENT_ENTRIES_PER_STALE >= entries.len();
        self.by_name = tree.apply(shape, &Changes { removed, inserted: Vec::new() }, writes)?;
        self.backlog.tombstones.finish_step((end < len).then_some(next));
        self.drop_unused_tombstones();

        // With corrupt pages, a pass can miss stale entries. Ending their tombstones would make the whole set unusable.
        let is_valid = self.matches(ValueKind::SortedSet, self.primary.len()?);
        is_valid.then_some(is_dense || self.backlog.tombstones.are_many())
    }

    /// Frees some of the pages of the deleted collection with this ID. The last step deletes the root page. Returns
    /// `None` if a page is not available, or if [`Self::free_by_number`] has been called.
    pub fn free_some(mut self, id: u64, source: &dyn PageSource) -> Option<Pages> {
        if self.primary.len()? == 0 && self.by_name.len()? == 0 {
            return None;
        }
        // Freeing whole leaves decodes none of them, so their kind and order do not matter.
        let shape = Shape { source, id, kind: ValueKind::List, sort: Sort::Index, tombstones: None };
        let mut writes = PageWrites { next_page: self.next_page, ..PageWrites::default() };
        if self.backlog.detached.is_empty() {
            for tree in [&mut self.primary, &mut self.by_name] {
                let Some(last) = tree.len()?.checked_sub(1) else { continue };
                let removed = vec![tree.group_of(shape, last)?];
                *tree = tree.apply(shape, &Changes { removed, inserted: Vec::new() }, &mut writes)?;
            }
        } else {
            tree::free_subtrees(&mut self.backlog.detached, shape, &mut writes)?;
        }
        let has_pages = self.primary.len()? > 0 || self.by_name.len()? > 0;
        // The collection is incomplete now, so no header may ever match it again.
        (self.owner, self.next_page) = (Bytes::new(), writes.next_page);
        writes.pages.push((InternalKey::Root.key(&[id]), has_pages.then(|| self.encode())));
        Some(writes.pages)
    }

    /// Like [`Self::free_some`], without reading any page. It deletes every page number that was ever used.
    pub fn free_by_number(self, id: u64) -> Pages {
        let next_page = self.next_page.saturating_sub(FREED_NUMBERS_MAX);
        let pages = (next_page..self.next_page).map(|page| (InternalKey::Page.key(&[id, page]), None));
        let root = (next_page > 0).then(|| Self { next_page, ..Self::default() }.encode());
        pages.chain([(InternalKey::Root.key(&[id]), root)]).collect()
    }
}

/// The cheaper way to apply changes to a paged collection.
pub(super) enum Method<'a> {
    /// Rewrite the affected pages, or leave most of them to the cleanup.
    InPlace,
    /// Store these remaining members as a new collection. The old one is freed in the background, as after `DEL`.
    Copy(Vec<Member<'a>>),
}

/// A paged collection. If a page is not available, the source is told so, and the results are arbitrary.
#[derive(Debug)]
pub(super) struct Paged {
    pub(super) header: Header,
    key: Bytes,
    pub(super) source: Arc<dyn PageSource>,
    root: OnceLock<Option<Root>>,
    /// The pages that must be stored together with the header, if this collection is the result of a change.
    pub(super) unsaved: Pages,
}

impl Paged {
    /// Opens the collection whose header is stored under `key`.
    pub(super) fn open(header: Header, key: Bytes, source: Arc<dyn PageSource>) -> Self {
        Self { header, key, source, root: OnceLock::new(), unsaved: Vec::new() }
    }

    /// Creates a collection without members.
    pub(super) fn empty(kind: ValueKind, id: u64, key: Bytes, source: Arc<dyn PageSource>) -> Self {
        let root = Some(Root { owner: key.clone(), ..Root::default() });
        Self { root: root.into(), ..Self::open(Header { kind, count: 0, id }, key, source) }
    }

    fn root(&self) -> Option<&Root> {
        let read = || {
            let root = Root::decode(&self.source.page(&self.header.root_key())?)?;
            (root.matches(self.header.kind, self.header.count) && root.owner == self.key).then_some(root)
        };
        let root = self.root.get_or_init(read).as_ref();
        if root.is_none() {
            self.source.report_unusable_page();
        }
        root
    }

    fn shape(&self, sort: Sort) -> Shape<'_> {
        Shape { source: &*self.source, id: self.header.id, kind: self.header.kind, sort, tombstones: None }
    }

    fn primary(&self) -> Option<(&Tree, Shape<'_>)> {
        let sort = match self.header.kind {
            ValueKind::Hash | ValueKind::Set => Sort::Name,
            ValueKind::SortedSet => Sort::Score,
            ValueKind::Stream => Sort::Lexical,
            ValueKind::String | ValueKind::List => Sort::Index,
        };
        Some((&self.root()?.primary, self.shape(sort)))
    }

    fn by_name(&self) -> Option<(&Tree, Shape<'_>)> {
        if self.header.kind != ValueKind::SortedSet {
            return self.primary();
        }
        let root = self.root()?;
        Some((&root.by_name, Shape { tombstones: Some(&root.backlog.tombstones), ..self.shape(Sort::Name) }))
    }

    /// Iterates over the members with these indices.
    pub(super) fn members_at(&self, indices: Range<usize>) -> Option<Members<'_>> {
        let (tree, shape) = self.primary()?;
        tree.members_at(shape, indices)
    }

    /// Returns the size of the members, which the root page holds. If some pages were stored without sizes,
    /// extrapolates the size from evenly spaced members.
    pub(super) fn estimate_bytes(&self, samples: usize) -> Option<usize> {
        let Header { kind, count, .. } = self.header;
        let size = |indices| Some(self.members_at(indices)?.map(|member| member.encoded_len(kind)).sum::<usize>());
        let bytes = if let Some(bytes) = self.root()?.primary.bytes() {
            bytes
        } else if samples >= count || !(1..=SIZE_SAMPLES_MAX).contains(&samples) {
            size(0..count)?
        } else {
            let mut sampled = Some(0);
            // Read every sample before failing, so that all unavailable pages are requested together.
            for sample in 0..samples {
                let index = count.saturating_mul(2 * sample + 1) / (2 * samples);
                sampled = sampled.zip(size(index..index + 1)).map(|(sum, bytes)| sum + bytes);
            }
            sampled?.saturating_mul(count) / samples
        };
        // A sorted set stores each member in both of its trees.
        Some(if kind == ValueKind::SortedSet { bytes.saturating_mul(2) } else { bytes })
    }

    /// Returns the number of leading members of a sorted set that satisfy `is_before`.
    pub(super) fn partition_point(&self, is_before: impl Fn(&Member<'_>) -> bool) -> Option<usize> {
        let (tree, shape) = self.primary()?;
        tree.partition_point(shape, |order, name| is_before(&Member::scored(name, f64::from_bits(order))))
    }

    /// Finds the boundary after the leading members of a stream whose names satisfy `is_before`.
    pub(super) fn search_names(&self, is_before: &dyn Fn(&[u8]) -> bool) -> Option<Boundary<'_>> {
        let (tree, shape) = self.primary()?;
        tree.search(shape, &|_, name| is_before(name))
    }

    /// See [`Tree::end_at_size`].
    pub(super) fn end_at_size(&self, indices: Range<usize>, bytes: usize) -> Option<usize> {
        let (tree, shape) = self.primary()?;
        Some(tree.end_at_size(shape, indices, bytes))
    }

    /// See [`Tree::missed_leaf`].
    pub(super) fn missed_leaf(&self, is_before: &dyn Fn(&[u8]) -> bool) -> Option<MissedLeaf> {
        self.root()?.primary.missed_leaf(is_before)
    }

    /// Returns the member with this name, and its index in the order of names.
    pub(super) fn look_up(&self, name: &[u8]) -> Option<(usize, Member<'_>)> {
        let (tree, shape) = self.by_name()?;
        tree.find_all(shape, &[HashedName { hash: ClusterHash::member_order(self.header.id, name), name }])?.pop()
    }

    /// Like [`Self::look_up`] for many names. The members that exist are returned in the order of their indices.
    pub(super) fn look_up_all<'n>(&self, names: impl Iterator<Item = &'n [u8]>) -> Option<Vec<(usize, Member<'_>)>> {
        let (tree, shape) = self.by_name()?;
        let hashed = |name| HashedName { hash: ClusterHash::member_order(self.header.id, name), name };
        let mut names: Vec<HashedName<'n>> = names.map(hashed).collect();
        names.sort_unstable_by_key(|name| name.hash);
        tree.find_all(shape, &names)
    }

    /// Returns the member with this name, and its index in the collection.
    pub(super) fn find(&self, name: &[u8]) -> Option<(usize, Member<'_>)> {
        let (index, member) = self.look_up(name)?;
        match self.header.kind {
            ValueKind::SortedSet => Some((self.partition_point(|other| other.order(&member).is_lt())?, member)),
            _ => Some((index, member)),
        }
    }

    /// Returns the members of one step of a scan, and the next [cursor](super::cursor), which is zero at the end.
    pub(super) fn scan(&self, cursor: u64, count: usize) -> Option<(Vec<Member<'_>>, u64)> {
        let (tree, shape) = self.by_name()?;
        let cursor = Cursor::decode(cursor, self.header.id);
        let first = tree.partition_point(shape, |order, _| order < cursor.start)?;

        // A step that restarts have enlarged stays within the limits of one value.
        let mut entries = tree.entries_at(shape, first..first.saturating_add(cursor.step_len(count)))?;
        let mut taken = 0;
        let mut bytes = 0;
        for entry in &entries {
            bytes += entry.member.encoded_len(shape.kind);
            if taken >= count && bytes > limits::VALUE_MAX {
                break;
            }
            taken += 1;
        }
        entries.truncate(taken);

        // Not every hash is a valid cursor, so the step also takes the members up to the next one.
        let next = cursor.encode_above(shape.order(&entries.last()?.member));
        let end = tree.partition_point(shape, |order, _| order < next)?;
        entries.extend(tree.entries_at(shape, first + taken..end)?);

        // Stale entries count towards the size of the step, which may therefore be empty.
        let members = entries.into_iter().filter(|entry| !entry.is_stale).map(|entry| entry.member).collect();
        Some((members, if end < tree.len()? { next } else { 0 }))
    }

    /// Returns the number of members that changes remove from a list or a sorted set, if they consist of nothing but one
    /// or two ranges. Returns zero otherwise.
    fn trimmed_len(&self, changes: &Changes<'_>) -> usize {
        let has_ranges = matches!(self.header.kind, ValueKind::List | ValueKind::SortedSet);
        if !has_ranges || !changes.inserted.is_empty() || changes.removed.len() > 2 {
            return 0;
        }
        changes.removed.iter().map(ExactSizeIterator::len).sum()
    }

    /// Chooses how to apply changes. The remainder is copied only if it is small, and most of the collection is trimmed.
    pub(super) fn choose_method(&self, changes: &Changes<'_>) -> Option<Method<'_>> {
        let ratio = if self.header.kind == ValueKind::SortedSet { SORTED_COPY_RATIO } else { COPY_RATIO };
        let removed = self.trimmed_len(changes);
        let kept = self.header.count.saturating_sub(removed);
        if removed < Knob::PageSize.size(COPY_REMOVED_MIN) || kept == 0 || kept > removed / ratio {
            return Some(Method::InPlace);
        }
        let bytes_max = Knob::TransactionSize.size(COPY_BYTES_MAX);

        // The size of the remainder is extrapolated from the members that have been read, in growing steps.
        let mut members = Vec::new();
        let mut bytes = 0;
        let mut start = 0;
        let end = self.header.count..self.header.count;
        for gap in changes.removed.iter().chain([&end]) {
            while start < gap.start {
                let until = gap.start.min(start + 1 + 3 * members.len());
                for member in self.members_at(start..until)? {
                    bytes += member.encoded_len(self.header.kind);
                    members.push(member);
                }
                if kept.saturating_mul(bytes) > bytes_max.saturating_mul(members.len()) {
                    return Some(Method::InPlace);
                }
                start = until;
            }
            start = gap.end;
        }
        Some(Method::Copy(members))
    }

    /// Returns the collection with the changes applied. The indices of members that are inserted into a hash or a set
    /// are ignored.
    pub(super) fn apply(&self, mut changes: Changes<'_>) -> Option<Self> {
        let removed: usize = changes.removed.iter().map(ExactSizeIterator::len).sum();
        let count = (self.header.count + changes.inserted.len()).checked_sub(removed)?;
        let mut edited = Self::open(Header { count, ..self.header }, self.key.clone(), self.source.clone());
        if count == 0 {
            // The key is deleted, and its pages are freed in the background.
            return Some(edited);
        }

        let ((primary, shape), root) = (self.primary()?, self.root()?);
        // A stream changes other members together with a range, such as its metadata.
        let trimmed = if shape.sort == Sort::Lexical { removed } else { self.trimmed_len(&changes) };
        let is_deferred = trimmed >= Knob::PageSize.size(DEFERRED_MEMBERS_MIN);
        let mut writes = PageWrites { next_page: root.next_page, ..PageWrites::default() };
        let mut backlog = root.backlog.clone();
        // Every step is taken even if another has failed, so that all unavailable pages are requested together.
        let mut by_name = Some(Tree::default());
        match shape.sort {
            Sort::Index | Sort::Lexical => {}
            Sort::Name => changes.inserted = self.place_by_name(&changes.inserted)?,
            // A tree without inner pages is as cheap to rewrite as one step of its cleanup.
            Sort::Score if is_deferred && root.by_name.height > 0 && backlog.tombstones.has_room_for(trimmed) => {
                by_name = Some(root.by_name.clone());
                for &Range { start, end } in &changes.removed {
                    match self.members_at(start.saturating_sub(1)..start).zip(self.members_at(end..end + 1)) {
                        Some((mut after, mut before)) => {
                            backlog.tombstones.add(after.next(), before.next(), root.next_page);
                        }
                        None => by_name = None,
                    }
                }
                self.source.schedule_cleanup(&self.header.root_key());
            }
            Sort::Score => {
                let sizes = changes.inserted.iter().map(|(_, member)| member.encoded_len(shape.kind));
                self.source.expect_sorted_members(sizes.sum());
                let old = changes.removed.iter().filter_map(|indices| self.members_at(indices.clone())).flatten();
                let found = self.look_up_all(old.map(|member| member.name)).filter(|found| found.len() == removed);
                by_name = found.zip(self.place_by_name(&changes.inserted)).and_then(|(found, inserted)| {
                    let removed = found.into_iter().map(|(index, _)| index..index + 1).collect();
                    let (tree, shape) = self.by_name()?;
                    tree.apply(shape, &Changes { removed, inserted }, &mut writes)
                });
            }
        }
        writes.may_detach = is_deferred;
        let primary = primary.apply(shape, &changes, &mut writes)?;
        if !writes.detached.is_empty() {
            backlog.detached.append(&mut writes.detached);
            self.source.schedule_cleanup(&self.header.root_key());
        }

        let mut root =
            Root { owner: self.key.clone(), next_page: writes.next_page, primary, by_name: by_name?, backlog };
        root.drop_unused_tombstones();
        writes.pages.push((self.header.root_key(), Some(root.encode())));
        edited.unsaved = writes.pages;
        Some(edited)
    }

    /// Returns new members in the order of names, each with the index at which it belongs.
    fn place_by_name<'a>(&self, members: &[(usize, Member<'a>)]) -> Option<Vec<(usize, Member<'a>)>> {
        let (tree, shape) = self.by_name()?;
        let mut members: Vec<(u64, Member<'a>)> = members.iter().map(|(_, new)| (shape.order(new), *new)).collect();
        members.sort_unstable_by_key(|(order, _)| *order);
        let place = |(new, member): (u64, _)| Some((tree.partition_point(shape, |order, _| order < new)?, member));
        // Place every member before failing, so that all unavailable pages are requested together.
        members.into_iter().map(place).collect::<Vec<_>>().into_iter().collect()
    }

    /// Returns the collection as the value of another key.
    pub(super) fn moved_to(&self, key: Bytes) -> Option<Self> {
        let root = Root { owner: key.clone(), ..self.root()?.clone() };
        let unsaved = vec![(self.header.root_key(), Some(root.encode()))];
        Some(Self { unsaved, ..Self::open(self.header, key, self.source.clone()) })
    }

    /// Reports that a change could not be computed.
    pub(super) fn report_unusable(&self) {
        self.source.report_unusable_page();
    }
}
