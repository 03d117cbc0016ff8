//! Pipelined commands on one key share a proposal, hold up no other key, and otherwise behave as they do alone.

use std::time::Duration;

use dynamomini::types::Namespace;
use dynamomini_commands::limits;
use dynamomini_resp::{Settings, Users};
use rand::RngExt;
use rand::seq::IndexedRandom;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Setup, address};
use crate::fixtures::ordinary::until_definite;
use crate::listeners::{COMMAND_TIMEOUT, settings};
use crate::network::Conditions;
use crate::resp_client::{Connection, Reply};
use crate::world::{Simulation, simulate};

const ROUND_TRIP: Duration = Duration::from_millis(50);
/// A command on the key `n` that shares no proposal.
const INCREMENT_SCRIPT: &str = "EVAL return(redis.call('incr',KEYS[1])) 1 n";

async fn start(simulation: Simulation, setup: Setup) -> Cluster {
    let conditions = Conditions { latency: ROUND_TRIP / 2, ..Conditions::default() };
    let cluster = Cluster::start_with(simulation, conditions, setup).await;
    // Wait for the handshakes and the nodes' startup checks.
    sleep(Duration::from_secs(10)).await;
    cluster
}

fn nodes(nodes: usize) -> Setup {
    Setup { nodes, ..Setup::default() }
}

/// Sends a pipeline. Returns its replies, and the number of whole round trips between nodes that it has taken.
async fn timed(client: &mut Connection, commands: &[impl AsRef<str>]) -> (Vec<Reply>, u128) {
    let started = Instant::now();
    let replies = client.pipeline(commands).await;
    (replies, started.elapsed().as_micros() / ROUND_TRIP.as_micros())
}

/// Sends commands that are separated by semicolons as one pipeline. Returns the first word of each reply.
async fn run(client: &mut Connection, commands: &str) -> String {
    let replies = client.pipeline(&commands.split("; ").collect::<Vec<_>>()).await;
    let first_word = |reply: &Reply| reply.to_string().split(' ').next().unwrap().to_owned();
    replies.iter().map(first_word).collect::<Vec<_>>().join(" ")
}

/// Returns the lines of `INFO` that count calls, failed calls, hits and misses.
async fn statistics(client: &mut Connection) -> Vec<String> {
    let Reply::Bulk(text) = client.call("INFO stats commandstats").await else { panic!("INFO failed") };
    let text = String::from_utf8(text).unwrap();
    let lines = text.lines().filter(|line| line.starts_with("keyspace_") || line.starts_with("cmdstat_"));
    lines.map(|line| line.split(',').filter(|field| !field.starts_with("usec")).collect()).collect()
}

// Node 1 gets each list of commands as a pipeline, and node 2 gets it one by one on other keys.
#[test]
fn any_mix_of_keys_takes_few_round_trips() {
    const TEMPLATES: &str = "INCR #; INCRBY # x; GET #; MGET #; EXISTS #; TYPE #; SET # 5; SET # 6 NX; SET # 7 XX GET; \
        SETEX # 900 8; SETNX # 9; MSET # 1; MSETNX # 2; GETEX #; GETDEL #; DEL #; EXPIRE # 900; PERSIST #; RPUSH # a b; \
        LPOP #; LMPOP 1 # LEFT; LRANGE # 0 -1; HSET # f v; HGETALL #; SET # v NOPE";
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, nodes(3)).await;
        let mut rng = cluster.simulation.rng("commands");
        let templates: Vec<&str> = TEMPLATES.split("; ").collect();
        let mut pipelining = cluster.listeners.connection(1);
        let mut waiting = cluster.listeners.connection(2);

        for keys in [1, 3, 30, 1_000] {
            let mut commands = Vec::new();
            let mut expected = Vec::new();
            for _ in 0..100 {
                let template = templates.choose(&mut rng).unwrap();
                let key = rng.random_range(0..keys);
                commands.push(template.replace('#', &format!("pipelined{key}")));
                let reply = waiting.call(&template.replace('#', &format!("single{key}"))).await;
                // The reply of `LMPOP` names its key.
                expected.push(reply.to_string().replace("single", "pipelined"));
            }
            let (replies, round_trips) = timed(&mut pipelining, &commands).await;
            println!("100 commands on {keys} keys: {round_trips} round trips");
            assert_eq!(Vec::from_iter(replies.iter().map(Reply::to_string)), expected);
            assert!(round_trips <= 3, "{keys} keys: {round_trips} round trips");
        }
        assert_eq!(statistics(&mut pipelining).await, statistics(&mut waiting).await);
    });
}

