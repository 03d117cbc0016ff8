//! Operations that are forwarded to an owner that fails: each gets its reply soon, and takes effect exactly once.

use std::collections::BTreeMap;
use std::time::Duration;

use dynamomini::types::Namespace;
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use futures_util::future::{join, join_all};
use rand::RngExt;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Setup, address};
use crate::network::Conditions;
use crate::resp_client::Reply;
use crate::world::{Simulation, for_each_seed, seeds, simulate};

/// The longest time that a command may take while one node fails.
const STALL_MAX: Duration = Duration::from_millis(300);

/// The node that fails. Clients use the other nodes.
const VICTIM: usize = 1;

/// Enough keys that the victim is the first owner of some.
const KEYS: usize = 16;

async fn start(simulation: Simulation, nodes: usize) -> Cluster {
    let cluster = Cluster::start_with(simulation, Conditions::default(), Setup { nodes, ..Setup::default() }).await;
    // The nodes need this long to connect to each other.
    sleep(Duration::from_secs(10)).await;
    cluster
}

/// Sends one command per key to a node, all at once, and returns the replies.
async fn for_each_key(cluster: &Cluster, node: usize, command: &str) -> Vec<Reply> {
    let commands: Vec<String> = (0..KEYS).map(|key| command.replace("KEY", &format!("key{key}"))).collect();
    let started = Instant::now();
    let replies = cluster.listeners.connection(node).pipeline(&commands).await;
    assert!(started.elapsed() <= STALL_MAX, "{command} took {:?} at n{node}", started.elapsed());
    replies
}

/// Increments counters through two nodes while the victim fails at a random moment. Returns the number of commands
/// that the victim had applied without responding.
fn increment_during_fault(seed: u64) -> u64 {
    simulate(seed, 0.0, move |simulation| async move {
        let delay = Duration::from_millis(simulation.rng("fault").random_range(20..40));
        let cluster = start(simulation, if seed.is_multiple_of(2) { 3 } else { 5 }).await;
        let fault = async {
            sleep(delay).await;
            match seed % 3 {
                0 => cluster.pause(VICTIM),
                1 => cluster.isolate(VICTIM, true),
                _ => cluster.partition(&[VICTIM], &[2], true),
            }
        };
        let increment = async |node| {
            let mut replies = Vec::new();
            for _ in 0..8 {
                replies.extend(for_each_key(&cluster, node, "INCR KEY").await.into_iter().enumerate());
            }
            replies
        };
        // Two clients share a node, so that their commands are also forwarded together.
        let (clients, ()) = join(join_all([2, 2, 3].map(increment)), fault).await;

        let mut counts: BTreeMap<usize, Vec<i64>> = BTreeMap::new();
        for (key, reply) in clients.into_iter().flatten() {
            let Reply::Integer(count) = reply else { panic!("INCR key{key}: {reply}") };
            counts.entry(key).or_default().push(count);
        }
        for (key, mut counts) in counts {
            counts.sort_unstable();
            assert_eq!(counts, (1..=24).collect::<Vec<i64>>(), "key{key}");
        }
        coverage::take()
            .iter()
            .filter(|(branch, _)| *branch == Branch::ForwardedCommandFound)
            .map(|(_, count)| count)
            .sum()
    })
}

#[test]
fn losing_one_node_fails_no_command() {
    let recovered: u64 = for_each_seed(seeds(0, 12), increment_during_fault).into_iter().sum();
    assert!(recovered > 0, "no seed lost the reply of an applied command");
}

