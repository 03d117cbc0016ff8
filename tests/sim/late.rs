//! A copy of a write that is taken up late, when the key was written many times since, or deleted: whatever held it,
//! nothing returns that was replaced or had expired, and nothing goes that came later.

use std::time::Duration;

use dynamomini::client::{CausalContext, Client, PutOptions, SetOptions, Written};
use dynamomini::storage::Durability;
use dynamomini::types::{Condition, Copies, Namespace};
use futures_util::future::{join, join_all};
use rand::RngExt;
use tokio::time::Instant;

use crate::cluster::{Cluster, Setup, address};
use crate::network::Conditions;
use crate::replicas::converged;
use crate::world::{Simulation, for_each_seed, seeds, simulate};

const TTL: Duration = Duration::from_secs(2);
/// How much later a value may end: nobody knows how long the fastest request on a connection took. Less than a client
/// waits before it sends a second copy.
const SLACK: Duration = Duration::from_millis(10);

/// How much happens.
#[derive(Debug, Clone, Copy)]
struct Size {
    /// Keys of each kind, so that some have the node as their first owner that lets them down.
    keys: usize,
    /// How often each is written later.
    later_writes: usize,
    /// Writes before, so that everybody is connected to everybody.
    warm: usize,
    /// Looks as soon as the node goes on, beside that in the end.
    looks: usize,
    /// How long the copies are held at least.
    held: Duration,
}

/// Until what was to expire has.
const BRIEFLY: Duration = TTL.saturating_add(Duration::from_millis(300));

/// More writes than a version can name.
const USUAL: Size = Size { keys: 12, later_writes: 20, warm: 50, looks: 10, held: BRIEFLY };

/// What holds the copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Holder {
    /// The queue of a process that stands still.
    Queue,
    /// A coordinator that nobody but the client hears.
    Coordinator,
    /// A stand-in, as a hint for an owner.
    Hint,
    /// A node that had the write passed on to it by another.
    Forwarded,
}

/// How the first write is made, and what comes then.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Story {
    Replaced,
    Deleted,
    Expired,
    /// The first write is to replace all there is.
    Overwritten,
    /// The first write is made only if the key is absent.
    Reserved,
}

const STORIES: [Story; 5] = [Story::Replaced, Story::Deleted, Story::Expired, Story::Overwritten, Story::Reserved];

/// Writes one key as the story goes; returns whether all of it was acknowledged.
async fn tell(story: Story, key: String, size: Size, first: &Client, later: &Client) -> bool {
    let put = async |client: &Client, value: String, context: &CausalContext| -> Option<Written> {
        client.put(key.clone(), value, PutOptions::after(context)).await.ok()
    };
    let options = match story {
        Story::Expired => PutOptions { ttl: Some(TTL), ..PutOptions::default() },
        Story::Reserved => PutOptions { condition: Some(Condition::IfAbsent), ..PutOptions::default() },
        _ => PutOptions::default(),
    };
    let asked = Instant::now();
    let written = match story {
        Story::Overwritten => first.set(key.clone(), "first").await,
        _ => first.put(key.clone(), "first", options).await,
    };
    let Ok(mut written) = written else { return false };
    if story == Story::Expired {
        tokio::time::sleep_until(asked + TTL + SLACK).await;
        let left = values(later, &key).await.unwrap_or_default();
        assert!(left.is_empty(), "{key} outlives its time");
        return true;
    }
    for turn in 0..size.later_writes {
        let Some(next) = put(later, format!("later {turn}"), &written.context).await else { return false };
        written = next;
    }
    story != Story::Deleted || later.delete(key.clone(), PutOptions::after(&written.context)).await.is_ok()
}

/// What a key must show in the end.
fn expected(story: Story, later_writes: usize) -> Vec<String> {
    match story {
        Story::Deleted | Story::Expired => Vec::new(),
        Story::Replaced | Story::Overwritten | Story::Reserved => vec![format!("later {}", later_writes - 1)],
    }
}

