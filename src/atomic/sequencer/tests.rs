//! Runs sequencers on a single [`node`], with the test in the role of the senders and of the election.

mod node;

use std::collections::BTreeSet;
use std::future::ready;

use dynamomini_model::internal_key::InternalKey;
use dynamomini_model::types::{Namespace, NodeId};
use dynamomini_storage::{Disk, DiskFaults};
use dynamomini_wire::atomic::Bundle;
use dynamomini_wire::election::Term;

use super::*;
use crate::tests::{Counters, bundle, counts, repeated, waiter};

/// The time for which a sender waits for a reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// A time in which the sequencer does all that it can, and in which no timeout expires.
const SETTLE_TIME: Duration = Duration::from_millis(300);
const OTHER_NODE: NodeId = NodeId(2);

/// The only owner of a namespace.
struct Owner {
    coordinator: Arc<Coordinator>,
    elector: Arc<Elector>,
    disk: Disk,
}

impl Owner {
    /// Starts an owner that has been elected.
    async fn start() -> Self {
        Self::with_disk(Disk::new([0; 32])).await
    }

    async fn with_disk(disk: Disk) -> Self {
        let coordinator = node::start(&disk).await;
        coordinator.interpreter.get_or_init(|| Arc::new(Counters::default()));
        let place = Place::new(&coordinator, &coordinator.view(), &Namespace::default()).unwrap();
        let elector = Arc::new(Elector::new(coordinator.clone(), Arc::new(place)));
        let owner = Self { coordinator, elector, disk };
        owner.elect(owner.coordinator.id);
        owner
    }

    fn elect(&self, sequencer: NodeId) {
        let number = self.elector.term().map_or(1, |term| term.number + 1);
        self.elector.observe(Some(Term { number, sequencer }));
    }

    /// Starts a sequencer with an empty cache. Several sequencers share only the store, as those of different owners do.
    fn sequencer(&self) -> Inbox {
        let (inbox, requests) = mpsc::channel(16);
        let (orphans, _) = mpsc::channel(1);
        let sequencer = Sequencer::new(self.coordinator.clone(), self.elector.clone(), orphans);
        self.coordinator.env.spawn("sequencer", sequencer.run(requests));
        Inbox(inbox)
    }

    fn hang_writes(&self) {
        self.disk.set_faults(DiskFaults { hung: true, ..DiskFaults::default() });
    }

    fn end_faults(&self) {
        self.disk.set_faults(DiskFaults::default());
    }

    fn batches(&self) -> u64 {
        self.coordinator.meters.atomic_batches.get()
    }

    fn conflicts(&self) -> u64 {
        self.coordinator.meters.atomic_conflicts.get()
    }

    async fn stored_value(&self, key: &[u8]) -> Option<Bytes> {
        self.coordinator.local_value(&self.elector.place.keyspace, key).await.unwrap()
    }

    /// Returns a counter's value in its record.
    async fn count_in_record(&self, key: &str) -> Option<u8> {
        Some(self.stored_value(key.as_bytes()).await?[0])
    }

    /// Returns a counter's value among the changes in the stored register.
    async fn count_in_register(&self, key: &str) -> Option<u8> {
        let register = Register::decode(&self.stored_value(&InternalKey::Register.key(&[])).await?).unwrap();
        Some(register.unapplied.get(key.as_bytes())?.value.as_ref()?[0])
    }
}

/// The queue of a running sequencer.
struct Inbox(mpsc::Sender<Request>);

impl Inbox {
    fn push(&self, bundle: Bundle) -> oneshot::Receiver<Response> {
        let (sender, response) = oneshot::channel();
        let request = Request::new(bundle, Instant::now() + REPLY_TIMEOUT, sender);
        assert!(self.0.try_send(request).is_ok(), "the sequencer has stopped");
        response
    }

    async fn send(&self, bundle: Bundle) -> Result<BundleReply, ServeError> {
        reply(self.push(bundle)).await
    }
}

