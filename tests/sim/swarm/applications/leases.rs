//! Three clients compete for a lease. Two of them reach only one node each, so they lose the lease when that node fails,
//! and their own hosts sometimes stall. The fencing numbers must grow. While at most one clock is wrong at a time, no two
//! clients may hold the lease together.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dynamomini::client::{Client, Lease, LeaseLost, TypedError};
use futures_util::FutureExt;
use futures_util::future::try_join_all;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, address};
use crate::network::Network;
use crate::swarm::applications::{Application, Round, RoundResult, Verdict, ensure};
use crate::swarm::faults::Fault;
use crate::swarm::plan::{Feature, LEASES, Plan, namespace};
use crate::swarm::violation::{Symptom, Violation};

const KEY: &str = "lease";
/// A quarter of it exceeds the error with which the nodes measure each other's clocks on a slow link.
const TTL: Duration = Duration::from_secs(6);
const STEPS_PER_BURST: usize = 3;
const PINNED_CLIENTS: [usize; 2] = [121, 122];

pub(crate) struct Leases {
    /// The pinned clients, followed by one that reaches all nodes.
    clients: Vec<Client>,
    network: Network,
    has_wrong_clock: bool,
    may_expire_early: bool,
    /// The lease of each client that has not begun to release it. It may be lost.
    leases: RefCell<BTreeMap<usize, Lease>>,
    fences: RefCell<BTreeSet<u64>>,
}

impl Leases {
    pub(crate) async fn new(plan: &Plan, cluster: &Cluster, client: &Client) -> Self {
        let mut rng = plan.rng("nodes of the lease holders");
        let mut clients = Vec::new();
        for number in PINNED_CLIENTS {
            clients.push(cluster.pinned(number, rng.random_range(1..=plan.nodes())).await);
        }
        clients.push(client.clone());
        let has_wrong_clock = plan.faults.contains(&Fault::ClockJump);
        Self {
            clients: clients.iter().map(|client| client.in_namespace(namespace(LEASES))).collect(),
            network: cluster.network.clone(),
            has_wrong_clock,
            may_expire_early: has_wrong_clock && plan.has(Feature::SeveralWrongClocks),
            leases: RefCell::default(),
            fences: RefCell::default(),
        }
    }

    async fn compete(&self, round: &Round, number: usize) -> Result<(), Violation> {
        let mut rng = round.rng(&format!("lease {number}"));
        while round.next_burst(&mut rng).await {
            for _ in 0..rng.random_range(0..=STEPS_PER_BURST) {
                if self.leases.borrow().contains_key(&number) {
                    if rng.random_ratio(1, 5) {
                        self.stall(number, TTL.mul_f64(rng.random_range(0.25..1.5))).await;
                    }
                    self.release(number, rng.random()).await?;
                } else {
                    self.acquire(round, number, &mut rng).await?;
                }
            }
        }
        self.release(number, true).await
    }

    async fn acquire(&self, round: &Round, number: usize, rng: &mut StdRng) -> Result<(), Violation> {
        let client = &self.clients[number];
        let earlier_fence = self.highest_fence();
        let wait_for = async |limit| timeout(limit, client.acquire_lease(KEY, TTL)).await.ok().transpose();
        let result = match rng.random_range(0..4) {
            0 => client.try_acquire_lease(KEY, TTL).await,
            // The timeout can end the call at any of its steps.
            1 => wait_for(round.width.mul_f64(rng.random_range(0.0..4.0))).await,
            // The call outlasts the burst, and takes over as soon as the lease of an unreachable holder expires.
            _ => wait_for(2 * TTL).await,
        };
        match result {
            Ok(Some(lease)) => self.record(number, lease, earlier_fence),
            Ok(None) | Err(TypedError::Client(_) | TypedError::Contended { .. }) => Ok(()),
            Err(error) => Err(Symptom::WrongResult.with(format!("failed to acquire the lease: {error}"))),
        }
    }

    /// Holds back the packets of a pinned client, so that its renewals arrive late. Other applications use the last client.
    async fn stall(&self, number: usize, duration: Duration) {
        let Some(client) = PINNED_CLIENTS.get(number) else { return };
        let host = address(100 + client).ip();
        self.network.set_paused(host, true);
        sleep(duration).await;
        self.network.set_paused(host, false);
    }

    fn highest_fence(&self) -> u64 {
        self.fences.borrow().last().copied().unwrap_or(0)
    }

    /// Checks a new lease. `earlier_fence` was the highest fencing number when its acquisition began.
    fn record(&self, number: usize, lease: Lease, earlier_fence: u64) -> Result<(), Violation> {
        // If a lease expires early, its successor can be acquired before the first call has returned.
        let floor = if self.may_expire_early { earlier_fence } else { self.highest_fence() };
        let is_new = self.fences.borrow_mut().insert(lease.fence());
        ensure(is_new && lease.fence() > floor, || format!("{lease:?} follows the fencing number {floor}"))?;

        let mut leases = self.leases.borrow_mut();
        let is_exclusive = !leases.values().any(Lease::is_held);
        ensure(is_exclusive || self.may_expire_early, || format!("{lease:?} overlaps with one of {leases:?}"))?;
        leases.insert(number, lease);
        Ok(())
    }

    async fn release(&self, number: usize, is_explicit: bool) -> Result<(), Violation> {
        let Some(lease) = self.leases.borrow_mut().remove(&number) else { return Ok(()) };
        let is_replaced = lease.lost().now_or_never() == Some(LeaseLost::Replaced);
        ensure(!is_replaced || self.may_expire_early, || format!("{lease:?} lost its key before its term had ended"))?;
        if is_explicit {
            // If this fails, the lease expires.
            drop(lease.release().await);
        }
        Ok(())
    }
}

impl Application for Leases {
    fn run<'a>(&'a mut self, round: &'a Round) -> Verdict<'a> {
        let this = &*self;
        Box::pin(async move {
            try_join_all((0..this.clients.len()).map(|number| this.compete(round, number))).await.map(drop)
        })
    }

    fn verify<'a>(&'a mut self, round: &'a Round, _: RoundResult) -> Verdict<'a> {
        Box::pin(async move {
            // A key that was written while a clock was ahead can outlive its TTL by that clock's error.
            if self.has_wrong_clock {
                return Ok(());
            }
            let number = PINNED_CLIENTS.len();
            let acquire = async || match self.clients[number].try_acquire_lease(KEY, TTL).await {
                Ok(Some(lease)) => Ok(lease),
                other => Err(other),
            };
            let lease = round.retry("acquire the lease", acquire).await?;
            self.record(number, lease, self.highest_fence())?;
            self.release(number, true).await
        })
    }
}