async fn values(client: &Client, key: &str) -> Option<Vec<String>> {
    let found = client.get(key.to_owned()).await.ok()?;
    Some(found.siblings.iter().map(|sibling| String::from_utf8_lossy(&sibling.value).into_owned()).collect())
}

/// Node 2 holds copies of writes, and gives them up when they are long replaced. Returns for how many keys all was
/// acknowledged.
async fn play(cluster: &Cluster, holder: Holder, size: Size) -> usize {
    let first = match holder {
        Holder::Forwarded => cluster.pinned(1, 4).await,
        Holder::Queue | Holder::Coordinator | Holder::Hint => cluster.client(1).await,
    };
    let later = cluster.client(2).await;
    // Everybody is connected to everybody.
    for client in [&first, &later] {
        join_all((0..size.warm).map(|number| client.put(format!("warm {number}"), "w", PutOptions::default()))).await;
    }
    let host = address(2).ip();
    let hold = |holds: bool| match holder {
        Holder::Queue | Holder::Forwarded => cluster.network.set_paused(host, holds),
        Holder::Coordinator => cluster.isolate(2, holds),
        // The way to the third owner is cut, so that somebody stands in for it.
        Holder::Hint => cluster.partition(&[1, 2, 4], &[3], holds),
    };
    hold(true);
    let began = Instant::now();
    let of = |story: Story| (0..size.keys).map(move |number| (story, format!("{story:?} {number}")));
    let keys: Vec<(Story, String)> = STORIES.into_iter().flat_map(of).collect();
    let told = keys.iter().map(|(story, key)| tell(*story, key.clone(), size, &first, &later));
    let told = join_all(told).await;
    let told: Vec<&(Story, String)> = keys.iter().zip(told).filter(|(_, sure)| *sure).map(|(key, _)| key).collect();
    tokio::time::sleep(size.held.saturating_sub(began.elapsed())).await;
    hold(false);
    let check = async |when: &str| {
        for (story, key) in &told {
            if let Some(values) = values(&later, key).await {
                assert_eq!(values, expected(*story, size.later_writes), "{holder:?}, {key} {when}");
            }
        }
    };
    for _ in 0..size.looks {
        check("after the node went on").await;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    converged(cluster).await;
    check("in the end").await;
    told.len()
}

fn try_holder(holder: Holder) {
    let long = Size { keys: 4, later_writes: 100, held: Duration::from_secs(30), ..USUAL };
    for (seed, size) in seeds(1, 2).zip([USUAL, long].into_iter().cycle()) {
        simulate(seed, 0.1, move |simulation| async move {
            let setup = Setup { nodes: 4, ..Setup::default() };
            let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
            let told = play(&cluster, holder, size).await;
            assert!(told > STORIES.len() * size.keys / 2, "{holder:?}: only {told} stories were told");
        });
    }
}

#[test]
fn a_put_in_the_queue_of_a_process_that_stood_still_changes_nothing() {
    try_holder(Holder::Queue);
}

#[test]
fn a_put_that_its_coordinator_could_tell_nobody_changes_nothing() {
    try_holder(Holder::Coordinator);
}

#[test]
fn a_put_that_was_kept_for_an_owner_changes_nothing() {
    try_holder(Holder::Hint);
}

#[test]
fn a_put_that_was_passed_on_changes_nothing() {
    try_holder(Holder::Forwarded);
}

/// The first copy is answered late, and the second is stored by a node that reaches no other, and then is away for
/// long. Somebody who knows nothing of that replaces the value, and the others forget all that they have in memory.
#[test]
fn a_second_copy_on_the_disk_of_a_node_that_was_away_changes_nothing_and_its_name_goes_after_it() {
    const NAMES: &str = "dynamomini_repeated_write_names";
    // Longer than it takes to drop names where all are there.
    const LONG: Duration = Duration::from_secs(25 * 60);

    simulate(1, 0.0, |simulation| async move {
        let setup = Setup { nodes: 3, durability: Some(Durability::EveryBatch), ..Setup::default() };
        let mut cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
        let first = cluster.client(1).await;
        join_all((0..USUAL.warm).map(|number| first.set(format!("warm {number}"), "w"))).await;

        cluster.isolate(2, true);
        cluster.network.set_both(address(101).ip(), address(3).ip(), |link| link.blocked = true);
        cluster.network.set(address(1).ip(), address(101).ip(), |link| link.latency = Duration::from_secs(1));
        let keys: Vec<String> = (0..USUAL.keys).map(|number| format!("key {number}")).collect();
        for written in join_all(keys.iter().map(|key| first.set(key.clone(), "first"))).await {
            written.unwrap();
        }
        tokio::time::sleep(Duration::from_secs(5)).await;
        first.close().await;
        cluster.crash(2);
        cluster.isolate(2, false);

        let later = cluster.pinned(2, 1).await;
        for key in &keys {
            for turn in 0..USUAL.later_writes {
                later.set(key.clone(), format!("later {turn}")).await.unwrap();
            }
            later.delete(key.clone(), PutOptions::default()).await.unwrap();
        }
        for number in [1, 3] {
            cluster.stop(number).await;
            cluster.restart_node(number).await;
        }
        tokio::time::sleep(LONG).await;
        // Names that are not needed go with the next write.
        later.set("other", "value").await.unwrap();

        cluster.restart_node(2).await;
        converged(&cluster).await;
        for key in &keys {
            assert_eq!(values(&later, key).await.unwrap(), [""; 0], "{key} is back");
        }

        assert!(cluster.metric(1, NAMES).await > 0.0);
        let back = Instant::now();
        while cluster.metric(1, NAMES).await > 0.0 {
            assert!(back.elapsed() < 2 * LONG, "names stay though no copy is left");
            tokio::time::sleep(Duration::from_secs(60)).await;
            later.set("other", "value").await.unwrap();
        }
    });
}

/// The client's attempts go to the three owners, of which only the first hears it, answers late, and then hears it no
/// more.
#[test]
fn a_notice_that_does_not_reach_the_node_that_answered_is_given_to_another() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = Cluster::start(simulation, Conditions::default(), 4).await;
        let client = cluster.client(1).await;
        join_all((0..USUAL.warm).map(|number| client.set(format!("warm {number}"), "w"))).await;
        let names = async || cluster.metric(1, "dynamomini_repeated_write_names").await;
        let before = names().await;

        let view = client.view();
        let ring = view.ring(Copies::settled(3)).unwrap();
        let is_fit = |key: &String| {
            let owners = ring.preference_list(view.place(&Namespace::default(), key.as_bytes()).1);
            let owners: Vec<String> = owners.iter().map(|owner| view.name_of(*owner).to_string()).collect();
            owners == ["n1", "n2", "n3"]
        };
        let key = (0..).map(|number| format!("key {number}")).find(is_fit).unwrap();

        let own = address(101).ip();
        let deafen = |node| cluster.network.set(own, address(node).ip(), |link| link.blocked = true);
        deafen(2);
        deafen(3);
        cluster.network.set(address(1).ip(), own, |link| link.latency = Duration::from_secs(1));
        let write = client.set_with(key, "value", SetOptions::default().timeout(Duration::from_secs(15)));
        let change = async {
            tokio::time::sleep(Duration::from_millis(500)).await;
            assert_eq!(names().await, before, "another copy came through");
            deafen(1);
        };
        join(write, change).await.0.unwrap();
        assert!(names().await > before);
    });
}