async fn reply(response: oneshot::Receiver<Response>) -> Result<BundleReply, ServeError> {
    match timeout(2 * REPLY_TIMEOUT, response).await.expect("no reply").expect("the bundle was dropped") {
        Response::Reply(reply) => reply,
        Response::LacksMemory(..) => panic!("the bundle was returned for lack of memory"),
    }
}

#[tokio::test(start_paused = true)]
async fn bundles_that_arrive_during_a_batch_share_the_next_one() {
    let owner = Owner::start().await;
    let sequencer = owner.sequencer();
    owner.hang_writes();
    let first = sequencer.push(bundle(1, &["+k"]));
    sleep(SETTLE_TIME).await;
    let second = sequencer.push(bundle(2, &["+k", "+k"]));
    let third = sequencer.push(bundle(3, &["?k"]));

    owner.end_faults();
    assert_eq!(reply(first).await, counts(&[1]));
    assert_eq!(reply(second).await, counts(&[2, 3]));
    assert_eq!(reply(third).await, counts(&[3]));
    assert_eq!(owner.batches(), 2);
}

// The read in the same batch must wait too, because it has seen the change.
#[tokio::test(start_paused = true)]
async fn replies_wait_for_the_register_write() {
    let owner = Owner::start().await;
    let sequencer = owner.sequencer();
    assert_eq!(sequencer.send(bundle(1, &["+k"])).await, counts(&[1]));
    sleep(SETTLE_TIME).await;

    owner.hang_writes();
    let write = sequencer.push(bundle(2, &["+k"]));
    let read = sequencer.push(bundle(3, &["?k"]));
    sleep(SETTLE_TIME).await;
    assert!(write.is_empty() && read.is_empty());

    owner.end_faults();
    assert_eq!(reply(write).await, counts(&[2]));
    assert_eq!(owner.count_in_register("k").await, Some(2));
    assert_eq!(reply(read).await, counts(&[2]));
}

#[tokio::test(start_paused = true)]
async fn change_leaves_the_register_once_it_is_a_record() {
    let owner = Owner::start().await;
    let sequencer = owner.sequencer();
    assert_eq!(sequencer.send(bundle(1, &["+k"])).await, counts(&[1]));
    assert_eq!(sequencer.send(bundle(2, &["+other"])).await, counts(&[1]));
    assert_eq!(owner.count_in_record("k").await, None);
    assert_eq!(owner.count_in_register("k").await, Some(1));

    sleep(SETTLE_TIME).await;
    assert_eq!(sequencer.send(bundle(3, &["+other"])).await, counts(&[2]));
    assert_eq!(owner.count_in_record("k").await, Some(1));
    assert_eq!(owner.count_in_register("k").await, None);
}

#[tokio::test(start_paused = true)]
async fn repeated_bundle_does_not_run_twice() {
    let owner = Owner::start().await;
    let sequencer = owner.sequencer();
    let increment = || bundle(1, &["+k"]);
    assert_eq!(sequencer.send(increment()).await, counts(&[1]));
    assert_eq!(sequencer.send(repeated(increment())).await, counts(&[1]));
    // A successor finds the outcome in the register.
    assert_eq!(owner.sequencer().send(repeated(increment())).await, counts(&[1]));

    // A later successor has to load the session's record.
    sleep(SETTLE_TIME).await;
    assert_eq!(sequencer.send(bundle(2, &["+k"])).await, counts(&[2]));
    assert_eq!(owner.sequencer().send(repeated(increment())).await, counts(&[1]));
    assert_eq!(sequencer.send(bundle(3, &["?k"])).await, counts(&[2]));
}

