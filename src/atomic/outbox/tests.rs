//! Drives an outbox with the test in the role of the network and the sequencer.

use dynamomini_wire::blob::Blob;
use tokio::sync::oneshot::Receiver;

use super::*;

const ROUND_TRIP: Duration = Duration::from_millis(48);
const TIMEOUT: Duration = Duration::from_secs(5);

struct Fixture {
    outbox: Outbox,
    now: Instant,
    round_trip: Option<Duration>,
    sessions: u64,
}

impl Fixture {
    fn new(round_trip: Option<Duration>) -> Self {
        Self { outbox: Outbox::new(Namespace::default()), now: Instant::now(), round_trip, sessions: 0 }
    }

    /// Submits a command, which only reads if it starts with a question mark.
    fn submit(&mut self, client: u64, command: &str) -> Receiver<Outcome> {
        let encoded = Blob::copy(command.as_bytes());
        let transaction = Transaction::Commands { encoded, may_write: !command.starts_with('?') };
        let (queued, outcome) = Queued::new(client, transaction, self.now + TIMEOUT, Duration::ZERO);
        self.outbox.extend([queued].into_iter());
        outcome
    }

    /// Returns the bundle that leaves next, if any does after the usual interval.
    fn next(&mut self) -> Option<Bundle> {
        self.now += ROUND_TRIP / BUNDLES_PER_ROUND_TRIP;
        self.sessions += 1;
        let id = self.sessions;
        match self.outbox.poll(self.now, self.round_trip, || Session::new(id)) {
            Action::Send(departure) => Some(departure.bundle),
            _ => None,
        }
    }

    fn send(&mut self, client: u64, command: &str) -> (Bundle, Receiver<Outcome>) {
        let outcome = self.submit(client, command);
        (self.next().unwrap(), outcome)
    }

    /// Replies that the first `count` transactions of a bundle have run.
    fn reply(&mut self, bundle: &Bundle, count: usize) {
        self.outbox.on_reply(bundle.clone(), Ok(BundleReply::Done(vec![Ok(Output::Done); count])), self.now);
    }

    fn fail(&mut self, bundle: &Bundle) {
        let bundle = Bundle { is_repeated: true, ..bundle.clone() };
        self.outbox.on_reply(bundle, Err(ServeError::Uncertain("no reply".into())), self.now);
    }
}

fn commands(bundle: &Bundle) -> Vec<&str> {
    bundle
        .transactions
        .iter()
        .map(|(transaction, _)| str::from_utf8(transaction.commands().unwrap()).unwrap())
        .collect()
}

fn predecessors(bundle: &Bundle) -> Vec<u64> {
    bundle.chain.after.iter().map(|earlier| earlier.session).collect()
}

#[test]
fn short_link_has_one_bundle_in_flight_until_it_is_slow() {
    let mut fixture = Fixture::new(None);
    let (first, _) = fixture.send(1, "a");
    drop((fixture.submit(1, "b"), fixture.submit(2, "c")));
    assert_eq!(fixture.next(), None);

    fixture.now += limits::ATOMIC_HOLDUP_MAX;
    let passing = fixture.next().unwrap();
    assert_eq!(commands(&passing), ["c"]);
    fixture.reply(&passing, 1);
    assert_eq!(fixture.next(), None);
    fixture.reply(&first, 1);
    assert_eq!(commands(&fixture.next().unwrap()), ["b"]);
}

#[test]
fn outcomes_of_a_chain_are_handed_out_in_order() {
    let mut fixture = Fixture::new(Some(ROUND_TRIP));
    let (first, mut first_outcome) = fixture.send(1, "a");
    let (other, _) = fixture.send(2, "b");
    let (second, mut second_outcome) = fixture.send(1, "c");
    assert_eq!((predecessors(&other), predecessors(&second)), (vec![], vec![first.session]));

    fixture.reply(&second, 1);
    assert!(second_outcome.try_recv().is_err());
    fixture.reply(&first, 1);
    assert!(first_outcome.try_recv().is_ok() && second_outcome.try_recv().is_ok());
}

#[test]
fn bundles_in_flight_are_limited() {
    let mut fixture = Fixture::new(Some(ROUND_TRIP));
    for _ in 0..=PIPELINED_BUNDLES_MAX {
        fixture.send(1, "a");
    }
    drop(fixture.submit(2, "b"));
    assert_eq!(fixture.next(), None);
}

#[test]
fn incomplete_bundle_returns_the_transactions_of_its_successors() {
    let mut fixture = Fixture::new(Some(ROUND_TRIP));
    drop(fixture.submit(1, "a"));
    let (first, _) = fixture.send(1, "b");
    let (other, _) = fixture.send(2, "x");
    drop(fixture.submit(1, "c"));
    let (mut second, _) = fixture.send(2, "y");
    fixture.send(2, "z");

    fixture.reply(&first, 1);
    let again = fixture.next().unwrap();
    assert_eq!((commands(&again), predecessors(&again)), (vec!["b", "c", "y", "z"], vec![other.session]));

    // The bundle that was given up must remain unable to run.
    fixture.outbox.on_failed_attempt(&mut second);
    assert!(predecessors(&second).contains(&first.session));
}

#[test]
fn reads_are_repeated_after_their_predecessor() {
    let mut fixture = Fixture::new(Some(ROUND_TRIP));
    let (mut first, _) = fixture.send(1, "?a");
    let (second, mut outcome) = fixture.send(1, "?b");
    let (third, _) = fixture.send(1, "?c");
    fixture.reply(&second, 1);
    fixture.reply(&third, 1);
    fixture.outbox.on_failed_attempt(&mut first);
    assert!(first.chain.is_followable);
    fixture.reply(&Bundle { is_repeated: true, ..first }, 1);
    assert!(outcome.try_recv().is_err());

    // They are repeated together, and get no further successor.
    drop(fixture.submit(1, "?d"));
    let again = [fixture.next().unwrap(), fixture.next().unwrap()];
    assert!(again.iter().all(|bundle| bundle.is_repeated));
    assert_eq!(again.each_ref().map(predecessors), [vec![], vec![second.session]]);
    assert_eq!(fixture.next(), None);
    fixture.reply(&again[0], 1);
    assert!(outcome.try_recv().is_ok());
}

#[test]
fn client_continues_in_the_session_of_its_uncertain_write() {
    let mut fixture = Fixture::new(Some(ROUND_TRIP));
    let (failed, _) = fixture.send(1, "a");
    let (other, _) = fixture.send(2, "b");
    fixture.fail(&failed);
    fixture.reply(&other, 1);
    let (next, _) = fixture.send(1, "c");
    assert_eq!((next.session, next.sequence), (failed.session, 2));
}

#[test]
fn client_waits_for_the_deadline_of_uncertain_writes_in_other_sessions() {
    let mut fixture = Fixture::new(Some(ROUND_TRIP));
    let (first, _) = fixture.send(1, "a");
    let (second, _) = fixture.send(1, "b");
    fixture.fail(&first);
    fixture.fail(&second);
    fixture.now += TIMEOUT / 2;
    drop(fixture.submit(1, "c"));
    assert_eq!(fixture.next(), None);
    fixture.now += TIMEOUT / 2;
    assert_eq!(commands(&fixture.next().unwrap()), ["c"]);
}
