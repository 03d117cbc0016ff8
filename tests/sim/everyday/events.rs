//! The messages and keyspace events that atomic namespaces publish. The swarm checks their order under random faults.

use std::time::Duration;

use dynamomini::cluster::NamespaceSettings;
use dynamomini::types::Namespace;
use dynamomini_resp::Settings;
use dynamomini_storage::Durability;
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, Setup};
use crate::fixtures::atomic::{run, start};
use crate::listeners::settings;
use crate::network::Conditions;
use crate::resp_client::{Connection, Reply};
use crate::world::simulate;

/// The time after which no further message is expected.
const SILENCE: Duration = Duration::from_secs(3);

async fn subscribe(cluster: &Cluster, node: usize, commands: &str) -> Connection {
    let mut connection = cluster.listeners.connection(node);
    let confirmation = run(&mut connection, commands).await;
    assert!(confirmation.contains("subscribe"), "{commands}: {confirmation}");
    connection
}

/// Returns the channel and the payload of the next message, or `None` if there is none.
async fn next(subscriber: &mut Connection) -> Option<String> {
    let Reply::Array(items) = timeout(SILENCE, subscriber.receive()).await.ok()?.unwrap() else { panic!("no message") };
    Some(format!("{} {}", items[items.len() - 2], items[items.len() - 1]).replace('"', ""))
}

async fn remaining(subscriber: &mut Connection) -> Vec<String> {
    let mut messages = Vec::new();
    while let Some(message) = next(subscriber).await {
        messages.push(message);
    }
    messages
}

#[test]
fn messages_follow_the_commits() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let mut subscribers = join_all([1, 2, 3].map(|node| subscribe(&cluster, node, "SUBSCRIBE c"))).await;
        let script = "EVAL redis.call('publish','c',redis.call('incr','n')) 0";
        let publish = async |node| cluster.listeners.connection(node).pipeline(&[script; 10]).await;
        join_all([1, 2, 3, 1, 2, 3].map(publish)).await;

        let mut client = cluster.listeners.connection(2);
        assert_eq!(run(&mut client, "MULTI; PUBLISH c 61; INCR n; PUBLISH d x; EXEC").await, "[3 61 0]");
        assert_eq!(run(&mut client, &format!("{script}; PUBLISH c 63")).await, "3");
        // Neither of these transactions commits.
        assert_eq!(run(&mut client, "WATCH n; INCR n; MULTI; PUBLISH c x; INCR n; EXEC").await, "nil");
        let aborted = "MULTI; PUBLISH c x; EVAL redis.call('publish','c','x');repeat\tuntil\tfalse 0; EXEC";
        assert!(run(&mut client, aborted).await.contains("EXECABORT"));

        let expected: Vec<String> = (1..=63).map(|number| format!("c {number}")).collect();
        for subscriber in &mut subscribers {
            assert_eq!(remaining(subscriber).await, expected);
        }
    });
}

/// The next sequencer repeats the last message, which the subscriber has already received.
#[test]
fn new_sequencer_causes_no_duplicate() {
    for stopped in [1, 2] {
        simulate(1, 0.0, move |simulation| async move {
            let mut cluster = start(simulation, 3).await;
            let mut subscriber = subscribe(&cluster, 3, "SUBSCRIBE c").await;
            let mut client = cluster.listeners.connection(3);
            assert_eq!(run(&mut client, "MULTI; INCR n; PUBLISH c 1; EXEC").await, "[1 1]");
            cluster.crash(stopped);
            assert_eq!(run(&mut client, "MULTI; INCR n; PUBLISH c 2; EXEC").await, "[2 1]");
            assert_eq!(remaining(&mut subscriber).await, ["c 1", "c 2"]);
        });
    }
}

/// Each row has commands, and their events as Redis 7.0 reports them, apart from the differences in the manual.
const EVENTS: &[(&str, &str)] = &[
    ("SET a 1; SET a 2 NX; SET a 3 EX 90; SET a 4 KEEPTTL", "a new, a set, a set, a expire, a set"),
    ("DECR a; APPEND a 1; BITFIELD a SET u8 0 1; GETEX a PERSIST", "a incrby, a append, a setbit, a persist"),
    ("RENAME a b; COPY b a; DEL a b c", "b new, a rename_from, b rename_to, a new, a copy_to, a del, b del"),
    ("SETEX a 90 1; LPUSH a x; EXPIRE a -1; GET a", "a new, a set, a expire, a del, a keymiss"),
    ("RPUSH a 1 2; LMOVE a a LEFT RIGHT; LMPOP 2 left a RIGHT", "a new, a rpush, a rpush, a lpop, a rpop"),
    ("BRPOPLPUSH a b 0; SORT b STORE a", "b new, b lpush, a rpop, a del, a new, a sortstore"),
    ("BLPOP a 0; LTRIM b 1 0", "a lpop, a del, b ltrim, b del"),
    ("SADD a x; SADD a x; SMOVE a b x", "a new, a sadd, b new, a srem, a del, b sadd"),
    ("SUNIONSTORE a b; SDIFFSTORE a b b; SDIFFSTORE a b b; SPOP b", "a new, a sunionstore, a del, b spop, b del"),
    ("ZADD a 1 incr; ZADD a XX INCR 1 incr; BZPOPMIN a 0", "a new, a zadd, a zincr, a zpopmin, a del"),
    ("HMSET a f 1; HDEL a g; HDEL a f", "a new, a hset, a hdel, a del"),
    ("XADD a 1 f v; XADD a MAXLEN 1 2 f v; XTRIM a MAXLEN 1; XDEL a 9", "a new, a xadd, a xadd, a xtrim"),
    ("XGROUP CREATE a g 0; XREADGROUP GROUP g c STREAMS a >", "a xgroup-create, a xgroup-createconsumer"),
    ("XACK a g 2; XGROUP DELCONSUMER a g d; XGROUP DESTROY a g; XDEL a 2; DEL a", "a xgroup-destroy, a xdel, a del"),
    ("PFADD a x; PFMERGE a b; BITOP NOT a a; FLUSHDB", "a new, a pfadd, a pfadd, a set"),
    ("EVAL redis.call('incr','a');repeat\tuntil\tfalse 0; EVAL redis.call('incr','b') 0", "b new, b incrby"),
    // No client reads this key.
    ("PEXPIRE b 100", "b expire, b expired"),
];

