//! One request on its way through this node: its number, its deadline, and how long its stages took.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use crate::membership::members::peers::CallOptions;
use crate::model::types::TraceId;
use crate::replication::replica::in_flight::Work;
use crate::replication::stats::Stage;
use crate::wire::rpc::{Request, Traced};

/// The numbers that a message is logged under: its own, or those of the requests that it is sent for.
#[derive(Debug)]
pub(crate) struct Numbers(TraceId, Vec<TraceId>);

impl Numbers {
    /// Of what cannot be read.
    pub(crate) const NONE: Self = Self(TraceId::NONE, Vec::new());

    pub(crate) fn of(message: &Traced) -> Self {
        let of = match &message.request {
            Request::Together(writes) => writes.iter().map(|(trace, _)| *trace).collect(),
            Request::Digests(storage_keys) => storage_keys.iter().map(|(trace, _)| *trace).collect(),
            Request::Accept(proposals) => proposals.iter().map(|(trace, _)| *trace).collect(),
            Request::Confirm { keys, .. } => keys.iter().map(|(trace, _)| *trace).collect(),
            _ => Vec::new(),
        };
        Self(message.trace, of)
    }
}

impl std::fmt::Display for Numbers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Some((first, others)) = self.1.split_first() else { return write!(f, "{}", self.0) };
        write!(f, "{first}")?;
        others.iter().try_for_each(|other| write!(f, " {other}"))
    }
}

/// A request that is being served.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RequestScope<'a> {
    pub(crate) trace: TraceId,
    /// When it came.
    pub(crate) arrived: Instant,
    /// When it was sent. `None` where no other node can have it as well.
    pub(crate) sent: Option<Instant>,
    pub(crate) deadline: Instant,
    /// The version of the layout that this node worked by when it came.
    pub(crate) layout: u64,
    pub(crate) stages: &'a Stages,
    /// What it is part of, for whatever it leaves to the background.
    pub(crate) work: &'a Work,
}

impl RequestScope<'_> {
    /// The same request as work in the background.
    pub(crate) fn in_background(self) -> Self {
        Self { trace: TraceId::NONE, ..self }
    }

    /// The same for work that outlives whoever has this. Its stages are its own.
    pub(crate) fn to_owned(self) -> OwnedScope {
        let Self { trace, arrived, sent, deadline, layout, work, .. } = self;
        OwnedScope { trace, arrived, sent, deadline, layout, stages: Stages::default(), work: work.clone() }
    }

    /// The same request with another deadline for a part of it.
    pub(crate) fn until(&self, deadline: Instant) -> CallOptions {
        CallOptions { trace: self.trace, deadline, layout: Some(self.layout) }
    }
}

/// What a [`RequestScope`] is borrowed from.
#[derive(Debug)]
pub(crate) struct OwnedScope {
    pub(crate) trace: TraceId,
    pub(crate) arrived: Instant,
    pub(crate) sent: Option<Instant>,
    pub(crate) deadline: Instant,
    pub(crate) layout: u64,
    pub(crate) stages: Stages,
    pub(crate) work: Work,
}

impl OwnedScope {
    pub(crate) fn borrow(&self) -> RequestScope<'_> {
        let Self { trace, arrived, sent, deadline, layout, ref stages, ref work } = *self;
        RequestScope { trace, arrived, sent, deadline, layout, stages, work }
    }
}

/// How long each stage of one request took; of several keys, the slowest.
#[derive(Debug, Default)]
pub(crate) struct Stages([AtomicU32; Stage::ALL.len()]);

impl Stages {
    /// Notes that a stage took this long.
    pub(crate) fn note(&self, stage: Stage, took: Duration) {
        let micros = u32::try_from(took.as_micros()).unwrap_or(u32::MAX);
        self.0[stage as usize].fetch_max(micros, Ordering::Relaxed);
    }

    /// Notes all that these took.
    pub(crate) fn add(&self, other: &Self) {
        for (own, other) in self.0.iter().zip(&other.0) {
            own.fetch_max(other.load(Ordering::Relaxed), Ordering::Relaxed);
        }
    }
}

impl Clone for Stages {
    fn clone(&self) -> Self {
        Self(self.0.each_ref().map(|micros| AtomicU32::new(micros.load(Ordering::Relaxed))))
    }
}

/// The stages that took any time, as `put_local 3.2 ms, put_quorum 510.0 ms`.
impl std::fmt::Display for Stages {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut gap = "";
        for (stage, micros) in Stage::ALL.iter().zip(&self.0) {
            let micros = micros.load(Ordering::Relaxed);
            if micros > 0 {
                write!(f, "{gap}{} {}.{} ms", stage.label(), micros / 1_000, micros % 1_000 / 100)?;
                gap = ", ";
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_logged_under_the_numbers_of_all_that_it_is_sent_for() {
        assert_eq!(Numbers(TraceId(1), Vec::new()).to_string(), "0000000000000001");
        let of = vec![TraceId(2), TraceId(3)];
        assert_eq!(Numbers(TraceId::NONE, of).to_string(), "0000000000000002 0000000000000003");
    }

    #[test]
    fn stages_show_the_slowest_of_several_keys() {
        let stages = Stages::default();
        assert_eq!(stages.to_string(), "");
        stages.note(Stage::PutQuorum, Duration::from_micros(510_040));
        stages.note(Stage::PutQuorum, Duration::from_micros(20));
        stages.note(Stage::PutLocal, Duration::from_micros(3_250));
        assert_eq!(stages.to_string(), "put_local 3.2 ms, put_quorum 510.0 ms");
    }
}
