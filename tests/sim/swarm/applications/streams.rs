//! Clients add to a stream, trim it, and consume it in groups. Its history must be linearizable, which includes that IDs
//! rise whatever the clocks say. In some runs, the namespace becomes atomic while they do so.
//!
//! An administrator takes backups meanwhile. The last one is restored after the round, and must show each stream as it was
//! when the backup began.

use std::cell::RefCell;

use dynamomini::client::Client;
use dynamomini_backup::load::Loader;
use dynamomini_wire::load::LoadRecord;
use futures_util::future::join_all;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{sleep, timeout};

use crate::cluster::Cluster;
use crate::fixtures::snapshots::{audit, read_snapshot, start_snapshot};
use crate::linearizability::checker::Outcome;
use crate::linearizability::stream_workload::{Request, StreamWorkload};
use crate::listeners::Listeners;
use crate::resp_client::Reply;
use crate::swarm::applications::{
    Application, CLIENT_TIMEOUT, Round, RoundResult, START_TIMEOUT, Verdict, convert, ensure, pipeline,
};
use crate::swarm::journal::{Entry, Journal};
use crate::swarm::plan::{Plan, STREAMS, namespace};
use crate::swarm::summary::{Situation, encountered};
use crate::swarm::violation::{Symptom, Violation};

const CLIENTS: usize = 4;
/// The most commands of a request that the liveness checker judges, including `MULTI` and `EXEC`.
const SMALL_REQUEST_LINES: usize = 6;

struct Backup {
    records: Vec<LoadRecord>,
    /// For each stream, the read that stands for the backup in its history.
    reads: Vec<Request>,
}

pub(super) struct Streams {
    listeners: Listeners,
    admin: Client,
    journal: Journal,
    nodes: usize,
    /// Whether the namespace is ordinary at first.
    converts: bool,
    /// The streams of the current round.
    workload: StreamWorkload,
    backup: RefCell<Option<Backup>>,
}

fn workload(round: usize) -> StreamWorkload {
    StreamWorkload::new(format!("{STREAMS}:round{round}:"))
}

impl Streams {
    pub(super) fn new(plan: &Plan, cluster: &Cluster, client: &Client, journal: &Journal) -> Self {
        Self {
            listeners: cluster.listeners.clone(),
            admin: client.clone(),
            journal: journal.clone(),
            nodes: plan.nodes(),
            converts: plan.converted_namespace() == Some(STREAMS),
            workload: workload(0),
            backup: RefCell::default(),
        }
    }

    async fn step(&self, round: &Round, client: usize, rng: &mut StdRng) {
        let node = rng.random_range(1..=self.nodes);
        if !self.listeners.is_open(node) {
            return;
        }
        let request = self.workload.invoke_random(&format!("stream{client}@n{node}"), rng);
        let description = request.lines.join("; ");
        let blocking_time = request.blocking_time.unwrap_or_default();
        let entry = Entry { blocking_time, ..self.journal.begin(node, &request.key, &description) };
        let reply = pipeline(&self.listeners, node, &request.lines).await;

        let outcome = self.workload.complete(&request, reply.as_ref());
        if let Outcome::NotApplied(error) = &outcome {
            if self.converts && (error.contains("--atomic") || error.starts_with("-EXECABORT")) {
                return;
            }
            // Faults cause other errors, but never this generic one. A node that has left uses it to send clients away.
            if error.starts_with("-ERR") && !error.contains("was removed from the cluster") {
                round.report(Symptom::CommandRejected.with(format!("{description:.60}: {error}")));
            }
        }
        if request.blocking_time.is_some() && matches!(reply, Some(Reply::Array(_))) {
            encountered(Situation::BlockingStreamRead);
        }
        if request.lines.len() <= SMALL_REQUEST_LINES && request.blocking_time.is_none_or(|time| !time.is_zero()) {
            // An error such as `NOGROUP` is a result.
            let reply = if outcome.is_definite() { Some(Reply::ok()) } else { reply };
            self.journal.complete(entry, reply.as_ref());
        }
    }

    async fn back_up(&self) -> Option<Backup> {
        let streams = 0..self.workload.streams();
        let reads: Vec<Request> = streams.map(|stream| self.workload.invoke_inspection("backup", stream)).collect();
        let snapshot = start_snapshot(&self.admin, &namespace(STREAMS)).await.ok()?;
        for read in &reads {
            self.workload.complete(read, None);
        }
        let records = read_snapshot(&self.admin, &namespace(STREAMS), snapshot).await.ok()?;
        Some(Backup { records, reads })
    }

    async fn take_backups(&self, round: &Round) -> Result<(), Violation> {
        let mut rng = round.rng("stream backups");
        while round.next_burst(&mut rng).await {
            // The client would retry for so long that the cluster never becomes quiet.
            if rng.random_bool(0.1)
                && self.admin.view().is_atomic(&namespace(STREAMS))
                && let Ok(Some(backup)) = timeout(CLIENT_TIMEOUT, self.back_up()).await
            {
                let broken = audit(&backup.records).broken;
                ensure(broken.is_empty(), || format!("a backup lacks pages of {broken:?}"))?;
                self.backup.replace(Some(backup));
            }
        }
        Ok(())
    }

    async fn restore(&self, backup: &Backup) -> anyhow::Result<()> {
        let loader = Loader::acquire(&self.admin, &namespace(STREAMS)).await?;
        loader.lock(b"", true).await?;
        loader.replace_records(backup.records.iter().cloned().map(Ok)).await?;
        loader.commit_restore().await
    }

    async fn inspect(&self, round: &Round, request: &Request) -> Result<Reply, Violation> {
        let read = async || match pipeline(&self.listeners, 1, &request.lines).await {
            Some(reply @ Reply::Array(_)) if !reply.to_string().contains("--atomic") => Ok(reply),
            failure => Err(failure),
        };
        round.retry("read a stream", read).await
    }
}

impl Application for Streams {
    fn run<'a>(&'a mut self, round: &'a Round) -> Verdict<'a> {
        self.workload = workload(round.index);
        let this = &*self;
        let clients = (0..CLIENTS).map(async move |client| {
            let mut rng = round.rng(&format!("stream {client}"));
            round.drive(&format!("bursts of stream {client}"), async || this.step(round, client, &mut rng).await).await;
        });
        let administrator = async move {
            if this.converts && round.index == 0 {
                convert(&this.admin, round, STREAMS).await?;
            }
            this.take_backups(round).await
        };
        Box::pin(async move { tokio::join!(administrator, join_all(clients)).0 })
    }

    fn verify<'a>(&'a mut self, round: &'a Round, _: RoundResult) -> Verdict<'a> {
        Box::pin(async move {
            for stream in 0..self.workload.streams() {
                let request = self.workload.invoke_inspection("verifier", stream);
                let reply = self.inspect(round, &request).await?;
                self.workload.complete(&request, Some(&reply));
            }

            if let Some(backup) = self.backup.take() {
                // An uncertain write must not start after the restore.
                sleep(START_TIMEOUT).await;
                round.retry("restore the streams", async || self.restore(&backup).await).await?;
                for read in &backup.reads {
                    let reply = self.inspect(round, read).await?;
                    self.workload.amend(read, &reply);
                }
                encountered(Situation::RestoredStream);
            }
            self.workload.check().map_err(|report| Symptom::NotLinearizable.with(report))
        })
    }
}