#[test]
fn waiting_command_holds_up_only_its_key() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, nodes(3)).await;
        let client = &mut cluster.listeners.connection(1);
        let commands: Vec<String> =
            (0..50).flat_map(|key| [format!("{INCREMENT_SCRIPT}{key}"), format!("INCR n{key}")]).collect();
        let (replies, round_trips) = timed(client, &commands).await;
        assert!(replies.chunks(2).all(|pair| pair == [Reply::Integer(1), Reply::Integer(2)]), "{replies:?}");
        assert!(round_trips <= 3, "{round_trips} round trips");

        // The hash is that of `return(1)`, which the queued `EVAL` loads.
        let commands = "INCR a; EVAL return(1) 1 a; EVALSHA 930269f31393d0be681588b6ab08dccee7d6bb67 1 b";
        assert_eq!(run(client, commands).await, "1 1 1");
        assert_eq!(run(client, "INCR a; SELECT 1; INCR a; INCR a; SELECT 0; GET a").await, r#"2 OK 1 2 OK "2""#);
    });
}

#[test]
fn large_replies_end_a_series() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, nodes(3)).await;
        let client = &mut cluster.listeners.connection(1);
        for length in [limits::REDIS_SERIES_REPLY_MAX / 3, limits::REDIS_SERIES_REPLY_MAX] {
            let mut value = "x".repeat(length);
            assert_eq!(client.call(&format!("SET k {value}")).await, Reply::ok());
            for pair in client.pipeline(&["APPEND k y", "GET k"].repeat(6)).await.chunks(2) {
                value.push('y');
                assert!(pair == [Reply::Integer(value.len().try_into().unwrap()), Reply::bulk(&value)]);
            }
        }
    });
}

#[test]
fn grants_apply_to_each_command() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, nodes(3)).await;
        let users: Users = "default nopass *:get+put:a *:get:b *:put:c *:*+script:n".parse().unwrap();
        cluster.configure_listener(1, Settings { users: Some(users.clone()), ..settings() });
        let client = &mut cluster.listeners.connection(1);
        assert_eq!(run(client, "INCR a; DEL a; INCR a").await, "1 -NOPERM 2");
        let alone = client.call("DEL a").await;
        assert_eq!(client.pipeline(&["INCR a", "DEL a"]).await[1], alone);
        assert_eq!(run(client, "SET b 1; GET b").await, "-NOPERM nil");
        assert_eq!(run(client, "SET c 1; GET c; SET c 2").await, "OK -NOPERM OK");

        // The commands in the queue of a key lose their grants too.
        client.send(&[INCREMENT_SCRIPT; 20]).await.unwrap();
        assert_eq!(client.receive().await.unwrap(), Reply::Integer(1));
        users.replace(&"default nopass *:*:other".parse().unwrap());
        assert_eq!(client.receive().await.unwrap(), Reply::Integer(2));
        for _ in 2..20 {
            assert!(client.receive().await.unwrap().is_error_with("UNAVAILABLE the client's grants changed"));
        }
        assert_eq!(cluster.listeners.connection(2).call("GET n").await, Reply::bulk("2"));
    });
}

