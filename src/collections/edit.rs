//! Changes to an encoded collection. The unchanged members are copied as bytes, without decoding them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::{BufMut, Bytes};

use crate::paged::Method;
use crate::tree::Changes;
use crate::{EncodedValue, Member, Members, Reader, ValueKind, start_encoding};

/// When it is given at most this many names, [`EncodedValue::find_all`] scans the collection once per name. With more
/// names, it looks for all of them in a single scan.
const SEPARATE_SCANS_MAX: usize = 4;

/// The boundary before a member, or the end of a collection.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// The number of members before the boundary.
    pub index: usize,
    /// The number of encoded bytes before the boundary. It is zero in a paged collection.
    offset: usize,
}

impl Position {
    fn paged(index: usize) -> Self {
        Self { index, offset: 0 }
    }
}

/// A member with its location in the collection.
#[derive(Debug, Clone)]
pub struct Entry<'a> {
    /// The member.
    pub member: Member<'a>,
    /// The boundaries before and after the member.
    pub span: Range<Position>,
}

impl EncodedValue {
    /// Returns a collection without members. It is a starting point for edits, and is never stored.
    pub fn empty(kind: ValueKind) -> Self {
        Self { kind, count: 0, bytes: Bytes::new(), stored: Bytes::new(), paged: None }
    }

    /// Encodes members in the given order, without pages.
    pub(super) fn of_members(kind: ValueKind, members: &[Member<'_>]) -> Self {
        let mut buffer = start_encoding(kind, members.len(), members.iter().map(|one| one.encoded_len(kind)).sum());
        let header_len = buffer.len();
        for member in members {
            member.encode(kind, &mut buffer);
        }
        let stored = buffer.freeze();
        Self { kind, count: members.len(), bytes: stored.slice(header_len..), stored, paged: None }
    }

    /// Like [`Self::members`], with the location of each member.
    pub fn entries(&self) -> impl Iterator<Item = Entry<'_>> {
        let mut members = self.members();
        let mut next = Position::default();
        std::iter::from_fn(move || {
            let member = members.next()?;
            let offset = self.bytes.len().saturating_sub(members.reader.rest.len());
            let end = Position { index: next.index + 1, offset };
            Some(Entry { member, span: std::mem::replace(&mut next, end)..end })
        })
    }

    /// Returns the entry with this index.
    pub fn entry(&self, index: usize) -> Option<Entry<'_>> {
        match &self.paged {
            Some(paged) => Some(paged_entry((index, paged.members_at(index..index + 1)?.next()?))),
            None => self.entries().nth(index),
        }
    }

    /// Finds the entry of a hash, a set or a sorted set by name.
    pub fn find(&self, name: &[u8]) -> Option<Entry<'_>> {
        match &self.paged {
            Some(paged) => paged.find(name).map(paged_entry),
            None => self.entries().find(|entry| entry.member.name == name),
        }
    }

    /// Finds the entries with the given names, and returns them in a map keyed by name.
    pub fn find_all<'n>(&self, names: impl ExactSizeIterator<Item = &'n Bytes>) -> BTreeMap<&[u8], Entry<'_>> {
        if names.len() <= SEPARATE_SCANS_MAX || self.is_paged() {
            let found = names.filter_map(|name| self.find(name));
            return found.map(|entry| (entry.member.name, entry)).collect();
        }
        let names: BTreeSet<&[u8]> = names.map(|name| &name[..]).collect();
        let found = self.entries().filter(|entry| names.contains(entry.member.name)).take(names.len());
        found.map(|entry| (entry.member.name, entry)).collect()
    }

    /// Returns the boundary before the member with this index, or the end if there is no such member.
    pub fn position(&self, index: usize) -> Position {
        if self.is_paged() {
            return Position::paged(index.min(self.count));
        }
        let entry = if index < self.count { self.entries().nth(index) } else { None };
        entry.map_or(self.end(), |entry| entry.span.start)
    }

    /// Returns the boundary after the last member.
    pub fn end(&self) -> Position {
        Position { index: self.count, offset: self.bytes.len() }
    }

    /// Returns the boundaries of the members with these indices.
    pub fn span(&self, indices: Range<usize>) -> Range<Position> {
        self.position(indices.start)..self.position(indices.end)
    }

    /// Returns the boundaries of each of the members with these indices, in ascending order.
    pub fn spans_of(&self, mut indices: Vec<usize>) -> Vec<Range<Position>> {
        indices.sort_unstable();
        if self.is_paged() {
            return indices.into_iter().map(|index| self.span(index..index + 1)).collect();
        }
        let mut entries = self.entries();
        indices
            .into_iter()
            .filter_map(|index| Some(entries.find(|entry| entry.span.start.index == index)?.span))
            .collect()
    }

    /// Iterates over the members between two boundaries of this collection.
    pub fn members_in(&self, span: &Range<Position>) -> Members<'_> {
        if self.is_paged() {
            return self.members_at(span.start.index..span.end.index);
        }
        Reader { kind: self.kind, rest: self.bytes.get(span.start.offset..span.end.offset).unwrap_or_default() }.into()
    }

    /// Starts a set of changes to this collection.
    pub fn edit(&self) -> Edit<'_> {
        Edit { base: self, splices: Vec::new() }
    }
}

