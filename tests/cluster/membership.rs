//! Membership of real processes: crashes, shutdowns, restarts, joins, gossip key rotation and isolation between
//! clusters.

use std::path::PathBuf;
use std::process::Child;
use std::time::Duration;

use dynamomini::client::{Client, ClientError, PutOptions};
use dynamomini_common::env::Env;
use dynamomini_transport::certs::{Authority, Subject, store};
use dynamomini_wire::gossip::{MemberState, MemberStatus};
use rustix::process::Signal;
use serde_json::Value;
use tokio::time::Instant;

use crate::processes::{Cluster, eventually, has_redis, is_running, program, run, send_signal, stderr};

/// Returns the status of a member as the client's node sees it.
pub(crate) async fn member_status(client: &Client, name: &str) -> Option<MemberStatus> {
    let report = client.members().await.ok()?;
    report.members.into_iter().find(|member| member.name.as_str() == name)
}

/// Waits until each of `nodes` sees a member in this state.
async fn wait_for_state(cluster: &Cluster, nodes: &[usize], name: &str, state: MemberState) {
    for node in nodes {
        let client = cluster.pinned(*node).await;
        let description = format!("{} sees {name} as {state:?}", cluster.name(*node));
        eventually(&description, async || {
            member_status(&client, name).await.is_some_and(|member| member.state == state)
        })
        .await;
        client.close().await;
    }
}

async fn wait_until_all_alive(cluster: &Cluster) {
    let nodes: Vec<usize> = (0..cluster.size()).collect();
    for member in &nodes {
        wait_for_state(cluster, &nodes, cluster.name(*member).as_str(), MemberState::Alive).await;
    }
}

fn log(cluster: &Cluster, node: usize) -> String {
    std::fs::read_to_string(PathBuf::from(cluster.field(node, "dir")).join("node.log")).unwrap()
}

/// Runs a subcommand as the administrator, and returns its JSON output or its error text.
async fn try_cli(cluster: &Cluster, arguments: &[&str]) -> Result<Value, String> {
    let config = cluster.client_config();
    let output = run(&[arguments, &["--json", "--config", &config]].concat()).await;
    if !output.status.success() {
        return Err(format!("{}{}", stderr(&output), String::from_utf8_lossy(&output.stdout)));
    }
    Ok(serde_json::from_slice(&output.stdout).unwrap())
}

#[tokio::test]
async fn killed_node_is_detected_and_rejoins_with_empty_disk() {
    let mut cluster = Cluster::start(&["--nodes", "3"]).await;
    wait_until_all_alive(&cluster).await;
    cluster.kill(1).await;
    let start = Instant::now();
    wait_for_state(&cluster, &[0, 2], "n2", MemberState::Failed).await;
    let elapsed = start.elapsed();
    // Detection should take 3 s. The assertion allows much more, because the machine may be running all tests at once.
    assert!(elapsed < Duration::from_secs(15), "{elapsed:?}");
    for node in [0, 2] {
        eventually("the death is logged", async || log(&cluster, node).contains("member n2 failed\n")).await;
    }
    let data = PathBuf::from(cluster.field(1, "dir")).join("data");
    std::fs::remove_dir_all(data).unwrap();
    cluster.launch(1);
    wait_until_all_alive(&cluster).await;
    eventually("both starts are logged", async || log(&cluster, 0).matches("member n2 alive\n").count() >= 2).await;
    // The node has lost its data, so it does not report itself as healthy until it has caught up.
    eventually("all members are healthy", async || {
        let report = try_cli(&cluster, &["members"]).await.unwrap();
        let members = report["members"].as_array().unwrap();
        assert_eq!(members.len(), 3);
        members.iter().all(|member| member["state"] == "alive" && member["health"] == "ok")
    })
    .await;
}

#[tokio::test]
async fn graceful_shutdown_is_a_departure() {
    let mut cluster = Cluster::start(&["--nodes", "3"]).await;
    wait_until_all_alive(&cluster).await;
    cluster.stop(2).await;
    wait_for_state(&cluster, &[0, 1], "n3", MemberState::Left).await;
    eventually("the departure is logged", async || log(&cluster, 0).contains("member n3 left\n")).await;
    let logged = log(&cluster, 0);
    assert!(!logged.contains("member n3 failed"), "{logged}");
    let report = try_cli(&cluster, &["ring"]).await.unwrap();
    assert!(report.to_string().contains("n3"), "a member that left must still own its data: {report}");
}

