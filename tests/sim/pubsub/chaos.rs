//! Publishers and subscribers on every node, under random faults.

use std::cell::{Cell, RefCell};
use std::io;
use std::time::Duration;

use futures_util::future::join_all;
use rand::RngExt;
use tokio::time::{sleep, timeout};

use super::checker::{History, MessageId, Outcome, Publication, Subscription};
use super::{SETTLE_TIME, start};
use crate::cluster::{Cluster, address};
use crate::linearizability::workload::Servers;
use crate::listeners::Listeners;
use crate::resp_client::{Connection, Reply};
use crate::world::{Simulation, for_each_seed, seeds, simulate};

const NODES: usize = 4;
const FAULTS: usize = 6;
const RECONNECT_DELAY: Duration = Duration::from_millis(100);

struct Workload {
    simulation: Simulation,
    listeners: Listeners,
    history: RefCell<History>,
    connections: Cell<u64>,
    is_publishing: Cell<bool>,
}

impl Workload {
    async fn connect(&self, node: usize) -> Connection {
        loop {
            sleep(RECONNECT_DELAY).await;
            if self.listeners.nodes().contains(&node) {
                return self.listeners.connection(node);
            }
        }
    }

    async fn publish_forever(&self, node: usize) {
        loop {
            let mut connection = self.connect(node).await;
            let publisher = self.connections.replace(self.connections.get() + 1);
            let mut rng = self.simulation.rng(&format!("publisher {publisher}"));
            let mut next = 1;
            loop {
                sleep(Duration::from_millis(rng.random_range(0..1_500))).await;
                let ids: Vec<MessageId> =
                    (0..rng.random_range(1..4)).map(|offset| (publisher, next + offset)).collect();
                next += ids.len() as u64;
                if self.is_publishing.get() && self.publish(&mut connection, &ids).await.is_err() {
                    break;
                }
            }
        }
    }

    /// Sends one pipeline. The pipeline first stores the number of its last message in a key that is named after the
    /// publisher, and then publishes the messages. Subscribers read that key to check that no message overtakes the
    /// write.
    async fn publish(&self, connection: &mut Connection, ids: &[MessageId]) -> io::Result<()> {
        let (publisher, last) = ids[ids.len() - 1];
        let mut commands = vec![format!("SET {publisher} {last}")];
        for id in ids {
            commands.push(format!("PUBLISH news {publisher}/{}", id.1));
            let sent = Publication { sent_at: self.simulation.elapsed(), outcome: Outcome::Unknown, is_written: false };
            self.history.borrow_mut().publications.insert(*id, sent);
        }

        connection.send(&commands).await?;
        let is_written = connection.receive().await? == Reply::ok();
        for id in ids {
            let outcome = if connection.receive().await?.is_error() { Outcome::Rejected } else { Outcome::Published };
            let mut history = self.history.borrow_mut();
            let publication = history.publications.get_mut(id).unwrap();
            *publication = Publication { outcome, is_written, ..*publication };
        }
        Ok(())
    }

    async fn subscribe_forever(&self, node: usize, command: &str) {
        loop {
            let mut connection = self.connect(node).await;
            let confirmation = async { connection.send(&[command]).await.and(connection.receive().await) };
            if !matches!(confirmation.await, Ok(Reply::Array(_))) {
                continue;
            }
            let index = self.history.borrow().subscriptions.len();
            let subscription = Subscription { confirmed_at: self.simulation.elapsed(), ..Subscription::default() };
            self.history.borrow_mut().subscriptions.push(subscription);

            while let Ok(message) = connection.receive().await {
                let id = message_id(&message);
                self.history.borrow_mut().subscriptions[index].received.push(id);
                if let Some(number) = self.read(node, id.0).await {
                    self.history.borrow_mut().subscriptions[index].reads.push((id, number));
                }
            }
            self.history.borrow_mut().subscriptions[index].is_disconnected = true;
        }
    }

    /// Reads a publisher's key. Returns `None` if the read fails or is slow.
    async fn read(&self, node: usize, publisher: u64) -> Option<u64> {
        let mut connection = self.listeners.nodes().contains(&node).then(|| self.listeners.connection(node))?;
        connection.send(&[format!("GET {publisher}")]).await.ok()?;
        match timeout(Duration::from_millis(50), connection.receive()).await.ok()?.ok()? {
            Reply::Bulk(number) => Some(String::from_utf8(number).unwrap().parse().unwrap()),
            Reply::Nil => Some(0),
            _ => None,
        }
    }
}

