//! The server features that Redis clients rely on: numbered databases, `INFO`, `SLOWLOG`, `AUTH`, the cluster modes,
//! and commands that name one key several times.

use std::time::Duration;

use dynamomini_resp::{Mode, Settings};
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::listeners::settings;
use crate::network::Conditions;
use crate::resp_client::{Connection, Reply};
use crate::world::{Simulation, simulate};

/// The time that nodes need to connect to each other, or to notice a crash.
const DETECTION_TIME: Duration = Duration::from_secs(10);

/// Starts a cluster whose listeners have the given settings.
async fn start(simulation: Simulation, nodes: usize, settings: &Settings) -> Cluster {
    let cluster = Cluster::start(simulation, Conditions::default(), nodes).await;
    (1..=nodes).for_each(|number| cluster.configure_listener(number, settings.clone()));
    sleep(DETECTION_TIME).await;
    cluster
}

/// Sends each command, and checks that the displayed reply starts with the expected text.
async fn expect(client: &mut Connection, exchanges: &[(&str, &str)]) {
    for (command, expected) in exchanges {
        let reply = client.call(command).await.to_string();
        assert!(reply.starts_with(expected), "{command}: expected {expected}, got {reply}");
    }
}

fn elements(reply: Reply) -> Vec<Reply> {
    let Reply::Array(elements) = reply else { panic!("not an array: {reply}") };
    elements
}

fn text(reply: Reply) -> String {
    let Reply::Bulk(bytes) = reply else { panic!("not a bulk string: {reply}") };
    String::from_utf8(bytes).unwrap()
}

/// Returns a field of `INFO ALL`.
async fn info(client: &mut Connection, field: &str) -> Option<String> {
    let text = text(client.call("INFO all").await);
    text.lines().find_map(|line| Some(line.strip_prefix(field)?.strip_prefix(':')?.to_owned()))
}

async fn write_keys(client: &mut Connection, count: usize) -> Vec<Reply> {
    let commands: Vec<String> = (0..count).map(|number| format!("SET k{number} v")).collect();
    assert!(client.pipeline(&commands).await.iter().all(|reply| *reply == Reply::ok()));
    let mut keys: Vec<Reply> = (0..count).map(|number| Reply::bulk(format!("k{number}"))).collect();
    keys.sort();
    keys
}

async fn namespaces(cluster: &Cluster) -> Vec<String> {
    let view = cluster.client(100).await.view();
    view.namespaces().map(|(name, _)| name.to_string()).collect()
}

