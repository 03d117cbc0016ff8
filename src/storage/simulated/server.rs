//! A simulated Redis server on a host's disk. It gives the memory engine the behavior in which the Redis engine differs from
//! the embedded one:
//!
//! - Every call is asynchronous, and no record can be read without one.
//! - A connection can be lost before or after the server has applied a write.
//! - The server can lose data while the node runs. The engine notices that at its next call, and renews the epoch.
//! - The server can evict buckets. The engine notices that only in a read that would miss a record, or in its health check.
//! - The server can fail over to a standby that lags, and is unavailable meanwhile.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use dynamomini_common::env::Env;
use dynamomini_model::types::Bucket;
use parking_lot::Mutex;
use rand::RngExt;
use tokio::time::Instant;

use crate::health::{Fault, HealthMonitor};
use crate::memory_state::{Access, State};
use crate::records::Records;
use crate::simulated::{Disk, DiskSnapshot, DiskState};
use crate::{Health, Mutation, StoreError, StoreIdentity, epoch, limits, stores_values};

const FULL: &str = "the simulated server is full";
const DISCONNECTED: &str = "the connection to the simulated server was lost";
const EVICTING: &str = "the simulated server may evict records";
const FAILING_OVER: &str = "the simulated server is failing over";
/// A server that is short of memory evicts before one in this many calls.
const CALLS_PER_EVICTION: u32 = 200;

/// The state of a server, which outlives the node's process.
#[derive(Debug)]
pub(super) struct Server {
    state: Arc<Mutex<State>>,
    /// Whether the server has lost data that the engine has yet to notice.
    has_lost_data: bool,
    /// Whether a process has opened the store and has not closed it cleanly.
    is_open: bool,
    /// The time at which the latest failover ends.
    promoted_at: Option<Instant>,
}

impl Server {
    pub(super) fn records(&self) -> Records {
        let state = self.state.lock();
        let mut records = state.records.clone();
        // The engine would find the eviction in the copy too.
        if !state.evicted.is_empty() {
            records.delete_bucket(Bucket::SYSTEM);
        }
        records
    }

    fn is_failing_over(&self) -> bool {
        self.promoted_at.is_some_and(|at| Instant::now() < at)
    }
}

impl DiskState {
    fn evict(&mut self) {
        let (Some(server), Some(owner)) = (&self.server, &self.owner) else { return };
        let mut state = server.state.lock();
        for bucket in owner.buckets.buckets() {
            if self.rng.random_bool(0.5) && state.records.delete_bucket(bucket) > 0 {
                state.evicted.insert(bucket);
            }
        }
    }
}

impl Disk {
    /// Connects a new process to the host's server, and disconnects the previous one.
    pub(crate) fn connect_to_server(&self, identity: &StoreIdentity, env: &Env) -> Arc<ServerLink> {
        let disk = &mut *self.lock();
        disk.process += 1;
        disk.owner = Some(identity.clone());
        let server = disk.server.get_or_insert_with(|| {
            let state = State::new(epoch::generate(env, &[]), Records::default());
            Server { state: Arc::new(Mutex::new(state)), has_lost_data: false, is_open: false, promoted_at: None }
        });
        // A node that starts waits for its server.
        server.promoted_at = None;
        let has_evicted = !server.state.lock().evicted.is_empty();
        if std::mem::take(&mut server.has_lost_data) || has_evicted {
            renew_epoch(&mut server.state.lock(), env);
        }

        let link = Arc::new(ServerLink {
            disk: self.clone(),
            state: server.state.clone(),
            process: disk.process,
            had_unclean_shutdown: std::mem::replace(&mut server.is_open, true),
            is_closed: AtomicBool::new(false),
            monitor: HealthMonitor::default(),
            env: env.clone(),
        });
        env.spawn("store.keeper", monitor(Arc::downgrade(&link), env.clone()));
        link
    }

    /// Removes all records from the server.
    pub fn flush_server(&self) {
        self.damage_server(|records| *records = Records::default());
    }

    /// Restarts the server with the records of a snapshot.
    pub fn roll_back_server(&self, snapshot: DiskSnapshot) {
        self.damage_server(|records| *records = snapshot.server_records);
    }

    /// Promotes a standby that has replicated nothing since a snapshot. All calls fail for `downtime`.
    pub fn fail_over_server(&self, standby: DiskSnapshot, downtime: Duration) {
        self.roll_back_server(standby);
        if let Some(server) = &mut self.lock().server {
            server.promoted_at = Some(Instant::now() + downtime);
        }
    }

    /// Evicts about half of the buckets.
    pub fn evict_from_server(&self) {
        self.lock().evict();
    }

    fn damage_server(&self, damage: impl FnOnce(&mut Records)) {
        if let Some(server) = &mut self.lock().server {
            damage(&mut server.state.lock().records);
            server.has_lost_data = true;
        }
    }
}

/// Starts a new epoch after a loss. As in the real engine, an eviction also costs the system records.
fn renew_epoch(state: &mut State, env: &Env) {
    if !std::mem::take(&mut state.evicted).is_empty() {
        state.records.delete_bucket(Bucket::SYSTEM);
    }
    state.epoch = epoch::generate(env, &[Some(state.epoch)]);
}