fn paged_entry((index, member): (usize, Member<'_>)) -> Entry<'_> {
    Entry { member, span: Position::paged(index)..Position::paged(index + 1) }
}

/// A set of changes to a collection. All positions refer to the unchanged collection, and spans must not overlap.
///
/// The caller must ensure that the members of a hash or set stay distinct, and that the members of a sorted set stay in
/// order.
#[derive(Debug)]
pub struct Edit<'a> {
    base: &'a EncodedValue,
    splices: Vec<Splice<'a>>,
}

#[derive(Debug)]
struct Splice<'a> {
    removed: Range<Position>,
    inserted: Option<Member<'a>>,
}

impl<'a> Edit<'a> {
    /// Inserts a member. Members that are inserted at the same position keep the order of the calls.
    pub fn insert(&mut self, position: Position, member: Member<'a>) {
        self.replace(position..position, member);
    }

    /// Replaces the members in a span with one member.
    pub fn replace(&mut self, span: Range<Position>, member: Member<'a>) {
        self.splices.push(Splice { removed: span, inserted: Some(member) });
    }

    /// Removes the members in a span.
    pub fn remove(&mut self, span: Range<Position>) {
        if !span.is_empty() {
            self.splices.push(Splice { removed: span, inserted: None });
        }
    }

    /// Inserts members into a sorted set, each at the position that its score and name determine.
    pub fn insert_sorted(&mut self, mut members: Vec<Member<'a>>) {
        members.sort_by(Member::order);
        let base = self.base;
        if let Some(paged) = &base.paged {
            for member in members {
                let index = paged.partition_point(|old| old.order(&member).is_lt());
                self.insert(Position::paged(index.unwrap_or(0)), member);
            }
            return;
        }
        let mut entries = base.entries().peekable();
        for member in members {
            while entries.next_if(|entry| entry.member.order(&member).is_lt()).is_some() {}
            self.insert(entries.peek().map_or(base.end(), |entry| entry.span.start), member);
        }
    }

    /// Returns whether the edit has no changes.
    pub fn is_empty(&self) -> bool {
        self.splices.is_empty()
    }

