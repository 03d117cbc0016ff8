//! The event loop around the SWIM state machine. It decrypts and encrypts datagrams, fires timers, performs the I/O
//! that the state machine requests (its effects), and applies membership events to the rest of the node.

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::env::PollScheduler;
use dynamomini_common::state_file::StateFile;
use dynamomini_model::types::NodeId;
use dynamomini_transport::datagram::PORT_PROBE;
use dynamomini_transport::release::is_too_old;
use dynamomini_transport::tls::TlsError;
use dynamomini_transport::{Datagrams, TlsMaterial, newest_protocol};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::gossip::{GossipReply, GossipRequest};
use dynamomini_wire::rpc::{Reply, Request};
use rand::RngExt;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, sleep_until};

use crate::limits;
use crate::members::gossip::command::DriverCommand;
use crate::members::gossip::members::SavedMembers;
use crate::members::gossip::snapshot::{MembershipSnapshot, liveness};
use crate::members::gossip::warn::Warnings;
use crate::members::gossip::{Gossip, GossipParts, LocalState, Prepared, address, name_conflict};
use crate::members::outages::Contact;
use crate::members::peer::MemberHealth;
use crate::members::peers::CallOptions;
use crate::members::views::settings_hash;
use crate::seal::{Opener, Sealer};
use crate::swim::{Effect, Event, Input, MemberSnapshot, Record, Swim};

/// Timeout for a ping that is sent over a QUIC stream instead of in a datagram.
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a sync request.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);
/// Time to wait for a port-unreachable error when checking whether a member's gossip port is closed. The check starts
/// while a SWIM probe of the member is already in progress, so this timeout is roughly the remaining time of that
/// probe.
const PORT_PROBE_TIMEOUT: Duration = Duration::from_millis(400);
/// Messages that reference an unknown certificate are deferred, and are processed again when a new certificate arrives.
/// A message that has been deferred for longer than this is discarded instead.
const DEFERRED_MAX_AGE: Duration = Duration::from_secs(3);
/// Time to wait at startup for the storage check, which asks peers whether the local store was rolled back. If the
/// check takes longer, its result is published in a later version of the member record.
const STORAGE_CHECK_TIMEOUT: Duration = Duration::from_millis(200);

/// Runs gossip until the node shuts down. Returns early if another process is already using the node's name.
pub(crate) async fn run(local_state: Arc<dyn LocalState>, gossip: Arc<Gossip>, prepared: Prepared) {
    let Prepared { parts, file, saved, inbox } = prepared;
    let env = gossip.env.clone();

    let is_unique = tokio::select! {
        biased;
        () = env.stopped() => return,
        is_unique = claim_name(&*local_state, &gossip, &parts.quic) => is_unique,
    };
    if !is_unique {
        return;
    }

    let started = tokio::select! {
        biased;
        () = env.stopped() => return,
        started = Driver::start(&*local_state, gossip, parts, file, saved) => started,
    };
    match started {
        Ok(mut driver) => driver.run(inbox).await,
        Err(error) => tracing::error!(%error, "failed to start gossip: the local member record is invalid"),
    }
}

/// Returns `true` if this process may use the node's name. If another process is already using the name, signals the
/// local node to exit and returns `false`.
async fn claim_name(local_state: &dyn LocalState, gossip: &Gossip, quic: &str) -> bool {
    let Some(other) = name_conflict::find(gossip, quic).await else {
        gossip.name_checked.cancel();
        // A name conflict may still be discovered later. Which process exits then depends on the storage health in each
        // process's member record. Wait for the storage check, so that this process's first record already has the
        // correct health.
        local_state.wait_for_storage_check(Instant::now() + STORAGE_CHECK_TIMEOUT).await;
        return true;
    };

    log_name_conflict(gossip.name.as_str(), [quic, other.as_str()], true);
    gossip.lost_name_conflict.cancel();
    false
}

