//! A small cluster gains copies as it grows, and does not hide the risks of having few.

use std::time::Duration;

use dynamomini::client::Client;
use dynamomini::cluster::NamespaceSettings;
use dynamomini::types::Namespace;
use dynamomini_doctor as doctor;
use dynamomini_doctor::{Kind, QueryResult};
use dynamomini_wire::examine::ReportScope;
use tokio::time::sleep;

use crate::cluster::{Cluster, Setup, node, second_namespace};
use crate::fixtures::library::{eventually, namespace};
use crate::layouts::{converged, wait_until_stable};
use crate::ownership::copies::set_copies;
use crate::ownership::history::History;
use crate::ownership::{KEYS, durable_setup, join, start_cluster_with};
use crate::world::{rng, seeds, simulate};

async fn grow(cluster: &mut Cluster, number: usize) {
    cluster.start_joining(number).await;
    eventually("the node owns data", async || cluster.layout_of(1).layout.current.has(&node(number))).await;
    wait_until_stable(cluster).await;
}

/// Restarts a node without its store and its data directory.
async fn lose_everything(cluster: &mut Cluster, number: usize) {
    // A node reports its store to new members in the background.
    sleep(Duration::from_secs(5)).await;
    cluster.crash(number);
    cluster.lose_directory(number);
    cluster.start_node(number).await;
}

/// Returns the summary of the finding about few copies.
async fn few_copies(cluster: &Cluster, admin: &Client) -> Option<String> {
    let mut queries = Vec::new();
    for name in cluster.running().into_iter().map(node) {
        let report = admin.report(&name, ReportScope::Health).await.unwrap();
        let at_ms = report.details.wall_ms;
        queries.push(QueryResult { node: name, report: Ok(report), at_ms, uncertainty_ms: 0, process: None });
    }
    let findings = doctor::diagnose(&admin.refresh().await.unwrap(), &queries).findings;
    findings.into_iter().find(|finding| finding.kind == Kind::FewCopies).map(|finding| finding.summary)
}

#[test]
fn grown_cluster_survives_a_lost_disk() {
    simulate(1, 0.0, |simulation| async move {
        let setup = Setup { nodes: 1, needs_founding_token: true, ..durable_setup(true) };
        let mut cluster = start_cluster_with(&simulation, setup).await;
        let admin = cluster.client(1).await;
        let mut atomic = NamespaceSettings::default();
        atomic.atomic = Some(true);
        admin.create_namespace(namespace("later"), None, NamespaceSettings::default()).await.unwrap();
        admin.create_namespace(namespace("atomic"), None, atomic).await.unwrap();
        admin.create_namespace(namespace("three"), Some(3), NamespaceSettings::default()).await.unwrap();
        admin.create_namespace(namespace("one"), Some(1), NamespaceSettings::default()).await.unwrap();
        let names = ["default", "later", "atomic", "three"].map(namespace);

        for nodes in 1..=3 {
            if nodes > 1 {
                grow(&mut cluster, nodes).await;
            }
            let view = admin.refresh().await.unwrap();
            for name in &names {
                assert_eq!(usize::from(view.policy(name).unwrap().n), nodes, "{name}");
                admin.in_namespace(name.clone()).set(format!("key{nodes}"), "value").await.unwrap();
            }
            assert_eq!(view.policy(&namespace("one")).unwrap().n, 1);
        }
        assert_eq!(few_copies(&cluster, &admin).await, None);
        admin.drop_namespace(namespace("one")).await.unwrap();

        lose_everything(&mut cluster, 1).await;
        eventually("n1 has the layout again", async || cluster.layout_of(1).layout.version > 0).await;
        eventually("n1 has caught up", async || cluster.is_ready(1)).await;
        for name in &names {
            for key in ["key1", "key2", "key3"] {
                assert!(admin.in_namespace(name.clone()).get(key).await.unwrap().exists(), "{key} in {name}");
            }
        }
    });
}

