//! Clients of all nodes run a script that increments a counter in an atomic namespace and publishes the new value. Every
//! subscriber must receive the values in order, and may miss some only after a counted gap or a disconnection.
//!
//! The script also creates a short-lived key for each value, whose keyspace events have the same guarantees.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use dynamomini_node::RedisMeters;
use futures_util::future::join_all;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::linearizability::workload::Servers;
use crate::listeners::Listeners;
use crate::resp_client::Reply;
use crate::swarm::applications::{Application, Round, Verdict, call, ensure};
use crate::swarm::plan::{ANNOUNCED, Feature, Plan};
use crate::swarm::violation::Violation;

/// The start of the channels with the events of the keys.
const KEY_CHANNEL: &str = "__keyspace@0__:announced:counter";
const RECONNECT_DELAY: Duration = Duration::from_millis(300);
/// The time within which a healthy cluster delivers a message or reports a gap.
const DELIVERY_TIME: Duration = Duration::from_secs(5);

pub(super) struct Announcements {
    listeners: Listeners,
    nodes: usize,
    has_events: bool,
    /// The number of scripts that have been sent.
    sent: Cell<u64>,
    /// The value that each successful script has returned, with the number of scripts that were sent before it.
    acknowledged: RefCell<Vec<(u64, u64)>>,
    subscriptions: RefCell<Vec<Subscription>>,
}

/// The messages about one value, in their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    KeySet,
    Published,
    KeyExpired,
}

struct Subscription {
    node: usize,
    /// The number of scripts that were sent before the confirmation.
    sent_before: u64,
    received: Vec<(u64, Step)>,
    is_disconnected: bool,
    meters: Arc<RedisMeters>,
    /// The number of gaps that the node had counted before the subscription began.
    gaps_before: u64,
}

impl Announcements {
    pub(super) fn new(plan: &Plan, cluster: &Cluster) -> Self {
        Self {
            listeners: cluster.listeners.clone(),
            nodes: plan.nodes(),
            has_events: plan.has(Feature::KeyspaceEvents),
            sent: Cell::new(0),
            acknowledged: RefCell::default(),
            subscriptions: RefCell::default(),
        }
    }

    async fn announce(&self, node: usize) {
        let script = "local\tn=redis.call('incr',KEYS[1]);redis.call('set',KEYS[1]..n,1,'px',50);\
                      redis.call('publish','announced',n);return(n)";
        let index = self.sent.replace(self.sent.get() + 1);
        let command = format!("EVAL {script} 1 {ANNOUNCED}:counter");
        if let Some(Reply::Integer(value)) = call(&self.listeners, node, &command).await {
            self.acknowledged.borrow_mut().push((value.cast_unsigned(), index));
        }
    }

    async fn subscribe_forever(&self, node: usize) {
        loop {
            sleep(RECONNECT_DELAY).await;
            if !self.listeners.nodes().contains(&node) {
                continue;
            }
            let mut connection = self.listeners.connection(node);
            let meters = self.listeners.meters(node);
            let gaps_before = meters.message_gaps.get();
            let confirmation = async {
                connection.send(&[format!("PSUBSCRIBE announced {KEY_CHANNEL}?*")]).await?;
                match connection.receive().await? {
                    Reply::Array(_) => connection.receive().await,
                    error => Ok(error),
                }
            };
            if !matches!(confirmation.await, Ok(Reply::Array(_))) {
                continue;
            }
            let index = self.subscriptions.borrow().len();
            self.subscriptions.borrow_mut().push(Subscription {
                node,
                sent_before: self.sent.get(),
                received: Vec::new(),
                is_disconnected: false,
                meters,
                gaps_before,
            });

            while let Ok(Reply::Array(items)) = connection.receive().await {
                self.subscriptions.borrow_mut()[index].received.push(parse(&items));
            }
            self.subscriptions.borrow_mut()[index].is_disconnected = true;
        }
    }

    /// Turns the events on, and checks that every running node knows it.
    async fn enable_events(&self) -> Result<(), String> {
        for node in self.listeners.nodes() {
            let reply = call(&self.listeners, node, "CONFIG SET notify-keyspace-events K$x").await;
            if reply != Some(Reply::ok()) && node <= self.nodes {
                return Err(format!("n{node} has replied {reply:?}"));
            }
        }
        Ok(())
    }

    fn check(&self, subscription: &Subscription) -> Result<(), Violation> {
        let Subscription { node, received, .. } = subscription;
        let describe = |problem: &str| format!("announcements: the subscriber on n{node} {problem}: {received:?}");
        let written: Vec<_> = received.iter().filter(|(_, step)| *step != Step::KeyExpired).collect();
        ensure(written.is_sorted_by(|one, next| one < next), || describe("has a duplicate or a wrong order"))?;
        for (index, (value, step)) in received.iter().enumerate() {
            ensure(*value <= self.sent.get(), || describe("has a value that was never written"))?;
            let is_last = || received[index + 1..].iter().all(|(later, _)| later != value);
            ensure(*step != Step::KeyExpired || is_last(), || describe("has a message after an expiry"))?;
        }
        if subscription.meters.message_gaps.get() > subscription.gaps_before {
            return Ok(());
        }

        // From the first script that was sent after the confirmation, even those whose clients got an error count.
        let acknowledged = self.acknowledged.borrow();
        let due =
            || acknowledged.iter().filter(|(_, index)| *index >= subscription.sent_before).map(|(value, _)| *value);
        let Some(first) = due().min() else { return Ok(()) };
        let acknowledged_last = due().max().filter(|_| !subscription.is_disconnected);
        let received_last = received.iter().rfind(|(_, step)| *step == Step::Published).map(|(value, _)| *value);
        for value in first..=received_last.max(acknowledged_last).unwrap_or(0) {
            let is_complete = received.contains(&(value, Step::Published))
                && (!self.has_events || received.contains(&(value, Step::KeySet)));
            ensure(is_complete, || describe(&format!("lacks a message about {value} without a gap")))?;
        }
        Ok(())
    }
}

/// Parses a `pmessage`.
fn parse(items: &[Reply]) -> (u64, Step) {
    let [_, _, Reply::Bulk(channel), Reply::Bulk(payload)] = items else { panic!("not a message: {items:?}") };
    let number = |digits: &[u8]| str::from_utf8(digits).unwrap().parse::<u64>().unwrap();
    match (channel.strip_prefix(KEY_CHANNEL.as_bytes()), &payload[..]) {
        (None, _) => (number(payload), Step::Published),
        (Some(value), b"set") => (number(value), Step::KeySet),
        (Some(value), b"expired") => (number(value), Step::KeyExpired),
        _ => panic!("an unexpected event: {items:?}"),
    }
}

impl Application for Announcements {
    fn run<'a>(&'a mut self, round: &'a Round) -> Verdict<'a> {
        Box::pin(async move {
            let this = &*self;
            if this.has_events && round.index == 0 {
                round.retry("turn on the keyspace events", async || this.enable_events().await).await?;
            }
            let publish = async |node: usize| {
                round.drive(&format!("announcer {node}"), async || this.announce(node).await).await;
            };
            let publishers = async {
                join_all((1..=this.nodes).map(publish)).await;
                sleep(DELIVERY_TIME).await;
            };
            tokio::select! {
                biased;
                () = publishers => {}
                _ = join_all((1..=this.nodes).map(|node| this.subscribe_forever(node))) => {}
            }
            this.subscriptions.take().iter().try_for_each(|subscription| this.check(subscription))
        })
    }
}
