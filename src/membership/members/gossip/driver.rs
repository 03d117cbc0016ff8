//! The event loop around the SWIM state machine. It decrypts and encrypts datagrams, fires timers, executes effects,
//! and applies membership events to the rest of the node.

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rand::RngExt;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, sleep_until};

use crate::common::env::{Backoff, PollScheduler};
use crate::common::limits;
use crate::membership::members::gossip::members::SavedMembers;
use crate::membership::members::gossip::orders::Order;
use crate::membership::members::gossip::portrait::Portrait;
use crate::membership::members::gossip::warn::Warnings;
use crate::membership::members::gossip::{Gossip, GossipParts, OwnState, Prepared, namesake};
use crate::membership::members::peer::MemberHealth;
use crate::membership::members::peers::CallOptions;
use crate::membership::members::views::settings_hash;
use crate::membership::seal::{Opener, Sealer};
use crate::membership::swim::{Effect, Event, Input, Record, Seen, Swim};
use crate::model::types::NodeId;
use crate::net::datagram::PORT_PROBE;
use crate::net::tls::TlsError;
use crate::net::{Datagrams, TlsMaterial, link, newest_protocol};
use crate::storage::StateFile;
use crate::wire::blob::Blob;
use crate::wire::gossip::{GossipReply, GossipRequest};
use crate::wire::rpc::{Reply, Request};

/// Timeout for a stream ping.
const PING_PATIENCE: Duration = Duration::from_secs(2);
/// Timeout for a sync request.
const SYNC_PATIENCE: Duration = Duration::from_secs(5);
/// Time to wait for a port-unreachable error. It roughly matches the remaining time of a probe that checks the port.
const PORT_PROBE_PATIENCE: Duration = Duration::from_millis(400);
/// Maximum age of a deferred message that is processed again when a certificate arrives.
const PUT_ASIDE: Duration = Duration::from_secs(3);
/// Time to wait at startup for peers to report the last state of the local store that they saw. If they take longer,
/// the storage health is published in a later record.
const DECIDING: Duration = Duration::from_millis(200);
/// Initial and maximum backoff for resolving the advertised gossip address.
const RESOLVE_MIN: Duration = Duration::from_millis(100);
const RESOLVE_MAX: Duration = Duration::from_secs(5);

/// Runs gossip until the node shuts down. Returns early if another process is already using the node's name.
pub(crate) async fn run(own: Arc<dyn OwnState>, gossip: Arc<Gossip>, prepared: Prepared) {
    let Prepared { parts, file, kept, inbox } = prepared;
    let env = gossip.env.clone();

    let is_first = tokio::select! {
        biased;
        () = env.stopped() => return,
        is_first = is_first(&*own, &gossip, &parts.quic) => is_first,
    };
    if !is_first {
        return;
    }

    let begun = tokio::select! {
        biased;
        () = env.stopped() => return,
        begun = Driver::begin(&*own, gossip, parts, file, kept) => begun,
    };
    match begun {
        Ok(mut driver) => driver.run(inbox).await,
        Err(error) => tracing::error!(%error, "gossip cannot begin: this node's record is refused"),
    }
}

/// Returns whether no other process is using the node's name. If one is, signals the local node to exit.
async fn is_first(own: &dyn OwnState, gossip: &Gossip, quic: &str) -> bool {
    let Some(other) = namesake::find(own, gossip, quic).await else {
        gossip.alone.cancel();
        // The storage health in the record decides a name conflict that is discovered later, so wait for it.
        own.storage_is_known(Instant::now() + DECIDING).await;
        return true;
    };

    say_conflict(gossip.name.as_str(), [quic, other.as_str()], true);
    gossip.yielded.cancel();
    false
}

fn say_conflict(name: &str, [one, other]: [&str; 2], yields: bool) {
    tracing::error!(
        "two processes run as member {name}, at {one} and {other}: stop one, or give it another name and certificate{}",
        if yields { "; this one ends, since the other is the member" } else { "" }
    );
}

struct Driver {
    gossip: Arc<Gossip>,
    socket: Arc<dyn Datagrams>,
    swim: Swim,
    sealer: Sealer,
    opener: Opener,
    /// Messages deferred because their records reference certificates that have not arrived yet.
    put_aside: VecDeque<(Duration, SocketAddr, Vec<u8>)>,
    /// The keyring digest and the credential generation that were last applied.
    keys: u64,
    credentials: u64,
    file: StateFile,
    /// Whether the membership has changed since it was last saved.
    unsaved: bool,
    turns: PollScheduler,
    /// Time of the last housekeeping pass, which applies new keys and credentials and saves the membership.
    looked: Option<Instant>,
    warnings: Warnings,
    /// Allows only one write of the membership file at a time.
    writing: Arc<Semaphore>,
}