    /// Returns the changed collection, which may be empty. A result without pages may exceed the
    /// [limits of a value](EncodedValue::check_limits), and must then be divided into pages or rejected.
    ///
    /// The small remainder of a paged collection may be returned without pages.
    pub fn apply(self) -> EncodedValue {
        let Self { base, mut splices } = self;
        // The sort is stable, and puts an insertion before a removal that starts at the same position.
        splices.sort_by_key(|splice| (splice.removed.start, splice.removed.end));

        if let Some(paged) = &base.paged {
            let removed = splices.iter().map(|splice| splice.removed.start.index..splice.removed.end.index);
            let inserted = splices.iter().filter_map(|splice| Some((splice.removed.start.index, splice.inserted?)));
            let removed = removed.filter(|removed| !removed.is_empty()).collect();
            let changes = Changes { removed, inserted: inserted.collect() };
            return match paged.choose_method(&changes) {
                Some(Method::InPlace) => base.with_pages(|paged| paged.apply(changes)),
                Some(Method::Copy(members)) => EncodedValue::of_members(base.kind, &members),
                None => {
                    paged.report_unusable();
                    base.clone()
                }
            };
        }

        let (mut count, mut size) = (base.count, base.bytes.len());
        for Splice { removed, inserted } in &splices {
            count = count + usize::from(inserted.is_some()) - (removed.end.index - removed.start.index);
            size += inserted.map_or(0, |member| member.encoded_len(base.kind));
            size -= removed.end.offset - removed.start.offset;
        }

        let mut buffer = start_encoding(base.kind, count, size);
        let header_len = buffer.len();
        let mut copied = 0;
        for Splice { removed, inserted } in splices {
            buffer.put_slice(&base.bytes[copied..removed.start.offset]);
            if let Some(member) = inserted {
                member.encode(base.kind, &mut buffer);
            }
            copied = removed.end.offset;
        }
        buffer.put_slice(&base.bytes[copied..]);

        let stored = buffer.freeze();
        EncodedValue { kind: base.kind, count, bytes: stored.slice(header_len..), stored, paged: None }
    }
}

#[cfg(test)]
mod tests {
    use dynamomini_model::limits;
    use proptest::prelude::*;

    use super::*;
    use crate::{Value, by_score};

    fn encoded(value: &Value) -> EncodedValue {
        EncodedValue::new(&value.encode().unwrap()).unwrap()
    }

    /// Generates byte strings with lengths both below and above 128 bytes. From 128 bytes on, the length prefix needs a
    /// second byte.
    fn element() -> impl Strategy<Value = Bytes> {
        prop::collection::vec(any::<u8>(), 0..140).prop_map(Bytes::from)
    }

    proptest! {
        #[test]
        fn list_edit_equals_encoding_of_result(
            steps in prop::collection::vec((element(), any::<bool>(), prop::option::of(element())), 0..140),
        ) {
            let list = encoded(&Value::List(steps.iter().map(|(element, ..)| element.clone()).collect()));
            let (mut edit, mut expected) = (list.edit(), Vec::new());
            for (entry, (element, is_removed, inserted)) in list.entries().zip(&steps) {
                if *is_removed {
                    edit.remove(entry.span.clone());
                }
                if let Some(inserted) = inserted {
                    edit.insert(entry.span.start, Member::named(inserted));
                }
                expected.extend(inserted.iter().chain((!is_removed).then_some(element)).cloned());
            }

            let (edited, expected) = (edit.apply(), Value::List(expected));
            prop_assert_eq!(edited.stored(), &expected.encode().unwrap());
            prop_assert_eq!(edited.read(), expected);
        }

        #[test]
        fn sorted_insertion_keeps_order(scores in prop::collection::btree_map(element(), (-2..2, any::<bool>()), 0..30)) {
            let select = |filter: fn(bool) -> bool| {
                let selected = scores.iter().filter(|(_, (_, is_new))| filter(*is_new));
                let mut members: Vec<_> = selected.map(|(name, (score, _))| (f64::from(*score), name.clone())).collect();
                members.sort_by(by_score);
                members
            };
            let (old, new) = (encoded(&Value::SortedSet(select(|is_new| !is_new))), select(|is_new| is_new));
            let mut edit = old.edit();
            edit.insert_sorted(new.iter().rev().map(|(score, name)| Member::scored(name, *score)).collect());
            let edited = edit.apply();
            prop_assert_eq!(edited.stored(), &Value::SortedSet(select(|_| true)).encode().unwrap());
        }
    }

    #[test]
    fn edit_and_encoding_have_the_same_limit() {
        let empty = EncodedValue::empty(ValueKind::List);
        for length in [limits::VALUE_MAX - 11, limits::VALUE_MAX - 10] {
            let element = Bytes::from(vec![0; length]);
            let mut edit = empty.edit();
            edit.insert(empty.end(), Member::named(&element));
            let list = edit.apply();
            let edited = list.check_limits().map(|()| list.stored().len());
            assert_eq!(edited, Value::List(vec![element]).encode().map(|stored| stored.len()));
            assert_eq!(edited.is_ok(), length == limits::VALUE_MAX - 11);
        }
    }
}