/// Whoever is told "done" relies on it that no copy comes back, and nothing would see to that.
#[test]
fn a_write_whose_notice_reaches_nobody_is_not_acknowledged() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = Cluster::start(simulation, Conditions::default(), 3).await;
        let client = cluster.client(1).await;
        join_all((0..USUAL.warm).map(|number| client.set(format!("warm {number}"), "w"))).await;

        let own = address(101).ip();
        let deafen = |node| cluster.network.set(own, address(node).ip(), |link| link.blocked = true);
        (1..=3).for_each(|node| cluster.network.set(address(node).ip(), own, |link| link.latency = TTL));
        let write = client.set_with("key", "value", SetOptions::default().timeout(2 * TTL));
        let change = async {
            // The first copy is there by then, and no other is sent yet.
            tokio::time::sleep(Duration::from_millis(5)).await;
            (1..=3).for_each(deafen);
        };

        let error = join(write, change).await.0.unwrap_err();
        assert!(error.may_have_applied() && error.to_string().contains("was sent twice"), "{error}");
        assert_eq!(values(&cluster.client(2).await, "key").await.unwrap(), ["value"]);
    });
}

/// A second copy would take longer than the first, and hold that one up.
#[test]
fn a_new_client_beside_one_of_far_nodes_sends_nothing_twice() {
    simulate(1, 0.0, |simulation| async move {
        let far = Conditions { latency: Duration::from_millis(100), ..Conditions::default() };
        let cluster = Cluster::start(simulation, far, 3).await;
        let near = Duration::from_micros(100);
        cluster.network.set_both(address(101).ip(), address(1).ip(), |link| link.latency = near);
        // The nodes are no news to each other any more.
        cluster.pinned(2, 1).await.set("warm", "w").await.unwrap();
        let client = cluster.client(1).await;

        for number in 0..20 {
            client.put(format!("key {number}"), "value", PutOptions::default()).await.unwrap();
            assert!(client.get(format!("key {number}")).await.unwrap().exists());
        }
        let metrics = client.metrics();
        assert_eq!((metrics.hedges, metrics.failovers), (0, 0));
    });
}

