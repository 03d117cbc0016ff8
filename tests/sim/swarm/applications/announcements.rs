//! Clients of all nodes run a script that increments a counter in an atomic namespace and publishes the new value. Every
//! subscriber must receive the values in order, and may miss some only after a counted gap or a disconnection.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use dynamomini::node::RedisMeters;
use futures_util::future::join_all;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::linearizability::workload::Servers;
use crate::listeners::Listeners;
use crate::resp_client::Reply;
use crate::swarm::applications::{Application, Round, Verdict, call, ensure};
use crate::swarm::plan::{ANNOUNCED, Plan};
use crate::swarm::violation::Violation;

const RECONNECT_DELAY: Duration = Duration::from_millis(300);
/// The time within which a healthy cluster delivers a message or reports a gap.
const DELIVERY_TIME: Duration = Duration::from_secs(5);

pub(super) struct Announcements {
    listeners: Listeners,
    nodes: usize,
    /// The number of scripts that have been sent.
    sent: Cell<u64>,
    /// The value that each successful script has returned, with the number of scripts that were sent before it.
    acknowledged: RefCell<Vec<(u64, u64)>>,
    subscriptions: RefCell<Vec<Subscription>>,
}

struct Subscription {
    node: usize,
    /// The number of scripts that were sent before the confirmation.
    sent_before: u64,
    values: Vec<u64>,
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
            sent: Cell::new(0),
            acknowledged: RefCell::default(),
            subscriptions: RefCell::default(),
        }
    }

    async fn announce(&self, node: usize) {
        let script = "local\tn=redis.call('incr',KEYS[1]);redis.call('publish','announced',n);return(n)";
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
            let confirmation =
                async { connection.send(&["SUBSCRIBE announced"]).await.and(connection.receive().await) };
            if !matches!(confirmation.await, Ok(Reply::Array(_))) {
                continue;
            }
            let index = self.subscriptions.borrow().len();
            self.subscriptions.borrow_mut().push(Subscription {
                node,
                sent_before: self.sent.get(),
                values: Vec::new(),
                is_disconnected: false,
                meters,
                gaps_before,
            });

            while let Ok(Reply::Array(items)) = connection.receive().await {
                let Some(Reply::Bulk(payload)) = items.last() else { panic!("not a message: {items:?}") };
                let value = str::from_utf8(payload).unwrap().parse().unwrap();
                self.subscriptions.borrow_mut()[index].values.push(value);
            }
            self.subscriptions.borrow_mut()[index].is_disconnected = true;
        }
    }

    fn check(&self, subscription: &Subscription) -> Result<(), Violation> {
        let Subscription { node, values, .. } = subscription;
        let describe = |problem: &str| format!("announcements: the subscriber on n{node} {problem}: {values:?}");
        ensure(values.is_sorted_by(|one, next| one < next), || describe("has a duplicate or a wrong order"))?;
        ensure(values.iter().all(|value| *value <= self.sent.get()), || {
            describe("has a value that was never written")
        })?;
        if subscription.meters.message_gaps.get() > subscription.gaps_before {
            return Ok(());
        }

        // From the first script that was sent after the confirmation, even those whose clients got an error count.
        let acknowledged = self.acknowledged.borrow();
        let due =
            || acknowledged.iter().filter(|(_, index)| *index >= subscription.sent_before).map(|(value, _)| *value);
        let Some(first) = due().min() else { return Ok(()) };
        let acknowledged_last = due().max().filter(|_| !subscription.is_disconnected);
        let last = values.last().copied().max(acknowledged_last).unwrap_or(0);
        let missing = (first..=last).find(|value| !values.contains(value));
        ensure(missing.is_none(), || describe(&format!("lacks {missing:?} without a gap")))
    }
}

impl Application for Announcements {
    fn run<'a>(&'a mut self, round: &'a Round) -> Verdict<'a> {
        Box::pin(async move {
            let this = &*self;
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
