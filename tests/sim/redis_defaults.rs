//! Redis clients of a cluster with the default settings: the namespace of database 0, and the commands that an ordinary
//! namespace cannot run as Redis does.

use std::time::Duration;

use dynamomini::client::PutOptions;
use dynamomini::types::Namespace;
use dynamomini_node::RedisMapping;
use dynamomini_resp::Settings;
use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, Setup};
use crate::fixtures::library::{eventually, on_disks, wait_until_connected, with_cluster};
use crate::listeners::default_settings;
use crate::resp_client::{Connection, Reply};

/// Returns the setup of a cluster whose listeners have the default settings.
fn founded_with(redis_mapping: RedisMapping) -> Setup {
    Setup { redis_mapping, has_default_listeners: true, ..on_disks() }
}

async fn expect(client: &mut Connection, exchanges: &[(&str, &str)]) {
    for (command, expected) in exchanges {
        let reply = client.call(command).await.to_string();
        assert!(reply.starts_with(expected), "{command}: expected {expected}, got {reply}");
    }
}

/// Checks that a node finds the key `kept` in database 0.
async fn expect_kept_key(cluster: &Cluster, node: usize) {
    let reads = async || {
        let mut client = cluster.listeners.connection(node);
        client.send(&["GET kept"]).await.ok();
        let Ok(reply) = client.receive().await else { return false };
        assert!(reply.is_error() || reply == Reply::bulk("1"), "n{node} returns {reply}");
        !reply.is_error()
    };
    eventually("the node serves database 0", reads).await;
}

#[test]
fn every_database_of_a_new_cluster_is_atomic() {
    with_cluster(founded_with(RedisMapping::Separate), async |cluster| {
        // Database 1 is used before the namespace of database 0 need exist.
        let exchanges = [("SELECT 1", "OK"), ("MSETNX a 1 b 1", "1"), ("SELECT 0", "OK"), ("MSETNX a 0 b 0", "1")];
        expect(&mut cluster.listeners.connection(1), &exchanges).await;
        expect(&mut cluster.listeners.connection(2), &[("RENAME a c", "OK"), ("COPY c d DB 1", "1")]).await;

        let client = cluster.client(1).await;
        let view = client.refresh().await.unwrap();
        assert_eq!([0, 1].map(|number| view.is_atomic(&Namespace::of_redis_database(number))), [true; 2]);
        assert!(!view.is_atomic(&Namespace::default()));
        assert!(!client.get("c").await.unwrap().exists());
        assert!(client.in_namespace(Namespace::of_redis_database(0)).get("c").await.unwrap().exists());
    });
}

#[test]
fn every_node_reports_the_keys_of_an_atomic_database() {
    with_cluster(Setup { nodes: 5, ..founded_with(RedisMapping::Separate) }, async |cluster| {
        expect(&mut cluster.listeners.connection(1), &[("MSET a 1 b 1 c 1", "OK"), ("DBSIZE", "3")]).await;
        for node in 1..=5 {
            let reports_keys = async || {
                let info = cluster.listeners.connection(node).call("INFO keyspace").await;
                info.to_string().contains("db0:keys=3,")
            };
            eventually("the node reports the keys", reports_keys).await;
        }
    });
}

/// The node that joins, and the founder that has lost its disk, would both found a cluster with the other mapping.
fn check_mapping_is_kept(founded: RedisMapping, proposed: RedisMapping) {
    with_cluster(founded_with(founded), async move |mut cluster| {
        expect(&mut cluster.listeners.connection(1), &[("SET kept 1", "OK")]).await;
        cluster.set_redis_mapping(proposed);

        cluster.start_joining(4).await;
        expect_kept_key(&cluster, 4).await;
        eventually("the join ends", async || {
            let layout = cluster.layout_of(1).layout;
            layout.members().len() == 4 && layout.next.is_none()
        })
        .await;

        cluster.crash(2);
        cluster.lose_disk(2);
        cluster.restart_node(2).await;
        expect_kept_key(&cluster, 2).await;

        for node in 1..=4 {
            cluster.stop(node).await;
        }
        for node in 1..=4 {
            cluster.restart_node(node).await;
        }
        wait_until_connected(&cluster).await;
        for node in 1..=4 {
            expect_kept_key(&cluster, node).await;
        }
    });
}

#[test]
fn existing_cluster_keeps_its_mapping() {
    check_mapping_is_kept(RedisMapping::Shared, RedisMapping::Separate);
}