/// There is one copy, and no repetition that could say how much of its life has passed.
#[test]
fn a_life_begins_when_the_write_is_asked_for() {
    simulate(3, 0.0, |simulation| async move {
        let cluster = Cluster::start(simulation, Conditions::default(), 3).await;
        let alone = cluster.pinned(1, 2).await;
        let other = cluster.client(2).await;
        alone.put("warm", "w", PutOptions::default()).await.unwrap();

        let host = address(2).ip();
        cluster.network.set_paused(host, true);
        let asked = Instant::now();
        let options = PutOptions { ttl: Some(TTL), timeout: Some(Duration::from_secs(10)), ..PutOptions::default() };
        let go_on = async {
            tokio::time::sleep(TTL * 3 / 4).await;
            cluster.network.set_paused(host, false);
        };
        let (written, ()) = join(alone.put("key", "value", options), go_on).await;
        written.unwrap();
        assert_eq!(values(&other, "key").await.unwrap(), ["value"]);
        tokio::time::sleep_until(asked + TTL + Duration::from_millis(100)).await;
        assert_eq!(values(&other, "key").await.unwrap(), [""; 0], "it outlives its time");
    });
}

#[test]
fn the_wait_for_a_connection_is_part_of_a_life() {
    simulate(3, 0.0, |simulation| async move {
        let cluster = Cluster::start(simulation, Conditions::default(), 3).await;
        let reader = cluster.client(2).await;
        let cut = |blocked| cluster.network.set_both(address(101).ip(), address(2).ip(), |link| link.blocked = blocked);
        cut(true);
        let writer = cluster.pinned(1, 2).await;

        let asked = Instant::now();
        let heal = async {
            tokio::time::sleep(TTL / 8).await;
            cut(false);
        };
        join(writer.set_with("key", "value", SetOptions::default().ttl(TTL)), heal).await.0.unwrap();
        assert_eq!(values(&reader, "key").await.unwrap(), ["value"]);
        tokio::time::sleep_until(asked + TTL + SLACK).await;
        assert_eq!(values(&reader, "key").await.unwrap(), [""; 0], "it outlives its time");
    });
}

