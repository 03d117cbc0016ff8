//! A counted B+ tree of collection members, whose pages are records.
//!
//! An inner page lists, for each child, its number of members and its first member. A member can therefore be found by
//! its index or by its sort key, with one page per level. A leaf holds members in the encoding of a small collection.
//! Pages are read on demand, and a method returns `None` if it needs a page that is not available.
//!
//! The list of children is followed by the sizes of their members. A stored page may lack them, and then so do
//! all pages above it. A size can therefore be unknown, but it is never outdated.
//!
//! A page that grows too large is split, and an empty page is freed. Pages are never merged. A large removal detaches the
//! subtrees that it empties, without reading them.

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use bytes::{Bytes, BytesMut};
use dynamomini_common::knobs::Knob;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::internal_key::{InternalKey, PageSource};
use serde::{Deserialize, Serialize};

use crate::range_tombstones::RangeTombstones;
use crate::{Member, Members, Reader, ValueKind};

/// The size above which a leaf is split.
const LEAF_BYTES: usize = 2048;
/// The size above which a new sorted set starts with *wide* leaves by score. Inner pages repeat the first name of each
/// leaf, which for long names would take more than a transaction may change. A change splits a wide leaf like any other.
const WIDE_TREE_BYTES: usize = 8 * 1024 * 1024;
/// A wide leaf has this many times the size of its first member, up to a limit.
const WIDE_LEAF_RATIO: usize = 8;
const WIDE_LEAF_BYTES_MAX: usize = 512 * 1024;
/// The size above which an inner page is split. Every change rewrites one inner page per level.
const INNER_BYTES: usize = 1536;
/// The number of children that an inner page may have regardless of their size.
const FANOUT_MIN: usize = 4;
/// The approximate encoded size of a [`Child`] without its name.
const CHILD_BYTES: usize = 16;
/// A height that no valid tree reaches.
const HEIGHT_MAX: u8 = 32;
/// The number of names up to which a search compares each of them with every member of a leaf.
const COMPARED_NAMES_MAX: usize = 4;
/// The number of inner pages that [`free_subtrees`] frees at a time.
const FREED_INNER_PAGES_MAX: usize = 4;

/// The order of a tree's members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sort {
    /// The order of a list.
    Index,
    /// By the hash of the name.
    Name,
    /// By score, and then by name.
    Score,
    /// By the bytes of the name.
    Lexical,
}

/// The properties of a tree that its pages do not store.
#[derive(Clone, Copy)]
pub(super) struct Shape<'a> {
    pub(super) source: &'a dyn PageSource,
    /// The ID of the collection.
    pub(super) id: u64,
    pub(super) kind: ValueKind,
    pub(super) sort: Sort,
    /// The tombstones of a sorted set, if this is its tree by name.
    pub(super) tombstones: Option<&'a RangeTombstones>,
}

impl Shape<'_> {
    /// Returns the number by which a member is sorted: the hash of its name, or the bits of its score.
    pub(super) fn order(&self, member: &Member<'_>) -> u64 {
        match self.sort {
            Sort::Index | Sort::Lexical => 0,
            Sort::Name => ClusterHash::member_order(self.id, member.name),
            Sort::Score => member.score.to_bits(),
        }
    }

    /// Checks whether a member of the leaf with this page number has been removed from the collection.
    fn is_stale(&self, page: u64, member: &Member<'_>) -> bool {
        self.tombstones.is_some_and(|tombstones| tombstones.hides(page, member))
    }

    fn page_key(&self, page: u64) -> Bytes {
        InternalKey::Page.key(&[self.id, page])
    }
}

/// The top level of a tree, which is stored in the root page of its collection.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Tree {
    /// The number of levels between `children` and the leaves.
    pub(super) height: u8,
    children: Vec<Child>,
}

/// A reference to a page.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Child {
    page: u64,
    count: usize,
    /// The sort key of the first member. The name is stored only if the tree's order depends on its bytes.
    order: u64,
    name: Bytes,
    /// The total size of the leaves, or zero if it is unknown.
    #[serde(skip)]
    bytes: usize,
    #[serde(skip)]
    node: OnceLock<Option<Arc<Node>>>,
}

#[derive(Debug)]
enum Node {
    Leaf(Leaf),
    Inner(Vec<Child>),
}

