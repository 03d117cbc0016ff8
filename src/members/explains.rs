//! Who is asked for a request, who answers and when. Only for requests whose asker wants to know; to the others it
//! costs one look at a number.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::time::Instant;

use crate::limits;
use crate::types::{NodeId, TraceId};

/// The requests that are being explained, by their numbers.
#[derive(Debug, Default)]
pub(crate) struct Explains {
    count: AtomicUsize,
    notes: Mutex<BTreeMap<TraceId, Vec<Note>>>,
}

/// A peer that was asked.
#[derive(Debug)]
pub(crate) struct Note {
    pub(crate) node: NodeId,
    pub(crate) verb: &'static str,
    pub(crate) asked: Instant,
    /// When it answered, and why that was of no use, if so.
    pub(crate) answered: Option<(Instant, Option<String>)>,
}

impl Explains {
    fn notes(&self) -> MutexGuard<'_, BTreeMap<TraceId, Vec<Note>>> {
        self.notes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// From now on it is noted who is asked for this request. Without room, or a number of its own, nothing is.
    pub(crate) fn begin(&self, trace: TraceId) {
        let mut notes = self.notes();
        if trace != TraceId::NONE && notes.len() < limits::EXPLAINED_MAX {
            notes.entry(trace).or_default();
            self.count.store(notes.len(), Ordering::Relaxed);
        }
    }

    /// Who was asked for a request; nothing is noted of it from now on.
    pub(crate) fn end(&self, trace: TraceId) -> Vec<Note> {
        let mut notes = self.notes();
        let asked = notes.remove(&trace).unwrap_or_default();
        self.count.store(notes.len(), Ordering::Relaxed);
        asked
    }

    /// A peer is asked. Returns the place of the note, if one was made.
    pub(crate) fn asked(&self, trace: TraceId, node: NodeId, verb: &'static str) -> Option<usize> {
        if self.count.load(Ordering::Relaxed) == 0 {
            return None;
        }
        let mut notes = self.notes();
        let notes = notes.get_mut(&trace).filter(|notes| notes.len() < limits::EXPLAINED_PEERS_MAX)?;
        notes.push(Note { node, verb, asked: Instant::now(), answered: None });
        Some(notes.len() - 1)
    }

    /// It answered, or failed for this reason.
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
