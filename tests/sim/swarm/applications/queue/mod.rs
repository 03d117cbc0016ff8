//! A producer adds jobs to a list of an atomic namespace, and consumers take them with blocking commands. No job may be
//! taken twice, and a job may vanish only with a `BLPOP` whose outcome its client has not learned.

mod checker;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use self::checker::{History, Interval};
use crate::cluster::Cluster;
use crate::listeners::Listeners;
use crate::resp_client::Reply;
use crate::swarm::applications::{Application, Round, RoundResult, START_TIMEOUT, Verdict, call, ensure};
use crate::swarm::journal::{Entry, Journal};
use crate::swarm::plan::{Feature, Plan, QUEUE};
use crate::swarm::summary::{Situation, encountered};
use crate::swarm::violation::Violation;

const CONSUMERS: usize = 3;

pub(super) struct Queue {
    listeners: Listeners,
    journal: Journal,
    nodes: usize,
    is_reliable: bool,
    jobs: Cell<usize>,
    history: RefCell<History>,
    /// The jobs that `BLPOP` has returned.
    popped: RefCell<Vec<usize>>,
    /// The jobs that `BLMOVE` has returned.
    moved: RefCell<Vec<usize>>,
}

fn parse_job(reply: &Reply) -> usize {
    let Reply::Bulk(text) = reply else { panic!("{reply} is not a job") };
    str::from_utf8(text).unwrap().parse().unwrap()
}

impl Queue {
    pub(super) fn new(plan: &Plan, cluster: &Cluster, journal: &Journal) -> Self {
        Self {
            listeners: cluster.listeners.clone(),
            journal: journal.clone(),
            nodes: plan.nodes(),
            is_reliable: plan.has(Feature::ReliableQueue),
            jobs: Cell::new(0),
            history: RefCell::default(),
            popped: RefCell::default(),
            moved: RefCell::default(),
        }
    }

    async fn produce(&self, rng: &mut StdRng) {
        let node = rng.random_range(1..=self.nodes);
        let job = self.jobs.replace(self.jobs.get() + 1);
        let command = format!("RPUSH {QUEUE}:todo {job}");
        let entry = self.journal.begin(node, &format!("{QUEUE}:todo"), &command);
        let reply = call(&self.listeners, node, &command).await;
        if let Some(Reply::Integer(_)) = reply {
            self.history.borrow_mut().pushes.insert(job, Interval { start: entry.invoked, end: self.journal.now() });
        }
        self.journal.complete(entry, reply.as_ref());
    }

    async fn consume(&self, rng: &mut StdRng) {
        let node = rng.random_range(1..=self.nodes);
        // Zero waits forever, so the client gives up by closing its connection.
        let blocking_time = Duration::from_millis(*[20, 300, 0].choose(rng).unwrap());
        let is_move = rng.random_bool(0.5) || self.is_reliable;
        if !self.listeners.is_open(node) {
            return;
        }
        let seconds = blocking_time.as_secs_f64();
        let command = if is_move {
            format!("BLMOVE {QUEUE}:todo {QUEUE}:done LEFT RIGHT {seconds}")
        } else {
            format!("BLPOP {QUEUE}:other {QUEUE}:todo {seconds}")
        };
        let entry = Entry { blocking_time, ..self.journal.begin(node, &format!("{QUEUE}:todo"), &command) };
        let reply = call(&self.listeners, node, &command).await;
        let interval = Interval { start: entry.invoked, end: self.journal.now() };

        let history = &mut *self.history.borrow_mut();
        match &reply {
            Some(job @ Reply::Bulk(_)) => {
                self.moved.borrow_mut().push(parse_job(job));
                history.takes.insert(parse_job(job), interval);
            }
            Some(Reply::Array(items)) => {
                encountered(Situation::BlockingPop);
                self.popped.borrow_mut().push(parse_job(&items[1]));
                history.takes.insert(parse_job(&items[1]), interval);
            }
            Some(reply) if !reply.is_error_with("UNCERTAIN") => {}
            _ if is_move => {}
            _ => history.uncertain_pops.push(Interval { end: interval.end + START_TIMEOUT, ..interval }),
        }
        if !blocking_time.is_zero() {
            self.journal.complete(entry, reply.as_ref());
        }
    }

    async fn read(&self, round: &Round, name: &str) -> Result<Vec<usize>, Violation> {
        let read = async || match call(&self.listeners, 1, &format!("LRANGE {QUEUE}:{name} 0 -1")).await {
            Some(Reply::Array(jobs)) => Ok(jobs.iter().map(parse_job).collect()),
            failure => Err(failure),
        };
        round.retry("read the queue", read).await
    }
}

impl Application for Queue {
    fn run<'a>(&'a mut self, round: &'a Round) -> Verdict<'a> {
        let this = &*self;
        let clients = (0..=CONSUMERS).map(async move |number| {
            let mut rng = round.rng(&format!("queue {number}"));
            let step = async || if number == 0 { this.produce(&mut rng).await } else { this.consume(&mut rng).await };
            round.drive(&format!("bursts of queue {number}"), step).await;
        });
        Box::pin(async move {
            join_all(clients).await;
            Ok(())
        })
    }

    fn verify<'a>(&'a mut self, round: &'a Round, _: RoundResult) -> Verdict<'a> {
        Box::pin(async move {
            let waiting = self.read(round, "todo").await?;
            let done = self.read(round, "done").await?;
            let moved = self.moved.borrow();
            let all = [&waiting[..], &done, &self.popped.borrow()].concat();
            let is_unique = |jobs: &[usize]| BTreeSet::from_iter(jobs).len() == jobs.len();
            ensure(is_unique(&all) && is_unique(&moved), || format!("a job is repeated in {all:?} or {moved:?}"))?;
            ensure(moved.iter().all(|job| done.contains(job)), || format!("{done:?} lacks some of {moved:?}"))?;

            let history = self.history.borrow();
            let lost: Vec<usize> = history.pushes.keys().copied().filter(|job| !all.contains(job)).collect();
            let unexplained = history.find_unexplained(&lost, &waiting);
            ensure(unexplained.is_none(), || format!("no pop explains the loss of job {unexplained:?}: {history:?}"))
        })
    }
}