impl Driver {
    async fn begin(
        own: &dyn OwnState,
        gossip: Arc<Gossip>,
        parts: GossipParts,
        file: StateFile,
        kept: SavedMembers,
    ) -> Result<Self, crate::membership::swim::RecordError> {
        let address = own_address(&parts, &gossip).await;
        *gossip.address.lock() = Some(address);
        let record = own_record(own, &gossip, &parts, kept.incarnation, address);

        let now = gossip.now();
        let wall_ms = gossip.env.wall_ms();
        let restored = kept.restore(gossip.views.latest().hash(), &*gossip.notary, wall_ms);
        let seed = gossip.env.rng("gossip/swim").random();
        let swim = Swim::new(parts.config, record, restored, gossip.notary.clone(), seed, now)?;

        for seen in swim.members() {
            gossip.peers.add_known(seen.node, &seen.record.name, &seen.record.quic);
            gossip.peers.set_health(seen.node, health(&seen));
            // The configuration may still list an address that the member has since left.
            gossip.views.moved(seen.node, &seen.record.quic);
        }
        gossip.peers.follow(&gossip.views.latest());

        let mut driver = Self {
            sealer: Sealer::new(&gossip.cluster, gossip.id, gossip.process_id),
            opener: Opener::new(&gossip.cluster, gossip.id),
            socket: parts.socket,
            swim,
            put_aside: VecDeque::new(),
            keys: 0,
            credentials: 0,
            file,
            unsaved: true,
            turns: gossip.env.poll_scheduler(limits::POLL_INTERVAL, limits::POLL_SPACING),
            looked: None,
            warnings: Warnings::default(),
            writing: Arc::new(Semaphore::new(1)),
            gossip,
        };

        driver.sealer.follow(&driver.gossip.keys.ring(), now);
        driver.gossip.begun.cancel();
        Ok(driver)
    }

    async fn run(&mut self, mut inbox: mpsc::Receiver<Order>) {
        let env = self.gossip.env.clone();
        let mut buffer = vec![0; limits::GOSSIP_DATAGRAM_MAX + 1];
        let mut datagrams = 0;

        loop {
            // To save wakeups, housekeeping waits for the next probe, which usually comes before this deadline.
            let overdue =
                self.looked.map_or_else(Instant::now, |at| at + self.turns.interval()) + limits::POLL_INTERVAL;
            let due = self.swim.deadline().map_or(overdue, |at| (self.gossip.started + at).min(overdue));
            let due = env.align_timer(due);
            let socket = self.socket.clone();

            // Datagrams take priority, so that client-driven commands cannot delay failure detection. The limit on
            // consecutive datagrams keeps them from starving everything else.
            tokio::select! {
                biased;
                () = env.stopped() => break,
                received = receive(&*socket, &mut buffer), if datagrams < limits::GOSSIP_RECEIVE_BURST => {
                    datagrams += 1;
                    match received {
                        Ok((length, from)) => self.on_datagram(from, &buffer[..length]),
                        Err(error) => tracing::debug!(%error, "the socket of gossip failed for a moment"),
                    }
                }
                order = inbox.recv() => match order {
                    Some(order) => {
                        datagrams = 0;
                        self.obey(order);
                    }
                    None => break,
                },
                () = sleep_until(due) => {}
                () = std::future::ready(()), if datagrams >= limits::GOSSIP_RECEIVE_BURST => datagrams = 0,
            }

            self.keep_time();
        }

        let _alone = self.writing.acquire().await;
        self.kept().save(&self.file, &env).await;
    }