fn log_name_conflict(name: &str, [one, other]: [&str; 2], yields: bool) {
    tracing::error!(
        "two processes run as member {name}, at {one} and {other}: stop one, or give it another name and \
         certificate{}",
        if yields { "; this process is exiting because the other takes precedence" } else { "" }
    );
}

struct Driver {
    gossip: Arc<Gossip>,
    socket: Arc<dyn Datagrams>,
    swim: Swim,
    sealer: Sealer,
    opener: Opener,
    /// Messages deferred because their records reference certificates that have not arrived yet.
    deferred: VecDeque<(Duration, SocketAddr, Vec<u8>)>,
    /// The keyring digest and the generation (change counter) of the certificate cache at the last call of
    /// `apply_keys_and_credentials`. They are used to detect changes.
    keyring_digest: u64,
    credential_generation: u64,
    file: StateFile,
    /// Whether the membership has changed since it was last saved.
    unsaved: bool,
    /// Whether a message from another member has arrived since the last wakeup was recorded.
    has_heard: bool,
    probe_interval: Duration,
    /// The time at which another member is pinged, unless one is heard from before. See `keep_in_contact`.
    contact_due: Instant,
    poll_scheduler: PollScheduler,
    /// Time of the last housekeeping pass, which applies new keys and credentials and saves the membership.
    last_housekeeping: Option<Instant>,
    warnings: Warnings,
    /// Allows only one write of the membership file at a time.
    save_permit: Arc<Semaphore>,
}

impl Driver {
    async fn start(
        local_state: &dyn LocalState,
        gossip: Arc<Gossip>,
        parts: GossipParts,
        file: StateFile,
        saved: SavedMembers,
    ) -> Result<Self, crate::swim::RecordError> {
        let address = address::resolve(&parts, &gossip).await;
        *gossip.address.lock() = Some(address);
        let record = local_record(local_state, &gossip, &parts, saved.incarnation, address);

        let now = gossip.now();
        let wall_ms = gossip.env.wall_ms();
        let restored = saved.restore(gossip.views.latest().hash(), &*gossip.signer, wall_ms);
        let seed = gossip.env.rng("gossip/swim").random();
        let probe_interval = parts.config.probe_interval;
        let swim = Swim::new(parts.config, record, restored, gossip.signer.clone(), seed, now)?;

        for member in swim.members() {
            gossip.peers.add_known(member.node, &member.record);
            gossip.peers.set_health(member.node, health(&member));
            // The configuration may still list an address that the member no longer uses.
            gossip.views.update_address(member.node, &member.record.quic);
        }
        gossip.peers.reconcile(&gossip.views.latest());

        let mut driver = Self {
            sealer: Sealer::new(&gossip.cluster, gossip.id, gossip.process_id),
            opener: Opener::new(&gossip.cluster, gossip.id),
            socket: parts.socket,
            swim,
            deferred: VecDeque::new(),
            keyring_digest: 0,
            credential_generation: 0,
            file,
            unsaved: true,
            has_heard: false,
            probe_interval,
            contact_due: Instant::now(),
            poll_scheduler: gossip.env.poll_scheduler(limits::POLL_INTERVAL, limits::POLL_SPACING),
            last_housekeeping: None,
            warnings: Warnings::default(),
            save_permit: Arc::new(Semaphore::new(1)),
            gossip,
        };

        driver.sealer.select_key(&driver.gossip.keys.ring(), now);
        driver.gossip.running.cancel();
        Ok(driver)
    }