// The rival's change has left the register, so the loser must drop its cache to see that change.
#[tokio::test(start_paused = true)]
async fn lost_register_write_undoes_the_batch_and_reloads() {
    let owner = Owner::start().await;
    let loser = owner.sequencer();
    let rival = owner.sequencer();
    assert_eq!(loser.send(bundle(1, &["+k"])).await, counts(&[1]));
    assert_eq!(rival.send(bundle(2, &["+k"])).await, counts(&[2]));
    sleep(SETTLE_TIME).await;
    assert_eq!(rival.send(bundle(3, &["+other"])).await, counts(&[1]));
    assert_eq!(owner.count_in_register("k").await, None);

    assert_eq!(loser.send(bundle(4, &["+k", "+new"])).await, counts(&[3, 1]));
    assert_eq!(owner.conflicts(), 1);
    assert_eq!(owner.sequencer().send(bundle(5, &["?k", "?new", "?other"])).await, counts(&[3, 1, 1]));
}

#[tokio::test(start_paused = true)]
async fn read_is_not_served_from_an_outdated_cache() {
    let owner = Owner::start().await;
    let sequencer = owner.sequencer();
    assert_eq!(sequencer.send(bundle(1, &["+k"])).await, counts(&[1]));
    assert_eq!(owner.sequencer().send(bundle(2, &["+k"])).await, counts(&[2]));
    assert_eq!(sequencer.send(bundle(3, &["?k"])).await, counts(&[2]));
    assert_eq!(owner.conflicts(), 1);
}

// Depending on the seed, the connection to the store is lost before or after the store has applied the write.
#[tokio::test(start_paused = true)]
async fn failed_register_write_is_uncertain_and_can_be_repeated() {
    let mut stored_counts = BTreeSet::new();
    for seed in 0..16 {
        let owner = Owner::with_disk(Disk::new([seed; 32])).await;
        let sequencer = owner.sequencer();
        assert_eq!(sequencer.send(bundle(1, &["+k"])).await, counts(&[1]));
        sleep(SETTLE_TIME).await;

        owner.disk.set_faults(DiskFaults { failing_writes: 1.0, ..DiskFaults::default() });
        let error = sequencer.send(bundle(2, &["+k"])).await.unwrap_err();
        assert!(error.may_have_applied(), "seed {seed}: {error}");
        owner.end_faults();
        sleep(SETTLE_TIME).await;
        let stored = owner.count_in_register("k").await.unwrap();
        stored_counts.insert(stored);

        assert_eq!(sequencer.send(bundle(3, &["?k"])).await, counts(&[stored]), "seed {seed}");
        assert_eq!(sequencer.send(repeated(bundle(2, &["+k"]))).await, counts(&[2]), "seed {seed}");
        assert_eq!(owner.sequencer().send(bundle(4, &["?k"])).await, counts(&[2]), "seed {seed}");
        assert_eq!(owner.conflicts(), 0, "seed {seed}");
    }
    assert_eq!(stored_counts, [1, 2].into());
}

#[tokio::test(start_paused = true)]
async fn unreadable_store_fails_a_batch_without_applying_it() {
    let owner = Owner::start().await;
    let sequencer = owner.sequencer();
    assert_eq!(sequencer.send(bundle(1, &["+k"])).await, counts(&[1]));

    // The first transaction runs from the cache, and the second one has to load its key.
    owner.disk.set_faults(DiskFaults { failing_reads: 1.0, ..DiskFaults::default() });
    let error = sequencer.send(bundle(2, &["+k", "+uncached"])).await.unwrap_err();
    assert!(!error.may_have_applied(), "{error}");

    owner.end_faults();
    assert_eq!(sequencer.send(bundle(3, &["+k", "?uncached"])).await, counts(&[2, 0]));
}

#[tokio::test(start_paused = true)]
async fn change_stays_in_the_register_if_its_record_cannot_be_stored() {
    let owner = Owner::start().await;
    let sequencer = owner.sequencer();
    assert_eq!(sequencer.send(bundle(1, &["+k"])).await, counts(&[1]));
    owner.disk.set_faults(DiskFaults { full: true, ..DiskFaults::default() });
    sleep(SETTLE_TIME).await;
    assert_eq!(owner.count_in_record("k").await, None);

    owner.end_faults();
    assert_eq!(sequencer.send(bundle(2, &["+other"])).await, counts(&[1]));
    assert_eq!(owner.count_in_register("k").await, Some(1));
    sleep(SETTLE_TIME).await;
    assert_eq!(owner.count_in_record("k").await, Some(1));
}