#[test]
fn new_cluster_keeps_its_mapping() {
    check_mapping_is_kept(RedisMapping::Separate, RedisMapping::Shared);
}

#[test]
fn ordinary_namespace_rejects_commands_on_several_keys() {
    with_cluster(founded_with(RedisMapping::Shared), async |cluster| {
        let client = &mut cluster.listeners.connection(1);
        expect(client, &[("SADD a x", "1"), ("MSET s 1", "OK"), ("SUNIONSTORE a a a", "1"), ("RENAME a a", "OK")])
            .await;
        let rejected = "MSET b 1 c 2; RENAME a b; RENAMENX a b; COPY a b; COPY a a DB 1; SUNIONSTORE b a; ZUNIONSTORE b 1 a; \
                        BITOP NOT b s; SORT a ALPHA STORE b; PFMERGE b c; SINTER a b; LMPOP 2 b c LEFT";
        for command in rejected.split("; ") {
            let reply = client.call(command).await;
            assert!(
                reply.is_error_with("CROSSSLOT") && reply.to_string().contains("atomic namespace"),
                "{command}: {reply}"
            );
        }
        expect(client, &[("EXISTS a b c s", "2"), ("MGET s b", r#"["1" "#), ("DEL a b s", "2")]).await;
    });
}

#[test]
fn store_onto_a_source_loses_no_write() {
    with_cluster(founded_with(RedisMapping::Shared), async |cluster| {
        const ADDED: i64 = 50;
        cluster.configure_listener(2, Settings { splits_commands: true, ..default_settings() });
        let (mut adder, mut merger) = (cluster.listeners.connection(1), cluster.listeners.connection(2));
        expect(&mut merger, &[("SADD today x", "1")]).await;
        for member in 0..ADDED {
            let add = format!("SADD all {member}");
            let (added, merged) = tokio::join!(adder.call(&add), merger.call("SUNIONSTORE all all today"));
            assert!(added == Reply::Integer(1) && !merged.is_error(), "{added} {merged}");
        }
        assert_eq!(adder.call("SCARD all").await, Reply::Integer(ADDED + 1));
        expect(&mut merger, &[("SINTERSTORE all all missing", "0"), ("EXISTS all", "0")]).await;
    });
}

#[test]
fn commands_neither_hide_nor_drop_siblings() {
    with_cluster(founded_with(RedisMapping::Shared), async |cluster| {
        let client = cluster.client(1).await;
        let redis = &mut cluster.listeners.connection(1);
        for (replacement, values_after) in [("SET cart 3", 1), ("DEL cart", 0)] {
            client.delete("cart", PutOptions::default()).await.unwrap();
            for value in ["1", "2"] {
                client.put("cart", value, PutOptions::default()).await.unwrap();
            }
            let reads =
                ["GET cart", "MGET other cart", "GETEX cart", "DUMP cart", "EVAL return(redis.call('GET','cart')) 0"];
            let writes =
                ["EXPIRE cart 9", "GETEX cart EX 9", "APPEND cart x", "INCR cart", "GETDEL cart", "SET cart 3 GET"];
            let headers = ["STRLEN cart", "TYPE cart", "TTL cart", "PEXPIRETIME cart", "MEMORY USAGE cart"];
            for command in reads.iter().chain(&headers).chain(&writes) {
                let reply = redis.call(command).await;
                assert!(reply.is_error_with("CONFLICT"), "{command}: {reply}");
            }
            for reply in redis.pipeline(&[&writes[..], &headers[..]].concat()).await {
                assert!(reply.is_error_with("CONFLICT"), "in a pipeline: {reply}");
            }
            expect(redis, &[("EXISTS cart", "1"), ("TOUCH other cart", "1"), ("SETNX cart 3", "0")]).await;
            assert_eq!(client.get("cart").await.unwrap().siblings.len(), 2);

            assert!(!redis.call(replacement).await.is_error());
            assert_eq!(client.get("cart").await.unwrap().siblings.len(), values_after);
        }

        // The only live value counts, although a newer one has expired.
        client.put("lock", "old", PutOptions::default()).await.unwrap();
        client.put("lock", "new", PutOptions::default().ttl(Duration::from_secs(1))).await.unwrap();
        sleep(Duration::from_secs(2)).await;
        expect(redis, &[("SETNX lock mine", "0"), ("GET lock", r#""old""#), ("APPEND lock er", "5")]).await;
    });
}

#[test]
fn scan_finds_the_type_of_every_sibling() {
    with_cluster(founded_with(RedisMapping::Shared), async |cluster| {
        let redis = &mut cluster.listeners.connection(1);
        expect(redis, &[("HSET cart milk 1", "1")]).await;
        cluster.client(1).await.put("cart", "text", PutOptions::default()).await.unwrap();
        let exchanges = [
            ("TYPE cart", "-CONFLICT"),
            ("SCAN 0 COUNT 1000 TYPE hash", r#"["0" ["cart"]]"#),
            ("SCAN 0 COUNT 1000 TYPE string", r#"["0" ["cart"]]"#),
            ("SCAN 0 COUNT 1000 TYPE list", r#"["0" []]"#),
        ];
        expect(redis, &exchanges).await;
    });
}

#[test]
fn cluster_clients_find_one_master() {
    with_cluster(founded_with(RedisMapping::Separate), async |mut cluster| {
        let roles = async |cluster: &Cluster, node| {
            let Reply::Bulk(text) = cluster.listeners.connection(node).call("CLUSTER NODES").await else { panic!() };
            let role = |line: &str| line.split(' ').nth(2).unwrap().trim_start_matches("myself,").to_owned();
            String::from_utf8(text).unwrap().lines().map(role).collect::<Vec<_>>().join(" ")
        };
        for node in 1..=3 {
            assert_eq!(roles(&cluster, node).await, "master slave slave");
        }
        cluster.crash(1);
        eventually("another node is the master", async || roles(&cluster, 3).await == "master slave").await;

        // This library would reject the commands on several keys if it found a cluster.
        let exchanges =
            [("CLIENT SETINFO LIB-NAME rueidis", "OK"), ("CLUSTER SLOTS", "-ERR This instance has cluster")];
        expect(&mut cluster.listeners.connection(2), &exchanges).await;
    });
}

/// Publishes at n1 while its link to n2 is cut. Returns whether a subscriber at n2 was disconnected, after checking that
/// it has otherwise received every message.
async fn is_disconnected_by_cut(cluster: &Cluster, seconds: i64, heals: bool) -> bool {
    let mut subscriber = cluster.listeners.connection(2);
    subscriber.call("SUBSCRIBE news").await;
    cluster.partition(&[1], &[2], true);
    for second in 0..seconds {
        let published = cluster.listeners.connection(1).call(&format!("PUBLISH news {second}")).await;
        assert!(!published.is_error(), "{published}");
        sleep(Duration::from_secs(1)).await;
    }
    cluster.partition(&[1], &[2], !heals);
    for second in 0..seconds {
        match timeout(Duration::from_secs(30), subscriber.receive()).await.expect("a message is missing") {
            Ok(message) => assert_eq!(message.to_string(), format!(r#"["message" "news" "{second}"]"#)),
            Err(_) => return true,
        }
    }
    false
}

#[test]
fn subscriber_gets_all_messages_or_is_disconnected() {
    with_cluster(founded_with(RedisMapping::Separate), async |mut cluster| {
        let mut subscriber = cluster.listeners.connection(2);
        subscriber.call("SUBSCRIBE other").await;
        sleep(Duration::from_secs(5)).await;
        cluster.crash(3);
        sleep(Duration::from_secs(60)).await;
        cluster.restart_node(3).await;
        wait_until_connected(&cluster).await;
        sleep(Duration::from_secs(5)).await;
        assert!(!subscriber.is_closed(), "the crash of an idle node has disconnected a subscriber");

        assert!(!is_disconnected_by_cut(&cluster, 3, true).await);
        assert!(is_disconnected_by_cut(&cluster, 22, true).await);
        wait_until_connected(&cluster).await;
        assert!(is_disconnected_by_cut(&cluster, 3, false).await);
    });
}

#[test]
fn handshake_fails_during_an_outage() {
    with_cluster(founded_with(RedisMapping::Separate), async |cluster| {
        expect(&mut cluster.listeners.connection(1), &[("SET kept 1", "OK")]).await;
        let completes = async || {
            let mut client = cluster.listeners.connection(1);
            client.send(&["INFO server"]).await.unwrap();
            client.receive().await.inspect(|reply| assert!(!reply.is_error(), "{reply}")).is_ok()
        };
        cluster.isolate(1, true);
        eventually("INFO closes the connection", async || !completes().await).await;
        cluster.isolate(1, false);
        eventually("INFO succeeds again", completes).await;
    });
}