#[test]
fn databases_are_separate() {
    simulate(1, 0.0, |simulation| async move {
        let mut cluster = start(simulation, 3, &settings()).await;
        cluster.crash(3);
        let (mut one, mut two) = (cluster.listeners.connection(1), cluster.listeners.connection(2));
        expect(&mut one, &[("SET k zero", "OK"), ("SELECT 16", "-ERR DB index"), ("SELECT 15", "OK")]).await;
        expect(&mut two, &[("SELECT 15", "OK")]).await;

        // The first use of database 15 creates its namespace. Here two nodes try to create it at the same time.
        let (first, second) = tokio::join!(one.call("INCR k"), two.call("INCR k"));
        let mut counts = [first, second];
        counts.sort();
        assert_eq!(counts, [Reply::Integer(1), Reply::Integer(2)]);

        expect(&mut one, &[("SET other v", "OK"), ("DBSIZE", "2"), ("COPY k k DB 1", "1"), ("FLUSHDB", "OK")]).await;
        expect(&mut two, &[("DBSIZE", "0"), ("SELECT 1", "OK"), ("KEYS *", r#"["k"]"#), ("GET k", r#""2""#)]).await;
        expect(&mut two, &[("SELECT 0", "OK"), ("GET k", r#""zero""#), ("FLUSHALL", "OK"), ("DBSIZE", "0")]).await;
        expect(&mut two, &[("SELECT 1", "OK"), ("EXISTS k", "0")]).await;

        // Commands on a whole database do not create its namespace.
        let empty =
            [("SELECT 7", "OK"), ("DBSIZE", "0"), ("SCAN 0", r#"["0" []]"#), ("RANDOMKEY", "nil"), ("FLUSHDB", "OK")];
        expect(&mut two, &empty).await;
        assert_eq!(namespaces(&cluster).await, ["default", "redis-db1", "redis-db15"]);
    });
}

#[test]
fn database_needs_its_own_grant() {
    simulate(1, 0.0, |simulation| async move {
        let users = Some("default nopass default:* redis-db2:*".parse().unwrap());
        let cluster = start(simulation, 3, &Settings { users, ..settings() }).await;
        let mut client = cluster.listeners.connection(1);
        expect(&mut client, &[("SELECT 1", "OK")]).await;
        for command in ["GET k", "SET k v", "INCR k", "DBSIZE", "FLUSHDB"] {
            expect(&mut client, &[(command, "-NOPERM")]).await;
        }
        expect(&mut client, &[("SELECT 2", "OK"), ("SET k v", "OK"), ("FLUSHALL", "OK"), ("GET k", "nil")]).await;
        assert_eq!(namespaces(&cluster).await, ["default", "redis-db2"]);
    });
}

#[test]
fn first_use_of_a_database_needs_a_majority() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 3, &settings()).await;
        cluster.isolate(1, true);
        sleep(DETECTION_TIME).await;
        expect(&mut cluster.listeners.connection(2), &[("SELECT 1", "OK"), ("SET k v", "OK")]).await;

        // The isolated node has not learned that the namespace of database 1 exists, but must not conclude that the key
        // is absent.
        let mut client = cluster.listeners.connection(1);
        expect(&mut client, &[("SELECT 1", "OK"), ("GET k", "-TRYAGAIN"), ("SET k w", "-TRYAGAIN")]).await;
        cluster.isolate(1, false);
        sleep(DETECTION_TIME).await;
        expect(&mut client, &[("GET k", r#""v""#)]).await;
    });
}

#[test]
fn info_counts_live_keys_and_commands() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 3, &settings()).await;
        let mut client = cluster.listeners.connection(1);
        write_keys(&mut client, 100).await;
        let changes = [("DEL k0", "1"), ("PEXPIRE k1 1", "1"), ("EXPIRE k2 1000", "1"), ("INCR k3", "-ERR")];
        expect(&mut client, &changes).await;
        expect(&mut client, &[("MGET k0 k3 k4", "[nil"), ("SELECT 3", "OK"), ("SET k v", "OK")]).await;
        sleep(DETECTION_TIME).await;

        for (field, expected) in [
            ("db0", "keys=98,expires=1,avg_ttl=98"),
            ("db3", "keys=1,expires=0,avg_ttl=0"),
            ("keyspace_hits", "2"),
            ("keyspace_misses", "1"),
            ("total_error_replies", "1"),
            ("cmdstat_set", "calls=101,"),
            ("maxmemory_policy", "noeviction"),
        ] {
            let value = info(&mut client, field).await;
            assert!(value.as_ref().is_some_and(|value| value.starts_with(expected)), "{field}: {value:?}");
        }
        assert!(info(&mut client, "cmdstat_incr").await.unwrap().ends_with("failed_calls=1"));
        assert_eq!(info(&mut client, "db1").await, None);

        assert_eq!(client.call(&format!("SET session {} PX 10", "x".repeat(64))).await, Reply::ok());
        sleep(Duration::from_secs(30)).await;
        assert_eq!(info(&mut client, "expired_keys").await.unwrap(), "1");
        write_keys(&mut client, 100).await;
        sleep(Duration::from_secs(2)).await;
        let rate: u64 = info(&mut client, "instantaneous_ops_per_sec").await.unwrap().parse().unwrap();
        assert!((10..=51).contains(&rate), "{rate}");
    });
}

#[test]
fn slowlog_hides_the_arguments_of_other_users() {
    simulate(1, 0.0, |simulation| async move {
        let users = Some("default nopass default:*\nadmin nopass *:*\nother nopass default:*".parse().unwrap());
        let slowlog_threshold = Some(Duration::from_secs(1));
        let cluster = start(simulation, 3, &Settings { users, slowlog_threshold, ..settings() }).await;
        let [mut client, mut admin, mut other] = [1; 3].map(|node| cluster.listeners.connection(node));
        let log_everything = "CONFIG SET slowlog-log-slower-than 0 slowlog-max-len 2";
        expect(&mut client, &[("SET k v", "OK"), ("SLOWLOG LEN", "0"), (log_everything, "-NOPERM")]).await;
        expect(&mut admin, &[("AUTH admin x", "OK"), (log_everything, "OK")]).await;
        expect(&mut other, &[("AUTH other x", "OK"), ("SLOWLOG RESET", "-NOPERM")]).await;

        let long = format!("SET k {}", "x".repeat(130));
        expect(&mut client, &[("GET a", "nil"), ("GET b", "nil"), (&long, "OK"), ("SLOWLOG LEN", "2")]).await;
        let full = format!(r#"["SET" "k" "{}... (2 more bytes)"]"#, "x".repeat(128));
        for (reader, expected) in [(&mut client, &*full), (&mut admin, &*full), (&mut other, r#"["SET" "(redacted)"]"#)]
        {
            let newest = elements(elements(reader.call("SLOWLOG GET 1").await).remove(0));
            assert_eq!((&newest[0], &*newest[3].to_string()), (&Reply::Integer(2), expected));
        }
        expect(&mut admin, &[("SLOWLOG RESET", "OK"), ("SLOWLOG GET", "[]")]).await;
    });
}

#[test]
fn standalone_mode_has_no_cluster_support() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 3, &Settings { mode: Mode::Standalone, ..settings() }).await;
        let mut client = cluster.listeners.connection(1);
        write_keys(&mut client, 20).await;
        expect(&mut client, &[("CLUSTER NODES", "-ERR This instance has cluster support"), ("DBSIZE", "20")]).await;
        assert!(client.call("HELLO 2").await.to_string().contains(r#""mode" "standalone""#));
        assert_eq!(info(&mut client, "redis_mode").await.unwrap(), "standalone");
        assert_eq!(info(&mut client, "cluster_enabled").await.unwrap(), "0");
    });
}

/// Checks that the nodes announce the same slot map, and that together they list and count every key once.
async fn assert_each_key_once(cluster: &Cluster, nodes: &[usize], keys: &[Reply]) {
    let (mut scanned, mut listed, mut counted) = (Vec::new(), Vec::new(), 0);
    let slots = cluster.listeners.connection(nodes[0]).call("CLUSTER SLOTS").await;
    assert_eq!(elements(slots.clone()).len(), nodes.len(), "{slots}");
    for node in nodes {
        let mut client = cluster.listeners.connection(*node);
        assert_eq!(client.call("CLUSTER SLOTS").await, slots);
        let mut cursor = "0".to_owned();
        loop {
            let mut page = elements(client.call(&format!("SCAN {cursor}")).await);
            scanned.extend(elements(page.remove(1)));
            cursor = text(page.remove(0));
            if cursor == "0" {
                break;
            }
        }
        listed.extend(elements(client.call("KEYS *").await));
        counted += client.call("DBSIZE").await.to_string().parse::<usize>().unwrap();
    }
    scanned.sort();
    listed.sort();
    assert_eq!((&scanned[..], &listed[..], counted), (keys, keys, keys.len()));
}

#[test]
fn cluster_client_sees_each_key_once() {
    simulate(1, 0.0, |simulation| async move {
        let settings = Settings { mode: Mode::Cluster, ..settings() };
        let mut cluster = start(simulation, 4, &settings).await;
        let keys = write_keys(&mut cluster.listeners.connection(1), 100).await;
        assert_each_key_once(&cluster, &[1, 2, 3, 4], &keys).await;

        cluster.crash(2);
        sleep(DETECTION_TIME).await;
        assert_each_key_once(&cluster, &[1, 3, 4], &keys).await;

        // This client fetches the slot map while n2 is down. After n2 returns, the client must receive a `MOVED`
        // redirect, which tells it that its slot map is outdated.
        let mut stale = cluster.listeners.connection(1);
        let foreign = (0..100).map(|number| format!("k{number}"));
        let mut moved = None;
        for key in foreign {
            let slot: u16 = stale.call(&format!("CLUSTER KEYSLOT {key}")).await.to_string().parse().unwrap();
            moved = moved.or((16_384 / 4..16_384 / 3).contains(&slot).then_some((key, slot)));
        }
        let (key, slot) = moved.unwrap();
        let read = format!("GET {key}");
        expect(&mut stale, &[(&read, r#""v""#)]).await;

        cluster.start_node(2).await;
        cluster.configure_listener(2, settings);
        sleep(3 * DETECTION_TIME).await;
        assert_each_key_once(&cluster, &[1, 2, 3, 4], &keys).await;
        let redirect = format!("-MOVED {slot} {}:6379", crate::cluster::address(2).ip());
        assert_eq!(stale.pipeline(&[&read, &read]).await, [Reply::bulk("v"), Reply::bulk("v")]);
        expect(&mut stale, &[(&read, &redirect), (&read, r#""v""#)]).await;
        expect(&mut cluster.listeners.connection(1), &[(&read, r#""v""#)]).await;
    });
}

#[test]
fn store_onto_its_source_keeps_concurrent_writes() {
    simulate(1, 0.1, |simulation| async move {
        let cluster = start(simulation, 4, &settings()).await;
        let (mut one, mut two) = (cluster.listeners.connection(1), cluster.listeners.connection(2));
        for (store, add, count) in [
            ("ZUNIONSTORE k 1 k WEIGHTS 0.5", "ZADD k 1", "ZCARD k"),
            ("ZINTERSTORE k 2 k k", "ZADD k 1", "ZCARD k"),
            ("ZDIFFSTORE k 1 k", "ZADD k 1", "ZCARD k"),
            ("ZRANGESTORE k k 0 -1", "ZADD k 1", "ZCARD k"),
            ("SUNIONSTORE k k k", "SADD k", "SCARD k"),
            ("SINTERSTORE k k", "SADD k", "SCARD k"),
            ("SDIFFSTORE k k", "SADD k", "SCARD k"),
        ] {
            for member in 0..20 {
                let add = format!("{add} m{member}");
                let (stored, added) = tokio::join!(one.call(store), two.call(&add));
                assert!(!stored.is_error() && added == Reply::Integer(1), "{store}: {stored}, {added}");
            }
            assert_eq!(two.call(count).await, Reply::Integer(20), "{store}");
            expect(&mut two, &[("DEL k k", "1")]).await;
        }
    });
}

#[test]
fn pfmerge_keeps_concurrent_additions() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 4, &settings()).await;
        let mut merger = cluster.listeners.connection(1);
        let mut adder = cluster.listeners.connection(2);
        expect(&mut merger, &[("PFADD source a b", "1"), ("PFADD k", "1"), ("EXPIRE k 9000", "1")]).await;
        for member in 0..20 {
            let add = format!("PFADD k m{member}");
            let replies = tokio::join!(merger.call("PFMERGE k source"), adder.call(&add));
            assert_eq!(replies, (Reply::ok(), Reply::Integer(1)));
        }
        expect(&mut adder, &[("PFCOUNT k", "22"), ("PERSIST k", "1"), ("MERGE-SKETCH k x", "-ERR unknown")]).await;
    });
}

#[test]
fn repeated_key_is_read_once() {
    simulate(1, 0.1, |simulation| async move {
        let cluster = start(simulation, 4, &settings()).await;
        let (mut reader, mut writer) = (cluster.listeners.connection(1), cluster.listeners.connection(2));
        // These keys do not fit into one request.
        let read = format!("MGET{}", " k".repeat(dynamomini_common::limits::BATCH_KEYS_MAX + 1));
        // The barriers spread the increments over the time of the read.
        let writes = ["INCR k", "WAIT 0 0"].repeat(20);
        let (values, _) = tokio::join!(reader.call(&read), writer.pipeline(&writes));
        let mut values = elements(values);
        values.dedup();
        assert_eq!(values.len(), 1, "{values:?}");
    });
}
