//! Atomic namespaces: transactions, paged collections, blocking pops, conversion and failures.
//!
//! The swarm's ledger checks strict serializability under faults.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{ErrorKind, PutOptions, ScanOptions};
use dynamomini::cluster::NamespaceSettings;
use dynamomini::types::{Consistency, Namespace};
use dynamomini_collections::{EncodedValue, Value};
use dynamomini_common::knobs::Knob;
use dynamomini_model::internal_key::InternalKey;
use dynamomini_placement::layout::Stage;
use dynamomini_replica::limits;
use dynamomini_storage::{Durability, StorageKey};
use dynamomini_wire::backup::{BackupReply, BackupRequest};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::load::{LoadRecord, LoadStep};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use crate::anti_entropy::corrupt;
use crate::cluster::{Cluster, Setup, address};
use crate::fixtures::atomic::{NoPages, fill, is_page, run, start, stored};
use crate::fixtures::snapshots::{plain, read_snapshot, start_snapshot};
use crate::network::Conditions;
use crate::redis_namespaces::requests;
use crate::replicas::{converged, records};
use crate::resp_client::{Connection, Reply};
use crate::world::{Simulation, simulate};

/// The time in which a blocking command reaches the sequencer.
const ARRIVAL: Duration = Duration::from_millis(200);

fn atomic() -> NamespaceSettings {
    let mut settings = NamespaceSettings::default();
    settings.atomic = Some(true);
    settings
}

#[test]
fn transactions_and_scripts_use_any_keys() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 5).await;
        for node in 1..=5 {
            let client = &mut cluster.listeners.connection(node);
            assert_eq!(
                run(client, "FLUSHDB; MULTI; SET a 1; INCR b; RENAME a c; MGET a b c; EXEC").await,
                r#"[OK 1 OK [nil "1" "1"]]"#
            );
            assert_eq!(run(client, "EVAL return\tredis.call('incrby','b',redis.call('get','c')) 0").await, "2");
            assert_eq!(run(client, "MSETNX d 1 b 1").await, "0");
            assert_eq!(run(client, "SADD s x; SMOVE s t x; SMEMBERS t").await, r#"["x"]"#);
            assert_eq!(run(client, "DBSIZE").await, "3");
            // As in Redis, a failed command does not undo the others.
            assert!(run(client, "MULTI; SET e 1; INCR t; SET f 1; EXEC").await.starts_with("[OK -WRONGTYPE"));
            assert_eq!(run(client, "EXISTS e f").await, "2");
        }
    });
}

// Without the value of a key, the script fails before it reaches the next one.
#[test]
fn declared_keys_of_a_script_are_loaded_together() {
    simulate(17, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let client = &mut cluster.listeners.connection(1);
        fill(client, "MSET", "k{} 2", 500).await;
        // An idle sequencer forgets its cache.
        sleep(Duration::from_secs(30)).await;

        let script = "local sum=0 for _,key in ipairs(KEYS) do sum=sum+redis.call('get',key) end return sum";
        let (keys, started) = ((0..500).map(|n| format!(" k{n}")).collect::<String>(), Instant::now());
        assert_eq!(run(client, &format!("EVAL {} 500{keys}", script.replace(' ', "\t"))).await, "1000");
        assert!(started.elapsed() < Duration::from_millis(200), "{:?}", started.elapsed());
    });
}

// Each key names the next one. The nodes restart, so the values are only on their disks.
#[test]
fn chain_of_undeclared_keys_is_loaded_together() {
    simulate(23, 0.0, |simulation| async move {
        let mut cluster = start_on_disks(simulation).await;
        let links: String = (0..300).map(|n| format!(" k{n} {}", n + 1)).collect();
        assert_eq!(run(&mut cluster.listeners.connection(1), &format!("MSET{links}")).await, "OK");
        sleep(Duration::from_secs(1)).await;
        for node in 1..=3 {
            cluster.stop(node).await;
            cluster.restart_node(node).await;
            sleep(Duration::from_secs(10)).await;
        }
        let client = &mut cluster.listeners.connection(1);
        assert_eq!(run(client, "INCR other").await, "1");

        // One round trip for each key would take more than half a second.
        let started = Instant::now();
        let script = "local n=0 while redis.call('get','k'..n) do n=redis.call('get','k'..n) end return n";
        assert_eq!(run(client, &format!("EVAL {} 0", script.replace(' ', "\t"))).await, r#""300""#);
        assert!(started.elapsed() < Duration::from_millis(200), "{:?}", started.elapsed());
    });
}

#[test]
fn pops_from_a_list_that_is_not_cached_load_many_pages_at_once() {
    simulate(21, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let client = &mut cluster.listeners.connection(1);
        fill(client, "RPUSH l", &format!("{{}}{}", "x".repeat(1_000)), 500).await;
        sleep(Duration::from_secs(30)).await;

        // One round trip for each of the pages would take half a second.
        let started = Instant::now();
        let script = "for n=1,499 do redis.call('lpop','l') end return redis.call('llen','l')".replace(' ', "\t");
        assert_eq!(run(client, &format!("EVAL {script} 1 l")).await, "1");
        assert!(started.elapsed() < Duration::from_millis(200), "{:?}", started.elapsed());
    });
}

// A transaction runs again after it has missed a key, and must then ask for the same key.
#[test]
fn transactions_with_random_keys_complete() {
    simulate(20, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let (client, admin) = (&mut cluster.listeners.connection(1), cluster.client(1).await);
        let mut times = Vec::new();
        for name in ["math.random(1e9)", "table.concat(redis.call('time'))"] {
            for _ in 0..2 {
                let script = format!("EVAL return\t{{redis.call('incr','k'..{name}),redis.call('time')}} 0");
                let Reply::Array(reply) = client.call(&script).await else { panic!("{name}") };
                assert!(matches!(reply[0], Reply::Integer(1..)), "{name}: {reply:?}");
                times.push(reply[1].to_string());
            }
        }
        assert_eq!(times.iter().collect::<BTreeSet<_>>().len(), 4, "{times:?}");

        // During a backup, the first write of a page reads that page, whose key has the collection's random ID.
        admin.backup(0, &BackupRequest::StartSnapshot(Namespace::default())).await.unwrap();
        fill(client, "SADD s", "member{}", 2_000).await;
        assert_eq!(run(client, "SCARD s").await, "2000");
    });
}