async fn events(subscriber: &mut Connection) -> String {
    remaining(subscriber).await.join(", ").replace("__keyspace@0__:", "")
}

#[test]
fn writes_have_the_events_of_redis() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let mut subscriber = subscribe(&cluster, 1, "PSUBSCRIBE *").await;
        let mut client = cluster.listeners.connection(2);
        assert_eq!(run(&mut client, "SET off 1; CONFIG SET notify-keyspace-events KAnm").await, "OK");
        for (commands, expected) in EVENTS {
            run(&mut client, commands).await;
            assert_eq!(events(&mut subscriber).await, *expected, "{commands}");
        }

        let native = cluster.client(1).await;
        native.set("a", "1").await.unwrap();
        native.remove("a").await.unwrap();
        assert_eq!(events(&mut subscriber).await, "a new, a set, a del");

        let mut cache = NamespaceSettings::default();
        cache.max_keys = Some(1);
        cache.eviction = Some("allkeys-lru".parse().unwrap());
        native.alter_namespace(Namespace::default(), cache).await.unwrap();
        assert_eq!(run(&mut client, "CONFIG SET notify-keyspace-events Ee; MSET a 1 b 2 c 3").await, "OK");
        sleep(10 * SILENCE).await;
        let evicted = remaining(&mut subscriber).await;
        assert!(evicted.len() >= 2, "{evicted:?}");
        assert!(evicted.iter().all(|event| event.starts_with("__keyevent@0__:evicted ")), "{evicted:?}");
    });
}

/// The key is still in the register when the nodes crash, and no client uses the namespace afterwards.
#[test]
fn setting_and_expiries_survive_restarts() {
    simulate(1, 0.0, |simulation| async move {
        let setup = Setup {
            nodes: 3,
            atomic: [Namespace::default()].into(),
            durability: Some(Durability::EveryBatch),
            survives_crash: true,
            ..Setup::default()
        };
        let mut cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
        let commands = "CONFIG SET notify-keyspace-events Egx; SET session 1 EX 40";
        assert_eq!(run(&mut cluster.listeners.connection(1), commands).await, "OK");
        for node in [1, 2, 3] {
            cluster.crash(node);
        }
        for node in [1, 2, 3] {
            cluster.restart_node(node).await;
        }
        let setting = run(&mut cluster.listeners.connection(3), "CONFIG GET notify-keyspace-events").await;
        assert!(setting.contains("\"gxE\""), "{setting}");

        sleep(SILENCE).await;
        let mut subscriber = subscribe(&cluster, 2, "SUBSCRIBE __keyevent@0__:expired").await;
        sleep(Duration::from_secs(40)).await;
        assert_eq!(remaining(&mut subscriber).await, ["__keyevent@0__:expired session"]);
    });
}

#[test]
fn events_need_the_grants_for_their_keys() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let users = "default nopass *:*\napp nopass default:get+put+script:a default:put+script:_".parse().unwrap();
        cluster.configure_listener(1, Settings { users: Some(users), ..settings() });
        let mut admin = cluster.listeners.connection(1);
        let mut app = cluster.listeners.connection(1);
        let enable = "CONFIG SET notify-keyspace-events KE$";
        assert!(run(&mut app, &format!("AUTH app x; {enable}")).await.starts_with("-NOPERM"));
        assert_eq!([run(&mut admin, enable).await, run(&mut app, enable).await], ["OK", "OK"]);

        let mut subscriber = subscribe(&cluster, 1, "AUTH app x; SUBSCRIBE __keyevent@0__:set").await;
        assert_eq!(run(&mut admin, "MSET secret 1 a1 1; PUBLISH __keyevent@0__:set secret").await, "0");
        for forgery in [
            "PUBLISH __keyevent@0__:set b",
            "PUBLISH __keyspace@0__:b set",
            "MULTI; SET a2 1; PUBLISH __keyevent@0__:set b; EXEC",
            "EVAL return(redis.call('publish','__keyevent@0__:set','b')) 0",
        ] {
            let reply = run(&mut app, forgery).await;
            assert!(reply.contains("NOPERM"), "{forgery}: {reply}");
        }
        assert_eq!(run(&mut app, "PUBLISH __keyevent@0__:set a3").await, "1");
        assert_eq!(remaining(&mut subscriber).await, ["__keyevent@0__:set a1", "__keyevent@0__:set a3"]);
    });
}

#[test]
fn ordinary_namespace_names_the_remedy() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = Cluster::start(simulation, Conditions::default(), 1).await;
        let mut client = cluster.listeners.connection(1);
        assert!(run(&mut client, "CONFIG SET notify-keyspace-events KEA").await.contains("--atomic"));
        assert_eq!(run(&mut client, "CONFIG SET notify-keyspace-events ").await, "OK");
    });
}