#[tokio::test(start_paused = true)]
async fn full_store_rejects_writes_and_serves_reads() {
    let owner = Owner::start().await;
    let sequencer = owner.sequencer();
    assert_eq!(sequencer.send(bundle(1, &["+k"])).await, counts(&[1]));
    owner.disk.set_faults(DiskFaults { full: true, ..DiskFaults::default() });
    assert_eq!(sequencer.send(bundle(2, &["+new"])).await, Ok(BundleReply::Done(vec![Err(Space::error())])));
    assert_eq!(sequencer.send(bundle(3, &["?k", "?new"])).await, counts(&[1, 0]));
}

#[tokio::test(start_paused = true)]
async fn replaced_sequencer_finishes_its_batch_and_starts_no_other() {
    let owner = Owner::start().await;
    let sequencer = owner.sequencer();
    owner.hang_writes();
    let running = sequencer.push(bundle(1, &["+k"]));
    sleep(SETTLE_TIME).await;
    let queued = sequencer.push(bundle(2, &["+k"]));
    owner.elect(OTHER_NODE);
    owner.end_faults();
    assert_eq!(reply(running).await, counts(&[1]));
    assert_eq!(reply(queued).await, Err(replaced()));
    sleep(SETTLE_TIME).await;
    assert_eq!(owner.batches(), 1);
    assert_eq!(owner.count_in_record("k").await, Some(1));

    owner.elect(owner.coordinator.id);
    assert_eq!(sequencer.send(bundle(3, &["+k"])).await, counts(&[2]));
}

#[tokio::test(start_paused = true)]
async fn replaced_sequencer_releases_its_waiters() {
    let owner = Owner::start().await;
    let sequencer = owner.sequencer();
    let blocked = sequencer.push(waiter(1, owner.coordinator.id, 0));
    sleep(SETTLE_TIME).await;
    assert!(blocked.is_empty());

    owner.elect(OTHER_NODE);
    assert_eq!(sequencer.send(bundle(2, &["+k"])).await, Err(replaced()));
    assert_eq!(reply(blocked).await, Err(replaced()));
}

#[tokio::test(start_paused = true)]
async fn idle_sequencer_stops() {
    let owner = Owner::start().await;
    let sequencer = owner.sequencer();
    sleep(IDLE_TIMEOUT - SETTLE_TIME).await;
    assert_eq!(sequencer.send(bundle(1, &["+k"])).await, counts(&[1]));
    sleep(IDLE_TIMEOUT - SETTLE_TIME).await;
    assert!(!sequencer.0.is_closed());
    sleep(2 * SETTLE_TIME).await;
    assert!(sequencer.0.is_closed());
}

#[tokio::test]
async fn only_a_write_that_a_layout_has_interrupted_is_resumed() {
    let rejected = ServeError::OldLayout(2);
    let interrupted = ServeError::Uncertain(rejected.reason());
    let timed_out = ServeError::Uncertain("timed out".into());
    let success = || ready(Ok(KeyContext::default()));
    assert_eq!(resume_write(interrupted.clone(), true, success()).await, Ok(KeyContext::default()));
    for (error, has_new_layout) in [(interrupted, false), (rejected, true), (timed_out, true)] {
        assert_eq!(resume_write(error.clone(), has_new_layout, success()).await, Err(error));
    }
}

#[tokio::test]
async fn resumed_write_stays_uncertain_after_a_conflict() {
    let interrupted = ServeError::Uncertain(ServeError::OldLayout(2).reason());
    let conflict = ready(Err(ServeError::Condition("the key has changed".to_owned())));
    assert_eq!(resume_write(interrupted.clone(), true, conflict).await, Err(interrupted));
}
