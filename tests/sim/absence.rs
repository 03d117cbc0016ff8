//! Garbage collection without a member that is absent, and that member's return.

use std::time::Duration;

use dynamomini::client::PutOptions;
use dynamomini::types::{Consistency, Namespace, NamespacePolicy};
use dynamomini_doctor::{Diagnosis, Kind};
use dynamomini_model::hash::ClusterHash;
use dynamomini_placement::layout::Change;
use dynamomini_storage::{DiskFaults, Durability};
use dynamomini_wire::examine::{ExamineReply, ExamineRequest};
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Setup, node};
use crate::layouts::instability;
use crate::network::Conditions;
use crate::replicas::{difference_for_view, records};
use crate::resp_client::Reply;
use crate::tombstones::read;
use crate::world::{Simulation, simulate};

/// Both the minimum age of a tombstone and the absence after which a member is out of date.
const GRACE: Duration = Duration::from_secs(20);
/// The time within which each step must happen. Owners compare unchanged partitions only every five minutes.
const STEP_TIMEOUT: Duration = Duration::from_secs(500);
/// With 64 partitions, most partitions have one of these keys.
const KEYS: usize = 100;

fn setup(nodes: usize) -> Setup {
    let atomic = Namespace::new("atomic").unwrap();
    Setup {
        nodes,
        reap_after: Some(GRACE),
        out_of_date_after: Some(GRACE),
        survives_crash: true,
        namespaces: vec![(atomic.clone(), NamespacePolicy::default())],
        atomic: [atomic].into(),
        ..Setup::default()
    }
}

/// Starts a cluster, and writes the keys that are kept and those that are deleted later.
async fn start_filled(simulation: Simulation, setup: Setup) -> Cluster {
    let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
    sleep(Duration::from_secs(5)).await;
    for kind in ["kept", "deleted"] {
        assert_each(&cluster, 1, &format!("SET $key{kind} value"), &Reply::ok()).await;
    }
    wait_until_converged(&cluster).await;
    cluster
}

/// Sends a command for each key of the ordinary and the atomic namespace, and checks the replies.
async fn assert_each(cluster: &Cluster, via: usize, command: &str, expected: &Reply) {
    for prefix in ["", "atomic:"] {
        let commands: Vec<String> = (0..KEYS).map(|key| command.replace("$key", &format!("{prefix}{key}"))).collect();
        for (command, reply) in commands.iter().zip(cluster.listeners.connection(via).pipeline(&commands).await) {
            assert_eq!(reply, *expected, "{command} at n{via}");
        }
    }
}

async fn wait_until(description: &str, condition: impl AsyncFn() -> bool) {
    let deadline = Instant::now() + STEP_TIMEOUT;
    while !condition().await {
        assert!(Instant::now() < deadline, "timed out waiting until {description}");
        sleep(Duration::from_secs(1)).await;
    }
}

async fn wait_until_converged(cluster: &Cluster) {
    let view = cluster.node(1).local().view();
    wait_until("the replicas agree", async || difference_for_view(cluster, &view).await.is_none()).await;
}

/// Deletes the keys once the cluster has noticed the absence, and waits until these nodes have collected them.
async fn delete_and_collect(cluster: &Cluster, present: &[usize]) {
    sleep(GRACE / 2).await;
    assert_each(cluster, present[0], "DEL $keydeleted", &Reply::Integer(1)).await;
    wait_until("a member is out of date", async || cluster.has_out_of_date_member()).await;
    for number in present {
        wait_until("the tombstones and hints are gone", async || {
            cluster.counter(*number, "reaped").await > 0
                && cluster.metric(*number, "dynamomini_tombstones").await < 1.0
                && cluster.node(*number).observer().status().await.hints == 0
        })
        .await;
    }
}

/// Waits until a member has returned, and checks that it has neither brought a key back nor removed one.
async fn assert_returns(cluster: &Cluster, number: usize) {
    wait_until("the member has caught up", async || !cluster.has_out_of_date_member() && cluster.is_ready(number))
        .await;
    sleep(GRACE / 2).await;
    wait_until_converged(cluster).await;
    assert_each(cluster, number, "GET $keydeleted", &Reply::Nil).await;
    assert_each(cluster, number, "GET $keykept", &Reply::bulk("value")).await;
}

async fn blocked_reason(cluster: &Cluster, number: usize) -> String {
    match cluster.client(number).await.examine(&node(number), ExamineRequest::Tombstones).await.unwrap() {
        ExamineReply::Tombstones(report) => report.blocked.unwrap_or_default(),
        other => panic!("unexpected response: {other:?}"),
    }
}

