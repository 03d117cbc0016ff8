//! The names of writes that were replaced, as versions and contexts carry them.
//!
//! A request that is sent twice, because its first reply was late, can be coordinated twice: it becomes two versions,
//! *twins*, with one [`RequestId`] and two dots. A writer that reads one of them replaces that one. The other may turn
//! up at any time, from a process that stood still or a node that was cut off, and nothing in a version vector says
//! that it was replaced as well.
//!
//! The simple answer is that the new version remembers the request that it replaced, and the next one that of both.
//! That list must end somewhere, and a key that is written again and again reaches any end within milliseconds. But a
//! request that was sent once has no twin. So it is noted which were sent twice ([`RequestId::sent_twice`]), and only
//! these stay when there is no room for all. A key is written as often as one likes meanwhile: what pushes out such a
//! name is only as many others like it, each of a write of this key that a node let down. These go into the storage:
//! see `replica::sent_twice`.
//!
//! Who notes it is the coordinator that is sent a request again, in the version, and the client, in the context from
//! which it goes on. That lets a reader leave a twin out at once. Where no record has the name, the replicas do: see
//! `replica::replaced`.

use crate::common::limits;
use crate::model::version::dot::RequestId;

/// Adds a name as the latest. Beyond [`limits::SUPERSEDED_MAX`] the earliest goes that was sent once; if there is none
/// but the latest, the earliest.
pub fn note(names: &mut Vec<RequestId>, name: RequestId) {
    add(names, name);
    trim(names);
}

/// Adds a name as the latest, whatever their number.
pub(super) fn add(names: &mut Vec<RequestId>, name: RequestId) {
    let before = names.iter().position(|one| one.plain() == name.plain()).map(|at| names.remove(at));
    let twice = before.is_some_and(RequestId::is_sent_twice);
    names.push(if twice { name.sent_twice() } else { name });
}

/// Leaves as many as there may be.
pub fn trim(names: &mut Vec<RequestId>) {
    while names.len() > limits::SUPERSEDED_MAX {
        // The latest stays in any case. A writer that goes on from its own write has nothing but this name to tell
        // which it was.
        let earlier = &names[..names.len() - 1];
        names.remove(earlier.iter().position(|one| !one.is_sent_twice()).unwrap_or(0));
    }
}

/// Whether this request is among the names.
pub fn include(names: &[RequestId], request: RequestId) -> bool {
    names.iter().any(|name| name.plain() == request.plain())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(sequence: u64) -> RequestId {
        RequestId { client: 1, sequence }
    }

    #[test]
    fn what_was_sent_twice_outlasts_any_number_of_others() {
        let mut names = vec![name(0).sent_twice()];
        (1..1_000).for_each(|sequence| note(&mut names, name(sequence)));
        assert_eq!(names.len(), limits::SUPERSEDED_MAX);
        assert!(include(&names, name(0)) && include(&names, name(999)) && !include(&names, name(1)));
    }

    #[test]
    fn the_latest_stays_however_many_were_sent_twice() {
        let mut names: Vec<RequestId> = (0..8).map(|sequence| name(sequence).sent_twice()).collect();
        note(&mut names, name(8));
        assert!(names.len() == limits::SUPERSEDED_MAX && include(&names, name(8)) && !include(&names, name(0)));
        note(&mut names, name(9));
        assert!(include(&names, name(9)) && !include(&names, name(8)), "it has made room again: {names:?}");
    }

    #[test]
    fn a_name_is_there_once_and_keeps_its_note() {
        let mut names = vec![name(1).sent_twice(), name(2)];
        note(&mut names, name(1));
        assert_eq!(names, [name(2), name(1).sent_twice()]);
    }
}