/// The paused owner receives each operation, and runs it only after the client has been told that it changed nothing
/// and has deleted the key.
#[test]
fn abandoned_attempt_is_never_applied() {
    for (setup, operation, reply) in [
        ("HSET KEY field old", "HSETNX KEY field new", Reply::Integer(0)),
        ("SET KEY old", "SET KEY new NX", Reply::Nil),
    ] {
        simulate(1, 0.0, move |simulation| async move {
            let cluster = start(simulation, 5).await;
            for_each_key(&cluster, 2, setup).await;
            cluster.pause(VICTIM);
            for replies in join_all((2..=5).map(|node| for_each_key(&cluster, node, operation))).await {
                assert_eq!(replies, vec![reply.clone(); KEYS], "{operation}");
            }
            assert_eq!(for_each_key(&cluster, 2, "DEL KEY").await, vec![Reply::Integer(1); KEYS]);

            cluster.resume(VICTIM);
            // The abandoned attempts end by their deadline.
            sleep(crate::listeners::COMMAND_TIMEOUT).await;
            assert_eq!(for_each_key(&cluster, 2, "EXISTS KEY").await, vec![Reply::Integer(0); KEYS], "{operation}");
            let superseded = |(branch, count): &(Branch, u64)| *branch == Branch::AttemptSuperseded && *count > 0;
            assert!(coverage::take().iter().any(superseded), "the victim received no attempt in time");
        });
    }
}

/// Every node keeps incrementing one key while a link is cut. The nodes at its ends cannot forward to each other or see
/// each other's rounds, so their proposers could keep interrupting each other at the third node.
#[test]
fn cut_link_fails_no_command_on_a_hot_key() {
    for (is_atomic, [one, other]) in
        [false, true].into_iter().flat_map(|is| [[1, 2], [1, 3], [2, 3]].map(|ends| (is, ends)))
    {
        simulate(22, 0.0, move |simulation| async move {
            let conditions = Conditions { latency: Duration::from_millis(5), ..Conditions::default() };
            let setup = Setup {
                nodes: 3,
                atomic: is_atomic.then(Namespace::default).into_iter().collect(),
                ..Setup::default()
            };
            let cluster = Cluster::start_with(simulation, conditions, setup).await;
            cluster.partition(&[one], &[other], true);
            let context = format!("atomic: {is_atomic}, link: n{one}-n{other}");
            increment_hot_key(&cluster, &[1, 2, 3], Duration::from_secs(8), &context).await;
        });
    }
}

/// Increments a new key through all `nodes` at once, and checks that every command succeeds within a second.
async fn increment_hot_key(cluster: &Cluster, nodes: &[usize], duration: Duration, context: &str) {
    let until = Instant::now() + duration;
    let increment = async |node| {
        let client = &mut cluster.listeners.connection(node);
        let mut count = 0;
        while Instant::now() < until {
            let started = Instant::now();
            let reply = client.call("INCR a").await;
            let latency = started.elapsed();
            assert!(
                !reply.is_error() && latency < Duration::from_secs(1),
                "{context}, client: n{node}: {reply} after {latency:?}"
            );
            count += 1;
        }
        count
    };
    let total: u32 = join_all(nodes.iter().copied().map(increment)).await.iter().sum();
    assert_eq!(cluster.listeners.connection(nodes[0]).call("GET a").await, Reply::bulk(total.to_string()));
}

/// The delay of the victim's links grows gradually, so its acknowledgements never stop and no probe counts as ignored.
#[test]
fn delayed_owner_is_left_before_the_deadline() {
    const STEP: Duration = Duration::from_millis(20);
    for commands in [["INCR @", "INCR @"], ["EVAL return(redis.call('INCR',KEYS[1])) 1 @", "INCR @"]] {
        simulate(1, 0.0, move |simulation| async move {
            let cluster = &start(simulation, 4).await;
            let delay = async {
                for step in 1..=35 {
                    for node in 2..=4 {
                        cluster
                            .network
                            .set_both(address(VICTIM).ip(), address(node).ip(), |link| link.latency = STEP * step);
                    }
                    sleep(STEP).await;
                }
            };
            let clients = (0..240_u32).map(|index| async move {
                sleep(STEP * index / 12).await;
                let pipeline = commands.map(|command| command.replace('@', &format!("key{index}")));
                let replies = cluster.listeners.connection(2 + index as usize % 3).pipeline(&pipeline).await;
                assert_eq!(replies, [Reply::Integer(1), Reply::Integer(2)], "{pipeline:?}");
            });
            join(join_all(clients), delay).await;
        });
    }
}
