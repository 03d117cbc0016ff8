//! Namespaces are created, changed and dropped at run time, under load and faults.
//!
//! An acknowledged change is never lost, and all nodes end with the same catalog. A recreated namespace never shows the
//! data of the dropped namespace that had the same name. The data of a dropped namespace is deleted everywhere.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use dynamomini::client::{Client, ClientError, PutOptions, ScanOptions};
use dynamomini::cluster::{NamespaceSettings, TaskKind, TaskOrder};
use dynamomini::types::{Bucket, Consistency, Namespace};
use dynamomini_model::record;
use dynamomini_placement::layout::Change;
use dynamomini_storage::{Durability, Mutation, StorageKey};
use dynamomini_wire::backup::{BackupReply, BackupRequest, MergeRequest, ReadRequest};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::rpc::{Fetched, GetRequest, Reply, Request};
use rand::RngExt;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{Cluster, Setup, node, second_namespace};
use crate::layouts::wait_until_stable;
use crate::ownership::history::History;
use crate::ownership::{commit_change, durable_setup, start_cluster, start_cluster_with};
use crate::replicas::records;
use crate::world::{Simulation, for_each_seed, seeds, simulate};

/// The number of keys that are written to a namespace each time it is created.
const KEYS: usize = 12;
/// The time within which a change must reach a node that is reachable again.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(10);
/// The time within which an operation must succeed once its faults have healed.
const TIMEOUT: Duration = Duration::from_secs(180);

fn namespace(name: &str) -> Namespace {
    Namespace::new(name).unwrap()
}

fn ttl(hours: u64) -> NamespaceSettings {
    let mut settings = NamespaceSettings::default();
    settings.ttl = Some(Duration::from_secs(hours * 3_600));
    settings
}

/// Repeats an attempt until it succeeds, and panics with its last error after `limit`.
async fn retry<T, E: std::fmt::Debug>(limit: Duration, attempt: impl AsyncFn() -> Result<T, E>) -> T {
    let start = Instant::now();
    loop {
        match attempt().await {
            Ok(value) => return value,
            Err(error) => assert!(start.elapsed() < limit, "still failing after {limit:?}: {error:?}"),
        }
        sleep(Duration::from_millis(200)).await;
    }
}

async fn fill(client: &Client, value: &str) {
    for key in 0..KEYS {
        retry(TIMEOUT, async || client.set(format!("key{key}"), value.to_owned()).await).await;
    }
}

/// Returns all values in the client's namespace.
async fn values(client: &Client) -> Vec<String> {
    let scan_all = async || {
        let (mut scan, mut values) = (client.scan("", ScanOptions::default()), Vec::new());
        while let Some((_, found)) = scan.next().await? {
            values.extend(found.siblings.iter().map(|sibling| String::from_utf8(sibling.value.to_vec()).unwrap()));
        }
        Ok::<_, ClientError>(values)
    };
    retry(TIMEOUT, scan_all).await
}

/// Reads all keys through a node, on a new connection and from one replica, and returns the values.
async fn read_through(cluster: &Cluster, number: usize, name: &Namespace) -> Result<Vec<String>, String> {
    let keys = (0..KEYS).map(|key| Blob::copy(format!("key{key}").as_bytes())).collect();
    let get = GetRequest {
        namespace: name.clone(),
        keys,
        r: Some(Consistency::One),
        strict: false,
        sloppy: false,
        headers_only: false,
    };
    match cluster.request_as("admin/reader", number, Request::Get(get)).await? {
        Reply::Get(outcomes) => {
            let found = outcomes.into_iter().collect::<Result<Vec<_>, _>>().map_err(|error| error.to_string())?;
            let siblings = found.into_iter().flat_map(|found| found.siblings);
            Ok(siblings.map(|sibling| String::from_utf8(sibling.value.to_vec()).unwrap()).collect())
        }
        other => Err(format!("{other:?}")),
    }
}

/// Returns the keyspaces in which the running nodes store records.
async fn stored_keyspaces(cluster: &Cluster) -> BTreeSet<String> {
    let mut keyspaces = BTreeSet::new();
    for engine in cluster.engines().values() {
        let stored = records(engine, cluster.info.partitions.buckets()).await;
        keyspaces.extend(stored.keys().map(|(_, key)| record::keyspace_of(key).unwrap().to_owned()));
    }
    keyspaces
}