#[test]
fn all_commands_need_a_majority() {
    simulate(1, 0.0, |simulation| async move {
        let mut cluster = start(simulation, nodes(5)).await;
        cluster.crash(4);
        cluster.crash(5);
        sleep(Duration::from_secs(30)).await;

        let client = &mut cluster.listeners.connection(1);
        let mut keys_without_majority = 0;
        for key in 0..20 {
            let has_majority = !client.call(&format!("INCR k{key}")).await.is_error();
            let replies = run(client, &format!("SET k{key} 1; SET k{key} 2; GET k{key}")).await;
            if has_majority {
                assert_eq!(replies, r#"OK OK "2""#);
            } else {
                assert_eq!(replies, "-UNAVAILABLE -UNAVAILABLE -UNAVAILABLE");
                keys_without_majority += 1;
            }
        }
        assert!(keys_without_majority > 0);
    });
}

#[test]
fn plain_writes_keep_their_consistency_level() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, nodes(3)).await;
        let client = &mut cluster.listeners.connection(1);
        assert!(!client.call("CONSISTENCY READ one WRITE one").await.is_error());
        assert_eq!(timed(client, &["SET k 1", "SET k 2"]).await, (vec![Reply::ok(); 2], 0));
        let (replies, round_trips) = timed(client, &["INCR n"; 100]).await;
        assert!(replies[99] == Reply::Integer(100) && round_trips <= 3, "{round_trips} round trips");
    });
}

// Node 1 hears from its peers, so it has no outage, but its proposal does not reach them.
#[test]
fn uncertain_series_is_not_repeated() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, nodes(3)).await;
        let block = |is_blocked| {
            for peer in [2, 3] {
                cluster.network.set(address(1).ip(), address(peer).ip(), |link| link.blocked = is_blocked);
            }
        };
        let client = &mut cluster.listeners.connection(1);
        assert_eq!(run(client, "SET n 0").await, "OK");
        block(true);
        assert_eq!(run(client, "INCR n; GET n; INCR n").await, "-UNCERTAIN -UNAVAILABLE -UNCERTAIN");
        block(false);

        sleep(5 * COMMAND_TIMEOUT).await;
        let value = until_definite(&mut cluster.listeners.connection(1), "GET n").await;
        assert!(value == Reply::bulk("0") || value == Reply::bulk("2"), "{value}");
    });
}

#[test]
fn pause_ends_the_queue_of_a_key() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, nodes(3)).await;
        let client = &mut cluster.listeners.connection(1);
        client.send(&[INCREMENT_SCRIPT; 20]).await.unwrap();
        assert_eq!(client.receive().await.unwrap(), Reply::Integer(1));

        cluster.pause(1);
        sleep(5 * COMMAND_TIMEOUT).await;
        let observer = &mut cluster.listeners.connection(2);
        assert_eq!(until_definite(observer, "SET n 100").await, Reply::ok());
        cluster.resume(1);

        // The second command may have started before the pause.
        client.receive().await.unwrap();
        for _ in 2..20 {
            assert!(client.receive().await.unwrap().is_error_with("UNAVAILABLE the node was paused"));
        }
        assert_eq!(until_definite(observer, "GET n").await, Reply::bulk("100"));
    });
}

#[test]
fn atomic_transactions_share_a_batch() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, Setup { atomic: [Namespace::default()].into(), ..nodes(3) }).await;
        let client = &mut cluster.listeners.connection(1);
        assert_eq!(until_definite(client, "SET n 0").await, Reply::ok());

        let (replies, round_trips) = timed(client, &["MULTI", "INCR n", "INCR m", "EXEC", "INCR n"].repeat(25)).await;
        for (copy, replies) in (1..).zip(replies.chunks(5)) {
            let committed = Reply::Array(vec![Reply::Integer(2 * copy - 1), Reply::Integer(copy)]);
            assert_eq!(replies[3..], [committed, Reply::Integer(2 * copy)]);
        }
        println!("25 transactions: {round_trips} round trips");
        assert!(round_trips <= 3, "{round_trips} round trips");

        // Later commands must wait for a transaction that changes the connection's state.
        let replies = client.pipeline(&["MULTI", "INCR n", "CLIENT SETNAME app", "EXEC", "CLIENT GETNAME"]).await;
        assert_eq!(replies[4], Reply::bulk("app"));
    });
}