    async fn run(&mut self, mut inbox: mpsc::Receiver<DriverCommand>) {
        let env = self.gossip.env.clone();
        let mut buffer = vec![0; limits::GOSSIP_DATAGRAM_MAX + 1];
        let mut consecutive_datagrams = 0;

        loop {
            // To save wakeups, housekeeping normally runs when the next probe wakes this loop. If nothing has woken the
            // loop by the deadline `overdue`, the loop wakes up just for housekeeping.
            let overdue = self.last_housekeeping.map_or_else(Instant::now, |at| at + self.poll_scheduler.interval())
                + limits::POLL_INTERVAL;
            let due = self.swim.deadline().map_or(overdue, |at| (self.gossip.started + at).min(overdue));
            let due = self.keep_in_contact().map_or(due, |at| at.min(due));
            let due = env.align_timer(due);
            self.expect_wakeup(due);
            let socket = self.socket.clone();

            // Datagrams take priority, so that commands caused by client requests cannot delay failure detection. The
            // limit on consecutive datagrams keeps a flood of datagrams from starving the commands.
            tokio::select! {
                biased;
                () = env.stopped() => break,
                received = receive(&*socket, &mut buffer), if consecutive_datagrams < limits::GOSSIP_RECEIVE_BURST => {
                    consecutive_datagrams += 1;
                    match received {
                        Ok((length, from)) => self.on_datagram(from, &buffer[..length]),
                        Err(error) => tracing::debug!(%error, "failed to receive gossip datagram"),
                    }
                }
                command = inbox.recv() => match command {
                    Some(command) => {
                        consecutive_datagrams = 0;
                        self.handle_command(command);
                    }
                    None => break,
                },
                () = sleep_until(due) => {}
                () = std::future::ready(()), if consecutive_datagrams >= limits::GOSSIP_RECEIVE_BURST => consecutive_datagrams = 0,
            }

            self.run_due_work();
        }

        let _permit = self.save_permit.acquire().await;
        self.saved_members().save(&self.file, &env).await;
    }

    /// Pings a member after two probe intervals of silence, as long as Lifeguard spaces the probes further apart. The
    /// outage log would otherwise take the time between two probes for an outage. Returns the time of the next ping.
    fn keep_in_contact(&mut self) -> Option<Instant> {
        let now = Instant::now();
        if self.has_heard {
            self.contact_due = now + 2 * self.probe_interval;
        }
        if self.swim.health_factor() == 1 {
            return None;
        }

        if now >= self.contact_due {
            self.contact_due = now + self.probe_interval;
            let is_reachable =
                |node: &NodeId| self.swim.member(*node).is_some_and(|member| health(&member).is_reachable());
            if let Some(member) = self.gossip.peers.linked().into_iter().find(is_reachable) {
                self.swim.request_ack(self.gossip.now(), member);
                self.execute_effects();
            }
        }
        Some(self.contact_due)
    }

    /// Records that the driver is awake, and that it will wake up again by `due`.
    fn expect_wakeup(&mut self, due: Instant) {
        let contact = match std::mem::take(&mut self.has_heard) {
            _ if self.gossip.views.latest().members().keys().all(|node| *node == self.gossip.id) => Contact::Alone,
            true => Contact::Heard,
            false => Contact::Silent,
        };
        let now = Instant::now();
        self.gossip.pauses.expect_wakeup(now, due);
        self.gossip.outages.record_wakeup(now, due, contact);
    }

    /// Fires due timers, executes effects and runs housekeeping. Called after every input, so that a flood of datagrams
    /// or commands cannot delay timers.
    fn run_due_work(&mut self) {
        let now = self.gossip.now();
        if let Some(at) = self.swim.deadline().filter(|at| *at <= now) {
            self.gossip.record_wakeup_delay(now - at);
            self.swim.handle(now, Input::Timer);
        }
        self.execute_effects();
        self.apply_events();

        let now = Instant::now();
        self.poll_scheduler.on_wakeup(now);
        if self.last_housekeeping.is_none_or(|at| now >= at + self.poll_scheduler.interval()) {
            self.last_housekeeping = Some(now);
            self.apply_keys_and_credentials();
            self.spawn_save();
            let record_of = |node| self.swim.member(node).map(|member| member.record);
            self.warnings.check_settings(self.gossip.now(), self.swim.own().record(), record_of);
            self.warnings.check_renewals(self.gossip.env.wall_ms(), record_of);
        }
    }