/// Counts the keys that contain `keyspace` in the nodes' system buckets. Such keys store hints or the progress of
/// garbage collection.
async fn system_entries(cluster: &Cluster, keyspace: &str) -> usize {
    let mut count = 0;
    for engine in cluster.engines().values() {
        let stored = records(engine, [Bucket::SYSTEM].into_iter()).await;
        count += stored.keys().filter(|(_, key)| String::from_utf8_lossy(key).contains(keyspace)).count();
    }
    count
}

/// Waits until all running nodes list the same namespaces, and no node stores records of a dropped namespace.
async fn settle(cluster: &Cluster, admin: &Client) {
    retry(TIMEOUT, async || {
        let mut reports = Vec::new();
        for number in cluster.running() {
            reports.push(admin.namespaces_on(&node(number)).await.map_err(|error| error.to_string())?);
        }
        let first = &reports[0];
        let live: BTreeSet<String> = first.namespaces.iter().map(|info| info.keyspace.to_string()).collect();
        let stored = stored_keyspaces(cluster).await;
        let agree = reports.iter().all(|report| report.namespaces == first.namespaces && report.deleting.is_empty());
        if agree && stored.is_subset(&live) { Ok(()) } else { Err(format!("{stored:?}, {reports:?}")) }
    })
    .await;
}

/// While n5 is down or paused, one namespace is created, one changed, one dropped and one recreated. Clients of the
/// default namespace must see no error. Once n5 is back, even its first request must reflect all four changes.
async fn node_misses_changes(simulation: Simulation, is_paused: bool) {
    let mut cluster = start_cluster_with(&simulation, Setup { nodes: 5, copies: Some(3), ..durable_setup(true) }).await;
    let (admin, one, two) = (cluster.pinned(1, 1).await, cluster.client(2).await, cluster.client(3).await);
    let (orders, fresh) = (namespace("orders"), namespace("fresh"));
    admin.create_namespace(orders.clone(), Some(5), ttl(1)).await.unwrap();
    fill(&admin.in_namespace(orders.clone()), "old").await;
    fill(&admin.in_namespace(second_namespace()), "old").await;
    if is_paused {
        cluster.pause(5)
    } else {
        cluster.crash(5)
    };
    sleep(Duration::from_secs(20)).await;

    let history = History::sloppy(true);
    let changes = async {
        fill(&admin.in_namespace(orders.clone()), "hinted").await;
        retry(TIMEOUT, async || (system_entries(&cluster, "orders.1").await > 0).then_some(()).ok_or("no hints")).await;
        assert_eq!(admin.create_namespace(fresh.clone(), None, ttl(1)).await.unwrap().lagging, [node(5)]);
        admin.alter_namespace(Namespace::default(), ttl(100)).await.unwrap();
        admin.drop_namespace(second_namespace()).await.unwrap();
        admin.drop_namespace(orders.clone()).await.unwrap();
        admin.create_namespace(orders.clone(), Some(5), ttl(2)).await.unwrap();
        assert_eq!(values(&admin.in_namespace(orders.clone())).await, [""; 0]);
        sleep(Duration::from_secs(5)).await;
        let tasks = admin.tasks(TaskOrder::List).await.unwrap().tasks;
        assert!(tasks.iter().all(|task| task.kind != TaskKind::Shed), "{tasks:?}");
        history.stop();
    };
    tokio::join!(history.load(&simulation, (&one, &two), 0..KEYS, 5..30), changes);
    assert!(matches!(history.counts(), (100.., 0)), "successes and failures: {:?}", history.counts());
    assert_eq!(system_entries(&cluster, "orders.1").await, 0, "the hints were kept");

    if !is_paused {
        cluster.restart_node(5).await;
    }
    // The requests are already waiting in the paused node's socket when it resumes.
    let resume = async {
        sleep(Duration::from_millis(if is_paused { 300 } else { 0 })).await;
        cluster.resume(5);
    };
    let second = second_namespace();
    let read = |name| read_through(&cluster, 5, name);
    let (recreated, created, dropped, ()) = tokio::join!(read(&orders), read(&fresh), read(&second), resume);
    assert_eq!((recreated, created), (Ok(Vec::new()), Ok(Vec::new())));
    assert!(dropped.unwrap_err().contains("there is no namespace second"));

    settle(&cluster, &two).await;
    assert_eq!(admin.status(&node(1)).await.unwrap().layout.version, cluster.layout_of(5).layout.version);
    history.verify(&one).await;
}