/// The members of a leaf page.
#[derive(Debug)]
struct Leaf {
    bytes: Bytes,
    /// The offset of each member, once the leaf has been searched. A command with many arguments searches it repeatedly.
    offsets: OnceLock<Vec<usize>>,
}

impl Leaf {
    fn reader(&self, kind: ValueKind, offset: usize) -> Reader<'_> {
        Reader { kind, rest: &self.bytes[offset..] }
    }

    /// Returns the offsets of the members. The leaf was validated to have `count` of them.
    fn offsets(&self, kind: ValueKind, count: usize) -> &[usize] {
        self.offsets.get_or_init(|| {
            let mut offsets = Vec::with_capacity(count);
            let mut reader = self.reader(kind, 0);
            for _ in 0..count {
                offsets.push(self.bytes.len() - reader.rest.len());
                reader.next();
            }
            offsets
        })
    }
}

/// The result of a search by sort key.
#[derive(Debug, Clone, Copy)]
pub(super) struct Boundary<'a> {
    /// The number of members before the boundary.
    pub(super) index: usize,
    /// The last of those members.
    pub(super) previous: Option<Member<'a>>,
}

/// A leaf that a command needs, and that is not available.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MissedLeaf {
    page: u64,
    /// The size of the leaf.
    pub bytes: usize,
}

impl Child {
    /// Returns the contents of the page, which is a leaf if `height` is zero.
    fn load(&self, shape: Shape<'_>, height: u8) -> Option<&Node> {
        let read = || {
            let bytes = shape.source.page(&shape.page_key(self.page))?;
            if height > 0 {
                let children = decode_inner(&bytes)?;
                return (total(&children) == Some(self.count)).then_some(Node::Inner(children));
            }
            let mut reader = Reader { kind: shape.kind, rest: &bytes };
            let is_valid = reader.by_ref().count() == self.count && reader.rest.is_empty();
            is_valid.then_some(Node::Leaf(Leaf { bytes, offsets: OnceLock::new() }))
        };
        let node = self.node.get_or_init(|| read().map(Arc::new)).as_deref();
        if node.is_none() {
            shape.source.report_unusable_page();
        }
        node
    }

    fn size(&self) -> usize {
        CHILD_BYTES + self.name.len()
    }
}

fn total(children: &[Child]) -> Option<usize> {
    children.iter().try_fold(0_usize, |sum, child| sum.checked_add(child.count).filter(|_| child.count > 0))
}

/// Returns the size of the leaves in and below `children`, if all of those sizes are known.
fn total_bytes(children: &[Child]) -> Option<usize> {
    children.iter().try_fold(0_usize, |sum, child| sum.checked_add(child.bytes).filter(|_| child.bytes > 0))
}

fn has_sizes(children: &[Child]) -> bool {
    children.iter().any(|child| child.bytes > 0)
}

/// Appends the sizes of `children` to their page, unless none is known.
fn append_sizes(children: &[Child], mut page: Vec<u8>) -> Vec<u8> {
    if has_sizes(children) {
        for child in children {
            // Encoding into a `Vec` cannot fail.
            page = postcard::to_extend(&child.bytes, page).unwrap_or_default();
        }
    }
    page
}

/// Reads the end of a page, which is either empty or the result of [`append_sizes`].
fn read_sizes(children: &mut [Child], mut rest: &[u8]) -> Option<()> {
    if !rest.is_empty() {
        for child in children {
            (child.bytes, rest) = postcard::take_from_bytes(rest).ok()?;
        }
    }
    rest.is_empty().then_some(())
}

fn decode_inner(page: &[u8]) -> Option<Vec<Child>> {
    let (mut children, rest) = postcard::take_from_bytes::<Vec<Child>>(page).ok()?;
    read_sizes(&mut children, rest)?;
    Some(children)
}

/// A reference to a page, without its sort key.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Link {
    pub(super) page: u64,
    /// The number of members in and below the page.
    pub(super) count: usize,
}

/// Returns the links to `children`, or `None` if their counts are invalid.
fn links(children: &[Child]) -> Option<Box<[Link]>> {
    total(children)?;
    Some(children.iter().map(|child| Link { page: child.page, count: child.count }).collect())
}

/// Returns the links in an inner page, or `None` if the bytes are not an inner page.
pub(super) fn links_in(page: &[u8]) -> Option<Box<[Link]>> {
    links(&decode_inner(page)?)
}