// Each command rewrites most pages, so together they take longer than the timeout of one command.
#[test]
fn long_pipeline_of_large_writes_does_not_time_out() {
    simulate(18, 0.0, |simulation| async move {
        let setup = Setup { nodes: 3, atomic: [Namespace::default()].into(), ..Setup::default() };
        let conditions = Conditions { latency: Duration::from_millis(40), ..Conditions::default() };
        let cluster = Cluster::start_with(simulation, conditions, setup).await;
        let value = "v".repeat(1_000);
        let command = |part| format!("HSET h{}", (0..100).map(|n| format!(" {part}-{n} {value}")).collect::<String>());
        let (commands, started): (Vec<String>, _) = ((0..40).map(command).collect(), Instant::now());
        let commands: Vec<&str> = commands.iter().map(String::as_str).collect();
        let replies = cluster.listeners.connection(1).pipeline(&commands).await;
        assert!(replies.iter().all(|reply| *reply == Reply::Integer(100)), "{replies:?}");
        assert!(started.elapsed() > Duration::from_secs(5), "{:?}", started.elapsed());
    });
}

#[test]
fn transaction_lists_more_keys_than_a_single_command() {
    simulate(19, 0.0, |simulation| async move {
        Knob::ListingSize.shrink(100);
        let cluster = start(simulation, 3).await;
        let client = &mut cluster.listeners.connection(1);
        fill(client, "MSET", "k{} v", 500).await;
        assert_eq!(run(client, "EVAL return\t#redis.call('keys','*') 0").await, "500");
        assert!(matches!(client.call("KEYS *").await, Reply::Array(keys) if keys.len() == 500));
        assert_eq!(run(client, "MULTI; FLUSHDB; DBSIZE; EXEC").await, "[OK 0]");
    });
}

// The sequencer may crash before it has deleted the records.
#[test]
fn flushdb_of_many_keys_is_one_change() {
    for victim in [None, Some(1), Some(2), Some(3)] {
        simulate(24, 0.0, move |simulation| async move {
            Knob::ListingSize.shrink(1_000);
            let mut cluster = start_on_disks(simulation).await;
            let client = &mut cluster.listeners.connection(1);
            fill(client, "MSET", "k{} v", 200).await;
            fill(client, "RPUSH l", "m{}", 2_000).await;
            let aborted = "EVAL redis.call('flushdb')string.rep('x',1e9) 0";
            assert!(run(client, aborted).await.contains("memory limit"));
            assert_eq!(run(client, "EXISTS k0 l").await, "2");

            let watcher = &mut cluster.listeners.connection(1);
            assert_eq!(run(watcher, "WATCH k1").await, "OK");
            let flush = "MULTI; SET before v; FLUSHDB; SET k0 new; EXISTS before k1 l; DBSIZE; EXEC";
            assert_eq!(run(client, flush).await, "[OK OK OK 0 1]");
            assert!(stored(&cluster, 1, |key| key.starts_with(b"k")).await > 100, "the records are deleted later");
            if let Some(victim) = victim {
                cluster.crash(victim);
                cluster.restart_node(victim).await;
            } else {
                assert_eq!(run(watcher, "MULTI; GET k1; EXEC").await, "nil");
                let scans = requests(&cluster, "scan", "ok").await;
                assert_eq!(run(client, "RANDOMKEY").await, r#""k0""#);
                assert_eq!(requests(&cluster, "scan", "ok").await, scans, "RANDOMKEY has scanned the deleted keys");
            }

            let node = victim.map_or(1, |victim| victim % 3 + 1);
            let client = &mut cluster.listeners.connection(node);
            for _ in 0..2 {
                assert_eq!(run(client, "SCAN 0 COUNT 1000 MATCH k1*").await, r#"["0" []]"#);
                assert_eq!(run(client, "DBSIZE").await, "1");
                let reply = run(client, "MULTI; MGET k0 k199 before; KEYS *; DBSIZE; EXEC").await;
                assert_eq!(reply, r#"[["new" nil nil] ["k0"] 1]"#);
                sleep(Duration::from_secs(130)).await;
            }
            assert_eq!(stored(&cluster, node, |key| is_page(key) || InternalKey::of(key).is_none()).await, 1);
            cluster.client(1).await.backup(0, &BackupRequest::StartSnapshot(Namespace::default())).await.unwrap();
        });
    }
}

#[test]
fn scan_after_flushdb_skips_the_deleted_keys() {
    simulate(27, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let client = &mut cluster.listeners.connection(1);
        fill(client, "MSET", "k{} v", 5_000).await;
        assert_eq!(run(client, "FLUSHDB; MSET k7 new other new").await, "OK");

        let before = requests(&cluster, "scan", "ok").await;
        let mut found = BTreeSet::new();
        let mut cursor = "0".to_owned();
        loop {
            let reply = client.call(&format!("SCAN {cursor}")).await;
            let Reply::Array(parts) = &reply else { panic!("{reply}") };
            let Reply::Array(keys) = &parts[1] else { panic!("{reply}") };
            found.extend(keys.iter().map(|key| key.to_string().replace('"', "")));
            cursor = parts[0].to_string().replace('"', "");
            if cursor == "0" {
                break;
            }
        }
        assert_eq!(Vec::from_iter(found), ["k7", "other"]);
        let pages = requests(&cluster, "scan", "ok").await - before;
        assert!(pages <= 6.0, "the scan has read {pages} pages");
        assert!(stored(&cluster, 1, |key| key.starts_with(b"k")).await > 1_000, "the records are deleted later");
    });
}

// The sequencer may crash while the snapshot lasts.
#[test]
fn snapshot_after_flushdb_does_not_wait_for_the_deletes() {
    for victim in [None, Some(1), Some(2), Some(3)] {
        simulate(28, 0.0, move |simulation| async move {
            let mut cluster = start_on_disks(simulation).await;
            let namespace = Namespace::default();
            let admin = cluster.client(1).await;
            let client = &mut cluster.listeners.connection(1);
            fill(client, "MSET", "k{} v", 3_000).await;
            assert_eq!(run(client, "FLUSHDB; MSET k0 saved other saved").await, "OK");
            let snapshot = start_snapshot(&admin, &namespace).await.unwrap();
            if let Some(victim) = victim {
                cluster.crash(victim);
                cluster.restart_node(victim).await;
            }

            // Reading a flushed key deletes its record. Neither that nor an overwrite may bring it into the snapshot.
            let node = victim.map_or(1, |victim| victim % 3 + 1);
            let client = &mut cluster.listeners.connection(node);
            fill(client, "MSET", "k{} later", 50).await;
            fill(client, "MGET", "k{}", 100).await;
            sleep(Duration::from_secs(130)).await;
            let is_user_key = |key: &[u8]| InternalKey::of(key).is_none();
            assert!(stored(&cluster, node, is_user_key).await > 1_500, "the snapshot has waited for the deletes");
            let is_image = |key: &[u8]| InternalKey::of(key) == Some(InternalKey::BeforeImage);
            assert_eq!(stored(&cluster, node, is_image).await, 1);

            let mut records = read_snapshot(&admin, &namespace, snapshot).await.unwrap();
            records.sort_by_key(|record| record.key.clone());
            assert_eq!(records, [plain(b"k0", b"saved"), plain(b"other", b"saved")]);
            sleep(Duration::from_secs(130)).await;
            assert_eq!(stored(&cluster, node, is_user_key).await, 51);
        });
    }
}

#[test]
fn second_flushdb_ends_a_snapshot_that_follows_the_first() {
    simulate(29, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let namespace = Namespace::default();
        let admin = cluster.client(1).await;
        let client = &mut cluster.listeners.connection(1);
        fill(client, "MSET", "k{} v", 3_000).await;
        let earlier = start_snapshot(&admin, &namespace).await.unwrap();
        assert_eq!(run(client, "FLUSHDB").await, "OK");
        let later = start_snapshot(&admin, &namespace).await.unwrap();
        assert_eq!(run(client, "FLUSHDB").await, "OK");

        let error = read_snapshot(&admin, &namespace, later).await.unwrap_err();
        assert!(error.to_string().contains("the snapshot has ended"), "{error}");
        assert_eq!(read_snapshot(&admin, &namespace, earlier).await.unwrap().len(), 3_000);
    });
}

// Together, the values exceed what one transaction may read.
#[test]
fn header_commands_load_no_values() {
    simulate(25, 0.0, |simulation| async move {
        Knob::TransactionSize.shrink(256);
        let cluster = start_on_disks(simulation).await;
        let client = &mut cluster.listeners.connection(1);
        let keys: String = (0..12).map(|n| format!(" k{n}")).collect();
        for key in keys.split_whitespace() {
            assert_eq!(run(client, &format!("SETRANGE {key} 49999 x")).await, "50000");
        }
        assert_eq!(run(client, "PEXPIRE k0 10000").await, "1");
        sleep(Duration::from_secs(30)).await;

        let before = bytes_read(&cluster);
        let reads = format!("WATCH{keys}; MULTI; EXISTS{keys}; STRLEN k1; TYPE k2; TTL k3; SETNX k4 v; EXEC");
        assert_eq!(run(client, &reads).await, "[11 50000 string -1 0]");
        assert_eq!(run(client, &format!("DEL{}", keys.replace(" k1 ", " "))).await, "10");
        assert!(bytes_read(&cluster) - before < 50_000);
        assert_eq!(
            run(client, "MULTI; STRLEN k1; APPEND k1 y; GETRANGE k1 -2 -1; EXEC").await,
            r#"[50000 50001 "xy"]"#
        );
    });
}

#[test]
fn dbsize_in_a_transaction_lists_no_keys() {
    simulate(26, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let client = &mut cluster.listeners.connection(1);
        fill(client, "MSET", "k{} v", 1_000).await;
        run(client, "SETRANGE large 50000 x; SET expired v PX 100; SET renewed v PX 100").await;
        sleep(Duration::from_secs(30)).await;
        assert_eq!(run(client, "DBSIZE").await, "1001");

        // The overwritten keys are not in the sequencer's memory.
        let sent = || (1..=3).map(|node| cluster.network.sent_by(address(node).ip())).sum::<u64>();
        let before = sent();
        let changes = "MSET k0 w large w renewed w new w; DBSIZE; DEL k1 k2 absent expired new; DBSIZE";
        assert_eq!(run(client, &format!("MULTI; {changes}; EXEC")).await, "[OK 1003 3 1000]");
        assert_eq!(run(client, "DBSIZE").await, "1000");
        assert!(sent() - before < 30_000, "{} bytes", sent() - before);
    });
}