#[tokio::test]
async fn cluster_restarts_at_new_addresses() {
    let mut cluster = Cluster::start(&["--nodes", "3"]).await;
    wait_until_all_alive(&cluster).await;
    let keys = try_cli(&cluster, &["cluster", "keys", "list"]).await.unwrap()["keys"].clone();
    let before = cluster.field(0, "quic").to_owned();
    assert!(cluster.terminate().await.success());
    let base: u16 = before.rsplit(':').next().unwrap().parse().unwrap();
    // Stay clear of the range in which other `dev` processes look for free ports.
    let other = (base + 12_000).to_string();
    cluster.restart_dev(&["--base-port", &other]).await;
    assert_ne!(cluster.field(0, "quic"), before);
    wait_until_all_alive(&cluster).await;
    let after = try_cli(&cluster, &["cluster", "keys", "list"]).await.unwrap()["keys"].clone();
    let ids = |keys: &Value| -> Vec<String> {
        keys.as_array().unwrap().iter().map(|key| key["id"].as_str().unwrap().to_owned()).collect()
    };
    assert_eq!(ids(&keys), ids(&after), "the gossip keys changed");
}

#[tokio::test]
async fn gossip_key_rotates_online() {
    let mut cluster = Cluster::start(&["--nodes", "3"]).await;
    wait_until_all_alive(&cluster).await;
    let listed = try_cli(&cluster, &["cluster", "keys", "list"]).await.unwrap();
    let old = listed["keys"][0]["id"].as_str().unwrap().to_owned();
    let rejected = try_cli(&cluster, &["cluster", "keys", "remove", &old]).await.unwrap_err();
    assert!(rejected.contains("in use"), "{rejected}");
    let added = try_cli(&cluster, &["cluster", "keys", "add"]).await.unwrap();
    let new = added["subject"].as_str().unwrap().to_owned();
    assert_eq!(added["missed"], serde_json::json!([]), "{added}");
    try_cli(&cluster, &["cluster", "keys", "use", &new]).await.unwrap();
    eventually("all nodes use the new key", async || {
        let mut sealing = 0;
        for node in ["n1", "n2", "n3"] {
            let listed = try_cli(&cluster, &["cluster", "keys", "list", "--node", node]).await.unwrap();
            let keys = listed["keys"].as_array().unwrap();
            sealing += usize::from(keys.iter().any(|key| key["id"] == *new && key["seals"] == true));
        }
        sealing == 3
    })
    .await;
    try_cli(&cluster, &["cluster", "keys", "remove", &old]).await.unwrap();
    wait_until_all_alive(&cluster).await;
    let rejected = try_cli(&cluster, &["cluster", "keys", "use", &old]).await.unwrap_err();
    assert!(rejected.contains("was removed"), "{rejected}");
    for node in 0..3 {
        assert!(
            !log(&cluster, node).contains(" failed"),
            "a member was declared dead during the rotation: {}",
            log(&cluster, node)
        );
    }
    // The command works although one node is down.
    cluster.kill(1).await;
    for _ in 0..6 {
        try_cli(&cluster, &["cluster", "keys", "list"]).await.unwrap();
    }
}

#[tokio::test]
async fn storage_outage_and_recovery_are_gossiped() {
    if !has_redis() {
        return;
    }
    let mut cluster = Cluster::start(&["--nodes", "3", "--storage", "redis"]).await;
    wait_until_all_alive(&cluster).await;
    let client = cluster.pinned(0).await;
    let health =
        async |expected: &str| member_status(&client, "n2").await.is_some_and(|member| member.storage == expected);
    cluster.kill_redis(1).await;
    eventually("n1 sees the storage of n2 as down", async || health("down").await).await;
    // A storage outage does not affect membership, and writes continue with hints.
    assert_eq!(member_status(&client, "n2").await.unwrap().state, MemberState::Alive);
    for number in 0..20 {
        client.put(format!("k{number}"), "v", PutOptions::default()).await.unwrap();
    }
    cluster.launch_redis(1);
    eventually("n1 sees the storage of n2 as healthy", async || health("ok").await).await;
}

/// Kills a child process when dropped.
struct Guard(Child);