/// The connection of one process to the server.
#[derive(Debug)]
pub(crate) struct ServerLink {
    disk: Disk,
    pub(crate) state: Arc<Mutex<State>>,
    process: u64,
    pub(crate) had_unclean_shutdown: bool,
    is_closed: AtomicBool,
    monitor: HealthMonitor,
    env: Env,
}

impl ServerLink {
    /// Rejects new values while the disk is full.
    pub(crate) fn admit(&self, batch: &[Mutation], headers: &[usize]) -> Result<(), StoreError> {
        if self.disk.lock().faults.full && stores_values(batch, headers) {
            return Err(StoreError::Full(FULL.to_owned()));
        }
        Ok(())
    }

    /// Runs an operation on the server, subject to the faults of the disk.
    pub(crate) async fn call<T>(
        &self,
        access: Access,
        operation: impl FnOnce(&mut State) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let _call = self.monitor.begin();
        let epoch = self.state.lock().epoch;
        while access == Access::Write && self.disk.lock().faults.hung {
            travel(limits::STORE_SLOW).await;
        }
        let (latency, is_disconnected, is_delivered) = {
            let disk = &mut *self.disk.lock();
            let (min, max) = disk.faults.slow.unwrap_or_default();
            let failure_rate =
                if access == Access::Read { disk.faults.failing_reads } else { disk.faults.failing_writes };
            // Timers have a resolution of a millisecond, which is more than most calls take.
            let jitter = Duration::from_millis(u64::from(disk.rng.random_ratio(1, 8)) * 2);
            (disk.rng.random_range(min..=max) + jitter, disk.rng.random_bool(failure_rate), disk.rng.random_bool(0.5))
        };

        if is_disconnected {
            self.disk.lock().record_failure();
            self.monitor.errors.record(&DISCONNECTED);
        }
        travel(latency / 2).await;
        let disconnected = || Err(StoreError::Unavailable(DISCONNECTED.to_owned()));
        let result = {
            let disk = &mut *self.disk.lock();
            let is_short_of_memory = disk.faults.evicts_until.is_some_and(|until| Instant::now() < until);
            if is_short_of_memory && disk.rng.random_ratio(1, CALLS_PER_EVICTION) {
                disk.evict();
            }
            let is_current = disk.process == self.process && !self.is_closed.load(Ordering::Relaxed);
            let Some(server) = disk.server.as_mut().filter(|_| is_current && (is_delivered || !is_disconnected)) else {
                return disconnected();
            };
            if server.is_failing_over() {
                return Err(StoreError::Unavailable(FAILING_OVER.to_owned()));
            }
            let mut state = self.state.lock();
            if std::mem::take(&mut server.has_lost_data) {
                renew_epoch(&mut state, &self.env);
            }
            let result = if state.epoch == epoch { operation(&mut state) } else { Err(StoreError::EpochChanged) };
            if matches!(result, Err(StoreError::EpochChanged)) && !state.evicted.is_empty() {
                renew_epoch(&mut state, &self.env);
            }
            result
        };
        travel(latency / 2).await;
        if is_disconnected { disconnected() } else { result }
    }

    pub(crate) fn health(&self) -> Health {
        let disk = self.disk.lock();
        if disk.server.as_ref().is_some_and(Server::is_failing_over) {
            Health::Down { reason: FAILING_OVER.to_owned() }
        } else if disk.faults.full {
            Health::ReadOnly { reason: FULL.to_owned() }
        } else {
            self.monitor.health()
        }
    }

    pub(crate) fn latency(&self) -> Duration {
        self.monitor.latency()
    }

    pub(crate) fn recurring_error(&self) -> Option<String> {
        self.monitor.errors.recurring()
    }

    pub(crate) fn close(&self, clean: bool) {
        self.is_closed.store(true, Ordering::Relaxed);
        if let Some(server) = &mut self.disk.lock().server {
            server.is_open = !clean;
        }
    }
}

/// Waits for a message to arrive. Even a message without latency lets other tasks run.
async fn travel(latency: Duration) {
    if latency.is_zero() {
        tokio::task::yield_now().await;
    } else {
        tokio::time::sleep(latency).await;
    }
}

/// Makes an idle engine notice a loss and an eviction policy, as the health check of the Redis engine does.
async fn monitor(link: Weak<ServerLink>, env: Env) {
    loop {
        tokio::select! {
            biased;
            () = env.stopped() => return,
            () = env.tick(limits::STORE_MAINTENANCE_INTERVAL) => {}
        }
        let Some(link) = link.upgrade() else { return };
        let may_evict = link.disk.lock().faults.evicts_until.is_some();
        link.monitor.report(may_evict.then(|| Fault::LosingData(EVICTING.to_owned())));

        let audit = |state: &mut State| if state.evicted.is_empty() { Ok(()) } else { Err(StoreError::EpochChanged) };
        if link.call(Access::Read, audit).await == Err(StoreError::EpochChanged) {
            env.record_activity();
        }
    }
}