#[test]
fn restarted_node_enforces_missed_changes_before_serving() {
    simulate(1, 0.0, |simulation| node_misses_changes(simulation, false));
}

#[test]
fn paused_node_enforces_missed_changes_before_serving() {
    simulate(2, 0.0, |simulation| node_misses_changes(simulation, true));
}

/// An isolated node cannot change the catalog. Until the partition heals, it serves requests with its saved copy of the
/// catalog.
#[test]
fn isolated_node_serves_with_its_saved_catalog() {
    simulate(3, 0.0, |simulation| async move {
        let mut cluster = start_cluster(&simulation, 3, false).await;
        let (admin, orders) = (cluster.pinned(1, 1).await, namespace("orders"));
        admin.create_namespace(orders.clone(), None, ttl(1)).await.unwrap();
        fill(&admin.in_namespace(orders.clone()), "old").await;
        sleep(Duration::from_secs(1)).await;

        cluster.isolate(3, true);
        cluster.crash(3);
        cluster.restart_node(3).await;
        // The node first waits for its peers to check that its store was not rolled back.
        let read = retry(Duration::from_secs(30), async || read_through(&cluster, 3, &orders).await).await;
        assert_eq!(read, ["old"; KEYS]);
        let minority = cluster.pinned(2, 3).await;
        let error = minority.create_namespace(namespace("x"), None, ttl(1)).await.unwrap_err().to_string();
        assert!(error.contains("majority") && error.contains("nothing was changed"), "{error}");

        admin.drop_namespace(orders.clone()).await.unwrap();
        // Wait until the nodes are idle. Idle nodes poll for catalog changes at their longest interval.
        sleep(Duration::from_secs(90)).await;
        cluster.isolate(3, false);
        let is_linked = async || cluster.is_ready(3).then_some(()).ok_or("n3 has not reconnected");
        retry(TIMEOUT, is_linked).await;
        let has_learned = async || (cluster.layout_of(3).layout.version == 2).then_some(()).ok_or("n3 is outdated");
        retry(SPREAD_TIMEOUT, has_learned).await;
        settle(&cluster, &cluster.client(3).await).await;
    });
}

/// The catalog survives the restart of all nodes, and reaches a node that lost its directory and a node that joins.
#[test]
fn catalog_survives_restarts_and_reaches_new_nodes() {
    simulate(4, 0.0, |simulation| async move {
        let mut cluster = start_cluster(&simulation, 3, false).await;
        let (admin, orders) = (cluster.client(1).await, namespace("orders"));
        admin.create_namespace(orders.clone(), Some(2), ttl(1)).await.unwrap();
        fill(&admin.in_namespace(orders.clone()), "kept").await;

        (1..=3).for_each(|number| cluster.crash(number));
        cluster.lose_directory(2);
        for number in 1..=3 {
            cluster.restart_node(number).await;
        }
        cluster.start_joining(4).await;
        let has_joined = async || cluster.layout_of(1).layout.current.has(&node(4)).then_some(()).ok_or("not joined");
        retry(TIMEOUT, has_joined).await;
        commit_change(&cluster, 4, Change::Copies { namespace: orders.clone(), n: 4 }).await;
        wait_until_stable(&cluster).await;

        cluster.isolate(4, true);
        assert_eq!(read_through(&cluster, 4, &orders).await.unwrap(), ["kept"; KEYS]);
        cluster.isolate(4, false);
        settle(&cluster, &admin).await;
    });
}

/// n1 misses the creation of a namespace, n3 then loses its disk, and n2 is down. Although n1 and n3 are a majority,
/// they must neither deny that the namespace exists nor decide another catalog in its place.
#[test]
fn voter_that_lost_its_disk_does_not_confirm_an_outdated_catalog() {
    simulate(6, 0.0, |simulation| async move {
        let setup = Setup { nodes: 3, durability: Some(Durability::EveryBatch), ..durable_setup(false) };
        let mut cluster = start_cluster_with(&simulation, setup).await;
        let (at_n1, at_n2) = (cluster.pinned(1, 1).await, cluster.pinned(2, 2).await);
        at_n1.create_namespace(namespace("first"), None, ttl(1)).await.unwrap();
        cluster.stop(1).await;
        at_n2.create_namespace(namespace("orders"), None, ttl(1)).await.unwrap();
        cluster.stop(2).await;
        cluster.crash(3);
        cluster.lose_disk(3);
        cluster.lose_directory(3);
        cluster.restart_node(1).await;
        cluster.restart_node(3).await;

        // During the first attempts n3 abstains from all votes, and during the second attempts it no longer does.
        for delay in [5, 40] {
            sleep(Duration::from_secs(delay)).await;
            let error = at_n1.drop_namespace(namespace("orders")).await.unwrap_err().to_string();
            assert!(!error.contains("does not exist"), "{error}");
            at_n1.create_namespace(namespace("other"), None, ttl(1)).await.unwrap_err();
        }

        cluster.restart_node(2).await;
        retry(TIMEOUT, async || at_n1.drop_namespace(namespace("orders")).await).await;
    });
}