impl Drop for Guard {
    fn drop(&mut self) {
        // The process may have exited already.
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// Starts an additional node whose configuration has a seed address but no member list. Returns its process and log
/// file.
fn start_with_seeds(cluster: &Cluster, name: &str, settings: &[&str]) -> (Guard, PathBuf) {
    // The same name may be started twice, each time in its own directory.
    let extra_nodes = cluster.dir().join("beside");
    let dir = (0..).map(|attempt| extra_nodes.join(format!("{name}-{attempt}"))).find(|dir| !dir.exists()).unwrap();
    std::fs::create_dir_all(&dir).unwrap();
    let authority = Authority::load(&cluster.dir().join("certs")).unwrap();
    let subject = Subject::node(name.parse().unwrap(), &["127.0.0.1"]).unwrap();
    let issued = authority.issue(&Env::real(), &subject, 10).unwrap();
    let (cert, key) = (dir.join("node.crt"), dir.join("node.key"));
    store::write_pair((&cert, &issued.cert_pem), (&key, &issued.key_pem), true).unwrap();
    let seed = cluster.field(1, "quic");
    let ca = cluster.admin_tls_files().ca;
    let text = format!(
        "[cluster]\nname = \"dev\"\nseeds = [\"{seed}\"]\n[node]\nname = \"{name}\"\ndata_dir = \"data\"\n[gossip]\n\
         preset = \"local\"\n[listen]\nquic = \"127.0.0.1:0\"\ngossip = \"127.0.0.1:0\"\nadmin = \"127.0.0.1:0\"\n\
         [tls]\nca = \"{}\"\ncert = \"node.crt\"\nkey = \"node.key\"\n",
        ca.display()
    );
    let config = dir.join("node.toml");
    std::fs::write(&config, text).unwrap();
    let log = dir.join("node.log");
    let mut command = program(&["node", "--config", config.to_str().unwrap()]);
    command.args(settings).stderr(std::fs::File::create(&log).unwrap());
    (Guard(command.spawn().unwrap()), log)
}

#[tokio::test]
async fn node_awaiting_approval_is_member_without_data() {
    let cluster = Cluster::start(&["--nodes", "2"]).await;
    let (mut node, log) = start_with_seeds(&cluster, "n9", &["--cluster-join", "approve"]);
    wait_for_state(&cluster, &[0, 1], "n9", MemberState::Alive).await;
    let client = cluster.client().await;
    let member = member_status(&client, "n9").await.unwrap();
    assert_eq!((member.ownership.as_str(), member.storage.as_str()), ("joining", "ok"));
    assert!(client.view().members().len() == 2, "the new node must not own data yet");
    // The node serves requests like any other.
    let via_new_node = Client::builder(dynamomini_transport::TlsMaterial::load(&cluster.admin_tls_files()).unwrap())
        .node(member.quic.clone())
        .connect()
        .await
        .unwrap();
    let report = via_new_node.members().await;
    assert!(report.is_ok_and(|report| report.members.len() == 3));
    send_signal(node.0.id(), Signal::TERM);
    wait_for_state(&cluster, &[0, 1], "n9", MemberState::Left).await;
    assert!(node.0.wait().unwrap().success(), "{}", std::fs::read_to_string(log).unwrap());
}

#[tokio::test]
async fn node_waits_for_its_seed() {
    let mut cluster = Cluster::start(&["--nodes", "3"]).await;
    wait_until_all_alive(&cluster).await;
    cluster.kill(1).await;
    let (mut node, log) = start_with_seeds(&cluster, "n9", &[]);
    let logged = || std::fs::read_to_string(&log).unwrap();
    eventually("the node waits for its seed", async || {
        logged().contains("waiting for a seed to provide the cluster description")
    })
    .await;
    assert!(node.0.try_wait().unwrap().is_none(), "{}", logged());
    assert!(!logged().contains("node started"), "the node serves without knowing its cluster: {}", logged());
    cluster.launch(1);
    wait_for_state(&cluster, &[0, 1, 2], "n9", MemberState::Alive).await;
    // The node saves the cluster description, so the next start does not need the seed.
    cluster.kill(1).await;
    send_signal(node.0.id(), Signal::TERM);
    assert!(node.0.wait().unwrap().success(), "{}", logged());
    let config = log.with_file_name("node.toml");
    let mut again = program(&["node", "--config", config.to_str().unwrap()]);
    let _again = Guard(again.stderr(std::fs::File::create(&log).unwrap()).spawn().unwrap());
    wait_for_state(&cluster, &[0, 2], "n9", MemberState::Alive).await;
    assert!(logged().contains("no seed responded"), "{}", logged());
}

#[tokio::test]
async fn later_process_with_duplicate_name_exits() {
    let cluster = Cluster::start(&["--nodes", "2"]).await;
    let (mut first, _) = start_with_seeds(&cluster, "n9", &[]);
    wait_for_state(&cluster, &[0, 1], "n9", MemberState::Alive).await;
    let (mut second, log) = start_with_seeds(&cluster, "n9", &[]);
    eventually("the later process exits", async || second.0.try_wait().unwrap().is_some()).await;
    let logged = std::fs::read_to_string(log).unwrap();
    assert!(
        !second.0.wait().unwrap().success() && logged.contains("another process is running as node n9"),
        "{logged}"
    );
    wait_for_state(&cluster, &[0, 1], "n9", MemberState::Alive).await;
    assert!(first.0.try_wait().unwrap().is_none(), "the earlier process exited too");
}

#[tokio::test]
async fn second_address_of_a_node_is_no_duplicate() {
    let mut cluster = Cluster::start(&["--nodes", "2", "--storage", "memory"]).await;
    wait_until_all_alive(&cluster).await;
    cluster.stop(1).await;
    wait_for_state(&cluster, &[0], "n2", MemberState::Left).await;
    // The node reaches itself at the address that its peer remembers.
    let before = cluster.field(1, "quic").to_owned();
    let renamed = before.replace("127.0.0.1", "localhost");
    let path = PathBuf::from(cluster.field(1, "config"));
    let config = std::fs::read_to_string(&path).unwrap();
    let entry = |quic: &str| format!("name = \"n2\"\nquic = \"{quic}\"");
    assert!(config.contains(&entry(&before)), "{config}");
    std::fs::write(&path, config.replace(&entry(&before), &entry(&renamed))).unwrap();
    cluster.launch(1);
    eventually("n1 connects to the new address", async || is_connected(&cluster, 0, "n2", &renamed).await).await;
    wait_for_state(&cluster, &[0], "n2", MemberState::Alive).await;
}

#[tokio::test]
async fn different_clusters_never_merge() -> Result<(), ClientError> {
    let cluster = Cluster::start(&["--nodes", "2"]).await;
    let unrelated = Cluster::start(&["--nodes", "1"]).await;
    wait_until_all_alive(&cluster).await;
    // Same CA, different cluster name: the node is rejected when it requests the cluster description.
    let (mut node, log) = start_with_seeds(&cluster, "n8", &["--cluster-name", "other"]);
    let status = node.0.wait().unwrap();
    let logged = std::fs::read_to_string(log).unwrap();
    assert!(!status.success() && logged.contains("belongs to cluster dev, not other"), "{logged}");
    // If the node is configured with its own member list, it starts, but the seed does not let it join.
    let alone = ["--cluster-name", "other", "--member", "name=n7,quic=127.0.0.1:1"];
    let settings = [alone.as_slice(), &["--listen-quic", "127.0.0.1:0"]].concat();
    let (_node, log) = start_with_seeds(&cluster, "n7", &settings);
    eventually("the seed rejects the node", async || {
        std::fs::read_to_string(&log).unwrap().contains("this node belongs to cluster dev, not other")
    })
    .await;
    // Same cluster name, different CA: the TLS handshake fails.
    let seed = unrelated.field(0, "quic");
    let (_node, log) = start_with_seeds(&cluster, "n6", &["--cluster-seeds", seed]);
    eventually("the seed does not admit the node", async || {
        std::fs::read_to_string(&log).unwrap().contains("waiting for a seed to provide the cluster description")
    })
    .await;
    for (cluster, members) in [(&cluster, 2), (&unrelated, 1)] {
        let client = cluster.client().await;
        assert_eq!(client.members().await?.members.len(), members);
    }
    Ok(())
}

/// Checks whether a node is connected to the named peer at this address.
async fn is_connected(cluster: &Cluster, node: usize, name: &str, quic: &str) -> bool {
    let client = cluster.pinned(node).await;
    let status = client.status(&cluster.name(node)).await;
    client.close().await;
    let peers = status.map(|status| status.peers).unwrap_or_default();
    peers.iter().any(|peer| peer.name.as_str() == name && peer.quic == quic && peer.state == "up")
}

#[tokio::test]
async fn restarted_node_remembers_new_peer_address() {
    let mut cluster = Cluster::start(&["--nodes", "3", "--storage", "memory"]).await;
    wait_until_all_alive(&cluster).await;
    cluster.kill(1).await;
    let before = cluster.field(1, "quic").to_owned();
    let free = std::net::UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    // Only the node's own configuration has the new address.
    let path = PathBuf::from(cluster.field(1, "config"));
    let config = std::fs::read_to_string(&path).unwrap();
    assert!(config.contains(&before), "{config}");
    std::fs::write(&path, config.replace(&before, &free)).unwrap();
    cluster.launch(1);
    eventually("n1 connects to the new address", async || is_connected(&cluster, 0, "n2", &free).await).await;
    // Shut down gracefully, so that the new address is certain to be saved.
    let pid = cluster.pid(0, "pid");
    send_signal(pid, Signal::TERM);
    eventually("n1 exits", async || !is_running(pid)).await;
    cluster.launch(0);
    wait_for_state(&cluster, &[2], "n1", MemberState::Alive).await;
    eventually("n1 reconnects after its restart", async || is_connected(&cluster, 0, "n2", &free).await).await;
}
