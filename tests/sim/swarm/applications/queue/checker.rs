//! Checks that every lost job of a FIFO queue has an uncertain pop of its own that could have taken it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The time in which a request has taken effect, or may have.
#[derive(Debug, Clone, Copy)]
pub(super) struct Interval {
    pub(super) start: Duration,
    pub(super) end: Duration,
}

/// The history of a queue with one producer, which numbers its jobs in order.
#[derive(Debug, Default)]
pub(super) struct History {
    /// The acknowledged pushes.
    pub(super) pushes: BTreeMap<usize, Interval>,
    /// The commands that have returned a job.
    pub(super) takes: BTreeMap<usize, Interval>,
    /// The pops that were sent, and whose outcome is unknown.
    pub(super) uncertain_pops: Vec<Interval>,
}

impl History {
    /// Returns a lost job that no uncertain pop explains. `waiting` has the jobs that are still in the queue.
    pub(super) fn find_unexplained(&self, lost: &[usize], waiting: &[usize]) -> Option<usize> {
        let mut assigned = BTreeMap::new();
        lost.iter().copied().find(|job| {
            let was_never_first = waiting.iter().any(|other| other < job && self.pushes.contains_key(other));
            was_never_first || !self.assign(*job, &mut assigned, &mut BTreeSet::new())
        })
    }

    /// Assigns a pop to a job, and moves other jobs to other pops if necessary. This is the search for an augmenting
    /// path in bipartite matching. `assigned` maps the index of a pop to its job.
    fn assign(&self, job: usize, assigned: &mut BTreeMap<usize, usize>, visited: &mut BTreeSet<usize>) -> bool {
        for (index, pop) in self.uncertain_pops.iter().enumerate() {
            if self.could_take(*pop, job)
                && visited.insert(index)
                && assigned.get(&index).copied().is_none_or(|other| self.assign(other, assigned, visited))
            {
                assigned.insert(index, job);
                return true;
            }
        }
        false
    }

    /// Checks whether a job may have been at the head of the queue during a pop.
    fn could_take(&self, pop: Interval, job: usize) -> bool {
        // An uncertain push may take effect after later ones, so only the acknowledged jobs are known to be ahead.
        let mut ahead = self.takes.range(..job).filter(|(other, _)| self.pushes.contains_key(other));
        self.pushes[&job].start <= pop.end
            && ahead.all(|(_, take)| take.start <= pop.end)
            && self.takes.range(job + 1..).all(|(_, take)| pop.start <= take.end)
    }
}

#[test]
fn only_a_pop_at_the_right_time_explains_a_loss() {
    let seconds = |start, end| Interval { start: Duration::from_secs(start), end: Duration::from_secs(end) };
    let history = |uncertain_pops: &[Interval]| History {
        pushes: [(0, seconds(1, 2)), (1, seconds(3, 4)), (2, seconds(15, 16)), (3, seconds(17, 18))].into(),
        takes: [(0, seconds(10, 11)), (3, seconds(20, 21))].into(),
        uncertain_pops: uncertain_pops.to_vec(),
    };
    assert_eq!(history(&[seconds(12, 19), seconds(12, 13)]).find_unexplained(&[1, 2], &[]), None);
    assert_eq!(history(&[seconds(12, 19)]).find_unexplained(&[1, 2], &[]), Some(2), "a pop takes one job");
    assert_eq!(history(&[seconds(12, 13)]).find_unexplained(&[2], &[]), Some(2), "the job did not exist yet");
    assert_eq!(history(&[seconds(5, 6)]).find_unexplained(&[1], &[]), Some(1), "job 0 was at the head");
    assert_eq!(history(&[seconds(22, 23)]).find_unexplained(&[1], &[]), Some(1), "the job was already gone");
    assert_eq!(history(&[seconds(12, 19)]).find_unexplained(&[2], &[1]), Some(2), "job 1 is still ahead");
}
