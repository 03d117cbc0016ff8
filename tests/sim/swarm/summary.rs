//! The totals of many runs, which show what the seeds have and have not exercised.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use dynamomini_common::coverage::Branch;

use crate::linearizability::history::Tally;
use crate::swarm::faults::Fault;
use crate::swarm::run::Report;

/// The number of seeds from which the totals are checked.
const THOROUGH_SEEDS: usize = 100;
/// The minimum percentage of reads, of writes, and of transactions and scripts that have a definite outcome.
const DEFINITE_PERCENT_MIN: usize = 70;
/// The minimum percentage of requests that are required to succeed.
const JUDGED_PERCENT_MIN: usize = 30;

/// A situation without which a check would pass trivially.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Situation {
    ReadAfterMessage,
    SubscriberDisconnected,
    SiteLacksWrite,
    /// A disk fault has lasted for so long that `doctor` had to report it.
    LastingDiskFault,
    /// The cluster had fewer nodes than replicas.
    MissingReplicas,
    TransactionOnSeveralKeys,
    /// A native transaction has committed in a run after a conflict.
    RepeatedNativeTransaction,
    Snapshot,
    /// An incremental backup has found a record unchanged without reading it.
    RecordSkippedByBackup,
    BlockingPop,
    WriteDuringRestore,
    WriteAfterRestore,
    LargeRemoval,
    ScanOfSeveralPages,
    FlushedDatabase,
    BlockingStreamRead,
    RestoredStream,
    /// An `update` had to succeed without a majority of its key's owners.
    UpdateWithoutMajority,
    /// An ownership change and a change of the catalog have finished while a member's disk was hung.
    ChangesWithHungMember,
    /// A request had to succeed although the disk of its node was hung.
    RequestAtHungNode,
}

thread_local! {
    /// The situations that the run on this thread has encountered.
    pub(super) static SITUATIONS: RefCell<BTreeSet<Situation>> = RefCell::default();
}

pub(super) fn encountered(situation: Situation) {
    SITUATIONS.with_borrow_mut(|situations| situations.insert(situation));
}

#[derive(Default)]
pub(super) struct Summary {
    seeds: usize,
    reads: Tally,
    writes: Tally,
    atomic: Tally,
    /// The number of seeds that encountered each situation.
    situations: BTreeMap<Situation, usize>,
    requests: usize,
    judged: usize,
    faults: BTreeSet<Fault>,
    /// The number of seeds that reached each branch.
    branches: BTreeMap<Branch, usize>,
}

impl Summary {
    /// Adds a run, and returns the number of runs so far.
    pub(super) fn add(&mut self, report: &Report) -> usize {
        self.seeds += 1;
        self.reads += report.reads;
        self.writes += report.writes;
        self.atomic += report.atomic;
        report.situations.iter().for_each(|situation| *self.situations.entry(*situation).or_default() += 1);
        self.requests += report.requests;
        self.judged += report.judged;
        self.faults.extend(&report.faults);
        for (branch, _) in report.branches.iter().filter(|(_, count)| *count > 0) {
            *self.branches.entry(*branch).or_default() += 1;
        }
        self.seeds
    }

    fn judged_percent(&self) -> usize {
        100 * self.judged / self.requests.max(1)
    }

    /// Checks that the runs did not pass only because nothing happened, or because every request failed.
    pub(super) fn assert_thorough(&self) {
        if self.seeds >= THOROUGH_SEEDS {
            for tally in [self.reads, self.writes, self.atomic] {
                assert!(tally.definite_percent() >= DEFINITE_PERCENT_MIN, "too few requests succeeded: {tally}");
            }
            for branch in [
                Branch::GcPurged,
                Branch::CaughtUp,
                Branch::FallbackWrite,
                Branch::KeyEvicted,
                Branch::KeysReadTogether,
                Branch::AtomicBatchRepeated,
                Branch::AtomicBundleRepeated,
                Branch::AtomicBundleChained,
            ] {
                assert!(self.branches.contains_key(&branch), "no seed reached {branch:?}");
            }
            for situation in [
                Situation::ReadAfterMessage,
                Situation::SubscriberDisconnected,
                Situation::TransactionOnSeveralKeys,
                Situation::RepeatedNativeTransaction,
                Situation::Snapshot,
                Situation::RecordSkippedByBackup,
                Situation::BlockingPop,
                Situation::WriteDuringRestore,
                Situation::WriteAfterRestore,
                Situation::LargeRemoval,
                Situation::ScanOfSeveralPages,
                Situation::FlushedDatabase,
                Situation::BlockingStreamRead,
                Situation::RestoredStream,
            ] {
                assert!(self.situations.contains_key(&situation), "no seed encountered {situation:?}");
            }
            assert!(self.judged_percent() >= JUDGED_PERCENT_MIN, "too few requests were required to succeed");
            let kinds = Fault::ALL.len() + Fault::OF_SERVER.len() + [Fault::HungDisk].len();
            assert_eq!(self.faults.len(), kinds, "some faults were never injected");
        }
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{} seeds\nreads: {}\nwrites: {}", self.seeds, self.reads, self.writes)?;
        writeln!(f, "transactions and scripts among them: {}", self.atomic)?;
        writeln!(f, "required to succeed: {}%\nseeds by situation: {:?}", self.judged_percent(), self.situations)?;

        writeln!(f, "\nrare branches, with the number of seeds that reached them:")?;
        for (branch, seeds) in &self.branches {
            writeln!(f, "{seeds:6} {}", branch.name())?;
        }
        let missed = Branch::ALL.iter().filter(|branch| !self.branches.contains_key(branch));
        writeln!(f, "\nreached by no seed: {:?}", missed.collect::<Vec<_>>())
    }
}