/// A namespace is dropped and created again under the same name. Causal contexts and backups from the old namespace
/// must not supersede writes to the new namespace, but a backup of the old namespace must still be restorable into the
/// new one. The test also checks that creating a namespace does not rebuild the hash trees.
#[test]
fn successor_does_not_reuse_the_dots_of_a_dropped_namespace() {
    simulate(5, 0.0, |simulation| async move {
        let cluster = start_cluster(&simulation, 3, false).await;
        let name = namespace("orders");
        let orders = cluster.pinned(1, 1).await.in_namespace(name.clone());
        sleep(Duration::from_secs(30)).await;
        let built = cluster.counter(1, "trees_built").await;
        orders.create_namespace(name.clone(), None, ttl(1)).await.unwrap();
        let mut old = orders.put("key", "first", PutOptions::default()).await.unwrap();
        old = orders.put("key", "old", PutOptions::after(&old.context)).await.unwrap();
        sleep(Duration::from_secs(30)).await;
        assert_eq!(cluster.counter(1, "trees_built").await, built);

        orders.set("other", "restored").await.unwrap();
        let dropped = orders.catalog().await.unwrap().keyspace(&name);
        let keys = vec![Blob::copy(b"key"), Blob::copy(b"other")];
        let read = BackupRequest::Read(ReadRequest { namespace: name.clone(), keys: keys.clone(), r: None });
        let BackupReply::Read(backup) = orders.backup(0, &read).await.unwrap() else { panic!("wrong reply") };

        orders.drop_namespace(name.clone()).await.unwrap();
        let created = orders.create_namespace(name.clone(), None, ttl(1)).await.unwrap().catalog.keyspace(&name);
        orders.put("key", "new", PutOptions::default()).await.unwrap();

        // Convert the records as `backup restore` does for a namespace with another keyspace.
        let mut items = Vec::new();
        for (key, fetched) in keys.into_iter().zip(backup) {
            let Fetched::Record(saved) = fetched else { panic!("the backup lacks {key:?}") };
            let (hash, namespaced_key) = (*orders.view().hash(), record::namespaced_key(&name, &key));
            let state = record::decode(&hash, &namespaced_key, &saved.0).unwrap();
            let moved = state.imported_from(1).moved(&dropped, &created);
            items.push((key, Blob(record::encode(&hash, &namespaced_key, &moved))));
        }
        let restore = MergeRequest { namespace: name, items, w: None, is_same_cluster: false };
        orders.backup(0, &BackupRequest::Merge(restore)).await.unwrap();
        let sorted = async || BTreeSet::from_iter(values(&orders).await).into_iter().collect::<Vec<_>>();
        assert_eq!(sorted().await, ["new", "old", "restored"]);
        orders.put("key", "newer", PutOptions::after(&old.context)).await.unwrap();
        assert_eq!(sorted().await, ["new", "newer", "restored"]);
    });
}

