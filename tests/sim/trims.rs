//! Large changes of the sorted sets in an atomic namespace, and the cleanup that follows the removal of a range.

use std::time::Duration;

use dynamomini::client::Client;
use dynamomini::types::Namespace;
use dynamomini_collections::{Audit, Root};
use dynamomini_common::knobs::Knob;
use dynamomini_model::internal_key::InternalKey;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::fixtures::atomic::{fill, run, start};
use crate::fixtures::snapshots::{audit, read_snapshot, start_snapshot};
use crate::world::{Simulation, simulate};

/// Starts a cluster with a sorted set of about 100 kB in each tree, and then limits transactions to 40 kB.
async fn start_with_sorted_set(simulation: Simulation) -> Cluster {
    Knob::PageSize.shrink(4);
    let cluster = start(simulation, 3).await;
    fill(&mut cluster.listeners.connection(1), "ZADD z", "{} a-rather-long-member-{}", 3_000).await;
    Knob::TransactionSize.shrink(512);
    cluster
}

/// Takes a backup, checks that it has exactly the pages in use, and returns whether a collection in it has a backlog.
async fn has_backlog(admin: &Client) -> bool {
    let snapshot = start_snapshot(admin, &Namespace::default()).await.unwrap();
    let records = read_snapshot(admin, &Namespace::default(), snapshot).await.unwrap();
    assert_eq!(audit(&records), Audit::default());
    let mut roots = records.iter().filter(|record| InternalKey::of(&record.key) == Some(InternalKey::Root));
    roots.any(|record| Root::decode(record.value.as_ref().unwrap()).unwrap().has_backlog())
}

#[test]
fn range_beyond_the_limits_of_a_transaction_is_removed() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start_with_sorted_set(simulation).await;
        let client = &mut cluster.listeners.connection(2);
        let commands = "MULTI; ZREMRANGEBYSCORE z 500 1499; ZSCORE z a-rather-long-member-700; \
                        ZADD z 701 a-rather-long-member-701; ZCARD z; EXEC";
        assert_eq!(run(client, commands).await, "[1000 nil 1 2001]");

        // The cleanup does not wait for the sweep, and is no change of the key.
        assert_eq!(run(client, "WATCH z").await, "OK");
        sleep(Duration::from_secs(5)).await;
        assert!(!has_backlog(&cluster.client(1).await).await);
        assert_eq!(run(client, "MULTI; ZRANK z a-rather-long-member-701; EXEC").await, "[500]");
    });
}

#[test]
fn sweep_removes_a_few_stale_entries() {
    simulate(2, 0.0, |simulation| async move {
        let cluster = start_with_sorted_set(simulation).await;
        assert_eq!(run(&mut cluster.listeners.connection(1), "ZREMRANGEBYRANK z 0 31").await, "32");
        sleep(Duration::from_secs(5)).await;
        let admin = cluster.client(1).await;
        assert!(has_backlog(&admin).await);
        sleep(Duration::from_secs(65)).await;
        assert!(!has_backlog(&admin).await);
    });
}

// One of the victims is the sequencer. Its successor must still defer removals.
#[test]
fn cleanup_and_trims_continue_without_any_node() {
    for victim in 1..=3 {
        simulate(3, 0.0, move |simulation| async move {
            let mut cluster = start_with_sorted_set(simulation).await;
            let survivor = victim % 3 + 1;
            let client = &mut cluster.listeners.connection(survivor);
            assert_eq!(run(client, "ZREMRANGEBYRANK z 0 999").await, "1000");
            cluster.crash(victim);
            sleep(Duration::from_secs(70)).await;
            assert!(!has_backlog(&cluster.client(1).await).await);
            assert_eq!(run(client, "ZREMRANGEBYRANK z 0 999").await, "1000");
        });
    }
}

#[test]
fn sorted_set_of_the_size_of_a_command_is_created() {
    const DIVISOR: u32 = 128;
    simulate(4, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let client = &mut cluster.listeners.connection(2);
        Knob::TransactionSize.shrink(DIVISOR);
        // A command has up to 17 MiB, of which each member takes at least 13 bytes more than its name.
        let command_bytes = (17 << 20) / DIVISOR as usize;
        for width in [8, 36, 300, 400, 4_000] {
            let count = command_bytes / (width + 13);
            let members: String = (0..count).map(|number| format!(" 1 {number:0width$}")).collect();
            assert_eq!(run(client, &format!("ZADD z{width}{members}")).await, count.to_string());
        }
        assert_eq!(run(client, "ZREMRANGEBYRANK z4000 3 4").await, "2");
        assert_eq!(run(client, &format!("ZRANK z4000 {:04000}", 20)).await, "18");
        let reply = run(client, "MULTI; COPY z36 a; COPY z36 b; EXEC").await;
        assert!(reply.contains("the transaction would change more"), "{reply}");
    });
}