    /// Fires due timers, executes effects and runs housekeeping. Called after every input, so that a flood of datagrams
    /// or commands cannot delay timers.
    fn keep_time(&mut self) {
        let now = self.gossip.now();
        if let Some(at) = self.swim.deadline().filter(|at| *at <= now) {
            self.gossip.woken_late(now - at);
            self.swim.handle(now, Input::Timer);
        }
        self.carry_out();
        self.apply_events();

        let now = Instant::now();
        self.turns.on_wakeup(now);
        if self.looked.is_none_or(|at| now >= at + self.turns.interval()) {
            self.looked = Some(now);
            self.learn();
            self.save_later();
            let of_member = |node| self.swim.member(node).map(|seen| seen.record);
            self.warnings.ripen(self.gossip.now(), self.swim.own().record(), of_member);
            self.warnings.renewals(self.gossip.env.wall_ms(), of_member);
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
            Err(why) => {
                self.gossip.tally.refused(why);
                return;
            }
        };

        self.gossip.tally.opened.increment();
        let (unknown, _) = self.gossip.notary.progress();
        self.swim.handle(now, Input::Datagram { from, bytes: &opened.message });

        if self.gossip.notary.progress().0 > unknown {
            // Some records could not be verified yet. Defer the message, and fetch the certificates from its sender.
            if self.put_aside.len() >= limits::GOSSIP_DEFERRED_MAX {
                self.put_aside.pop_front();
            }
            self.put_aside.push_back((now, from, opened.message));
            self.gossip.lacks_from(opened.sender);
        }
    }

    fn obey(&mut self, order: Order) {
        let now = self.gossip.now();
        match order {
            Order::AnswerPing(bytes, reply) => drop(reply.send(self.swim.answer_ping(now, &bytes))),
            Order::AnswerSync(from, bytes, reply) => {
                let (unknown, _) = self.gossip.notary.progress();
                drop(reply.send(self.swim.answer_sync(now, &bytes)));
                self.look_for_certificates(from, unknown);
            }
            Order::Pong(token, reply) => self.swim.handle(now, Input::StreamPong { token, reply: reply.as_deref() }),
            Order::Synced(peer, reply) => {
                let (unknown, _) = self.gossip.notary.progress();
                self.swim.handle(now, Input::SyncReply { peer, reply: reply.as_deref() });
                self.look_for_certificates(peer, unknown);
            }
            Order::Closed(address) => self.swim.handle(now, Input::Unreachable { address }),
            Order::Seeds(addresses) => self.swim.handle(now, Input::Seeds(&addresses)),
            Order::Expect(node, process_id) => self.opener.expect(node, process_id, now),
            Order::Learnt => {
                self.gossip.env.record_activity();
                self.learn();
            }
            Order::Change(change) => match self.swim.update(now, change) {
                Ok(changed) => self.unsaved |= changed,
                Err(error) => tracing::warn!(%error, "this node's record cannot be changed"),
            },
            Order::Renew(material, reply) => drop(reply.send(self.renew(now, &material))),
            Order::Portrait(reply) => drop(reply.send(Portrait::of(&self.swim, now))),
            Order::Seals(reply) => drop(reply.send(self.sealer.key_id())),
            Order::Leave(reply) => drop(reply.send(self.swim.leave(now))),
        }
    }

    /// Switches to a new certificate and signing key, and announces them to all peers.
    fn renew(&mut self, now: Duration, material: &TlsMaterial) -> Result<(), TlsError> {
        let notary = &self.gossip.notary;
        notary.renew(material)?;

        let certificate = notary.certificate();
        let key = notary.public_key();
        let changed = self.swim.update(now, |record| (record.certificate, record.key) = (certificate, key));
        match changed {
            Ok(changed) => self.unsaved |= changed,
            Err(error) => tracing::warn!(%error, "this node's record cannot name its new certificate"),
        }

        self.gossip.greet_anew();
        Ok(())
    }

    fn look_for_certificates(&self, peer: NodeId, unknown_before: u64) {
        if self.gossip.notary.progress().0 > unknown_before {
            self.gossip.lacks_from(peer);
        }
    }

    /// Applies the keys and credentials received in handshakes, and retries deferred messages.
    fn learn(&mut self) {
        let now = self.gossip.now();
        let ring = self.gossip.keys.ring();
        self.sealer.follow(&ring, now);

        if self.keys != self.gossip.keys.digest() {
            self.keys = self.gossip.keys.digest();
            self.opener.keys_changed(&ring);
        }

        let (_, credentials) = self.gossip.notary.progress();
        if self.credentials != credentials {
            self.credentials = credentials;
            for (at, from, message) in std::mem::take(&mut self.put_aside) {
                if now < at + PUT_ASIDE {
                    self.swim.handle(now, Input::Datagram { from, bytes: &message });
                }
            }
        }
    }