/// Each node is absent in turn, so the usual coordinator of the rounds is too.
#[test]
fn member_returns_after_crash_pause_or_partition() {
    for absent in 1..=3 {
        simulate(1, 0.0, move |simulation| async move {
            let mut cluster = start_filled(simulation, setup(3)).await;
            match absent {
                1 => cluster.crash(absent),
                2 => cluster.pause(absent),
                _ => cluster.isolate(absent, true),
            }
            let present: Vec<usize> = (1..=3).filter(|number| *number != absent).collect();
            delete_and_collect(&cluster, &present).await;
            match absent {
                1 => cluster.restart_node(absent).await,
                2 => cluster.resume(absent),
                _ => cluster.isolate(absent, false),
            }
            assert_returns(&cluster, absent).await;
        });
    }
}

/// The member stays connected and learns of its entry, but must not hold up the rounds by returning too early.
#[test]
fn member_is_left_out_while_its_disk_hangs() {
    for hung in 1..=3 {
        simulate(17, 0.0, move |simulation| async move {
            let cluster =
                start_filled(simulation, Setup { durability: Some(Durability::EveryBatch), ..setup(3) }).await;
            cluster.host(hung).disk.set_faults(DiskFaults { hung: true, ..DiskFaults::default() });
            wait_until("the member has noticed its disk", async || !cluster.is_ready(hung)).await;
            let present: Vec<usize> = (1..=3).filter(|number| *number != hung).collect();
            delete_and_collect(&cluster, &present).await;

            for number in 1..=3 {
                let absent = cluster.node(number).local().view().catalog().absent_member();
                assert_eq!(absent, Some(ClusterHash::node_id(&node(hung))), "at n{number}");
            }
            assert!(!cluster.is_ready(hung));
            let replies = cluster.listeners.connection(hung).pipeline(&["GET 0deleted".to_owned()]).await;
            assert!(matches!(replies[..], [Reply::Error(_)]), "{replies:?}");

            cluster.host(hung).disk.set_faults(DiskFaults::default());
            assert_returns(&cluster, hung).await;
        });
    }
}

/// The witness is the only other owner that runs, and the member needs it again after its restart.
#[test]
fn member_restarts_while_it_catches_up_from_a_witness() {
    simulate(15, 0.0, |simulation| async move {
        let mut cluster =
            start_filled(simulation, Setup { durability: Some(Durability::EveryBatch), ..setup(3) }).await;
        cluster.crash(3);
        delete_and_collect(&cluster, &[1, 2]).await;
        cluster.crash(2);
        cluster.restart_node(3).await;

        let deadline = Instant::now() + STEP_TIMEOUT;
        while cluster.node(1).local().view().catalog().out_of_date.is_some() {
            assert!(Instant::now() < deadline, "the member was not readmitted");
            sleep(Duration::from_millis(1)).await;
        }
        assert!(cluster.node(3).observer().is_catching_up());
        cluster.crash(3);
        cluster.restart_node(3).await;

        wait_until("the member has caught up", async || cluster.is_ready(3)).await;
        assert_each(&cluster, 3, "GET $keydeleted", &Reply::Nil).await;
        assert_each(&cluster, 3, "GET $keykept", &Reply::bulk("value")).await;
    });
}

/// `doctor` advises to remove a member that is permanently lost, first for its tombstones and then for its absence.
#[test]
fn removal_clears_the_findings_about_a_lost_member() {
    for (kind, out_of_date_after) in [(Kind::TombstonesBlocked, None), (Kind::MemberOutOfDate, Some(GRACE))] {
        simulate(16, 0.0, move |simulation| async move {
            let mut cluster = start_filled(simulation, Setup { out_of_date_after, ..setup(4) }).await;
            cluster.crash(4);
            sleep(GRACE / 2).await;
            assert_each(&cluster, 1, "DEL $keydeleted", &Reply::Integer(1)).await;

            let examine = async || cluster.node(1).observer().examination().await;
            wait_until("doctor advises the removal, in one finding", async || {
                let Diagnosis { findings, merged, .. } = &examine().await.diagnosis;
                let advises_removal = matches!(&findings[..], [finding] if finding.remedy.contains("cluster remove"));
                advises_removal && merged.iter().any(|finding| finding.kind == kind)
            })
            .await;
            cluster.change_layout_safely(1, Change::Remove { name: node(4) }).await.unwrap();
            wait_until("all findings have cleared", async || examine().await.diagnosis.findings.is_empty()).await;
        });
    }
}

