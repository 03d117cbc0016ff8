//! A rolling upgrade of three nodes under checked load, with clients of both versions; with a node that is killed on
//! the way, and with the way back before the last step.

use std::cell::Cell;
use std::path::Path;

use dynamomini::types::NodeName;
use dynamomini::wire::gossip::{MemberState, MemberStatus};
use tokio::sync::oneshot;

use crate::processes::Cluster;
use crate::processes::PROGRAM;
use crate::processes::command;
use crate::processes::complaint;
use crate::processes::eventually;
use crate::processes::output;
use crate::released;
use crate::steady::Steady;
use crate::steady::run_until;

const LOAD: Steady = Steady { requests: usize::MAX, per_second: 100, keys: 40 };
/// Stand-ins would let a read miss a write for a while, rightly. Few partitions are soon compared.
const SETTINGS: [&str; 5] = ["--", "--set", "namespaces.default.sloppy=false", "--set", "cluster.partitions=16"];
const DATA_SET: [&str; 4] = ["--keys", "200", "--value-size", "uniform:24..2000"];

/// Runs a verb of one of the programs as a client. What it prints.
async fn run(program: &str, config: &str, words: &[&str]) -> String {
    let mut verb = command(program, words);
    verb.env("DYNAMOMINI_CLIENT_CONFIG", config);
    let done = output(verb).await;
    assert!(done.status.success(), "{program} {words:?}: {}", complaint(&done));
    String::from_utf8(done.stdout).unwrap()
}

/// Clients of the released version come and go until the end, and find what they wrote. How many there were.
async fn released_clients(config: &str, ended: &Cell<bool>) -> usize {
    for number in 0.. {
        if ended.get() {
            return number;
        }
        let (key, value) = (format!("released/{number}"), number.to_string());
        run(released::program(), config, &["put", &key, &value]).await;
        assert_eq!(run(released::program(), config, &["get", &key]).await, value, "{key}");
    }
    unreachable!("numbers do not end")
}

/// Restarts a node from this program, and waits until all is as before.
async fn switch(cluster: &mut Cluster, node: usize, program: &str) {
    cluster.stop(node).await;
    program.clone_into(&mut cluster.program);
    cluster.launch(node);
    cluster.whole().await;
}

/// Goes back to the released version as docs/upgrading.md says where it does not read what today's has stored: the
/// others fill the node again.
async fn back(cluster: &mut Cluster, node: usize) {
    cluster.stop(node).await;
    let store = Path::new(cluster.text(node, "dir")).join("data/store");
    std::fs::rename(&store, store.with_extension("newer")).unwrap();
    released::program().clone_into(&mut cluster.program);
    cluster.launch(node);
    cluster.whole().await;

    let (client, name) = (cluster.client().await, cluster.name(node));
    eventually("the others have filled the node", async || {
        client.status(&name).await.is_ok_and(|status| status.health == "ok" && status.not_ready.is_empty())
    })
    .await;
    client.close().await;
}

/// What an operator does, and what happens to one.
async fn upgrade(cluster: &mut Cluster) {
    for node in [0, 1] {
        switch(cluster, node, PROGRAM).await;
    }
    cluster.kill(1).await;
    cluster.launch(1);
    cluster.whole().await;

    // Something is amiss: back, while one node has never left.
    for node in [1, 0] {
        back(cluster, node).await;
    }
    for node in 0..3 {
        switch(cluster, node, PROGRAM).await;
    }
}

#[tokio::test]
async fn a_rolling_upgrade_and_the_way_back_lose_nothing_and_fail_nobody() {
    let old = released::program();
    let mut cluster = Cluster::start_from(old, &SETTINGS).await;
    let config = cluster.client_config();
    run(old, &config, &[&["bench", "load"][..], &DATA_SET].concat()).await;

    let client = cluster.client().await;
    let (end, ended) = oneshot::channel::<()>();
    let all_done = Cell::new(false);
    let steps = async {
        upgrade(&mut cluster).await;
        all_done.set(true);
        end.send(()).unwrap();
    };
    let load = run_until(&client, LOAD, "steady", async { ended.await.unwrap() });
    let (report, released, ()) = tokio::join!(load, released_clients(&config, &all_done), steps);
    assert!(report.wrong.is_empty() && report.errors.is_empty(), "{:?} {:?}", report.wrong, report.errors);
    assert!(report.latencies.len() > 500 && released > 5, "{} {released}", report.latencies.len());

    let check = [&["bench", "check", "--every-node"][..], &DATA_SET].concat();
    for program in [old, PROGRAM] {
        run(program, &config, &check).await;
    }
    for number in 0..released {
        let found = client.get(format!("released/{number}")).await.unwrap();
        assert_eq!(found.single().map(|value| &value[..]), Some(number.to_string().as_bytes()));
    }
}

#[tokio::test]
async fn nodes_of_both_versions_know_which_protocol_the_others_speak() {
    let mut cluster = Cluster::start_from(released::program(), &SETTINGS).await;
    switch(&mut cluster, 0, PROGRAM).await;
    let newer = cluster.name(0);
    for node in 0..cluster.size() {
        let client = cluster.pinned(node).await;
        let speaks = |name: &NodeName| if *name == newer { 2 } else { 1 };
        let is_known =
            |member: &MemberStatus| member.state == MemberState::Alive && member.protocol == speaks(&member.name);
        eventually("all are alive, and say what they speak", async || {
            client.members().await.is_ok_and(|report| report.members.iter().all(is_known))
        })
        .await;
        client.close().await;
    }
}

#[tokio::test]
async fn a_watch_says_which_nodes_are_too_old_for_it() {
    let cluster = Cluster::start_from(released::program(), &SETTINGS).await;
    let mut verb = command(PROGRAM, &["watch"]);
    verb.env("DYNAMOMINI_CLIENT_CONFIG", cluster.client_config());
    let refused = output(verb).await;
    assert_eq!(refused.status.code(), Some(1));
    for node in 0..cluster.size() {
        let why = format!("{}: it speaks protocol 1, and this takes 2: upgrade it", cluster.name(node));
        assert!(complaint(&refused).contains(&why), "{}", complaint(&refused));
    }
}