fn message_id(message: &Reply) -> MessageId {
    let Reply::Array(items) = message else { panic!("not a message: {message}") };
    let Some(Reply::Bulk(payload)) = items.last() else { panic!("not a message: {message}") };
    let (publisher, number) = std::str::from_utf8(payload).unwrap().split_once('/').unwrap();
    (publisher.parse().unwrap(), number.parse().unwrap())
}

/// Injects random faults. Their durations range from well below to well above the timeouts and the retention time of
/// messages.
async fn inject_faults(cluster: &mut Cluster) {
    let mut rng = cluster.simulation.rng("faults");
    for _ in 0..FAULTS {
        sleep(Duration::from_millis(rng.random_range(500..4_000))).await;
        let node = rng.random_range(1..=NODES);
        let other = node % NODES + 1;
        let duration = Duration::from_millis([300, 2_000, 6_000, 25_000][rng.random_range(0..4)]);
        let set_loss = |cluster: &Cluster, loss| {
            cluster.network.set(address(node).ip(), address(other).ip(), |link| link.loss = loss);
        };

        match rng.random_range(0..7) {
            0 => {
                cluster.pause(node);
                sleep(duration).await;
                cluster.resume(node);
            }
            1 => {
                cluster.isolate(node, true);
                sleep(duration).await;
                cluster.isolate(node, false);
            }
            2 => {
                set_loss(cluster, if rng.random() { 1.0 } else { 0.3 });
                sleep(duration).await;
                set_loss(cluster, 0.0);
            }
            3 => {
                cluster.crash(node);
                sleep(duration).await;
                cluster.start_node(node).await;
            }
            4 => {
                cluster.stop(node).await;
                sleep(duration).await;
                cluster.start_node(node).await;
            }
            // Cut the link between `node` and `other` until `node` crashes, so that `other` misses the last messages
            // from `node`. If `kind` is 5, `node` is also restarted just after the link is cut, so `other` receives no
            // message at all from that new process.
            kind => {
                if kind == 5 {
                    cluster.stop(node).await;
                }
                cluster.partition(&[node], &[other], true);
                if kind == 5 {
                    cluster.start_node(node).await;
                }
                sleep(duration).await;
                cluster.crash(node);
                cluster.partition(&[node], &[other], false);
                cluster.start_node(node).await;
            }
        }
    }
}

fn run(seed: u64) -> History {
    simulate(seed, 0.1, |simulation| async move {
        let mut cluster = start(simulation.clone(), NODES).await;
        let workload = Workload {
            simulation,
            listeners: cluster.listeners.clone(),
            history: RefCell::default(),
            connections: Cell::new(0),
            is_publishing: Cell::new(true),
        };
        let publishers = join_all((1..=NODES).map(|node| workload.publish_forever(node)));
        let command = |node: usize| if node.is_multiple_of(2) { "SUBSCRIBE news" } else { "PSUBSCRIBE n*" };
        let subscribers = join_all((1..=NODES).map(|node| workload.subscribe_forever(node, command(node))));
        let faults = Box::pin(async {
            inject_faults(&mut cluster).await;
            sleep(SETTLE_TIME).await;
            workload.is_publishing.set(false);
            sleep(SETTLE_TIME).await;
        });
        tokio::select! {
            biased;
            () = faults => {}
            _ = publishers => {}
            _ = subscribers => {}
        }

        let history = workload.history.take();
        assert_eq!(history.check(), Ok(()));
        let is_served = |subscription: &&Subscription| !subscription.is_disconnected && !subscription.reads.is_empty();
        assert_eq!(history.subscriptions.iter().filter(is_served).count(), NODES, "a subscriber has not recovered");
        history
    })
}

#[test]
fn guarantees_hold_under_faults() {
    let histories = for_each_seed(seeds(1, 2), run);
    let subscriptions = || histories.iter().flat_map(|history| &history.subscriptions);
    let received: usize = subscriptions().map(|subscription| subscription.received.len()).sum();
    let disconnected = subscriptions().filter(|subscription| subscription.is_disconnected).count();
    println!("{received} messages received, {disconnected} disconnections");
    assert!(disconnected > 0, "the faults had no effect");
}
