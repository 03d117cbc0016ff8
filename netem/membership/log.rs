//! Membership events parsed from the members' logs, timestamped when the line is read.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

/// The state that one member reports for another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum State {
    Alive,
    Suspect,
    Dead,
    Left,
}

/// A log line in which `observer` reports the state of `subject`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Event {
    pub(crate) at: Instant,
    pub(crate) observer: usize,
    pub(crate) subject: usize,
    pub(crate) state: State,
}

/// The events of all members, in chronological order.
#[derive(Clone, Default)]
pub(crate) struct Log(Arc<Mutex<Vec<Event>>>);

impl Log {
    /// Records a log line if it is a membership event.
    pub(crate) fn record(&self, observer: usize, line: &str) {
        if let Some((subject, state)) = parse(line) {
            let event = Event { at: Instant::now(), observer, subject, state };
            self.0.lock().unwrap_or_else(PoisonError::into_inner).push(event);
        }
    }

    /// Returns the events at or after `start`.
    pub(crate) fn since(&self, start: Instant) -> Vec<Event> {
        let events = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let first = events.partition_point(|event| event.at < start);
        events[first..].to_vec()
    }

    /// Discards all events.
    pub(crate) fn clear(&self) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clear();
    }

    /// Returns the latest state that `observer` reported for `subject` after `since`, ignoring `Suspect` reports.
    pub(crate) fn last(&self, observer: usize, subject: usize, since: Instant) -> Option<State> {
        let events = self.since(since);
        let mut matching = events.iter().rev().filter(|event| (event.observer, event.subject) == (observer, subject));
        matching.find(|event| event.state != State::Suspect).map(|event| event.state)
    }
}

/// Parses a line such as `member n2 failed`, or its Serf equivalent.
fn parse(line: &str) -> Option<(usize, State)> {
    let words: Vec<&str> = line.split_whitespace().collect();
    if let [.., "member", name, state] = words.as_slice() {
        let state = match *state {
            "alive" => State::Alive,
            "suspect" => State::Suspect,
            "failed" => State::Dead,
            "left" => State::Left,
            _ => return None,
        };
        return Some((index(name)?, state));
    }
    let after = |marker: &str| {
        let position = words.iter().position(|word| *word == marker)?;
        index(words.get(position + 1)?)
    };
    after("EventMemberJoin:")
        .map(|subject| (subject, State::Alive))
        .or_else(|| Some((after("EventMemberFailed:")?, State::Dead)))
        .or_else(|| Some((after("EventMemberLeave:")?, State::Left)))
        .or_else(|| Some((after("Suspect")?, State::Suspect)))
}

fn index(name: &str) -> Option<usize> {
    name.strip_prefix('n')?.parse::<usize>().ok()?.checked_sub(1)
}