    /// Executes the state machine's pending effects.
    fn carry_out(&mut self) {
        for effect in self.swim.take_effects() {
            match effect {
                Effect::Send { to, bytes } => self.send(to, &bytes),
                Effect::ProbePort { peer } => self.probe_port(peer),
                Effect::StreamPing { peer, token, bytes } => {
                    let request = GossipRequest::Ping(Blob(bytes.into()));
                    self.stream(peer, request, PING_PATIENCE, move |reply| Order::Pong(token, reply));
                }
                Effect::Sync { peer, bytes } => {
                    let request = GossipRequest::Sync(Blob(bytes.into()));
                    self.stream(peer, request, SYNC_PATIENCE, move |reply| Order::Synced(peer, reply));
                }
            }
        }
    }

    fn send(&mut self, to: SocketAddr, message: &[u8]) {
        let tally = &self.gossip.tally;
        let Some(datagram) = self.sealer.seal(message) else {
            tally.unsealed.increment();
            return;
        };

        match self.socket.send(to, &datagram) {
            Ok(()) => {
                tally.sent.increment();
                tally.sent_bytes.count(datagram.len());
            }
            Err(error) => {
                tally.unsent.increment();
                tracing::trace!(%to, %error, "a datagram of gossip was not sent");
            }
        }
    }

    /// Checks whether an unresponsive member's gossip port is closed, which indicates that its process has exited.
    fn probe_port(&self, peer: NodeId) {
        let Some(seen) = self.swim.member(peer) else { return };
        let address = seen.record.gossip;
        let gossip = self.gossip.clone();
        let closed = self.socket.is_closed(address, PORT_PROBE_PATIENCE);
        let Ok(permit) = gossip.streams.clone().try_acquire_owned() else { return };

        self.gossip.env.spawn("gossip/probe-port", async move {
            if closed.await {
                gossip.tally.closed_ports.increment();
                gossip.order(Order::Closed(address)).await;
            }
            drop(permit);
        });
    }

