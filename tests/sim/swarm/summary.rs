//! The totals of many runs, which show what the seeds have and have not exercised.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use dynamomini::common::coverage::Branch;

use crate::linearizability::history::Tally;
use crate::swarm::faults::Fault;
use crate::swarm::run::Report;
use crate::swarm::violation::{KNOWN_FAILURES, Symptom};

/// The number of seeds from which the totals are checked.
const THOROUGH_SEEDS: usize = 100;
/// The minimum percentage of requests that have a definite outcome, and that the liveness checker requires to succeed.
const DEFINITE_PERCENT_MIN: usize = 70;
const JUDGED_PERCENT_MIN: usize = 30;

#[derive(Default)]
pub(super) struct Summary {
    seeds: usize,
    requests: Tally,
    judged: usize,
    faults: BTreeSet<Fault>,
    /// The seeds that showed each symptom.
    symptoms: BTreeMap<Symptom, BTreeSet<u64>>,
    /// The number of seeds that reached each branch.
    branches: BTreeMap<Branch, usize>,
}

impl Summary {
    pub(super) fn add(&mut self, seed: u64, report: &Report) {
        self.seeds += 1;
        self.requests += report.requests;
        self.judged += report.judged;
        self.faults.extend(&report.faults);
        for violation in &report.violations {
            self.symptoms.entry(violation.symptom).or_default().insert(seed);
        }
        for (branch, _) in report.branches.iter().filter(|(_, count)| *count > 0) {
            *self.branches.entry(*branch).or_default() += 1;
        }
    }

    fn judged_percent(&self) -> usize {
        100 * self.judged / self.requests.total().max(1)
    }

    /// Checks that the runs did not pass only because nothing happened, or because every request failed.
    pub(super) fn assert_thorough(&self) {
        if self.seeds >= THOROUGH_SEEDS {
            assert!(self.requests.definite_percent() >= DEFINITE_PERCENT_MIN, "too few requests succeeded");
            assert!(self.judged_percent() >= JUDGED_PERCENT_MIN, "too few requests had a healthy quorum");
            assert_eq!(self.faults.len(), Fault::ALL.len(), "some faults were never injected");
        }
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{} seeds; requests: {}; {}% had a healthy quorum",
            self.seeds,
            self.requests,
            self.judged_percent()
        )?;

        writeln!(f, "\nknown failures:")?;
        for (symptom, cause) in KNOWN_FAILURES {
            match self.symptoms.get(symptom).and_then(|seeds| Some((seeds.len(), seeds.first()?))) {
                Some((count, first)) => writeln!(f, "{count:6} seeds, first {first}: {symptom:?}. {cause}")?,
                None => writeln!(f, "     no seed: {symptom:?}. Remove the entry if it has been fixed.")?,
            }
        }

        writeln!(f, "\nrare branches, with the number of seeds that reached them:")?;
        for (branch, seeds) in &self.branches {
            writeln!(f, "{seeds:6} {}", branch.name())?;
        }
        let missed = Branch::ALL.iter().filter(|branch| !self.branches.contains_key(branch));
        writeln!(f, "\nreached by no seed: {:?}", missed.collect::<Vec<_>>())
    }
}