    /// Decrypts a datagram and passes it to the state machine.
    fn on_datagram(&mut self, from: SocketAddr, datagram: &[u8]) {
        if datagram == PORT_PROBE {
            return;
        }

        let now = self.gossip.now();
        let opened = match self.opener.open(datagram, &self.gossip.keys.ring(), now) {
            Ok(opened) => opened,
            Err(reason) => {
                self.gossip.traffic.count_dropped(reason);
                return;
            }
        };

        // A member whose certificate has expired or is listed in a CRL still has the gossip key, so successful
        // decryption does not prove that the sender is trusted.
        if self.swim.member(opened.sender).is_some_and(|member| self.gossip.signer.is_distrusted(&member.record)) {
            self.gossip.traffic.distrusted.increment();
            return;
        }

        self.gossip.traffic.decrypted.increment();
        self.has_heard = true;
        let (unknown, _) = self.gossip.signer.unknown_and_added_counts();
        self.swim.handle(now, Input::Datagram { from, bytes: &opened.message });

        if self.gossip.signer.unknown_and_added_counts().0 > unknown {
            // Some records could not be verified yet. Defer the message, and fetch the certificates from its sender.
            if self.deferred.len() >= limits::GOSSIP_DEFERRED_MAX {
                self.deferred.pop_front();
            }
            self.deferred.push_back((now, from, opened.message));
            self.gossip.request_certificates_from(opened.sender);
        }
    }

    fn handle_command(&mut self, command: DriverCommand) {
        let now = self.gossip.now();
        self.has_heard |= matches!(
            command,
            DriverCommand::HandlePing(..)
                | DriverCommand::HandleSync(..)
                | DriverCommand::Pong(_, Some(_))
                | DriverCommand::Synced(_, Some(_))
        );
        match command {
            DriverCommand::HandlePing(bytes, reply) => drop(reply.send(self.swim.handle_ping(now, &bytes))),
            DriverCommand::HandleSync(from, bytes, reply) => {
                let (unknown, _) = self.gossip.signer.unknown_and_added_counts();
                drop(reply.send(self.swim.handle_sync(now, &bytes)));
                self.fetch_missing_certificates(from, unknown);
            }
            DriverCommand::Pong(token, reply) => {
                self.swim.handle(now, Input::StreamPong { token, reply: reply.as_deref() })
            }
            DriverCommand::Synced(peer, reply) => {
                let (unknown, _) = self.gossip.signer.unknown_and_added_counts();
                self.swim.handle(now, Input::SyncReply { peer, reply: reply.as_deref() });
                self.fetch_missing_certificates(peer, unknown);
            }
            DriverCommand::PortClosed(address) => self.swim.handle(now, Input::Unreachable { address }),
            DriverCommand::Seeds(addresses) => self.swim.handle(now, Input::Seeds(&addresses)),
            DriverCommand::RemotePeer(peer) => self.replace_local_address(now, peer),
            DriverCommand::SetProcessId(node, process_id) => self.opener.set_process_id(node, process_id, now),
            DriverCommand::KeysChanged => {
                self.gossip.env.record_activity();
                self.apply_keys_and_credentials();
            }
            DriverCommand::UpdateRecord(change) => match self.swim.update(now, change) {
                Ok(changed) => self.unsaved |= changed,
                Err(error) => tracing::warn!(%error, "failed to update the local member record"),
            },
            DriverCommand::Renew(material, reply) => drop(reply.send(self.renew(now, &material))),
            DriverCommand::Snapshot(reply) => drop(reply.send(MembershipSnapshot::capture(&self.swim, now))),
            DriverCommand::ActiveKey(reply) => drop(reply.send(self.sealer.key_id())),
            DriverCommand::Leave(reply) => drop(reply.send(self.swim.leave(now))),
        }
    }