/// An inner page that was detached from its tree. It has yet to be freed, together with the pages below it.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Subtree {
    pub(super) link: Link,
    /// The number of levels below the page.
    pub(super) height: u8,
}

/// Frees the top pages of the last few subtrees. Their children are freed too if they are leaves, and become subtrees
/// otherwise.
pub(super) fn free_subtrees(subtrees: &mut Vec<Subtree>, shape: Shape<'_>, writes: &mut PageWrites) -> Option<()> {
    let freed = subtrees.split_off(subtrees.len().saturating_sub(FREED_INNER_PAGES_MAX));
    // Request all pages before failing, so that they are loaded together.
    let pages: Vec<_> = freed.iter().map(|subtree| shape.source.page(&shape.page_key(subtree.link.page))).collect();
    for (subtree, page) in freed.into_iter().zip(pages) {
        let links = links_in(&page?)?;
        if links.iter().map(|link| link.count).sum::<usize>() != subtree.link.count {
            return None;
        }
        for link in links {
            if subtree.height > 1 {
                subtrees.push(Subtree { link, height: subtree.height - 1 });
            } else {
                writes.pages.push((shape.page_key(link.page), None));
            }
        }
        writes.pages.push((shape.page_key(subtree.link.page), None));
    }
    Some(())
}

/// An entry of a tree by name.
#[derive(Debug, Clone, Copy)]
pub(super) struct NameEntry<'a> {
    pub(super) member: Member<'a>,
    /// Whether a range tombstone hides the entry.
    pub(super) is_stale: bool,
}

/// A name with the hash by which it is sorted.
#[derive(Debug, Clone, Copy)]
pub(super) struct HashedName<'a> {
    pub(super) hash: u64,
    pub(super) name: &'a [u8],
}

/// The changes to one tree. Indices refer to the unchanged tree.
#[derive(Debug, Default)]
pub(super) struct Changes<'a> {
    /// Disjoint ranges in ascending order.
    pub(super) removed: Vec<Range<usize>>,
    /// The new members in their final order, each with the index before which it is inserted.
    pub(super) inserted: Vec<(usize, Member<'a>)>,
}

/// The pages that a change writes or frees.
#[derive(Debug, Default)]
pub(super) struct PageWrites {
    /// The lowest page number that the collection has never used.
    pub(super) next_page: u64,
    /// Internal keys with their new values. `None` frees a page.
    pub(super) pages: Vec<(Bytes, Option<Bytes>)>,
    /// Whether an inner page that loses all of its members is detached instead of being freed.
    pub(super) may_detach: bool,
    pub(super) detached: Vec<Subtree>,
}

impl Tree {
    /// Returns the links of the top level, or `None` if the tree is malformed.
    pub(super) fn links(&self) -> Option<Box<[Link]>> {
        links(&self.children).filter(|_| self.height < HEIGHT_MAX)
    }

    /// Returns the number of members, or `None` if the tree is malformed.
    pub(super) fn len(&self) -> Option<usize> {
        total(&self.children).filter(|_| self.height < HEIGHT_MAX)
    }

    /// Returns the size of the leaves. It is unknown for the tree by name of a sorted set, and for as long as a tree has
    /// pages that were stored without sizes.
    pub(super) fn bytes(&self) -> Option<usize> {
        total_bytes(&self.children)
    }

    /// Checks whether [`Self::append_sizes`] would append anything.
    pub(super) fn has_sizes(&self) -> bool {
        has_sizes(&self.children)
    }

    /// Appends the sizes of the top level to a root page.
    pub(super) fn append_sizes(&self, page: Vec<u8>) -> Vec<u8> {
        append_sizes(&self.children, page)
    }

    /// Reads the sizes of the top level from the end of a root page.
    pub(super) fn read_sizes(&mut self, rest: &[u8]) -> Option<()> {
        read_sizes(&mut self.children, rest)
    }

    /// Returns the number of leading members whose sort key satisfies `is_before`.
    pub(super) fn partition_point(&self, shape: Shape<'_>, is_before: impl Fn(u64, &[u8]) -> bool) -> Option<usize> {
        Some(self.search(shape, &is_before)?.index)
    }