#[test]
fn scan_in_a_script_has_a_cursor() {
    simulate(22, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let client = &mut cluster.listeners.connection(1);
        fill(client, "MSET", "k{} v", 600).await;

        // Steps inside and outside a script continue each other.
        let mut found = BTreeSet::new();
        let mut cursor = "0".to_owned();
        for command in ["EVAL return\tredis.call('scan',ARGV[1],'count',50) 0 {}", "SCAN {} COUNT 50"].iter().cycle() {
            let Reply::Array(reply) = client.call(&command.replace("{}", &cursor)).await else { panic!("{command}") };
            let Reply::Array(keys) = &reply[1] else { panic!("{reply:?}") };
            assert!(keys.len() < 100 && keys.iter().all(|key| found.insert(key.to_string())), "{keys:?}");
            cursor = reply[0].to_string().replace('"', "");
            if cursor == "0" {
                break;
            }
        }
        assert_eq!(found.len(), 600);

        // A complete scan sees the script's own changes.
        let script = "redis.call('del','k1','k2') redis.call('mset','k3','w','knew','v','other','v') \
                      local cursor,count='0',0 repeat local page=redis.call('scan',cursor,'match','k*') \
                      cursor=page[1] count=count+#page[2] until cursor=='0' return count";
        assert_eq!(run(client, &format!("EVAL {} 0", script.replace(' ', "\t"))).await, "599");
    });
}

/// The keys expire one after another, also between the start of the batch and its listing.
#[test]
fn no_key_survives_flushdb_by_expiring_during_it() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let client = &mut cluster.listeners.connection(1);
        let keys = || (0..200).map(|index| format!("k{index}"));
        let sets = keys().zip(1_000..).map(|(key, ttl_ms)| format!("SET {key} v PX {ttl_ms}; ")).collect::<String>();
        run(client, &format!("MULTI; {sets}EXEC")).await;
        sleep(Duration::from_millis(1_000)).await;

        // The `SET` leaves a change in the register, which the batch must store before it can list the keys.
        assert_eq!(run(client, "SET other v").await, "OK");
        let renewals = keys().map(|key| format!("EXPIRE {key} 3600; ")).collect::<String>();
        assert!(run(client, &format!("MULTI; FLUSHDB; {renewals}EXEC")).await.starts_with("[OK"));
        assert_eq!(run(client, "DBSIZE").await, "0");
    });
}

#[test]
fn watch_detects_changes_of_other_keys() {
    simulate(2, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let [client, other] = &mut [1, 2].map(|node| cluster.listeners.connection(node));
        for (setup, change, reply) in [
            ("SET w 1", "SET unrelated 1", "[OK]"),
            ("SET w 1", "SET w 1", "nil"),
            ("SET w 1", "DEL w", "nil"),
            ("DEL w", "SET w 1; DEL w", "nil"),
            ("DEL w", "DEL w", "[OK]"),
            ("SET w 1", "FLUSHDB", "nil"),
            ("SET w 1 PX 150", "PING", "nil"),
        ] {
            run(client, &format!("{setup}; WATCH x w")).await;
            run(other, change).await;
            sleep(Duration::from_millis(200)).await;
            assert_eq!(run(client, "MULTI; SET y 1; EXEC").await, reply, "{setup}, then {change}");
        }
    });
}