    /// Replaces a loopback address in the local record when the first peer on another host appears.
    fn replace_local_address(&mut self, now: Duration, peer: SocketAddr) {
        let current = self.swim.own().record().gossip;
        if !address::is_local_only(current) {
            return;
        }
        let address = match self.socket.local_addr().and_then(|bound| address::replacement(current, bound, peer)) {
            Ok(address) => address,
            Err(error) => {
                tracing::warn!(%peer, %error, "failed to find a gossip address for a peer; check listen.gossip");
                return;
            }
        };
        match self.swim.update(now, |record| record.gossip = address) {
            Ok(changed) => {
                self.unsaved |= changed;
                *self.gossip.address.lock() = Some(address);
                // The peer has received the old address, so this node has to make the first contact.
                self.swim.handle(now, Input::Seeds(&[peer]));
            }
            Err(error) => tracing::warn!(%error, "failed to update the local member record"),
        }
    }

    /// Switches to a new certificate and signing key, and announces them to all peers.
    fn renew(&mut self, now: Duration, material: &TlsMaterial) -> Result<(), TlsError> {
        let signer = &self.gossip.signer;
        signer.renew(material)?;

        let certificate = signer.certificate();
        let key = signer.public_key();
        let changed = self.swim.update(now, |record| (record.certificate, record.key) = (certificate, key));
        match changed {
            Ok(changed) => self.unsaved |= changed,
            Err(error) => tracing::warn!(%error, "failed to add the new certificate to the local member record"),
        }

        self.gossip.repeat_all_handshakes();
        Ok(())
    }

    fn fetch_missing_certificates(&self, peer: NodeId, unknown_before: u64) {
        if self.gossip.signer.unknown_and_added_counts().0 > unknown_before {
            self.gossip.request_certificates_from(peer);
        }
    }

    /// Applies the keys and credentials received in handshakes, and retries deferred messages.
    fn apply_keys_and_credentials(&mut self) {
        let now = self.gossip.now();
        let ring = self.gossip.keys.ring();
        self.sealer.select_key(&ring, now);

        if self.keyring_digest != self.gossip.keys.digest() {
            self.keyring_digest = self.gossip.keys.digest();
            self.opener.keys_changed(&ring);
        }

        let (_, credentials) = self.gossip.signer.unknown_and_added_counts();
        if self.credential_generation != credentials {
            self.credential_generation = credentials;
            for (at, from, message) in std::mem::take(&mut self.deferred) {
                if now < at + DEFERRED_MAX_AGE {
                    self.swim.handle(now, Input::Datagram { from, bytes: &message });
                }
            }
        }
    }

    /// Executes the state machine's pending effects.
    fn execute_effects(&mut self) {
        for effect in self.swim.take_effects() {
            match effect {
                Effect::Send { to, bytes } => self.send(to, &bytes),
                Effect::ProbePort { peer } => self.probe_port(peer),
                Effect::StreamPing { peer, token, bytes } => {
                    let request = GossipRequest::Ping(Blob(bytes.into()));
                    self.spawn_request(peer, request, PING_TIMEOUT, move |reply| DriverCommand::Pong(token, reply));
                }
                Effect::Sync { peer, bytes } => {
                    let request = GossipRequest::Sync(Blob(bytes.into()));
                    self.spawn_request(peer, request, SYNC_TIMEOUT, move |reply| DriverCommand::Synced(peer, reply));
                }
            }
        }
    }

    fn send(&mut self, to: SocketAddr, message: &[u8]) {
        let counters = &self.gossip.traffic;
        let Some(datagram) = self.sealer.seal(message) else {
            counters.without_key.increment();
            return;
        };

        match self.socket.send(to, &datagram) {
            Ok(()) => {
                counters.sent.increment();
                counters.sent_bytes.count(datagram.len());
            }
            Err(error) => {
                counters.send_errors.increment();
                tracing::trace!(%to, %error, "failed to send gossip datagram");
            }
        }
    }

    /// Checks whether an unresponsive member's gossip port is closed, which indicates that its process has exited.
    fn probe_port(&self, peer: NodeId) {
        let Some(member) = self.swim.member(peer) else { return };
        let address = member.record.gossip;
        let gossip = self.gossip.clone();
        let closed = self.socket.is_closed(address, PORT_PROBE_TIMEOUT);
        let Ok(permit) = gossip.streams.clone().try_acquire_owned() else { return };

        self.gossip.env.spawn("gossip/probe-port", async move {
            if closed.await {
                gossip.traffic.closed_ports.increment();
                gossip.send_command(DriverCommand::PortClosed(address)).await;
            }
            drop(permit);
        });
    }