    /// Finds the boundary after the leading members whose sort key satisfies `is_before`.
    pub(super) fn search(&self, shape: Shape<'_>, is_before: &dyn Fn(u64, &[u8]) -> bool) -> Option<Boundary<'_>> {
        let mut children = &self.children[..];
        let mut height = self.height;
        let mut index = 0;
        loop {
            let before = children.partition_point(|child| is_before(child.order, &child.name));
            let Some((last, skipped)) = children[..before].split_last() else {
                return Some(Boundary { index, previous: None });
            };
            index += total(skipped)?;
            match last.load(shape, height)? {
                Node::Inner(next) => (children, height) = (next, height - 1),
                Node::Leaf(leaf) => {
                    let offsets = leaf.offsets(shape.kind, last.count);
                    let member = |offset: &usize| leaf.reader(shape.kind, *offset).next();
                    let before = offsets.partition_point(|offset| {
                        member(offset).is_some_and(|member| is_before(shape.order(&member), member.name))
                    });
                    return Some(Boundary {
                        index: index + before,
                        previous: offsets[..before].last().and_then(member),
                    });
                }
            }
        }
    }

    /// Returns the members with these indices. All unavailable pages are requested from the source before this fails, so
    /// that it can load them together.
    pub(super) fn members_at(&self, shape: Shape<'_>, indices: Range<usize>) -> Option<Members<'_>> {
        let mut slices = Vec::new();
        let is_complete = indices.is_empty()
            || visit_slices(&self.children, self.height, shape, indices, &mut |_, slice| slices.push(slice));
        is_complete.then(|| Members::of_slices(shape.kind, slices))
    }

    /// Returns the end of the leading `indices` whose leaves reach a size of `bytes`. This reads no leaf.
    pub(super) fn end_at_size(&self, shape: Shape<'_>, indices: Range<usize>, mut bytes: usize) -> usize {
        indices.start + count_up_to_size(&self.children, self.height, shape, indices, &mut bytes)
    }

    /// Returns the leaf in which a [search](Self::search) ends, if that leaf has turned out to be unavailable.
    pub(super) fn missed_leaf(&self, is_before: &dyn Fn(&[u8]) -> bool) -> Option<MissedLeaf> {
        let mut children = &self.children[..];
        for height in (0..=self.height).rev() {
            let child = children[..children.partition_point(|child| is_before(&child.name))].last()?;
            match child.node.get()?.as_deref() {
                Some(Node::Inner(next)) => children = next,
                Some(Node::Leaf(_)) => return None,
                None => return (height == 0).then_some(MissedLeaf { page: child.page, bytes: child.bytes }),
            }
        }
        None
    }

    /// Like [`Self::members_at`], for a tree that may have stale entries.
    pub(super) fn entries_at(&self, shape: Shape<'_>, indices: Range<usize>) -> Option<Vec<NameEntry<'_>>> {
        let mut entries = Vec::new();
        let is_complete = visit_slices(&self.children, self.height, shape, indices, &mut |page, rest| {
            for member in (Reader { kind: shape.kind, rest }) {
                entries.push(NameEntry { member, is_stale: shape.is_stale(page, &member) });
            }
        });
        is_complete.then_some(entries)
    }

    /// Finds members with their indices in a tree that is sorted by name. `names` must be sorted by hash, and the result
    /// has that order too. Stale entries are skipped. Each page is visited once, and all unavailable pages are requested
    /// before this fails.
    pub(super) fn find_all(&self, shape: Shape<'_>, names: &[HashedName<'_>]) -> Option<Vec<(usize, Member<'_>)>> {
        debug_assert!(shape.sort == Sort::Name && names.is_sorted_by_key(|name| name.hash));
        let mut found = Vec::new();
        collect_named(&self.children, self.height, shape, 0, names, &mut found).then_some(found)
    }

    /// Returns the indices of the members in the *group* of this member: the leaves that have the same parent as its own.
    pub(super) fn group_of(&self, shape: Shape<'_>, index: usize) -> Option<Range<usize>> {
        let mut children = &self.children[..];
        let mut start = 0;
        for height in (1..=self.height).rev() {
            let (child, within) = overlapping(children, index - start..index - start + 1).next()?;
            let Node::Inner(next) = child.load(shape, height)? else { return None };
            children = next;
            start = index - within.start;
        }
        Some(start..start + total(children)?)
    }

    /// Returns the tree with the changes applied, and adds its changed pages to `writes`.
    pub(super) fn apply(&self, shape: Shape<'_>, changes: &Changes<'_>, writes: &mut PageWrites) -> Option<Self> {
        let mut editor = Editor {
            shape,
            len: total(&self.children)?,
            removed: &changes.removed,
            inserted: &changes.inserted,
            writes,
        };
        let (mut children, mut height) = match self.children.is_empty() {
            true => {
                (editor.write_leaves(None, &changes.inserted.iter().map(|(_, member)| *member).collect::<Vec<_>>()), 0)
            }
            false => (editor.edit_level(&self.children, self.height, 0)?, self.height),
        };
        while children.len() > FANOUT_MIN
            && children.iter().map(Child::size).sum::<usize>() > Knob::PageSize.size(INNER_BYTES)
        {
            (children, height) = (editor.write_inner(None, &children), height + 1);
        }
        (height < HEIGHT_MAX).then_some(Self { height, children })
    }
}

/// Iterates over the children that have some of `indices`, each with its part of them. Both ranges count from the first
/// member of their page.
fn overlapping(children: &[Child], indices: Range<usize>) -> impl Iterator<Item = (&Child, Range<usize>)> {
    let mut start = 0;
    children.iter().filter_map(move |child| {
        let within = indices.start.saturating_sub(start)..indices.end.saturating_sub(start).min(child.count);
        start += child.count;
        (!within.is_empty()).then_some((child, within))
    })
}

/// Visits the encoded members with these indices, as one slice per leaf with its page number. Returns whether all pages
/// were available.
fn visit_slices<'a>(
    children: &'a [Child],
    height: u8,
    shape: Shape<'_>,
    indices: Range<usize>,
    visit: &mut dyn FnMut(u64, &'a [u8]),
) -> bool {
    let mut is_complete = true;
    for (child, within) in overlapping(children, indices) {
        match child.load(shape, height) {
            Some(Node::Inner(next)) => is_complete &= visit_slices(next, height - 1, shape, within, visit),
            Some(Node::Leaf(leaf)) if within.len() == child.count => visit(child.page, &leaf.bytes),
            Some(Node::Leaf(leaf)) => visit(child.page, leaf.reader(shape.kind, 0).slice(within)),
            None => is_complete = false,
        }
    }
    // A series of pops misses the same leaf again and again, so each run would find only one further leaf.
    if !is_complete && height == 0 && shape.source.is_reading_ahead() {
        for sibling in children {
            shape.source.read_ahead(&shape.page_key(sibling.page));
        }
    }
    is_complete
}

/// Counts the leading members with these indices, until their leaves have used up `bytes`.
fn count_up_to_size(
    children: &[Child],
    height: u8,
    shape: Shape<'_>,
    indices: Range<usize>,
    bytes: &mut usize,
) -> usize {
    let mut count = 0;
    for (child, within) in overlapping(children, indices) {
        if height > 0
            && (child.bytes > *bytes || within.len() < child.count)
            && let Some(Node::Inner(next)) = child.load(shape, height)
        {
            count += count_up_to_size(next, height - 1, shape, within, bytes);
        } else if height > 0 && child.node.get().is_some_and(Option::is_none) {
            // The page is unavailable, so the result is discarded.
            *bytes = 0;
        } else {
            count += within.len();
            *bytes = bytes.saturating_sub(child.bytes);
        }
        if *bytes == 0 {
            break;
        }
    }
    count
}

/// Appends the members with these names. The first member of `children` has the index `start`. Returns whether all pages
/// were available.
fn collect_named<'a>(
    children: &'a [Child],
    height: u8,
    shape: Shape<'_>,
    mut start: usize,
    names: &[HashedName<'_>],
    found: &mut Vec<(usize, Member<'a>)>,
) -> bool {
    let mut is_complete = true;
    for (position, child) in children.iter().enumerate() {
        let first = start;
        start += child.count;
        // Different names may have the same hash, so a child may end with the hash with which the next one starts.
        let last_hash = children.get(position + 1).map_or(u64::MAX, |next| next.order);
        let names = with_hashes(names, child.order, last_hash);
        if names.is_empty() {
            continue;
        }
        match child.load(shape, height) {
            Some(Node::Inner(next)) => is_complete &= collect_named(next, height - 1, shape, first, names, found),
            Some(Node::Leaf(leaf)) => {
                for (index, member) in (first..).zip(leaf.reader(shape.kind, 0)) {
                    // Comparing a member with a few names is cheaper than hashing it.
                    let mut candidates = names;
                    if names.len() > COMPARED_NAMES_MAX {
                        let hash = shape.order(&member);
                        candidates = with_hashes(names, hash, hash);
                    }
                    if candidates.iter().any(|candidate| candidate.name == member.name)
                        && !shape.is_stale(child.page, &member)
                    {
                        found.push((index, member));
                    }
                }
            }
            None => is_complete = false,
        }
    }
    is_complete
}

/// Returns the part of sorted names whose hashes are between two inclusive bounds.
fn with_hashes<'a, 'n>(names: &'a [HashedName<'n>], first: u64, last: u64) -> &'a [HashedName<'n>] {
    let names = &names[names.partition_point(|name| name.hash < first)..];
    &names[..names.partition_point(|name| name.hash <= last)]
}

/// Applies changes from left to right, consuming them on the way.
struct Editor<'a> {
    shape: Shape<'a>,
    /// The number of members in the unchanged tree.
    len: usize,
    removed: &'a [Range<usize>],
    inserted: &'a [(usize, Member<'a>)],
    writes: &'a mut PageWrites,
}

