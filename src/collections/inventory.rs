//! Checks that the paged collections among the records of a namespace are complete.
//!
//! The records may arrive in any order. Only the structure of the trees is kept in memory, and none of the members.

use std::collections::BTreeMap;

use bytes::Bytes;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::internal_key;
use dynamomini_model::internal_key::InternalKey;

use crate::tree::{Link, Tree};
use crate::{Header, Reader, Root, ValueKind, tree};

const KINDS: [ValueKind; 5] =
    [ValueKind::Hash, ValueKind::Set, ValueKind::List, ValueKind::SortedSet, ValueKind::Stream];

/// The headers and pages of a namespace.
#[derive(Debug, Clone, Default)]
pub struct Inventory {
    headers: BTreeMap<Box<[u8]>, Header>,
    /// The root pages by collection ID. A malformed page has no outline.
    roots: BTreeMap<u64, Option<RootOutline>>,
    /// For each collection ID and page number, the members that the page has if it is a leaf of each of the [`KINDS`].
    /// A page does not record its own kind or level. A count is zero if the page is not valid as such a leaf.
    pages: BTreeMap<(u64, u64), [u16; KINDS.len()]>,
    /// The links of those pages that are valid as inner pages.
    inner_pages: BTreeMap<(u64, u64), Box<[Link]>>,
}

#[derive(Debug, Clone)]
struct RootOutline {
    /// The fingerprint of the key that owns the collection.
    owner: [u64; 2],
    /// The number of members.
    count: usize,
    /// Whether the sizes of the trees are valid for each of the [`KINDS`].
    is_valid_as: [bool; KINDS.len()],
    /// Both trees, and the subtrees that were detached from them.
    trees: Vec<TreeOutline>,
}

#[derive(Debug, Clone)]
struct TreeOutline {
    height: u8,
    links: Box<[Link]>,
}

/// The defects of a namespace.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Audit {
    /// The keys of the collections with a missing or malformed page, in sorted order.
    pub broken: Vec<Bytes>,
    /// The internal keys of the pages that belong to no complete collection.
    pub unreferenced: Vec<Bytes>,
}

impl Inventory {
    /// Records the value of any key, in place of its earlier value. `None` removes the key.
    pub fn set(&mut self, key: &[u8], value: Option<&[u8]>) {
        if let Some(address) = internal_key::page_address(key) {
            replace(&mut self.pages, address, value.map(|page| KINDS.map(|kind| leaf_members(kind, page))));
            replace(&mut self.inner_pages, address, value.and_then(tree::links_in));
        } else if InternalKey::of(key) == Some(InternalKey::Root)
            && let Some(id) = internal_key::first_number(key)
        {
            replace(&mut self.roots, id, value.map(|page| RootOutline::decode(id, page)));
        } else if let Some(header) = value.and_then(Header::decode) {
            self.headers.insert(key.into(), header);
        } else {
            self.headers.remove(key);
        }
    }

    /// Iterates over the keys of the paged collections, with their headers.
    pub fn headers(&self) -> impl Iterator<Item = (&[u8], Header)> {
        self.headers.iter().map(|(key, header)| (&key[..], *header))
    }

    /// Follows every header to all of its pages.
    pub fn audit(&self) -> Audit {
        let mut audit = Audit::default();
        let mut complete_ids = Vec::new();
        for (key, header) in self.headers() {
            let Some(used) = self.pages_of(key, header) else {
                audit.broken.push(Bytes::copy_from_slice(key));
                continue;
            };
            complete_ids.push(header.id);
            for (&(id, page), _) in self.pages.range((header.id, 0)..=(header.id, u64::MAX)) {
                if used.binary_search(&page).is_err() {
                    audit.unreferenced.push(InternalKey::Page.key(&[id, page]));
                }
            }
        }

        complete_ids.sort_unstable();
        let is_unused = |id: &u64| complete_ids.binary_search(id).is_err();
        for &(id, page) in self.pages.keys().filter(|(id, _)| is_unused(id)) {
            audit.unreferenced.push(InternalKey::Page.key(&[id, page]));
        }
        for id in self.roots.keys().copied().filter(is_unused) {
            audit.unreferenced.push(InternalKey::Root.key(&[id]));
        }
        audit
    }

    /// Returns the sorted page numbers of a collection, or `None` if it is incomplete.
    fn pages_of(&self, key: &[u8], header: Header) -> Option<Vec<u64>> {
        let root = self.roots.get(&header.id)?.as_ref()?;
        if root.owner != ClusterHash::key_fingerprint(header.id, key) {
            return None;
        }
        let kind = KINDS.iter().position(|kind| *kind == header.kind)?;
        if root.count != header.count || !root.is_valid_as[kind] {
            return None;
        }

        let mut used = Vec::new();
        let total = |links: &[Link]| links.iter().map(|link| link.count).sum::<usize>();
        let mut unvisited: Vec<_> =
            root.trees.iter().map(|tree| (&tree.links, tree.height, total(&tree.links))).collect();
        while let Some((links, height, count)) = unvisited.pop() {
            // The second condition bounds the work for a malformed tree that has several links to one page.
            if total(links) != count || used.len() > self.pages.len() {
                return None;
            }
            for link in links {
                let address = (header.id, link.page);
                if height > 0 {
                    unvisited.push((self.inner_pages.get(&address)?, height - 1, link.count));
                } else if usize::from(self.pages.get(&address)?[kind]) != link.count {
                    return None;
                }
                used.push(link.page);
            }
        }
        used.sort_unstable();
        Some(used)
    }
}

impl RootOutline {
    fn decode(id: u64, page: &[u8]) -> Option<Self> {
        let root = Root::decode(page)?;
        let outline = |tree: &Tree| Some(TreeOutline { height: tree.height, links: tree.links()? });
        let mut trees = vec![outline(&root.primary)?, outline(&root.by_name)?];
        for subtree in &root.backlog.detached {
            trees.push(TreeOutline { height: subtree.height, links: Box::new([subtree.link]) });
        }
        let count = root.primary.len()?;
        let is_valid_as = KINDS.map(|kind| root.matches(kind, count));
        Some(Self { owner: ClusterHash::key_fingerprint(id, &root.owner), count, is_valid_as, trees })
    }
}

/// Returns the number of members in a leaf, or zero if the page is not a valid leaf of this kind.
fn leaf_members(kind: ValueKind, page: &[u8]) -> u16 {
    let mut reader = Reader { kind, rest: page };
    let count = reader.by_ref().count();
    if reader.rest.is_empty() { u16::try_from(count).unwrap_or(0) } else { 0 }
}

fn replace<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    };
}