    /// Sends a request over the member's QUIC connection in the background, and queues the outcome for the driver.
    fn spawn_request(
        &self,
        peer: NodeId,
        request: GossipRequest,
        timeout: Duration,
        outcome: impl FnOnce(Option<Bytes>) -> DriverCommand + Send + 'static,
    ) {
        let gossip = self.gossip.clone();
        let permit = gossip.streams.clone().try_acquire_owned().ok();
        if permit.is_none() {
            gossip.traffic.streams_dropped.increment();
        }

        self.gossip.env.spawn("gossip/stream", async move {
            let mut reply = None;
            if permit.is_some() {
                let response =
                    gossip.peers.request(peer, Request::Gossip(request), CallOptions::internal(timeout)).await;
                reply = match response {
                    Ok(Reply::Gossip(GossipReply::Pong(bytes) | GossipReply::Sync(bytes))) => Some(bytes.0),
                    Ok(_) => None,
                    Err(error) => {
                        tracing::trace!(%peer, reason = %error, "gossip request over QUIC failed");
                        None
                    }
                };
            }

            gossip.send_command(outcome(reply)).await;
            drop(permit);
        });
    }

    /// Logs membership events and applies them to the peer pool and the cluster view.
    fn apply_events(&mut self) {
        for event in self.swim.take_events() {
            self.unsaved = true;
            self.gossip.env.record_activity();
            match event {
                Event::Joined(record) | Event::Alive(record) => {
                    self.log_event(record.node(), "alive");
                    self.apply_record(&record);
                    self.gossip.peers.retry_now(record.node());
                    self.gossip.handshake_due.notify_one();
                }
                Event::Refuted(node) => {
                    self.log_event(node, "alive");
                    self.apply_state(node);
                }
                Event::Suspect(node) => {
                    self.log_event(node, "suspect");
                    self.apply_state(node);
                }
                Event::Dead(node) => {
                    self.log_event(node, "failed");
                    self.apply_state(node);
                }
                Event::Left(node) => {
                    self.log_event(node, "left");
                    self.apply_state(node);
                    self.forget(node);
                }
                Event::Forgotten(node) => self.forget(node),
                Event::Updated(record) => self.apply_record(&record),
                Event::WrongGossipAddress(record) => tracing::warn!(
                    "member {} responds at {}, but nothing is listening at its gossip address {}; fix the \
                     advertise.gossip setting on that node",
                    record.name,
                    record.quic,
                    record.gossip
                ),
                Event::Conflict { node, addresses, yields } => {
                    let name = self.name_of(node);
                    let [one, other] = addresses.map(|address| address.to_string());
                    log_name_conflict(&name, [&one, &other], yields);
                    if yields {
                        self.gossip.lost_name_conflict.cancel();
                    }
                }
            }
        }
    }

    /// Drops the connection to a member that has left or was evicted from the member table, unless the cluster view
    /// still lists the member.
    fn forget(&self, node: NodeId) {
        if !self.gossip.views.latest().members().contains_key(&node) {
            self.gossip.peers.forget(node);
            self.gossip.peers.reconcile(&self.gossip.views.latest());
        }
    }

    fn name_of(&self, node: NodeId) -> String {
        if node == self.gossip.id {
            return self.gossip.name.to_string();
        }
        self.swim.member(node).map_or_else(|| node.to_string(), |member| member.record.name.to_string())
    }

    /// Logs a membership change. The manual shows these lines, in which a dead member is called `failed`.
    fn log_event(&self, node: NodeId, state: &str) {
        if self.swim.member(node).is_none_or(|member| !is_too_old(&member.record.software)) {
            tracing::info!("member {} {state}", self.name_of(node));
        }
    }