impl<'a> Editor<'a> {
    /// Returns the highest index at which an inserted member joins the child that ends at `end`.
    ///
    /// Between two children, a member usually joins the left one. In a stream it joins the right one, so that neither a new
    /// entry nor new metadata rewrites a full leaf of older entries.
    fn last_insertion(&self, end: usize) -> usize {
        if self.shape.sort == Sort::Lexical && end < self.len { end - 1 } else { end }
    }

    /// Returns the replacements for `children`, whose first member has the index `start`.
    fn edit_level(&mut self, children: &'a [Child], height: u8, mut start: usize) -> Option<Vec<Child>> {
        let (mut edited, mut is_complete) = (Vec::with_capacity(children.len() + 1), true);
        for child in children {
            let span = start..start + child.count;
            start = span.end;
            // Continue after an unavailable page, so that all such pages of this level are requested together.
            is_complete &= self.edit_child(child, height, span.clone(), &mut edited).is_some();
            let last = self.last_insertion(span.end);
            self.inserted = &self.inserted[self.inserted.partition_point(|(index, _)| *index <= last)..];
            self.removed = &self.removed[self.removed.partition_point(|removed| removed.end <= span.end)..];
        }
        is_complete.then_some(edited)
    }

    /// Appends the replacements for one child.
    fn edit_child(&mut self, child: &'a Child, height: u8, span: Range<usize>, edited: &mut Vec<Child>) -> Option<()> {
        let last = self.last_insertion(span.end);
        let has_insertion = self.inserted.first().is_some_and(|(index, _)| *index <= last);
        let removal = self.removed.first().filter(|removed| removed.start < span.end);
        if !has_insertion && removal.is_none() {
            edited.push(child.clone());
            return Some(());
        }
        let is_emptied = removal.is_some_and(|removed| removed.start <= span.start && span.end <= removed.end);
        if height == 0 && is_emptied && !has_insertion {
            // A leaf that loses all of its members is freed without being read.
            self.writes.pages.push((self.shape.page_key(child.page), None));
            return Some(());
        }
        if is_emptied && !has_insertion && self.writes.may_detach {
            self.writes.detached.push(Subtree { link: Link { page: child.page, count: child.count }, height });
            return Some(());
        }

        let replacements = match child.load(self.shape, height)? {
            Node::Inner(children) => {
                let children = self.edit_level(children, height - 1, span.start)?;
                self.write_inner(Some(child.page), &children)
            }
            Node::Leaf(leaf) => {
                let (mut inserted, mut removed) = (self.inserted.iter().peekable(), self.removed.iter().peekable());
                let mut old = leaf.reader(self.shape.kind, 0);
                let mut members = Vec::with_capacity(child.count + 1);
                for index in span.start..=last {
                    members
                        .extend(std::iter::from_fn(|| inserted.next_if(|(at, _)| *at <= index).map(|(_, new)| *new)));
                    while removed.next_if(|removed| removed.end <= index).is_some() {}
                    let is_kept = removed.peek().is_none_or(|removed| index < removed.start);
                    members.extend(old.next().filter(|member| is_kept && !self.shape.is_stale(child.page, member)));
                }
                // Under its old number, the leaf could hide a new member.
                if members.iter().any(|member| self.shape.is_stale(child.page, member)) {
                    self.writes.pages.push((self.shape.page_key(child.page), None));
                    self.write_leaves(None, &members)
                } else {
                    self.write_leaves(Some(child.page), &members)
                }
            }
        };
        edited.extend(replacements);
        Some(())
    }