#[test]
fn the_first_request_of_a_connection_that_is_lost_for_a_while_does_not_live_longer() {
    lose_the_first_request(false);
}

/// Nothing that the node has had of this client came in time, so it has nothing to measure by.
#[test]
fn the_first_request_does_not_live_longer_if_the_first_packet_of_the_handshake_was_lost_too() {
    lose_the_first_request(true);
}

fn lose_the_first_request(and_the_first_packet: bool) {
    simulate(3, 0.0, move |simulation| async move {
        let cluster = Cluster::start(simulation, Conditions::default(), 3).await;
        let reader = cluster.client(2).await;
        // It learns of the cluster elsewhere, and connects to its node with the write.
        let writer = cluster.pinned(1, 2).await;
        let lose = |blocked| cluster.network.set(address(101).ip(), address(2).ip(), |link| link.blocked = blocked);

        let asked = Instant::now();
        lose(and_the_first_packet);
        let loss = async {
            let step = || tokio::time::sleep(Duration::from_millis(1));
            step().await;
            lose(false);
            // Until a first packet of the handshake is on its way.
            while cluster.network.loss_rate(address(101).ip(), address(2).ip()) == 1.0 {
                step().await;
            }

            lose(true);
            tokio::time::sleep(TTL / 8).await;
            lose(false);
        };
        join(writer.set_with("key", "value", SetOptions::default().ttl(TTL)), loss).await.0.unwrap();
        assert!(asked.elapsed() > TTL / 8, "nothing was lost");
        tokio::time::sleep_until(asked + TTL + SLACK).await;
        assert_eq!(values(&reader, "key").await.unwrap(), [""; 0], "it outlives its time");
    });
}

#[test]
fn writes_that_come_together_on_a_connection_with_a_slow_handshake_have_it_timed_once() {
    simulate(3, 0.0, |simulation| async move {
        let cluster = Cluster::start(simulation, Conditions::default(), 3).await;
        let writer = cluster.pinned(1, 2).await;
        let lose = |blocked| cluster.network.set(address(101).ip(), address(2).ip(), |link| link.blocked = blocked);

        lose(true);
        let write = |number| writer.set_with(format!("key {number}"), "value", SetOptions::default().ttl(TTL));
        let heal = async {
            tokio::time::sleep(TTL / 8).await;
            lose(false);
        };
        assert!(join(join_all((0..50).map(write)), heal).await.0.iter().all(Result::is_ok));

        let requests = cluster.status(&writer, 2).await.requests;
        let gets = requests.iter().find(|(kind, _)| kind == "get").map(|(_, took)| took.count());
        assert_eq!(gets, Some(1));
    });
}

/// Short, so that there can be many of them: `SIM_SEEDS` sets how many, `SIM_FIRST` the first.
#[test]
fn whatever_holds_a_put_however_long_and_however_bad_the_network_it_changes_nothing() {
    let told = for_each_seed(seeds(10_000, 12), |seed| simulate(seed, 0.1, storm));
    let told: usize = told.into_iter().sum();
    eprintln!("{told} keys had a copy that may have come late");
    assert!(told > 0, "nothing was acknowledged");
}

async fn storm(simulation: Simulation) -> usize {
    let mut rng = simulation.rng("late");
    let holders = [Holder::Queue, Holder::Coordinator, Holder::Hint, Holder::Forwarded];
    let holder = holders[rng.random_range(0..holders.len())];
    let later_writes = rng.random_range(1..=20);
    let conditions = Conditions {
        latency: Duration::from_micros(rng.random_range(200..5_000)),
        jitter: Duration::from_millis(1),
        loss: if rng.random_bool(0.5) { rng.random_range(0.0..0.05) } else { 0.0 },
        ..Conditions::default()
    };
    let size = Size { keys: 2, later_writes, warm: 10, looks: 0, held: BRIEFLY };
    let cluster = Cluster::start_with(simulation, conditions, Setup { nodes: 4, ..Setup::default() }).await;
    play(&cluster, holder, size).await
}
