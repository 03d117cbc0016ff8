//! A publisher and a subscriber on every founding member. Messages must arrive in order, once, and after the preceding
//! write, and none may be missing without a disconnection or a counted gap.

mod checker;

use std::cell::{Cell, RefCell};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use dynamomini_node::RedisMeters;
use futures_util::future::join_all;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{sleep, timeout};

use self::checker::{History, MessageId, Outcome, Publication, Subscription};
use crate::cluster::Cluster;
use crate::linearizability::workload::Servers;
use crate::listeners::Listeners;
use crate::resp_client::{Connection, Reply};
use crate::swarm::applications::{Application, Round, Verdict, call, ensure};
use crate::swarm::plan::{Feature, Plan, SHARED};
use crate::swarm::summary::{Situation, encountered};
use crate::swarm::violation::Symptom;

const RECONNECT_DELAY: Duration = Duration::from_millis(300);
/// The time within which a message arrives in a healthy cluster.
const DELIVERY_TIME: Duration = Duration::from_secs(3);

pub(super) struct PubSub {
    listeners: Listeners,
    nodes: usize,
    uses_transactions: bool,
    uses_scripts: bool,
    is_strict: bool,
    history: RefCell<History>,
    /// For each subscription, the counters of its node and the number of gaps before it began.
    gaps: RefCell<Vec<(Arc<RedisMeters>, u64)>>,
    connections: Cell<u64>,
}

impl PubSub {
    pub(super) fn new(plan: &Plan, cluster: &Cluster) -> Self {
        Self {
            listeners: cluster.listeners.clone(),
            nodes: plan.nodes(),
            uses_transactions: plan.has(Feature::Transactions),
            uses_scripts: plan.has(Feature::Scripts),
            is_strict: plan.has(Feature::StrictSubscribers),
            history: RefCell::default(),
            gaps: RefCell::default(),
            connections: Cell::new(0),
        }
    }

    async fn publish_in_bursts(&self, round: &Round, node: usize) {
        let mut rng = round.rng(&format!("publisher {node}"));
        let mut publisher: Option<(Connection, MessageId)> = None;
        while round.next_burst(&mut rng).await {
            if !rng.random_bool(0.3) || !self.listeners.nodes().contains(&node) {
                continue;
            }
            let connect =
                || (self.listeners.connection(node), (self.connections.replace(self.connections.get() + 1), 0));
            let (connection, last) = publisher.get_or_insert_with(connect);
            let ids: Vec<MessageId> = (1..=rng.random_range(1..4)).map(|offset| (last.0, last.1 + offset)).collect();
            *last = ids[ids.len() - 1];
            if self.publish(round, connection, &ids, &mut rng).await.is_err() {
                publisher = None;
            }
        }
    }

    /// Sends one pipeline or transaction. It first stores the number of its last message in a key that is named after the
    /// publisher, and then publishes the messages. Subscribers read that key to check that no message overtakes the write.
    async fn publish(
        &self,
        round: &Round,
        connection: &mut Connection,
        ids: &[MessageId],
        rng: &mut StdRng,
    ) -> io::Result<()> {
        let (publisher, last) = ids[ids.len() - 1];
        let mut commands = vec![format!("SET {SHARED}:{publisher} {last}")];
        for id in ids {
            let message = format!("{publisher}/{}", id.1);
            commands.push(if self.uses_scripts && rng.random_bool(0.3) {
                format!("EVAL return(redis.call('PUBLISH','news',ARGV[1])) 1 {SHARED}:{publisher} {message}")
            } else {
                format!("PUBLISH news {message}")
            });
            let sent =
                Publication { sent_at: round.simulation.elapsed(), outcome: Outcome::Unknown, is_written: false };
            self.history.borrow_mut().publications.insert(*id, sent);
        }

        let is_transaction = self.uses_transactions && rng.random_bool(0.4);
        if is_transaction {
            commands = ["MULTI".to_owned()].into_iter().chain(commands).chain(["EXEC".to_owned()]).collect();
        }
        connection.send(&commands).await?;
        let mut replies = Vec::new();
        for _ in &commands {
            replies.push(connection.receive().await?);
        }
        if is_transaction {
            replies = match replies.pop().unwrap() {
                Reply::Array(replies) => replies,
                error => vec![error; ids.len() + 1],
            };
        }

        let is_written = replies[0] == Reply::ok();
        for (id, reply) in ids.iter().zip(&replies[1..]) {
            let outcome = match reply {
                Reply::Error(text) if text.starts_with("UNCERTAIN") => Outcome::Unknown,
                Reply::Error(_) => Outcome::Rejected,
                _ => Outcome::Published,
            };
            let mut history = self.history.borrow_mut();
            let publication = history.publications.get_mut(id).unwrap();
            *publication = Publication { outcome, is_written, ..*publication };
        }
        Ok(())
    }