/// A fallback node must hand over what it holds for the member. Another owner is then lost, and its replacement
/// must not copy the deleted keys from the member.
#[test]
fn member_returns_during_an_ownership_change() {
    simulate(2, 0.0, |simulation| async move {
        let mut cluster = start_filled(simulation, setup(4)).await;
        cluster.crash(4);
        delete_and_collect(&cluster, &[1, 2, 3]).await;

        cluster.start_node(5).await;
        sleep(GRACE / 2).await;
        let Change::Join { name, quic, .. } = cluster.join(5) else { unreachable!() };
        cluster.change_layout(1, Change::Replace { old: node(2), new: name, quic }).await.unwrap();
        cluster.crash(2);
        sleep(GRACE).await;
        cluster.restart_node(4).await;
        wait_until("the change has finished", async || instability(&cluster, &[]).is_none()).await;
        assert_returns(&cluster, 4).await;
    });
}

/// The member does not know that it is out of date, and meets an owner that no longer knows either.
#[test]
fn owner_without_catalog_accepts_no_old_records() {
    simulate(8, 0.0, |simulation| async move {
        let mut cluster =
            start_filled(simulation, Setup { durability: Some(Durability::EveryBatch), ..setup(3) }).await;
        cluster.isolate(3, true);
        delete_and_collect(&cluster, &[1, 2]).await;
        cluster.crash(1);
        cluster.crash(2);
        cluster.lose_disk(2);
        cluster.lose_directory(2);
        cluster.isolate(3, false);

        // The second process finds the old layout that the first has received from the member.
        cluster.restart_node(2).await;
        sleep(GRACE).await;
        cluster.crash(2);
        cluster.restart_node(2).await;
        sleep(GRACE).await;
        let reasons = cluster.node(2).observer().not_ready_reasons();
        assert!(reasons.iter().any(|reason| reason.contains("waiting for n1")), "{reasons:?}");
        assert!(records(&cluster.engines()[&2], cluster.info.partitions.buckets()).await.is_empty());

        cluster.restart_node(1).await;
        assert_returns(&cluster, 3).await;
    });
}

/// The only peer's catalog names the third member, so that peer cannot be out of date itself.
#[test]
fn new_disk_catches_up_while_the_member_is_absent() {
    simulate(13, 0.0, |simulation| async move {
        let mut cluster =
            start_filled(simulation, Setup { durability: Some(Durability::EveryBatch), ..setup(3) }).await;
        cluster.crash(3);
        delete_and_collect(&cluster, &[1, 2]).await;
        cluster.crash(2);
        cluster.lose_disk(2);
        cluster.lose_directory(2);
        cluster.restart_node(2).await;
        wait_until("n2 has caught up", async || cluster.is_ready(2)).await;

        cluster.restart_node(3).await;
        assert_returns(&cluster, 3).await;
    });
}

/// Release 0.3.0 does not write the file `informed`.
#[test]
fn upgraded_node_needs_only_one_peer() {
    simulate(14, 0.0, |simulation| async move {
        let mut cluster =
            start_filled(simulation, Setup { durability: Some(Durability::EveryBatch), ..setup(3) }).await;
        cluster.crash(3);
        cluster.power_cut(2);
        cluster.remove_state_file(2, "informed");
        cluster.restart_node(2).await;
        wait_until("n2 has caught up", async || cluster.is_ready(2)).await;
    });
}

/// The node with the new disk reaches only n1, so it exchanges no records. The other two are a quorum.
#[test]
fn precaution_does_not_wait_for_an_owner_without_catalog() {
    simulate(15, 0.0, |simulation| async move {
        let mut cluster =
            start_filled(simulation, Setup { durability: Some(Durability::EveryBatch), ..setup(3) }).await;
        cluster.crash(2);
        cluster.lose_disk(2);
        cluster.lose_directory(2);
        cluster.partition(&[2], &[3], true);
        cluster.restart_node(2).await;
        sleep(GRACE / 2).await;

        cluster.power_cut(1);
        cluster.restart_node(1).await;
        wait_until("n1 has caught up", async || cluster.is_ready(1)).await;
        assert!(!cluster.is_ready(2));
    });
}

