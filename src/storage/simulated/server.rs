//! A simulated Redis server on a host's disk. It gives the memory engine the behavior in which the Redis engine differs from
//! the embedded one:
//!
//! - Every call is asynchronous, and no record can be read without one.
//! - A connection can be lost before or after the server has applied a write.
//! - The server can lose data while the node runs. The engine notices that at its next call, and renews the epoch.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use dynamomini_common::env::Env;
use dynamomini_model::types::Bucket;
use parking_lot::Mutex;
use rand::RngExt;

use crate::health::HealthMonitor;
use crate::memory_state::{Access, State};
use crate::records::Records;
use crate::simulated::{Disk, DiskSnapshot};
use crate::{Health, Mutation, StoreError, StoreIdentity, epoch, limits, stores_values};

const FULL: &str = "the simulated server is full";
const DISCONNECTED: &str = "the connection to the simulated server was lost";

/// The state of a server, which outlives the node's process.
#[derive(Debug)]
pub(super) struct Server {
    state: Arc<Mutex<State>>,
    /// Whether the server has lost data that the engine has yet to notice.
    has_lost_data: bool,
    /// Whether a process has opened the store and has not closed it cleanly.
    is_open: bool,
}

impl Server {
    pub(super) fn records(&self) -> Records {
        self.state.lock().records.clone()
    }
}

impl Disk {
    /// Connects a new process to the host's server, and disconnects the previous one.
    pub(crate) fn connect_to_server(&self, identity: &StoreIdentity, env: &Env) -> Arc<ServerLink> {
        let disk = &mut *self.lock();
        disk.process += 1;
        disk.owner = Some(identity.clone());
        let server = disk.server.get_or_insert_with(|| {
            let state = State { epoch: epoch::generate(env, &[]), closed: false, records: Records::default() };
            Server { state: Arc::new(Mutex::new(state)), has_lost_data: false, is_open: false }
        });
        if std::mem::take(&mut server.has_lost_data) {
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

    /// Evicts about a third of the buckets. As in the real engine, that also costs the system records.
    pub fn evict_from_server(&self) {
        let mut evicted = vec![Bucket::SYSTEM];
        {
            let disk = &mut *self.lock();
            let buckets = disk.owner.iter().flat_map(|owner| owner.buckets.buckets());
            evicted.extend(buckets.filter(|_| disk.rng.random_ratio(1, 3)));
        }
        self.damage_server(|records| {
            for bucket in evicted {
                records.delete_bucket(bucket);
            }
        });
    }

    fn damage_server(&self, damage: impl FnOnce(&mut Records)) {
        if let Some(server) = &mut self.lock().server {
            damage(&mut server.state.lock().records);
            server.has_lost_data = true;
        }
    }
}

fn renew_epoch(state: &mut State, env: &Env) {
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
            let is_current = disk.process == self.process && !self.is_closed.load(Ordering::Relaxed);
            let Some(server) = disk.server.as_mut().filter(|_| is_current && (is_delivered || !is_disconnected)) else {
                return disconnected();
            };
            let mut state = self.state.lock();
            if std::mem::take(&mut server.has_lost_data) {
                renew_epoch(&mut state, &self.env);
            }
            if state.epoch == epoch { operation(&mut state) } else { Err(StoreError::EpochChanged) }
        };
        travel(latency / 2).await;
        if is_disconnected { disconnected() } else { result }
    }

    pub(crate) fn health(&self) -> Health {
        if self.disk.lock().faults.full { Health::ReadOnly { reason: FULL.to_owned() } } else { self.monitor.health() }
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

/// Makes an idle engine notice a loss, as the health check of the Redis engine does.
async fn monitor(link: Weak<ServerLink>, env: Env) {
    loop {
        tokio::select! {
            biased;
            () = env.stopped() => return,
            () = env.tick(limits::STORE_MAINTENANCE_INTERVAL) => {}
        }
        let Some(link) = link.upgrade() else { return };
        if link.call(Access::Read, |_| Ok(())).await == Err(StoreError::EpochChanged) {
            env.record_activity();
        }
    }
}