    /// Sends a request over the member's QUIC connection in the background, and queues the outcome for the driver.
    fn stream(
        &self,
        peer: NodeId,
        request: GossipRequest,
        patience: Duration,
        outcome: impl FnOnce(Option<Bytes>) -> Order + Send + 'static,
    ) {
        let gossip = self.gossip.clone();
        let permit = gossip.streams.clone().try_acquire_owned().ok();
        if permit.is_none() {
            gossip.tally.streams_crowded.increment();
        }

        self.gossip.env.spawn("gossip/stream", async move {
            let mut reply = None;
            if permit.is_some() {
                let answer = gossip.peers.request(peer, Request::Gossip(request), CallOptions::itself(patience)).await;
                reply = match answer {
                    Ok(Reply::Gossip(GossipReply::Pong(bytes) | GossipReply::Sync(bytes))) => Some(bytes.0),
                    Ok(_) => None,
                    Err(error) => {
                        tracing::trace!(%peer, why = error.why, "no answer of gossip over the connection");
                        None
                    }
                };
            }

            gossip.order(outcome(reply)).await;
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
                    self.take_record(&record);
                    self.gossip.peers.retry_now(record.node());
                    self.gossip.greet.notify_one();
                }
                Event::Refuted(node) => {
                    self.log_event(node, "alive");
                    self.apply_state(node);
                }
                Event::Suspect(node) => {
                    self.log_event(node, "suspect");
                    self.apply_state(node);
                }
                Event::Failed(node) => {
                    self.log_event(node, "failed");
                    self.apply_state(node);
                }
                Event::Left(node) => {
                    self.log_event(node, "left");
                    self.apply_state(node);
                    self.forget(node);
                }
                Event::Forgotten(node) => self.forget(node),
                Event::Updated(record) => self.take_record(&record),
                Event::Elsewhere(record) => tracing::warn!(
                    "member {} answers at {}, but nobody listens at {}, its address for gossip: correct advertise.gossip there",
                    record.name,
                    record.quic,
                    record.gossip
                ),
                Event::Conflict { node, addresses, yields } => {
                    let name = self.name_of(node);
                    let [one, other] = addresses.map(|address| address.to_string());
                    say_conflict(&name, [&one, &other], yields);
                    if yields {
                        self.gossip.yielded.cancel();
                    }
                }
            }
        }
    }

    /// Drops the connection to a departed member, unless the cluster view still lists it.
    fn forget(&self, node: NodeId) {
        if !self.gossip.views.latest().members().contains_key(&node) {
            self.gossip.peers.forget(node);
            self.gossip.peers.follow(&self.gossip.views.latest());
        }
    }

    fn name_of(&self, node: NodeId) -> String {
        if node == self.gossip.id {
            return self.gossip.name.to_string();
        }
        self.swim.member(node).map_or_else(|| node.to_string(), |seen| seen.record.name.to_string())
    }

    /// Logs a membership change in the fixed format that operators search for.
    fn log_event(&self, node: NodeId, what: &str) {
        tracing::info!("member {} {what}", self.name_of(node));
    }

    /// Publishes a member's current health to request routing, so that failed members are skipped.
    fn apply_state(&self, node: NodeId) {
        if let Some(seen) = self.swim.member(node) {
            self.gossip.peers.set_health(node, health(&seen));
        }
    }

    /// Applies a member's new record.
    fn take_record(&mut self, record: &Record) {
        let node = record.node();
        if node == self.gossip.id {
            return;
        }

        self.apply_state(node);
        // Connect even to a member that no longer owns data, because it may still be handing data off.
        self.gossip.peers.add_known(node, &record.name, &record.quic);
        if !self.gossip.views.moved(node, &record.quic) {
            self.gossip.peers.follow(&self.gossip.views.latest());
        }

        let now = self.gossip.now();
        let own = self.swim.own().record();
        let begins_s = self.gossip.notary.begins_s(&record.certificate.fingerprint);
        self.warnings.check_record(now, own, record, begins_s);
    }

    /// Saves the membership in the background if it has changed.
    fn save_later(&mut self) {
        if !self.unsaved {
            return;
        }

        // If a write is in progress, the next housekeeping pass tries again.
        let Ok(permit) = self.writing.clone().try_acquire_owned() else { return };
        self.unsaved = false;

        let file = self.file.clone();
        let kept = self.kept();
        let env = self.gossip.env.clone();
        self.gossip.env.spawn("gossip/save", async move {
            kept.save(&file, &env).await;
            drop(permit);
        });
    }

    fn kept(&self) -> SavedMembers {
        let snapshot = self.swim.snapshot();
        let used: BTreeSet<[u8; 32]> =
            snapshot.iter().map(|restored| restored.signed.record().certificate.fingerprint).collect();
        self.gossip.notary.prune(&used);

        let wanted: Vec<[u8; 32]> = used.into_iter().collect();
        let mut credentials = Vec::new();
        for some in wanted.chunks(limits::CREDENTIALS_WANTED_MAX) {
            credentials.extend(self.gossip.notary.credentials(some, false).into_iter().skip(1));
        }

        SavedMembers {
            process_id: Some(self.gossip.process_id.0),
            incarnation: self.swim.own().record().incarnation,
            saved_ms: self.gossip.env.wall_ms(),
            members: snapshot.iter().map(|one| (Blob(one.signed.to_bytes().into()), one.alive)).collect(),
            credentials,
        }
    }
}

fn health(seen: &Seen) -> MemberHealth {
    MemberHealth { standing: seen.standing, storage: seen.record.storage, process_id: seen.record.process_id }
}

async fn receive(socket: &dyn Datagrams, buffer: &mut [u8]) -> std::io::Result<(usize, SocketAddr)> {
    std::future::poll_fn(|context| socket.poll_receive(context, buffer)).await
}

/// Resolves the advertised gossip address, retrying indefinitely. Prefers the address family of the local socket.
async fn own_address(parts: &GossipParts, gossip: &Gossip) -> SocketAddr {
    let four = parts.socket.local_addr().is_ok_and(|address| address.is_ipv4());
    let mut backoff = Backoff::new(RESOLVE_MIN, RESOLVE_MAX);
    let mut rng = gossip.env.rng("gossip/resolve");

    loop {
        match link::resolve(&parts.gossip).await {
            Ok(found) => match found.iter().find(|address| address.is_ipv4() == four).or(found.first()) {
                Some(address) => return *address,
                None => tracing::warn!(address = parts.gossip, "the advertised address of gossip stands for none"),
            },
            Err(error) => tracing::warn!(address = parts.gossip, %error, "the advertised address of gossip is unknown"),
        }

        tokio::time::sleep(backoff.next(&mut rng)).await;
        if gossip.env.is_stopping() {
            std::future::pending::<()>().await;
        }
    }
}

fn own_record(
    own: &dyn OwnState,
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
        state: own.part(),
        storage: own.storage(),
        clock_offset_ms: None,
        certificate: gossip.notary.certificate(),
        key: gossip.notary.public_key(),
        config: settings_hash(&view),
    }
}