#[test]
fn losing_any_owner_fails_no_command() {
    for (victim, pauses) in [1, 2, 3].into_iter().flat_map(|victim| [(victim, false), (victim, true)]) {
        simulate(3, 0.0, move |simulation| async move {
            let mut cluster = start(simulation, 3).await;
            let mut clients: Vec<Connection> =
                (1..=3).filter(|node| *node != victim).map(|node| cluster.listeners.connection(node)).collect();
            let work = join_all(clients.iter_mut().map(async |client| {
                for _ in 0..150 {
                    let reply = run(client, "MULTI; INCR a; DECR b; EXEC").await;
                    assert!(reply.starts_with('['), "n{victim}, paused: {pauses}: {reply}");
                }
            }));
            let fault = async {
                sleep(Duration::from_millis(100)).await;
                if pauses { cluster.pause(victim) } else { cluster.crash(victim) }
            };
            tokio::join!(work, fault);
            assert_eq!(run(&mut clients[0], "MGET a b").await, r#"["300" "-300"]"#);
        });
    }
}

// Only nodes 1 and 3 have the latest value. While node 3 is down, node 1 replaces its corrupt copy with that of node 2.
#[test]
fn outdated_replacement_of_a_corrupt_record_is_not_read() {
    for (is_atomic, restarts) in [(true, false), (true, true), (false, true)] {
        simulate(23, 0.0, move |simulation| async move {
            let atomic = is_atomic.then(Namespace::default).into_iter().collect();
            let setup =
                Setup { nodes: 3, atomic, durability: Some(Durability::EveryBatch), strict: true, ..Setup::default() };
            let mut cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
            let record_of = async |cluster: &Cluster, node| {
                let all = records(&cluster.engines()[&node], cluster.info.partitions.buckets()).await;
                let ((bucket, key), record) = all.into_iter().find(|((_, key), _)| key.ends_with(b"counter")).unwrap();
                (StorageKey { bucket, key }, record)
            };
            // The second command removes the change of the first one from the register.
            let increment = async |cluster: &Cluster| {
                let client = &mut cluster.listeners.connection(3);
                let reply = run(client, "INCR counter").await;
                sleep(ARRIVAL).await;
                assert_eq!(run(client, "SET other 1").await, "OK");
                reply
            };
            assert_eq!(increment(&cluster).await, "1");
            converged(&cluster).await;
            cluster.stop(2).await;
            assert_eq!(increment(&cluster).await, "2");
            sleep(Duration::from_secs(30)).await;

            let (key, latest) = record_of(&cluster, 1).await;
            corrupt(&cluster.engines()[&1], &key, &latest).await;
            cluster.stop(3).await;
            cluster.start_node(2).await;
            let outdated = record_of(&cluster, 2).await.1;
            assert_ne!(outdated, latest);
            let replaced = async {
                while record_of(&cluster, 1).await.1 != outdated {
                    cluster.listeners.connection(1).call("GET counter").await;
                    sleep(Duration::from_secs(1)).await;
                }
            };
            timeout(Duration::from_secs(300), replaced).await.unwrap();
            if restarts {
                cluster.stop(1).await;
                cluster.start_node(1).await;
                sleep(Duration::from_secs(10)).await;
            }

            let client = &mut cluster.listeners.connection(2);
            let reply = client.call("INCR counter").await;
            assert!(reply.is_error_with("TRYAGAIN"), "atomic: {is_atomic}, restarts: {restarts}: {reply}");
            assert_eq!(run(client, "GET other").await, r#""1""#);
            if is_atomic {
                let admin = cluster.client(1).await;
                assert!(admin.scan("counter", ScanOptions::default()).next().await.is_err());
            }

            cluster.start_node(3).await;
            converged(&cluster).await;
            sleep(Duration::from_secs(30)).await;
            cluster.stop(3).await;
            assert_eq!(run(client, "INCR counter").await, "3");
        });
    }
}

#[test]
fn minority_serves_nothing() {
    simulate(4, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        for node in 1..=3 {
            let client = &mut cluster.listeners.connection(node);
            assert_eq!(run(client, "SET k old; GET k").await, r#""old""#);
            cluster.isolate(node, true);
            sleep(Duration::from_secs(20)).await;
            assert_eq!(run(&mut cluster.listeners.connection(node % 3 + 1), "SET k new").await, "OK");
            for command in ["GET k", "SET k stale"] {
                let reply = cluster.listeners.connection(node).call(command).await;
                assert!(reply.is_error_with("TRYAGAIN") || reply.is_error_with("UNAVAILABLE"), "{command}: {reply}");
            }
            cluster.isolate(node, false);
            sleep(Duration::from_secs(40)).await;
            assert_eq!(run(&mut cluster.listeners.connection(node), "GET k").await, r#""new""#);
        }
    });
}

#[test]
fn large_collections_are_paged_and_freed() {
    simulate(5, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let client = &mut cluster.listeners.connection(1);
        let kinds = [("HSET h", "m{} v{}"), ("SADD s", "m{}"), ("RPUSH l", "m{}"), ("ZADD z", "{} m{}")];
        for (command, member) in kinds {
            fill(client, command, member, 5_000).await;
        }
        assert_eq!(
            run(client, "MULTI; HGET h m77; SISMEMBER s m4999; LINDEX l -2; ZRANK z m1234; ZCOUNT z (10 20; EXEC")
                .await,
            r#"["v77" 1 "m4998" 1234 10]"#
        );

        for scan in ["HSCAN h", "SSCAN s", "ZSCAN z"] {
            let (mut cursor, mut members, mut steps) = ("0".to_owned(), BTreeSet::new(), 0);
            while steps == 0 || cursor != "0" {
                let Reply::Array(reply) = client.call(&format!("{scan} {cursor} COUNT 100")).await else { panic!() };
                let [Reply::Bulk(next), Reply::Array(items)] = &reply[..] else { panic!("{reply:?}") };
                members.extend(items.iter().map(Reply::to_string).filter(|item| item.starts_with("\"m")));
                (cursor, steps) = (String::from_utf8(next.clone()).unwrap(), steps + 1);
            }
            assert_eq!((members.len(), steps), (5_000, 50), "{scan}");
        }

        let native = cluster.client(1).await;
        assert_eq!(Value::decode(&native.get("l").await.unwrap().siblings[0].value).unwrap().len(), 5_000);
        let mut scan = native.scan("", ScanOptions::default());
        let mut keys = Vec::new();
        while let Some((key, _)) = scan.next().await.unwrap() {
            keys.push(key);
        }
        keys.sort();
        assert_eq!(keys, ["h", "l", "s", "z"]);
        assert!(stored(&cluster, 2, is_page).await > 40);

        assert_eq!(run(client, "RENAME h kept; DEL s; SET l text; PEXPIRE z 10").await, "1");
        sleep(Duration::from_secs(200)).await;
        assert_eq!(run(client, "HGET kept m4000").await, r#""v4000""#);
        assert_eq!(run(client, "DEL kept").await, "1");
        sleep(Duration::from_secs(5)).await;
        assert_eq!(stored(&cluster, 2, is_page).await, 0);
    });
}

/// Waits, and checks that no node changes a record meanwhile. Nodes still write their periodic checkpoints.
async fn assert_no_writes(cluster: &Cluster, time: Duration) {
    let engines = cluster.engines();
    let snapshot = || join_all(engines.values().map(|engine| records(engine, cluster.info.partitions.buckets())));
    let before = snapshot().await;
    sleep(time).await;
    assert!(snapshot().await == before, "a record has changed");
}

fn bytes_read(cluster: &Cluster) -> u64 {
    cluster.running().into_iter().map(|node| cluster.host(node).disk.bytes_read()).sum()
}

async fn start_on_disks(simulation: Simulation) -> Cluster {
    let atomic = [Namespace::default()].into();
    let durability = Some(Durability::EveryBatch);
    let setup = Setup { nodes: 3, atomic, durability, survives_crash: true, ..Setup::default() };
    Cluster::start_with(simulation, Conditions::default(), setup).await
}

async fn batches(cluster: &Cluster) -> f64 {
    let mut batches = 0.0;
    for node in cluster.running() {
        batches += cluster.metric_sum(node, "dynamomini_atomic_batches_total").await;
    }
    batches
}

#[test]
fn idle_namespace_is_swept_only_when_something_expires() {
    simulate(22, 0.0, |simulation| async move {
        let cluster = start_on_disks(simulation).await;
        let client = &mut cluster.listeners.connection(1);
        fill(client, "RPUSH l", "m{}", 3_000).await;
        assert_eq!(run(client, "EXPIRE l 400").await, "1");
        sleep(Duration::from_secs(130)).await;

        let before = batches(&cluster).await;
        let read_before = bytes_read(&cluster);
        sleep(Duration::from_secs(180)).await;
        // The periodic checkpoints read a few small records, which together are smaller than one page.
        assert!(bytes_read(&cluster) - read_before < 2_048);
        assert_eq!(batches(&cluster).await, before);

        sleep(Duration::from_secs(160)).await;
        assert_eq!(stored(&cluster, 2, is_page).await, 0);
        sleep(Duration::from_secs(800)).await;
        assert_eq!(stored(&cluster, 2, |key| InternalKey::of(key) == Some(InternalKey::Session)).await, 0);
    });
}

#[test]
fn pages_are_freed_after_a_crash_that_follows_the_delete() {
    simulate(23, 0.0, |simulation| async move {
        let mut cluster = start_on_disks(simulation).await;
        for victim in 1..=3 {
            let client = &mut cluster.listeners.connection(victim);
            fill(client, "RPUSH l", "m{}", 3_000).await;
            sleep(Duration::from_secs(130)).await;
            assert_eq!(run(client, "DEL l").await, "1");
            cluster.crash(victim);
            cluster.restart_node(victim).await;
            sleep(Duration::from_secs(130)).await;
            assert_eq!(stored(&cluster, victim % 3 + 1, is_page).await, 0);
        }
    });
}

#[test]
fn change_of_a_large_collection_sends_only_its_pages() {
    simulate(6, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let client = &mut cluster.listeners.connection(1);
        fill(client, "ZADD z", "{} member-with-a-long-name-{}", 30_000).await;
        converged(&cluster).await;
        let sent = || (1..=3).map(|node| cluster.network.sent_by(crate::cluster::address(node).ip())).sum::<u64>();
        let before = sent();
        assert_eq!(run(client, "ZADD z 77.5 new").await, "1");
        sleep(Duration::from_millis(200)).await;
        assert!(sent() - before < 150_000, "{} bytes for a collection of 1 MB", sent() - before);
    });
}

#[test]
fn values_of_the_maximum_size_fit_and_larger_transactions_fail() {
    simulate(7, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let client = &mut cluster.listeners.connection(2);
        let last = limits::VALUE_MAX - 1;
        assert_eq!(
            run(client, &format!("SETRANGE a {last} x; SET small 1; STRLEN a")).await,
            limits::VALUE_MAX.to_string()
        );
        let reply = run(client, "MULTI; SET small 2; COPY a b; COPY a c; COPY a d; EXEC").await;
        assert!(reply.starts_with('-') && reply.contains("20.0 MiB"), "{reply}");
        assert_eq!(run(client, "MGET small b").await, r#"["1" nil]"#);
    });
}

#[test]
fn blocked_clients_are_served_in_order_of_arrival() {
    simulate(8, 0.0, |simulation| async move {
        let cluster = start(simulation, 5).await;
        let mut clients = [3, 1, 5, 2, 4].map(|node| cluster.listeners.connection(node));
        let commands = ["BLPOP q 0", "BLMOVE q r LEFT LEFT 0", "BLMPOP 0 2 none q LEFT", "BRPOP r 0", "BZPOPMIN z 0"];
        for (client, command) in clients.iter_mut().zip(commands) {
            client.send(&[command, "PING"]).await.unwrap();
            sleep(ARRIVAL).await;
        }
        sleep(Duration::from_secs(30)).await;

        let (producer, started) = (&mut cluster.listeners.connection(1), Instant::now());
        assert_eq!(run(producer, "ZADD z 1 m; RPUSH q a b c d; LRANGE q 0 -1").await, r#"["d"]"#);
        let replies = [r#"["q" "a"]"#, r#""b""#, r#"["q" ["c"]]"#, r#"["r" "b"]"#, r#"["z" "m" "1"]"#];
        for (client, reply) in clients.iter_mut().zip(replies) {
            assert_eq!(client.receive().await.unwrap().to_string(), reply);
            assert_eq!(client.receive().await.unwrap().to_string(), "PONG");
        }
        assert!(started.elapsed() < ARRIVAL, "{:?}", started.elapsed());

        let started = Instant::now();
        assert_eq!(run(producer, "BLPOP none 0.5").await, "nil");
        assert!((500..700).contains(&started.elapsed().as_millis()), "{:?}", started.elapsed());
        assert_eq!(run(producer, "MULTI; BLPOP none 0; EXEC").await, "[nil]");
    });
}

#[test]
fn idle_workers_write_nothing() {
    simulate(24, 0.0, |simulation| async move {
        let cluster = start_on_disks(simulation).await;
        assert_eq!(run(&mut cluster.listeners.connection(1), "SET k v").await, "OK");
        sleep(Duration::from_secs(130)).await;
        let workers = (0..12).map(|number| {
            let mut worker = cluster.listeners.connection(number % 3 + 1);
            async move {
                for _ in 0..10 {
                    assert_eq!(run(&mut worker, &format!("BRPOP jobs 1.{number}")).await, "nil");
                }
            }
        });
        tokio::join!(join_all(workers), assert_no_writes(&cluster, Duration::from_secs(25)));
    });
}

#[test]
fn blocked_clients_keep_their_order_when_an_owner_fails() {
    for victim in 1..=3 {
        simulate(25, 0.0, move |simulation| async move {
            let mut cluster = start(simulation, 3).await;
            let survivors = [victim % 3 + 1, (victim + 1) % 3 + 1];
            let mut clients = Vec::new();
            for number in 0..6 {
                let mut client = cluster.listeners.connection(survivors[number % 2]);
                client.send(&["BLPOP q 0"]).await.unwrap();
                clients.push(client);
                sleep(ARRIVAL).await;
            }
            sleep(Duration::from_secs(10)).await;
            cluster.crash(victim);
            sleep(Duration::from_secs(2)).await;

            let producer = &mut cluster.listeners.connection(survivors[0]);
            assert_eq!(run(producer, "RPUSH q 0 1 2 3 4 5 6; LLEN q").await, "1");
            for (number, client) in clients.iter_mut().enumerate() {
                let reply = timeout(ARRIVAL, client.receive()).await.unwrap().unwrap();
                assert_eq!(reply.to_string(), format!(r#"["q" "{number}"]"#));
            }
        });
    }
}

// Such replies are too large for the record of a session, and for one reply to a renewal.
#[test]
fn blocked_clients_get_large_elements() {
    simulate(26, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let mut clients = [1, 1, 2, 2, 3, 3].map(|node| cluster.listeners.connection(node));
        for client in &mut clients {
            client.send(&["BLPOP q 0"]).await.unwrap();
        }
        sleep(Duration::from_secs(5)).await;
        let element = "x".repeat(1_100_000);
        let producer = &mut cluster.listeners.connection(1);
        for _ in 0..3 {
            assert_eq!(run(producer, &format!("RPUSH q {element} {element}")).await, "2");
        }
        for client in &mut clients {
            let Reply::Array(reply) = client.receive().await.unwrap() else { panic!("the pop has failed") };
            assert!(reply[1] == Reply::bulk(&element));
        }
    });
}

#[test]
fn commands_behind_an_abandoned_wait_do_not_run() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let observer = &mut cluster.listeners.connection(2);
        assert_eq!(run(observer, "RPUSH doing job").await, "1");

        // Like a TCP socket, the connection still accepts replies after its client has stopped sending.
        let mut worker = cluster.listeners.connection(1);
        worker.send(&["BLMOVE todo doing LEFT LEFT 0", "LPOP doing"]).await.unwrap();
        sleep(Duration::from_millis(100)).await;
        worker.shut_down().await.unwrap();
        sleep(Duration::from_secs(3)).await;
        assert_eq!(run(observer, "LLEN doing").await, "1");
    });
}

#[test]
fn clients_that_are_gone_get_no_element() {
    for victim in 1..=3 {
        simulate(9, 0.0, move |simulation| async move {
            let mut cluster = start(simulation, 3).await;
            let survivor = victim % 3 + 1;
            let [mut closed, mut crashed, mut waiting] =
                [survivor, victim, survivor].map(|node| cluster.listeners.connection(node));
            for client in [&mut closed, &mut crashed, &mut waiting] {
                client.send(&["BLPOP q 0"]).await.unwrap();
                sleep(ARRIVAL).await;
            }
            drop(closed);
            sleep(ARRIVAL).await;
            cluster.crash(victim);

            let producer = &mut cluster.listeners.connection(survivor);
            assert_eq!(run(producer, "RPUSH q a b").await, "2");
            let reply = timeout(Duration::from_secs(5), waiting.receive()).await.unwrap().unwrap();
            assert_eq!(reply.to_string(), r#"["q" "a"]"#);
            assert_eq!(run(producer, "LRANGE q 0 -1").await, r#"["b"]"#);
        });
    }
}

#[test]
fn conversion_keeps_the_data_and_fails_no_command() {
    for nodes in [3, 6] {
        simulate(10, 0.0, move |simulation| async move {
            let setup = Setup { nodes, survives_crash: true, ..Setup::default() };
            let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
            let (client, native) = (&mut cluster.listeners.connection(1), cluster.client(1).await);
            for index in 0..50 {
                native.put(format!("k{index}"), index.to_string(), PutOptions::default()).await.unwrap();
            }
            fill(client, "SADD s", "m{}", 3_000).await;
            assert_eq!(run(client, "SET expiring v EX 1000; SET deleted v; DEL deleted").await, "1");
            assert!(run(client, "MULTI; INCR k1; INCR k2; EXEC").await.starts_with("-EXECABORT"));

            let (mut count, is_done) = (0, std::cell::Cell::new(false));
            let convert = async {
                native.alter_namespace(Namespace::default(), atomic()).await.unwrap();
                cluster.wait_until_atomic(&[Namespace::default()]).await;
                is_done.set(true);
            };
            let increment = async {
                while !is_done.get() {
                    count += 1;
                    let reply = cluster.listeners.connection(1 + count % nodes).call("INCR counter").await;
                    assert_eq!(reply.to_string(), count.to_string());
                    sleep(Duration::from_millis(20)).await;
                }
            };
            tokio::join!(convert, increment);

            assert_eq!(
                run(client, "MULTI; INCR k1; INCR k2; SADD s new; SCARD s; EXISTS deleted; EXEC").await,
                "[2 3 1 3001 0]"
            );
            assert!(run(client, "TTL expiring").await.parse::<u32>().unwrap() < 1000);
            assert_eq!(run(client, "DBSIZE").await, "53");
            assert_eq!(native.get("k49").await.unwrap().siblings[0].value, "49");
            let mut back = NamespaceSettings::default();
            back.atomic = Some(false);
            let error = native.alter_namespace(Namespace::default(), back).await.unwrap_err();
            assert!(error.to_string().contains("export"), "{error}");
        });
    }
}

/// Some native requests arrive after their node has adopted the last stage, and before it waits for its earlier requests.
#[test]
fn conversion_does_not_wait_for_the_requests_that_wait_for_it() {
    simulate(3, 0.0, |simulation| async move {
        let setup = Setup { nodes: 3, survives_crash: true, ..Setup::default() };
        let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
        let native = cluster.client(1).await;
        native.alter_namespace(Namespace::default(), atomic()).await.unwrap();
        let stage = || cluster.layout_of(1).layout.stage();
        while stage() != Some(Stage::Copying) {
            sleep(Duration::from_millis(5)).await;
        }

        let read = async |index: usize| {
            while stage().is_some() {
                // A read that meets a change of the layout may be rejected.
                drop(native.get(format!("k{index}")).await);
                sleep(Duration::from_millis(1)).await;
            }
        };
        let increment = async {
            while stage().is_some() {
                let reply = cluster.listeners.connection(1).call("INCR counter").await;
                assert!(matches!(reply, Reply::Integer(_)), "{reply}");
                sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::join!(join_all((0..8).map(&read)), increment);
    });
}

/// A key's first record after a conversion does not cover the versions that it replaces. Neither a session nor a node
/// that restarts may conclude that those versions were lost.
#[test]
fn conversion_is_not_mistaken_for_lost_writes() {
    simulate(10, 0.0, |simulation| async move {
        let durability = Some(Durability::EveryBatch);
        let setup = Setup { nodes: 3, survives_crash: true, durability, ..Setup::default() };
        let mut cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
        let admin = cluster.client(1).await;
        let all = PutOptions { w: Some(Consistency::All), ..PutOptions::default() };
        cluster.pinned(2, 1).await.put("k", "old", all).await.unwrap();
        let session = admin.session();
        assert!(session.get("k").await.unwrap().exists());

        cluster.crash(3);
        sleep(Duration::from_secs(15)).await;
        admin.alter_namespace(Namespace::default(), atomic()).await.unwrap();
        cluster.wait_until_atomic(&[Namespace::default()]).await;
        assert_eq!(run(&mut cluster.listeners.connection(2), "SET k new").await, "OK");
        let found = session.get("k").await;

        // Node 1 remembers that node 3 has stored the old version. It reports this only after node 3 has replaced it.
        cluster.partition(&[1], &[3], true);
        cluster.restart_node(3).await;
        let stored = async |node| records(&cluster.engines()[&node], cluster.info.partitions.buckets()).await;
        while stored(3).await != stored(2).await {
            sleep(Duration::from_secs(1)).await;
        }
        cluster.partition(&[1], &[3], false);
        sleep(Duration::from_secs(15)).await;

        let value = found.map(|found| found.siblings[0].value.clone()).map_err(|error| error.to_string());
        assert_eq!((value, cluster.counter(3, "catch_ups").await), (Ok("new".into()), 0));
    });
}

#[test]
fn namespaces_spread_over_the_cluster() {
    simulate(11, 0.0, |simulation| async move {
        let cluster = Cluster::start(simulation, Conditions::default(), 7).await;
        let admin = cluster.client(1).await;
        let mut owners = BTreeSet::new();
        for index in 0..5 {
            let namespace = Namespace::new(format!("atomic{index}")).unwrap();
            admin.create_namespace(namespace.clone(), None, atomic()).await.unwrap();
            let client = admin.in_namespace(namespace);
            for key in 0..20 {
                client.set(format!("key{index}-{key}"), "v").await.unwrap();
            }
            sleep(Duration::from_secs(1)).await;

            let mut counts = Vec::new();
            for node in 1..=7 {
                let all = records(&cluster.engines()[&node], cluster.info.partitions.buckets()).await;
                let name = format!("key{index}-");
                counts.push(all.keys().filter(|(_, key)| String::from_utf8_lossy(key).contains(&name)).count());
            }
            assert_eq!(counts.iter().filter(|count| **count == 20).count(), 3, "{counts:?}");
            assert_eq!(counts.iter().sum::<usize>(), 60, "{counts:?}");
            owners.extend((0..7).filter(|node| counts[*node] > 0));
        }
        assert!(owners.len() > 5, "{owners:?}");
    });
}

#[test]
fn quota_rejects_a_whole_transaction() {
    simulate(12, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let (client, native) = (&mut cluster.listeners.connection(1), cluster.client(1).await);
        let mut settings = NamespaceSettings::default();
        settings.max_keys = Some(3);
        native.alter_namespace(Namespace::default(), settings).await.unwrap();
        // Pages do not count as keys.
        fill(client, "RPUSH l", "m{}", 3_000).await;
        assert_eq!(run(client, "MSET a 1 b 1").await, "OK");
        sleep(Duration::from_secs(5)).await;

        assert!(run(client, "MULTI; INCR a; SET c 1; EXEC").await.contains("quota"));
        assert_eq!(native.set("c", "1").await.unwrap_err().kind(), ErrorKind::Limit);
        assert_eq!(run(client, "INCR a").await, "2");
        assert_eq!(run(client, "DEL l").await, "1");
        sleep(Duration::from_secs(5)).await;
        assert_eq!(run(client, "SET c 1").await, "OK");
    });
}

#[test]
fn quota_applies_while_flushed_keys_are_freed() {
    simulate(12, 0.0, |simulation| async move {
        Knob::ListingSize.shrink(100);
        let cluster = start(simulation, 3).await;
        let client = &mut cluster.listeners.connection(1);
        fill(client, "MSET", "old{} v", 1_000).await;
        let mut settings = NamespaceSettings::default();
        settings.max_keys = Some(3);
        cluster.client(1).await.alter_namespace(Namespace::default(), settings).await.unwrap();
        sleep(Duration::from_secs(5)).await;

        assert_eq!(run(client, "FLUSHDB").await, "OK");
        assert_eq!(run(client, "MSET a 1 old0 1").await, "OK");
        assert!(run(client, "MSET b 1 c 1").await.contains("quota"));
        assert_eq!(run(client, "DEL a").await, "1");
        assert_eq!(run(client, "MSET b 1 c 1").await, "OK");
        assert!(stored(&cluster, 1, |key| key.starts_with(b"old")).await > 100, "the records are deleted later");
    });
}

/// The collections are from before the conversion, so their first change divides them into pages, which are larger.
#[test]
fn removals_succeed_at_a_quota() {
    simulate(12, 0.0, |simulation| async move {
        let cluster = Cluster::start(simulation, Conditions::default(), 3).await;
        let client = &mut cluster.listeners.connection(1);
        let native = cluster.client(1).await;
        for key in ["popped", "awaited", "trimmed", "scripted", "expiring", "pushed"] {
            fill(client, &format!("RPUSH {key}"), "element-{}", 1_000).await;
        }
        fill(client, "ZADD scores", "{} member-{}", 1_000).await;
        let mut settings = atomic();
        settings.max_bytes = Some(1_000);
        native.alter_namespace(Namespace::default(), settings).await.unwrap();
        cluster.wait_until_atomic(&[Namespace::default()]).await;
        sleep(Duration::from_secs(5)).await;

        for command in [
            "LPOP popped",
            "BLPOP awaited 1",
            "MULTI; LTRIM trimmed 1 -1; EXEC",
            "EVAL return\tredis.call('lpop','scripted') 0",
            "EXPIRE expiring 100",
            "ZPOPMIN scores",
        ] {
            let reply = run(client, command).await;
            assert!(!reply.starts_with('-'), "{command}: {reply}");
        }
        for command in ["RPUSH pushed more", "MULTI; LPOP popped; SET new longer-than-the-element; EXEC"] {
            assert!(run(client, command).await.contains("quota"), "{command}");
        }
    });
}

// These trims store the remaining members as new collections, before the old pages are freed.
#[test]
fn large_trims_succeed_over_the_quota_and_free_their_pages() {
    simulate(12, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let client = &mut cluster.listeners.connection(1);
        fill(client, "RPUSH l", "a-long-element-number-{}", 8_000).await;
        fill(client, "ZADD z", "{} a-long-member-number-{}", 4_000).await;
        let mut settings = NamespaceSettings::default();
        settings.max_bytes = Some(100_000);
        cluster.client(1).await.alter_namespace(Namespace::default(), settings).await.unwrap();
        sleep(Duration::from_secs(5)).await;
        assert!(run(client, "SET k 1").await.contains("quota"));

        assert_eq!(run(client, "LTRIM l -10 -1").await, "OK");
        assert_eq!(run(client, "ZREMRANGEBYSCORE z -inf (3700").await, "3700");
        sleep(Duration::from_secs(5)).await;
        assert!(stored(&cluster, 2, is_page).await < 15);
        assert_eq!(run(client, "MULTI; SET k 1; LLEN l; ZRANK z a-long-member-number-3999; EXEC").await, "[OK 10 299]");
    });
}

#[test]
fn eviction_removes_paged_collections() {
    simulate(13, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let (client, native) = (&mut cluster.listeners.connection(1), cluster.client(1).await);
        let mut settings = NamespaceSettings::default();
        (settings.max_bytes, settings.eviction) = (Some(200_000), Some("allkeys-lru".parse().unwrap()));
        native.alter_namespace(Namespace::default(), settings).await.unwrap();
        for key in 0..12 {
            fill(client, &format!("RPUSH l{key}"), "a-long-element-number-{}", 2_000).await;
            sleep(Duration::from_secs(5)).await;
        }
        let kept: usize = run(client, "DBSIZE").await.parse().unwrap();
        assert!((1..=4).contains(&kept), "{kept} lists of 52 kB remain");
        assert_eq!(run(client, "LINDEX l11 1999").await, r#""a-long-element-number-1999""#);
        assert_eq!(stored(&cluster, 2, |key| InternalKey::of(key) == Some(InternalKey::Root)).await, kept);
    });
}

#[test]
fn internal_keys_are_out_of_reach() {
    simulate(14, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let (client, key) = (cluster.client(1).await, InternalKey::Register.key(&[]));
        client.set("k", "v").await.unwrap();
        assert_eq!(client.get(key.clone()).await.unwrap_err().kind(), ErrorKind::Invalid);
        assert_eq!(client.set(key.clone(), "v").await.unwrap_err().kind(), ErrorKind::Invalid);
        assert_eq!(client.remove(key).await.unwrap_err().kind(), ErrorKind::Invalid);
        let script = "EVAL return\tredis.call('del','\\255\\255atomic\\0a') 0";
        assert!(run(&mut cluster.listeners.connection(1), script).await.contains("reserved"));
    });
}

#[test]
fn deletes_succeed_while_most_owners_are_out_of_memory() {
    simulate(15, 0.0, |simulation| async move {
        let (atomic, durability) = ([Namespace::default()].into(), Some(Durability::EveryBatch));
        let setup = Setup { nodes: 3, atomic, durability, limits_memory: true, ..Setup::default() };
        let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
        for healthy in 1..=3 {
            let client = &mut cluster.listeners.connection(healthy);
            fill(client, "RPUSH l", "m{}", 3_000).await;
            assert_eq!(run(client, "MSET a 1 b 2").await, "OK");
            (1..=3).for_each(|node| cluster.host(node).set_low_memory(node != healthy));
            sleep(Duration::from_secs(10)).await;

            // The sequencer asks the other owners only while the namespace is in use.
            client.call("GET a").await;
            sleep(ARRIVAL).await;
            let reply = client.call("SET new 1").await;
            assert!(reply.is_error_with("OOM"), "{reply}");
            assert_eq!(run(client, "MULTI; LPOP l; DEL a l; GET b; EXEC").await, r#"["m0" 2 "2"]"#);
            sleep(Duration::from_secs(10)).await;
            assert_eq!(stored(&cluster, healthy % 3 + 1, is_page).await, 0);
            (1..=3).for_each(|node| cluster.host(node).set_low_memory(false));
            sleep(Duration::from_secs(10)).await;
        }
    });
}

#[test]
fn restored_pages_of_an_incomplete_collection_are_freed() {
    simulate(16, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let (admin, namespace) = (cluster.client(1).await, Namespace::default());
        let list = Value::List((0..2_000).map(|index| format!("{index:01500}").into()).collect());
        let paged = EncodedValue::paged(&list, 7, "list".into(), Arc::new(NoPages));
        let record = |(key, page): &(Bytes, Option<Bytes>)| LoadRecord {
            key: Blob(key.clone()),
            value: page.clone().map(Blob),
            expires_at: None,
        };
        let acquired = admin.backup(0, &BackupRequest::AcquireLease(namespace.clone())).await.unwrap();
        let BackupReply::Lease(lease) = acquired else { panic!("{acquired:?}") };
        let load = |step| BackupRequest::Load(namespace.clone(), lease, step);
        admin.backup(0, &load(LoadStep::BeginRestore { prefix: Blob::default(), replace: true })).await.unwrap();
        let mut cursor = None;
        while let BackupReply::Cleared(Some(next)) =
            admin.backup(0, &BackupRequest::Clear(namespace.clone(), lease, cursor.take())).await.unwrap()
        {
            cursor = Some(next);
        }

        // Store the root and a few leaves, but none of the pages in between.
        let (root, others) = paged.unsaved_pages().split_last().unwrap();
        let records = others[..5].iter().chain([root]).map(record).collect();
        admin.backup(0, &load(LoadStep::Write(records))).await.unwrap();
        sleep(limits::ATOMIC_SNAPSHOT_LEASE / 2).await;
        assert_eq!(stored(&cluster, 1, is_page).await, 6);

        admin.backup(0, &load(LoadStep::CommitRestore)).await.unwrap();
        sleep(limits::ATOMIC_SNAPSHOT_LEASE).await;
        assert_eq!(stored(&cluster, 1, is_page).await, 0);
    });
}
