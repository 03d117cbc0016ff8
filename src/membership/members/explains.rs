//! Records the peer calls made for a request, and their timing, if the caller requested an explanation. While no
//! request is being explained, a peer call costs only one atomic load here.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::common::limits;
use crate::model::types::{NodeId, TraceId};

/// The peer calls of the requests being explained, by trace ID.
#[derive(Debug, Default)]
pub(crate) struct Explains {
    count: AtomicUsize,
    notes: Mutex<BTreeMap<TraceId, Vec<Note>>>,
}

/// One call to a peer.
#[derive(Debug)]
pub(crate) struct Note {
    pub(crate) node: NodeId,
    pub(crate) verb: &'static str,
    pub(crate) asked: Instant,
    /// The time at which the call completed, and the error if it failed.
    pub(crate) answered: Option<(Instant, Option<String>)>,
}

impl Explains {
    fn notes(&self) -> MutexGuard<'_, BTreeMap<TraceId, Vec<Note>>> {
        self.notes.lock()
    }

    /// Starts recording the peer calls of a request. Does nothing if the request has no trace ID or the table is full.
    pub(crate) fn begin(&self, trace: TraceId) {
        let mut notes = self.notes();
        if trace != TraceId::NONE && notes.len() < limits::EXPLAINED_MAX {
            notes.entry(trace).or_default();
            self.count.store(notes.len(), Ordering::Relaxed);
        }
    }

    /// Stops recording and returns the request's peer calls.
    pub(crate) fn end(&self, trace: TraceId) -> Vec<Note> {
        let mut notes = self.notes();
        let asked = notes.remove(&trace).unwrap_or_default();
        self.count.store(notes.len(), Ordering::Relaxed);
        asked
    }

    /// Records the start of a peer call. Returns the index of the entry, or `None` if the call is not recorded.
    pub(crate) fn asked(&self, trace: TraceId, node: NodeId, verb: &'static str) -> Option<usize> {
        if self.count.load(Ordering::Relaxed) == 0 {
            return None;
        }
        let mut notes = self.notes();
        let notes = notes.get_mut(&trace).filter(|notes| notes.len() < limits::EXPLAINED_PEERS_MAX)?;
        notes.push(Note { node, verb, asked: Instant::now(), answered: None });
        Some(notes.len() - 1)
    }

    /// Records the completion of the call at index `place`, with its error if it failed.
    pub(crate) fn answered(&self, trace: TraceId, place: Option<usize>, error: impl FnOnce() -> Option<String>) {
        let Some(place) = place else { return };
        if let Some(note) = self.notes().get_mut(&trace).and_then(|notes| notes.get_mut(place)) {
            note.answered = Some((Instant::now(), error()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_what_is_to_be_explained_is_noted_and_no_more_than_there_is_room_for() {
        let explains = Explains::default();
        let wanted = TraceId(7);
        assert_eq!(explains.asked(wanted, NodeId(1), "fetch"), None);
        explains.begin(wanted);
        assert_eq!(explains.asked(TraceId(8), NodeId(1), "fetch"), None);
        let place = explains.asked(wanted, NodeId(1), "fetch");
        explains.answered(wanted, place, || Some("late".to_owned()));
        let more = (0..1_000).filter(|_| explains.asked(wanted, NodeId(1), "fetch").is_some()).count();
        assert_eq!(more, limits::EXPLAINED_PEERS_MAX - 1);
        assert_eq!(explains.end(wanted)[0].answered.as_ref().unwrap().1.as_deref(), Some("late"));
        assert_eq!(explains.asked(wanted, NodeId(1), "fetch"), None);
    }
}