    /// Publishes a member's current health to request routing, so that dead members are skipped.
    fn apply_state(&self, node: NodeId) {
        if let Some(member) = self.swim.member(node) {
            self.gossip.peers.set_health(node, health(&member));
        }
    }

    /// Applies a member's new record.
    fn apply_record(&mut self, record: &Record) {
        let node = record.node();
        if node == self.gossip.id {
            return;
        }

        self.apply_state(node);
        // Connect even to a member that no longer owns data, because it may still be transferring data to the new
        // owners.
        self.gossip.peers.add_known(node, record);
        if !self.gossip.views.update_address(node, &record.quic) {
            self.gossip.peers.reconcile_member(&self.gossip.views.latest(), node);
        }

        let now = self.gossip.now();
        let own = self.swim.own().record();
        let not_before_s = self.gossip.signer.not_before_s(&record.certificate.fingerprint);
        self.warnings.check_record(now, own, record, not_before_s);
    }

    /// Saves the membership in the background if it has changed.
    fn spawn_save(&mut self) {
        if !self.unsaved {
            return;
        }

        // If a write is in progress, the next housekeeping pass tries again.
        let Ok(permit) = self.save_permit.clone().try_acquire_owned() else { return };
        self.unsaved = false;

        let file = self.file.clone();
        let saved = self.saved_members();
        let env = self.gossip.env.clone();
        self.gossip.env.spawn("gossip/save", async move {
            saved.save(&file, &env).await;
            drop(permit);
        });
    }

    fn saved_members(&self) -> SavedMembers {
        let snapshot = self.swim.snapshot();
        let used: BTreeSet<[u8; 32]> =
            snapshot.iter().map(|restored| restored.signed.record().certificate.fingerprint).collect();
        self.gossip.signer.prune(&used);

        let wanted: Vec<[u8; 32]> = used.into_iter().collect();
        let mut credentials = Vec::new();
        for chunk in wanted.chunks(limits::CREDENTIALS_WANTED_MAX) {
            credentials.extend(self.gossip.signer.credentials(chunk, false).into_iter().skip(1));
        }

        SavedMembers {
            process_id: Some(self.gossip.process_id.0),
            incarnation: self.swim.own().record().incarnation,
            saved_ms: self.gossip.env.wall_ms(),
            members: snapshot.iter().map(|member| (Blob(member.signed.to_bytes().into()), member.alive)).collect(),
            credentials,
        }
    }
}

fn health(member: &MemberSnapshot) -> MemberHealth {
    MemberHealth {
        liveness: liveness(member),
        storage: member.record.storage,
        process_id: member.record.process_id,
        since: Instant::now(),
    }
}

async fn receive(socket: &dyn Datagrams, buffer: &mut [u8]) -> std::io::Result<(usize, SocketAddr)> {
    std::future::poll_fn(|context| socket.poll_receive(context, buffer)).await
}

fn local_record(
    local_state: &dyn LocalState,
    gossip: &Gossip,
    parts: &GossipParts,
    incarnation: u64,
    address: SocketAddr,
) -> Record {
    let view = gossip.views.latest();
    let listed = view.members().get(&gossip.id);

    Record {
        cluster: view.hash().cluster_id(),
        name: gossip.name.clone(),
        process_id: gossip.process_id.0,
        incarnation,
        rival: None,
        left: false,
        gossip: address,
        quic: parts.quic.clone(),
        admin: parts.admin.clone(),
        zone: listed.map_or_else(|| parts.zone.clone(), |member| member.zone.clone()),
        weight: listed.map_or(parts.weight, |member| member.weight),
        software: env!("CARGO_PKG_VERSION").to_owned(),
        protocol: newest_protocol().into(),
        state: local_state.ownership_phase(),
        storage: local_state.storage(),
        clock_offset_ms: None,
        certificate: gossip.signer.certificate(),
        key: gossip.signer.public_key(),
        config: settings_hash(&view),
    }
}