/// The majority rises with each copy, while clients read and write.
#[test]
fn growth_loses_no_write() {
    for seed in seeds(1, 2) {
        simulate(seed, 0.0, move |simulation| async move {
            let mut cluster = start_cluster_with(&simulation, Setup { nodes: 1, ..durable_setup(false) }).await;
            let one = cluster.client(1).await;
            let two = cluster.client(2).await;
            let history = History::default();
            history.fill(&one, 0..KEYS).await;
            cluster.start_node(2).await;
            cluster.start_node(3).await;

            let load = history.load(&simulation, (&one, &two), 0..KEYS, 20..250);
            let reads = history.reader(&two, rng(seed, "reads"), 0..KEYS, 5..50);
            let events = async {
                for number in [2, 3] {
                    cluster.change_layout(1, join(number)).await.unwrap();
                    // With every other seed, the two joins are merged into one change.
                    if number == 3 || seed % 2 == 0 {
                        wait_until_stable(&cluster).await;
                    }
                }
                history.stop();
            };
            tokio::join!(load, reads, events);
            converged(&cluster).await;
            history.verify(&one).await;
        });
    }
}

/// Release 0.5.0 gave a cluster with one founding member N = 1.
#[test]
fn doctor_reports_few_copies_until_they_are_chosen() {
    simulate(1, 0.0, |simulation| async move {
        let setup = Setup { nodes: 1, copies: Some(1), ..durable_setup(true) };
        let mut cluster = start_cluster_with(&simulation, setup).await;
        let admin = cluster.client(1).await;
        assert_eq!(few_copies(&cluster, &admin).await, None);
        grow(&mut cluster, 2).await;
        admin.refresh().await.unwrap();
        let summary = few_copies(&cluster, &admin).await.unwrap();
        assert_eq!(summary, "namespace default has fewer than 3 copies of each key");

        let layout = cluster.change_layout_safely(1, set_copies(1)).await.unwrap();
        assert_eq!(layout.next, None);
        admin.create_namespace(namespace("later"), None, NamespaceSettings::default()).await.unwrap();
        assert_eq!(few_copies(&cluster, &admin).await, None);
        let repeated = cluster.change_layout_safely(1, set_copies(1)).await.unwrap_err();
        assert!(repeated.contains("already has this state"), "{repeated}");

        // The remedy needs no `--force`, although the third node is still missing.
        cluster.change_layout_safely(1, set_copies(3)).await.unwrap();
        wait_until_stable(&cluster).await;
        assert_eq!(admin.refresh().await.unwrap().policy(&Namespace::default()).unwrap().n, 2);
    });
}

#[test]
fn sole_owner_fails_reads_until_its_loss_is_accepted() {
    simulate(1, 0.0, |simulation| async move {
        let setup = Setup { nodes: 3, copies: Some(1), ..durable_setup(true) };
        let mut cluster = start_cluster_with(&simulation, setup).await;
        let client = cluster.pinned(1, 1).await;
        assert_eq!(few_copies(&cluster, &cluster.client(2).await).await, None, "the founders chose one copy");
        let view = client.view();
        let is_on_n2 = |key: &String| {
            let partition = view.place(&Namespace::default(), key.as_bytes()).1;
            view.name_of(view.ring_of(&Namespace::default()).unwrap().preference_list(partition)[0]) == node(2)
        };
        let keys: Vec<String> = (0..).map(|number| format!("key{number}")).filter(is_on_n2).take(8).collect();
        let replicated = client.in_namespace(second_namespace());
        for key in &keys {
            client.set(key.clone(), "value").await.unwrap();
            replicated.set(key.clone(), "value").await.unwrap();
        }
        let assert_reads_fail = async || {
            sleep(Duration::from_secs(20)).await;
            for key in &keys {
                let read = client.get(key.clone()).await;
                assert!(read.is_err(), "{key}: {read:?}");
                assert!(replicated.get(key.clone()).await.unwrap().exists());
            }
        };

        lose_everything(&mut cluster, 2).await;
        assert_reads_fail().await;
        let reasons = cluster.node(2).observer().not_ready_reasons();
        assert!(reasons.iter().any(|reason| reason.contains("accept-loss")), "{reasons:?}");

        // Neither a restart nor new owners make the cluster forget the loss.
        cluster.crash(2);
        cluster.restart_node(2).await;
        assert_reads_fail().await;
        cluster.change_layout(1, set_copies(3)).await.unwrap();
        assert_reads_fail().await;

        assert_eq!(cluster.abandon_awaited(2), [node(2)]);
        eventually("n2 serves reads", async || cluster.is_ready(2)).await;
        wait_until_stable(&cluster).await;
        assert!(!client.get(keys[0].clone()).await.unwrap().exists());
    });
}
