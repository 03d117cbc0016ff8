//! Large collections, which an atomic namespace stores in pages.
//!
//! The key of such a collection holds only a [`Header`]. The header names a root page, which holds the top level of
//! the collection's [trees](super::tree). A hash or a set is sorted by the hashes of its names, and a list by position.
//! A sorted set has one tree by score and one by name.
//!
//! The root page also names the key that owns it. A collection is therefore deleted by removing its header, and a
//! background job frees the pages of every root that its key no longer refers to.

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::common::knobs::Knob;
use crate::model::collection::cursor::Cursor;
use crate::model::collection::tree::{Changes, HashedName, LEAF_BYTES, PageWrites, Shape, Sort, Tree};
use crate::model::collection::{MAGIC, Member, Members, ValueKind};
use crate::model::hash::ClusterHash;
use crate::model::internal_key::{InternalKey, PageSource};
use crate::model::limits;

/// The collection format of a header.
const VERSION: u8 = 2;

/// The number of pages that [`Root::free_by_number`] deletes at a time.
const FREED_NUMBERS_MAX: u64 = 256;

/// The number of leaves that a removal must free before copying the remaining members is considered.
const COPY_FREED_LEAVES_MIN: usize = 32;
/// A remainder is copied if it is this many times smaller than the removed range. Freeing a leaf changes about that
/// fraction of the leaf's size, so the copy is the smaller change.
const COPY_RATIO: usize = 32;
/// The same ratio for the remainder of a sorted set, up to [`SORTED_COPY_BYTES_MAX`]. A removal in place would read every
/// page of both trees, and write most pages of the tree by name.
const SORTED_COPY_RATIO: usize = 4;
const SORTED_COPY_BYTES_MAX: usize = 4 * 1024 * 1024;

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
}

impl Root {
    /// Decodes a root page.
    pub fn decode(page: &[u8]) -> Option<Self> {
        postcard::from_bytes(page).ok()
    }

    /// Checks whether an encoded root page may refer to the page with this number.
    pub fn covers(root: &[u8], page: u64) -> bool {
        Self::decode(root).is_none_or(|root| page < root.next_page)
    }

    fn encode(&self) -> Bytes {
        // Encoding into a `Vec` cannot fail.
        postcard::to_extend(self, Vec::new()).unwrap_or_default().into()
    }

    /// Frees some of the pages of the deleted collection with this ID. The last step deletes the root page. Returns
    /// `None` if a page is not available, or if [`Self::free_by_number`] has been called.
    pub fn free_some(mut self, id: u64, source: &dyn PageSource) -> Option<Pages> {
        if self.primary.len()? == 0 && self.by_name.len()? == 0 {
            return None;
        }
        // Freeing whole leaves decodes none of them, so their kind and order do not matter.
        let shape = Shape { source, id, kind: ValueKind::List, sort: Sort::Index };
        let mut writes = PageWrites { next_page: self.next_page, pages: Vec::new() };
        let mut remaining = 0;
        for tree in [&mut self.primary, &mut self.by_name] {
            let (len, tail) = (tree.len()?, tree.tail_len(shape)?);
            let removed = std::iter::once(len - tail..len).collect();
            *tree = tree.apply(shape, &Changes { removed, inserted: Vec::new() }, &mut writes)?;
            remaining += len - tail;
        }
        // The collection is incomplete now, so no header may ever match it again.
        (self.owner, self.next_page) = (Bytes::new(), writes.next_page);
        writes.pages.push((InternalKey::Root.key(&[id]), (remaining > 0).then(|| self.encode())));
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
    /// Rewrite the affected pages.
    InPlace,
    /// Store these remaining members as a new collection. The old one is freed in the background, as after `DEL`.
    Copy(Vec<Member<'a>>),
}

/// A paged collection. If a page is not available, the source is told so, and the results are arbitrary.
#[derive(Debug)]
pub(super) struct Paged {
    pub(super) header: Header,
    key: Bytes,
    source: Arc<dyn PageSource>,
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
            let names = if self.header.kind == ValueKind::SortedSet { self.header.count } else { 0 };
            let is_consistent = root.primary.len() == Some(self.header.count) && root.by_name.len() == Some(names);
            (is_consistent && root.owner == self.key).then_some(root)
        };
        let root = self.root.get_or_init(read).as_ref();
        if root.is_none() {
            self.source.report_unusable_page();
        }
        root
    }

