//! The outcomes of the bundles that have changed nothing, but whose successors may still write.

use std::collections::BTreeMap;

use bytes::Bytes;
use dynamomini_common::knobs::Knob;
use dynamomini_wire::atomic::{Bundle, Predecessor};

/// The size at which all outcomes are dropped, which breaks their chains. Dropping only some could leave a gap in a chain.
const BYTES_MAX: usize = 8 * 1024 * 1024;
/// The approximate memory of an entry apart from its record.
const ENTRY_OVERHEAD: usize = 128;

#[derive(Debug, Clone)]
pub(crate) struct UnrecordedBundle {
    sequence: u64,
    /// The encoded record that the session would have.
    pub(crate) record: Bytes,
    pub(crate) after: Vec<Predecessor>,
}

/// The latest such bundle of each session.
#[derive(Debug, Default)]
pub(crate) struct Unrecorded {
    bundles: BTreeMap<u64, UnrecordedBundle>,
    bytes: usize,
}

impl Unrecorded {
    pub(crate) fn get(&self, id: &Predecessor) -> Option<&UnrecordedBundle> {
        self.bundles.get(&id.session).filter(|bundle| bundle.sequence == id.sequence)
    }

    /// Adds a bundle that has run completely, unless it is a late copy.
    pub(crate) fn insert(&mut self, bundle: &Bundle, record: Bytes) {
        if self.bundles.get(&bundle.session).is_some_and(|known| known.sequence >= bundle.sequence) {
            return;
        }
        self.remove(bundle.session);
        self.bytes += ENTRY_OVERHEAD + record.len();
        let after = bundle.chain.after.clone();
        self.bundles.insert(bundle.session, UnrecordedBundle { sequence: bundle.sequence, record, after });
        if self.bytes > Knob::SequencerCache.size(BYTES_MAX) {
            *self = Self::default();
        }
    }

    /// Notes that a bundle has run again. Its successors have read before this run, so their outcomes must not be recorded.
    pub(crate) fn on_repeated(&mut self, bundle: &Bundle) {
        if self.bundles.get(&bundle.session).is_some_and(|known| known.sequence == bundle.sequence) {
            *self = Self::default();
        }
    }

    pub(crate) fn remove(&mut self, session: u64) {
        if let Some(bundle) = self.bundles.remove(&session) {
            self.bytes -= ENTRY_OVERHEAD + bundle.record.len();
        }
    }
}