/// n4 and n5 are cut off, and would acknowledge writes to the dropped namespace.
#[test]
fn name_is_not_reused_while_its_namespace_may_be_served() {
    simulate(7, 0.0, |simulation| async move {
        let cluster = start_cluster(&simulation, 5, false).await;
        let admin = cluster.pinned(1, 1).await;
        let name = namespace("orders");
        let create = async || admin.create_namespace(name.clone(), None, ttl(1)).await;
        create().await.unwrap();

        cluster.partition(&[1, 2, 3], &[4, 5], true);
        admin.drop_namespace(name.clone()).await.unwrap();
        let error = create().await.unwrap_err().to_string();
        assert!(error.contains("did not confirm the drop") && error.contains("--force"), "{error}");
        assert!(error.contains("n4") && error.contains("n5") && !error.contains("n2"), "{error}");
        admin.create_namespace(namespace("other"), None, ttl(1)).await.unwrap();

        cluster.partition(&[1, 2, 3], &[4, 5], false);
        retry(TIMEOUT, &create).await;

        // A member that has confirmed the drop need not be reachable.
        retry(TIMEOUT, async || {
            let lagging = admin.alter_namespace(name.clone(), ttl(2)).await.unwrap().lagging;
            if lagging.is_empty() { Ok(()) } else { Err(lagging) }
        })
        .await;
        assert!(admin.drop_namespace(name.clone()).await.unwrap().lagging.is_empty());
        cluster.partition(&[1, 2, 3], &[4, 5], true);
        create().await.unwrap();

        admin.drop_namespace(name.clone()).await.unwrap();
        create().await.unwrap_err();
        let mut forced = ttl(1);
        forced.force = true;
        admin.create_namespace(name.clone(), None, forced).await.unwrap();
    });
}

/// A write waits in a paused node while its namespace is dropped and created again.
#[test]
fn delayed_write_does_not_reach_the_successor() {
    simulate(6, 0.0, |simulation| async move {
        let cluster = start_cluster(&simulation, 3, false).await;
        let (admin, name) = (cluster.pinned(1, 1).await, namespace("orders"));
        admin.create_namespace(name.clone(), None, ttl(1)).await.unwrap();
        let writer = cluster.pinned(2, 3).await.in_namespace(name.clone());
        writer.set("key", "early").await.unwrap();

        cluster.pause(3);
        let abandoned = timeout(Duration::from_millis(100), writer.set("key", "late")).await;
        assert!(abandoned.is_err(), "the paused node responded");
        admin.drop_namespace(name.clone()).await.unwrap();
        admin.create_namespace(name.clone(), None, ttl(1)).await.unwrap();
        cluster.resume(3);
        settle(&cluster, &admin).await;
        sleep(Duration::from_secs(5)).await;
        assert_eq!(values(&admin.in_namespace(name)).await, [""; 0]);
    });
}

/// Creates, fills, changes and drops a namespace in a loop until `stop` is set. In each round, this administrator and
/// another one also race to create the same shared namespace. Returns the number of rounds, and the shared namespaces
/// for which this administrator won the race.
async fn administer(admin: &Client, id: u64, stop: &Cell<bool>) -> (u64, Vec<Namespace>) {
    let name = namespace(&format!("own{id}"));
    let client = admin.in_namespace(name.clone());
    // A request that returned an error may still have taken effect. Retrying it then fails with an error that contains
    // `text`, such as "already exists". Treat that error as success.
    let tolerating = |outcome: Result<_, ClientError>, text: &str| match outcome {
        Err(error) if !error.to_string().contains(text) => Err(error),
        _ => Ok(()),
    };

    let (mut round, mut won) = (0, Vec::new());
    while !stop.get() {
        round += 1;
        let shared = namespace(&format!("shared{round}"));
        won.extend(admin.create_namespace(shared.clone(), None, ttl(id)).await.is_ok().then_some(shared));

        let create = async || tolerating(admin.create_namespace(name.clone(), None, ttl(1)).await, "already exists");
        retry(TIMEOUT, create).await;
        assert_eq!(values(&client).await, [""; 0], "incarnation {round} of {name} is not empty");
        fill(&client, &round.to_string()).await;
        retry(TIMEOUT, async || admin.alter_namespace(name.clone(), ttl(2)).await).await;
        let found = BTreeSet::from_iter(values(&client).await);
        assert_eq!(found, BTreeSet::from([round.to_string()]), "the values of {name}");
        retry(TIMEOUT, async || tolerating(admin.drop_namespace(name.clone()).await, "does not exist")).await;
        sleep(Duration::from_secs(2)).await;
    }
    (round, won)
}