/// The owners have lost only their latest writes, which the member cannot have.
#[test]
fn owners_recover_from_a_power_cut_without_the_member() {
    simulate(9, 0.0, |simulation| async move {
        let durability = Some(Durability::Interval(Duration::from_millis(100)));
        let mut cluster = start_filled(simulation, Setup { durability, ..setup(3) }).await;
        cluster.stop(3).await;
        delete_and_collect(&cluster, &[1, 2]).await;
        for number in [1, 2] {
            cluster.power_cut(number);
        }
        for number in [1, 2] {
            cluster.restart_node(number).await;
        }
        wait_until("the owners have caught up", async || cluster.is_ready(1) && cluster.is_ready(2)).await;

        cluster.restart_node(3).await;
        assert_returns(&cluster, 3).await;
    });
}

/// No node can tell the deleted keys from those of which the member has the last copy.
#[test]
fn operator_decides_if_all_other_owners_have_lost_their_stores() {
    simulate(10, 0.0, |simulation| async move {
        let mut cluster =
            start_filled(simulation, Setup { durability: Some(Durability::EveryBatch), ..setup(3) }).await;
        cluster.crash(3);
        delete_and_collect(&cluster, &[1, 2]).await;
        for number in [1, 2] {
            cluster.crash(number);
            cluster.lose_disk(number);
        }
        for number in 1..=3 {
            cluster.restart_node(number).await;
        }
        sleep(5 * GRACE).await;
        assert!(cluster.has_out_of_date_member());

        assert_eq!(cluster.abandon_awaited(3), [node(1), node(2)]);
        wait_until("all members have caught up", async || (1..=3).all(|number| cluster.is_ready(number))).await;
        sleep(GRACE / 2).await;
        assert_each(&cluster, 1, "GET $keykept", &Reply::bulk("value")).await;
    });
}

#[test]
fn removed_member_does_not_block_the_next_exclusion() {
    simulate(11, 0.0, |simulation| async move {
        let mut cluster = start_filled(simulation, setup(4)).await;
        cluster.crash(4);
        delete_and_collect(&cluster, &[1, 2, 3]).await;
        cluster.change_layout(1, Change::Remove { name: node(4) }).await.unwrap();
        wait_until("the change has finished", async || instability(&cluster, &[]).is_none()).await;
        wait_until("the entry is gone", async || !cluster.has_out_of_date_member()).await;

        cluster.crash(3);
        sleep(GRACE / 2).await;
        assert_each(&cluster, 1, "DEL $keykept", &Reply::Integer(1)).await;
        let absent = || cluster.node(1).local().view().catalog().absent_member();
        wait_until("n3 is out of date", async || absent() == Some(ClusterHash::node_id(&node(3)))).await;
    });
}

/// The member may have the only copy of a write that it has acknowledged together with the lost disk.
#[test]
fn member_is_not_left_out_until_a_loss_is_accepted() {
    simulate(12, 0.0, |simulation| async move {
        let mut cluster =
            start_filled(simulation, Setup { durability: Some(Durability::EveryBatch), ..setup(3) }).await;
        cluster.crash(3);
        sleep(GRACE / 4).await;
        assert_each(&cluster, 1, "DEL $keydeleted", &Reply::Integer(1)).await;
        cluster.crash(2);
        cluster.lose_disk(2);
        cluster.lose_directory(2);
        cluster.restart_node(2).await;
        sleep(5 * GRACE).await;
        assert!(!cluster.has_out_of_date_member());
        let reason = blocked_reason(&cluster, 1).await;
        assert!(reason.contains("`dynamomini accept-loss` on the host of n2"), "{reason}");

        assert_eq!(cluster.abandon_awaited(2), [node(3)]);
        wait_until("tombstones are collected", async || cluster.counter(2, "reaped").await > 0).await;
    });
}