    fn shape(&self, sort: Sort) -> Shape<'_> {
        Shape { source: &*self.source, id: self.header.id, kind: self.header.kind, sort }
    }

    fn primary(&self) -> Option<(&Tree, Shape<'_>)> {
        let sort = match self.header.kind {
            ValueKind::Hash | ValueKind::Set => Sort::Name,
            ValueKind::SortedSet => Sort::Score,
            ValueKind::String | ValueKind::List => Sort::Index,
        };
        Some((&self.root()?.primary, self.shape(sort)))
    }

    fn by_name(&self) -> Option<(&Tree, Shape<'_>)> {
        match self.header.kind {
            ValueKind::SortedSet => Some((&self.root()?.by_name, self.shape(Sort::Name))),
            _ => self.primary(),
        }
    }

    /// Iterates over the members with these indices.
    pub(super) fn members_at(&self, indices: Range<usize>) -> Option<Members<'_>> {
        let (tree, shape) = self.primary()?;
        tree.members_at(shape, indices)
    }

    /// Returns the number of leading members of a sorted set that satisfy `is_before`.
    pub(super) fn partition_point(&self, is_before: impl Fn(&Member<'_>) -> bool) -> Option<usize> {
        let (tree, shape) = self.primary()?;
        tree.partition_point(shape, |order, name| is_before(&Member::scored(name, f64::from_bits(order))))
    }

    /// Returns the member with this name, and its index in the order of names.
    pub(super) fn look_up(&self, name: &[u8]) -> Option<(usize, Member<'_>)> {
        let ((tree, shape), wanted) = (self.by_name()?, ClusterHash::member_order(self.header.id, name));
        let first = tree.partition_point(shape, |order, _| order < wanted)?;
        let member_at = |index| tree.members_at(shape, index..index + 1)?.next();
        // Different names may have the same hash.
        let candidates = (first..self.header.count).map_while(|index| Some((index, member_at(index)?)));
        candidates.take_while(|(_, member)| shape.order(member) == wanted).find(|(_, member)| member.name == name)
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
        let mut members = Vec::new();
        let mut bytes = 0;
        for member in tree.members_at(shape, first..first.saturating_add(cursor.step_len(count)))? {
            bytes += member.encoded_len(shape.kind);
            if members.len() >= count && bytes > limits::VALUE_MAX {
                break;
            }
            members.push(member);
        }

        // Not every hash is a valid cursor, so the step also takes the members up to the next one.
        let next = cursor.encode_above(shape.order(members.last()?));
        let end = tree.partition_point(shape, |order, _| order < next)?;
        members.extend(tree.members_at(shape, first + members.len()..end)?);
        Some((members, if end < self.header.count { next } else { 0 }))
    }

    /// Chooses how to apply changes. The remainder is copied only if one or two ranges cover most of the collection.
    pub(super) fn choose_method(&self, changes: &Changes<'_>) -> Option<Method<'_>> {
        let ratio = match self.header.kind {
            ValueKind::List => COPY_RATIO,
            ValueKind::SortedSet => SORTED_COPY_RATIO,
            ValueKind::String | ValueKind::Hash | ValueKind::Set => return Some(Method::InPlace),
        };
        let removed: usize = changes.removed.iter().map(ExactSizeIterator::len).sum();
        let kept = self.header.count.saturating_sub(removed);
        if !changes.inserted.is_empty() || changes.removed.len() > 2 || kept == 0 || kept > removed / ratio {
            return Some(Method::InPlace);
        }

        let (tree, shape) = self.primary()?;
        let freed = changes.removed.iter().map(|indices| tree.leaves_within(shape, indices.clone()));
        let freed = freed.sum::<Option<usize>>()?;
        if freed < COPY_FREED_LEAVES_MIN {
            return Some(Method::InPlace);
        }
        let freed_bytes = freed * Knob::PageSize.size(LEAF_BYTES);
        let bytes_max =
            (freed_bytes / ratio).min(Knob::TransactionSize.size(SORTED_COPY_BYTES_MAX)).max(freed_bytes / COPY_RATIO);

        // The remaining members may be much larger than the removed ones, so they are read in growing steps.
        let mut members = Vec::new();
        let mut bytes = 0;
        let mut start = 0;
        let end = self.header.count..self.header.count;
        for gap in changes.removed.iter().chain([&end]) {
            while start < gap.start {
                let until = gap.start.min(start + 1 + 3 * members.len());
                for member in tree.members_at(shape, start..until)? {
                    bytes += member.encoded_len(shape.kind);
                    members.push(member);
                }
                if bytes > bytes_max {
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
        let mut writes = PageWrites { next_page: root.next_page, pages: Vec::new() };
        let mut by_name = Some(Tree::default());
        match shape.sort {
            Sort::Index => {}
            Sort::Name => changes.inserted = self.place_by_name(&changes.inserted)?,
            Sort::Score => {
                // Every step is taken even if another has failed, so that all unavailable pages are requested together.
                let old = changes.removed.iter().filter_map(|indices| self.members_at(indices.clone())).flatten();
                let found = self.look_up_all(old.map(|member| member.name)).filter(|found| found.len() == removed);
                by_name = found.zip(self.place_by_name(&changes.inserted)).and_then(|(found, inserted)| {
                    let removed = found.into_iter().map(|(index, _)| index..index + 1).collect();
                    root.by_name.apply(self.shape(Sort::Name), &Changes { removed, inserted }, &mut writes)
                });
            }
        }
        let primary = primary.apply(shape, &changes, &mut writes)?;

        let root = Root { owner: self.key.clone(), next_page: writes.next_page, primary, by_name: by_name? };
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