    async fn subscribe_forever(&self, round: &Round, node: usize) {
        let command = if node.is_multiple_of(2) { "SUBSCRIBE news" } else { "PSUBSCRIBE n*" };
        loop {
            sleep(RECONNECT_DELAY).await;
            if !self.listeners.nodes().contains(&node) {
                continue;
            }
            let (mut connection, meters) = (self.listeners.connection(node), self.listeners.meters(node));
            let gaps_before = meters.message_gaps.get();
            let confirmation = async { connection.send(&[command]).await.and(connection.receive().await) };
            if !matches!(confirmation.await, Ok(Reply::Array(_))) {
                continue;
            }
            let index = self.history.borrow().subscriptions.len();
            let subscription =
                Subscription { node, confirmed_at: round.simulation.elapsed(), ..Subscription::default() };
            self.history.borrow_mut().subscriptions.push(subscription);
            self.gaps.borrow_mut().push((meters, gaps_before));

            // A node that has left the cluster sends an error before it closes the connection.
            while let Ok(message @ Reply::Array(_)) = connection.receive().await {
                let id = message_id(&message);
                self.history.borrow_mut().subscriptions[index].received.push(id);
                if let Some(number) = self.read(node, id.0).await {
                    self.history.borrow_mut().subscriptions[index].reads.push((id, number));
                    encountered(Situation::ReadAfterMessage);
                }
            }
            self.history.borrow_mut().subscriptions[index].is_disconnected = true;
            encountered(Situation::SubscriberDisconnected);
        }
    }

    /// Reads a publisher's key. Returns `None` if the read fails or is slow.
    async fn read(&self, node: usize, publisher: u64) -> Option<u64> {
        let command = format!("GET {SHARED}:{publisher}");
        match timeout(Duration::from_millis(100), call(&self.listeners, node, &command)).await.ok()?? {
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

impl Application for PubSub {
    fn run<'a>(&'a mut self, round: &'a Round) -> Verdict<'a> {
        Box::pin(async move {
            // A subscriber may also receive messages of the previous round.
            self.history.borrow_mut().subscriptions.clear();
            let publishers = async {
                join_all((1..=self.nodes).map(|node| self.publish_in_bursts(round, node))).await;
                sleep(DELIVERY_TIME).await;
            };
            tokio::select! {
                biased;
                () = publishers => {}
                _ = join_all((1..=self.nodes).map(|node| self.subscribe_forever(round, node))) => {}
            }

            let mut history = self.history.borrow_mut();
            for (subscription, (meters, before)) in history.subscriptions.iter_mut().zip(self.gaps.take()) {
                subscription.may_have_gap = !self.is_strict && meters.message_gaps.get() > before;
            }
            let result = history.check();
            ensure(result.is_ok(), || format!("pub/sub: {result:?}"))?;
            let is_served =
                |node: &usize| history.subscriptions.iter().any(|one| one.node == *node && !one.is_disconnected);
            match self.listeners.nodes().into_iter().find(|node| *node <= self.nodes && !is_served(node)) {
                Some(node) => Err(Symptom::NoRecovery.with(format!("the subscriber on n{node} is not connected"))),
                None => Ok(()),
            }
        })
    }
}