/// Injects one fault at a time, and starts an ownership change halfway.
async fn inject_faults(cluster: &mut Cluster) {
    let mut rng = cluster.simulation.rng("faults");
    for step in 0..6 {
        sleep(Duration::from_millis(rng.random_range(0..2_000))).await;
        if step == 2 {
            match rng.random_range(0..3) {
                0 => cluster.start_joining(6).await,
                1 => commit_change(cluster, 1, Change::Weight { name: node(2), weight: 40 }).await,
                _ => commit_change(cluster, 1, Change::Copies { namespace: Namespace::default(), n: 4 }).await,
            }
        }

        let (victim, duration) = (rng.random_range(1..=5), Duration::from_millis(rng.random_range(100..8_000)));
        match rng.random_range(0..3) {
            0 => {
                cluster.crash(victim);
                sleep(duration).await;
                cluster.restart_node(victim).await;
            }
            1 => {
                cluster.isolate(victim, true);
                sleep(duration).await;
                cluster.isolate(victim, false);
            }
            _ => {
                cluster.pause(victim);
                sleep(duration).await;
                cluster.resume(victim);
            }
        }
    }
}

async fn concurrent_changes(simulation: Simulation) {
    let mut cluster = start_cluster(&simulation, 5, false).await;
    let (one, two, client) = (cluster.client(1).await, cluster.client(2).await, cluster.client(3).await);
    let (history, stop) = (History::default(), Cell::new(false));
    let faults = async {
        inject_faults(&mut cluster).await;
        stop.set(true);
        history.stop();
    };
    let load = history.load(&simulation, (&client, &client), 0..KEYS, 50..400);
    let (first, second, (), ()) = tokio::join!(administer(&one, 1, &stop), administer(&two, 2, &stop), load, faults);
    assert!(first.0 + second.0 > 2, "no namespace was recreated");

    wait_until_stable(&cluster).await;
    settle(&cluster, &client).await;
    history.verify(&client).await;
    let view = client.refresh().await.unwrap();
    for (id, won) in [(1, first.1), (2, second.1)] {
        for name in won {
            assert_eq!(view.policy(&name).map(|policy| policy.ttl), Some(ttl(id).ttl), "{name} was won by {id}");
        }
    }
}

/// `SIM_SEEDS` sets the number of seeds.
#[test]
fn concurrent_changes_survive_faults() {
    for_each_seed(seeds(4_200, 2), |seed| simulate(seed, 0.0, concurrent_changes));
}

/// A disk that ignores syncs can lose the frames that delete the records of a dropped namespace, but keep a later frame,
/// which says that the deletion is complete.
#[test]
fn dropped_namespace_is_deleted_again_after_lost_frames() {
    for_each_seed(seeds(24, 3), |seed| {
        simulate(seed, 0.0, |simulation| async move {
            let setup = Setup { nodes: 3, durability: Some(Durability::EveryBatch), ..durable_setup(true) };
            let mut cluster = start_cluster_with(&simulation, setup).await;
            let (admin, orders) = (cluster.pinned(1, 1).await, namespace("orders"));
            admin.create_namespace(orders.clone(), None, ttl(1)).await.unwrap();
            fill(&admin.in_namespace(orders.clone()), "dropped").await;
            // Let every write reach all of its replicas.
            sleep(Duration::from_secs(2)).await;

            let engine = cluster.engines().remove(&3).unwrap();
            let dropped = records(&engine, cluster.info.partitions.buckets()).await;
            assert_eq!(dropped.len(), KEYS);
            admin.drop_namespace(orders).await.unwrap();
            settle(&cluster, &admin).await;

            // The simulated disk finds a frame by one of its values, and the node's own deletions have none. Store the
            // records again, and delete them in a frame that also holds a marker.
            let marker =
                StorageKey { bucket: Bucket(0), key: record::namespaced_key(&Namespace::default(), b"marker") };
            let mut puts = Vec::new();
            let mut deletions = vec![Mutation::Put { slot: marker.clone(), value: "marker".into() }];
            for ((bucket, key), value) in dropped {
                let slot = StorageKey { bucket, key };
                deletions.push(Mutation::Delete { slot: slot.clone() });
                puts.push(Mutation::Put { slot, value });
            }
            for batch in [puts, deletions] {
                engine.write(engine.epoch(), batch).await.unwrap();
            }
            cluster.stop(3).await;

            let disk = &cluster.host(3).disk;
            disk.corrupt_key(&marker);
            let (system, user): (Vec<_>, Vec<_>) =
                disk.storage_keys().into_iter().partition(|stored| stored.bucket == Bucket::SYSTEM);
            assert_eq!(user.len(), KEYS, "the deletions were not lost");
            assert!(system.iter().any(|stored| stored.key.ends_with(b"discarded")), "the saved progress was lost too");

            cluster.restart_node(3).await;
            settle(&cluster, &admin).await;
        });
    });
}
