//! The handle through which a node starts operations.

use std::ops::Deref;
use std::sync::Arc;

use dynamomini_handles::NodeHandles;
use dynamomini_model::types::Bucket;
use dynamomini_replica::shards::Shards;
use tracing::Span;

use crate::driver;
use crate::inbox::Inbox;
use crate::machine::{Input, StateMachine};
use crate::shared::{ReplicaTimeouts, Shared};
use crate::watch_polls::WatchPolls;

/// Runs the requests of clients against the replicas of their keys.
///
/// The keys are divided into the same shards as in the local replica. Each shard has one
/// [state machine](super::machine), which one [task](super::driver) drives.
pub struct Coordinator {
    pub shared: Arc<Shared>,
    pub watch_polls: WatchPolls,
    shards: Shards,
    inboxes: Vec<Arc<Inbox<Input>>>,
}

impl Deref for Coordinator {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.shared
    }
}

impl Coordinator {
    pub fn new(base: NodeHandles, timeouts: ReplicaTimeouts) -> Arc<Self> {
        let shards = base.replica.shards();
        let inboxes = std::iter::repeat_with(|| Arc::new(Inbox::new())).take(shards.count()).collect();
        let watch_polls = WatchPolls::start(&base);
        Arc::new(Self { shared: Arc::new(Shared::new(base, timeouts)), watch_polls, shards, inboxes })
    }

    /// Starts an operation on a key in this bucket. Operations of one bucket start in the order of these calls.
    pub(crate) fn start(&self, bucket: Bucket, operation: impl StateMachine + 'static) {
        self.start_boxed(bucket, Box::new(operation));
    }

    /// This function is not generic, so the driver is compiled only in this crate.
    fn start_boxed(&self, bucket: Bucket, operation: Box<dyn StateMachine>) {
        let inbox = &self.inboxes[self.shards.of(bucket)];
        if let Some(number) = inbox.push(Input::Start(operation, Span::current())) {
            self.env.spawn("coordinator", driver::run(self.shared.clone(), inbox.clone(), number));
        }
    }
}