#[test]
fn stores_level_off_under_expiring_keys() {
    simulate(3, 0.0, |simulation| async move {
        let setup = Setup { durability: Some(Durability::EveryBatch), log_file_bytes: Some(12 * 1024), ..setup(3) };
        let mut cluster = start_filled(simulation, setup).await;
        cluster.crash(3);
        delete_and_collect(&cluster, &[1, 2]).await;

        // Each period is twice as long as a key needs to expire and be collected.
        let mut redis = cluster.listeners.connection(1);
        let mut peaks = Vec::new();
        for period in 0..4 {
            let mut peak = [0; 2];
            for second in 0..4 * GRACE.as_secs() {
                let commands: Vec<String> =
                    (0..10).map(|key| format!("SET {period}.{second}.{key} v PX 500")).collect();
                assert!(redis.pipeline(&commands).await.iter().all(|reply| *reply == Reply::ok()));
                sleep(Duration::from_secs(1)).await;
                for engine in cluster.engines().into_values() {
                    let size = engine.size().await.unwrap();
                    peak = [peak[0].max(size.keys), peak[1].max(size.bytes)];
                }
            }
            peaks.push(peak);
        }
        for (early, late) in peaks[1].into_iter().zip(peaks[3]) {
            assert!(late <= early + early / 4, "the records or bytes keep growing: {peaks:?}");
        }
        assert_eq!(cluster.node(1).observer().status().await.hints, 0);

        cluster.restart_node(3).await;
        assert_returns(&cluster, 3).await;
    });
}

#[test]
fn low_memory_ends_the_wait_early() {
    simulate(4, 0.0, |simulation| async move {
        let setup = Setup {
            durability: Some(Durability::EveryBatch),
            limits_memory: true,
            out_of_date_after: Some(Duration::from_secs(86_400)),
            ..setup(3)
        };
        let mut cluster = start_filled(simulation, setup).await;
        cluster.crash(3);
        sleep(GRACE / 2).await;
        assert_each(&cluster, 1, "DEL $keydeleted", &Reply::Integer(1)).await;
        sleep(STEP_TIMEOUT).await;
        let reason = blocked_reason(&cluster, 1).await;
        assert!(reason.contains("after storage.out_of_date_after_ms (in 23h "), "{reason}");

        cluster.host(2).set_low_memory(true);
        wait_until("tombstones are collected", async || cluster.counter(2, "reaped").await > 0).await;
    });
}

/// Cuts off two nodes that keep acknowledging writes, either as a sloppy quorum or as a site.
#[test]
fn nodes_that_may_be_serving_are_never_left_out() {
    for (site_size, level) in [(None, Consistency::Quorum), (Some(3), Consistency::LOCAL_QUORUM)] {
        simulate(5, 0.0, move |simulation| async move {
            let cluster = Cluster::start_with(simulation, Conditions::default(), Setup { site_size, ..setup(5) }).await;
            let (majority, minority) = (cluster.pinned(11, 1).await, cluster.pinned(12, 5).await);
            cluster.partition(&[1, 2, 3], &[4, 5], true);
            sleep(GRACE).await;
            let options = || PutOptions { w: Some(level), ..PutOptions::default() };
            minority.put("acknowledged", "value", options()).await.unwrap();
            for key in 0..20 {
                let context = majority.put(key.to_string(), "value", options()).await.unwrap().context;
                majority
                    .delete(key.to_string(), PutOptions { w: Some(level), ..PutOptions::after(&context) })
                    .await
                    .unwrap();
            }
            sleep(STEP_TIMEOUT).await;
            assert!(!cluster.has_out_of_date_member());
            assert!(blocked_reason(&cluster, 1).await.contains("may still be acknowledging writes together"));

            cluster.partition(&[1, 2, 3], &[4, 5], false);
            sleep(GRACE).await;
            assert_eq!(read(&majority, "acknowledged", Consistency::All).await.0, ["value"]);
        });
    }
}

#[test]
fn only_replica_of_a_site_is_never_left_out() {
    simulate(6, 0.0, |simulation| async move {
        let mut cluster = start_filled(simulation, Setup { site_size: Some(3), ..setup(4) }).await;
        cluster.crash(4);
        sleep(GRACE / 2).await;
        assert_each(&cluster, 1, "DEL $keydeleted", &Reply::Integer(1)).await;
        sleep(STEP_TIMEOUT).await;
        assert!(!cluster.has_out_of_date_member());
        assert!(blocked_reason(&cluster, 1).await.contains("its site has one replica of namespace default"));
    });
}

#[test]
fn write_that_only_the_absent_member_has_is_discarded() {
    simulate(7, 0.0, |simulation| async move {
        let cluster = start_filled(simulation, setup(3)).await;
        let client = cluster.pinned(11, 3).await;
        cluster.isolate(3, true);
        delete_and_collect(&cluster, &[1, 2]).await;
        let one = PutOptions { w: Some(Consistency::One), ..PutOptions::default() };
        client.put("alone", "value", one).await.unwrap();

        cluster.isolate(3, false);
        assert_returns(&cluster, 3).await;
        assert_eq!(read(&client, "alone", Consistency::All).await.0, [""; 0]);
    });
}