    fn write_leaves(&mut self, page: Option<u64>, members: &[Member<'_>]) -> Vec<Child> {
        let shape = self.shape;
        let size = |member: &Member<'_>| member.encoded_len(shape.kind);
        let may_be_wide = self.len == 0 && shape.sort == Sort::Score;
        let pages = split_leaf(members, size, may_be_wide).into_iter().map(|members| {
            let mut bytes = BytesMut::with_capacity(members.iter().map(size).sum());
            members.iter().for_each(|member| member.encode(shape.kind, &mut bytes));
            let has_name = matches!(shape.sort, Sort::Score | Sort::Lexical);
            let name = if has_name { Bytes::copy_from_slice(members[0].name) } else { Bytes::new() };
            let (count, order) = (members.len(), shape.order(&members[0]));
            // The tree by score has the same members, and no stale ones.
            let is_index = shape.kind == ValueKind::SortedSet && shape.sort == Sort::Name;
            let known_bytes = if is_index { 0 } else { bytes.len() };
            (Child { page: 0, count, order, name, bytes: known_bytes, node: OnceLock::new() }, bytes.freeze())
        });
        self.write_pages(page, pages)
    }

    fn write_inner(&mut self, page: Option<u64>, children: &[Child]) -> Vec<Child> {
        let pages = split_inner(children).map(|children| {
            let count = children.iter().map(|child| child.count).sum();
            let bytes = total_bytes(children).unwrap_or(0);
            // Encoding into a `Vec` cannot fail.
            let encoded = postcard::to_extend(children, Vec::with_capacity(INNER_BYTES)).unwrap_or_default();
            (
                Child { count, bytes, node: OnceLock::new(), ..children[0].clone() },
                append_sizes(children, encoded).into(),
            )
        });
        self.write_pages(page, pages)
    }

    /// Numbers and writes the pages that replace the page `old`. The first of them keeps that number.
    fn write_pages(&mut self, mut old: Option<u64>, pages: impl Iterator<Item = (Child, Bytes)>) -> Vec<Child> {
        let mut children = Vec::new();
        for (child, bytes) in pages {
            let page = old.take().unwrap_or_else(|| {
                self.writes.next_page += 1;
                self.writes.next_page - 1
            });
            self.writes.pages.push((self.shape.page_key(page), Some(bytes)));
            children.push(Child { page, ..child });
        }
        self.writes.pages.extend(old.map(|page| (self.shape.page_key(page), None)));
        children
    }
}

/// Divides members into leaves of similar size, which is about [`LEAF_BYTES`] at most unless they are wide.
fn split_leaf<T>(members: &[T], size: impl Fn(&T) -> usize, may_be_wide: bool) -> Vec<&[T]> {
    let total: usize = members.iter().map(&size).sum();
    let target = total.div_ceil(total.div_ceil(Knob::PageSize.size(LEAF_BYTES)).max(1));
    let is_wide = may_be_wide && total > Knob::TransactionSize.size(WIDE_TREE_BYTES);
    let (mut pages, mut start, mut bytes) = (Vec::new(), 0, 0);
    for (end, member) in (1..).zip(members) {
        bytes += size(member);
        let bytes_min = if is_wide { WIDE_LEAF_BYTES_MAX.min(WIDE_LEAF_RATIO * size(&members[start])) } else { 0 };
        if bytes >= target.max(bytes_min) || end == members.len() {
            pages.push(&members[start..end]);
            (start, bytes) = (end, 0);
        }
    }
    pages
}

/// Divides children evenly among inner pages. Every page that results from a split has at least two children, which
/// keeps the height logarithmic however long the names are.
fn split_inner(children: &[Child]) -> impl Iterator<Item = &[Child]> {
    let (len, bytes) = (children.len(), children.iter().map(Child::size).sum::<usize>());
    let pages = bytes.div_ceil(Knob::PageSize.size(INNER_BYTES)).min(len.div_ceil(FANOUT_MIN));
    (0..pages).map(move |page| &children[page * len / pages..(page + 1) * len / pages])
}
