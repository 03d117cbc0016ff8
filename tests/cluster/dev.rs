//! `dynamomini dev` as its users meet it.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use rustix::process::Signal;

use crate::processes::{
    Cluster, PROGRAM, stderr, eventually, has_redis, is_running, output, program, run, send_signal, unshared,
};

fn mode(path: &Path) -> u32 {
    std::fs::metadata(path).unwrap().permissions().mode() & 0o777
}

#[tokio::test]
async fn one_command_gives_a_cluster_that_the_verbs_find() {
    let mut cluster = Cluster::start(&["--zones", "3", "--", "--set", "net.lanes=2"]).await;
    for (node, name) in ["n1", "n2", "n3"].into_iter().enumerate() {
        assert_eq!(cluster.field(node, "id"), name);
        assert_eq!(Path::new(cluster.field(node, "dir")), cluster.dir().join(name));
        assert_eq!(Path::new(cluster.field(node, "config")), cluster.dir().join(name).join("node.toml"));
        for field in ["quic", "gossip", "admin"] {
            assert!(cluster.field(node, field).starts_with("127.0.0.1:"), "{field}");
        }
        assert_eq!(mode(&cluster.dir().join(format!("certs/{name}.key"))), 0o600);
        let config = std::fs::read_to_string(cluster.field(node, "config")).unwrap();
        assert!(config.contains("lanes = 2") && config.contains("zone = \"z3\""), "{config}");
        let log = std::fs::read_to_string(cluster.dir().join(name).join("node.log")).unwrap();
        assert!(log.contains("node started") && !log.contains('\u{1b}'), "{log}");
    }
    assert_eq!(mode(&cluster.dir().join("certs/ca.key")), 0o600);
    assert_eq!(mode(&cluster.dir().join("certs/admin.key")), 0o600);

    let config = cluster.client_config();
    let put = run(&["put", "--config", &config, "greeting", "hello"]).await;
    assert!(put.status.success(), "{}", stderr(&put));
    for name in ["n1", "n2", "n3"] {
        let got = run(&["get", "--config", &config, "--node", name, "greeting"]).await;
        assert_eq!((got.stdout.as_slice(), got.status.code()), (&b"hello"[..], Some(0)), "{}", stderr(&got));
    }
    let status = run(&["status", "--config", &config, "--json"]).await;
    assert!(status.status.success(), "{}", stderr(&status));

    assert!(cluster.terminate().await.success());
    assert!(!cluster.dir().join("cluster.json").exists(), "it names processes that are gone");
    let stopped = cluster.events().iter().filter(|event| event["how"] == "exit status 0").count();
    assert_eq!(stopped, 3, "{}", cluster.dev_output());
    // Started again, it is the same cluster, with its settings and its data.
    cluster.restart_dev(&[]).await;
    let got = run(&["get", "--config", &config, "greeting"]).await;
    assert_eq!(got.stdout, b"hello", "{}", stderr(&got));
    let node = std::fs::read_to_string(cluster.field(0, "config")).unwrap();
    assert!(node.contains("lanes = 2"), "{node}");
}

#[tokio::test]
async fn what_people_read_begins_its_last_part_with_ready_and_says_what_to_type() {
    let dir = tempfile::tempdir().unwrap();
    let out = dir.path().join("out");
    // The folder's name is part of the URL of a Redis.
    let storage = if has_redis() { "redis" } else { "memory" };
    let mut command = program(&["dev", "--nodes", "1", "--storage", storage, "--dir"]);
    let mut dev = command.arg(dir.path().join("c%41#?")).stdout(std::fs::File::create(&out).unwrap()).spawn().unwrap();
    let said = || std::fs::read_to_string(&out).unwrap();
    eventually("dev is ready", async || said().lines().any(|line| line.starts_with("ready"))).await;
    eventually("all is said", async || said().contains("restarts it with its data")).await;
    let text = said();
    // As it was called: a shell finds that.
    let commands = ["set", "get", "node"].map(|verb| format!("{PROGRAM} {verb} --config"));
    for part in commands.iter().map(String::as_str).chain(["kill -9", "Ctrl-C stops"]) {
        assert!(text.contains(part), "{part}: {text}");
    }
    send_signal(dev.id(), Signal::INT);
    assert!(dev.wait().unwrap().success());
}

#[test]
fn a_folder_that_no_configuration_can_name_is_refused() {
    use std::os::unix::ffi::OsStrExt;
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path().join(std::ffi::OsStr::from_bytes(b"c\xff"));
    let refused = program(&["dev", "--dir"]).arg(folder).output().unwrap();
    assert!(!refused.status.success());
    assert!(stderr(&refused).contains("must be UTF-8"), "{}", stderr(&refused));
}

#[tokio::test]
async fn a_node_that_dies_is_reported_and_started_again_by_hand_alone() {
    let mut cluster = Cluster::start(&["--storage", "memory"]).await;
    let pid = cluster.pid(1, "pid");
    cluster.kill(1).await;
    let ended = |cluster: &Cluster| cluster.events().into_iter().find(|event| event["event"] == "ended");
    eventually("the end is reported", async || ended(&cluster).is_some()).await;
    let event = ended(&cluster).unwrap();
    assert_eq!((event["id"].as_str(), event["pid"].as_u64()), (Some("n2"), Some(u64::from(pid))));
    assert_eq!(event["how"], "signal 9 (SIGKILL)");
    assert!(event["log_tail"].to_string().contains("node started"), "{event}");
    assert!(event["restart"].as_str().unwrap().contains(cluster.field(1, "config")), "{event}");
    let file = std::fs::read_to_string(cluster.dir().join("cluster.json")).unwrap();
    let file: serde_json::Value = serde_json::from_str(&file).unwrap();
    assert!(file["nodes"][1]["pid"].is_null() && file["nodes"][0]["pid"].is_u64(), "it names a dead process: {file}");
    cluster.launch(1);
    cluster.wait_until_connected().await;
    assert!(cluster.terminate().await.success(), "a node that dev did not start is none of its business");
    // It still runs, so another start would give its data to two processes.
    let again = run(&["dev", "--dir", cluster.dir().to_str().unwrap()]).await;
    assert_eq!(again.status.code(), Some(1), "{}", stderr(&again));
    assert!(
        stderr(&again).contains("node n2 (pid ") && stderr(&again).contains("is already running"),
        "{}",
        stderr(&again)
    );
}

#[tokio::test]
async fn nothing_outlives_a_dev_that_is_killed() {
    let redis = has_redis();
    let mut cluster = Cluster::start(&["--nodes", "1", "--storage", if redis { "redis" } else { "embedded" }]).await;
    let client = cluster.client().await;
    let fields = if redis { vec!["pid", "redis_pid"] } else { vec!["pid"] };
    // One node alone keeps one copy.
    client.put("k", "v", dynamomini::client::PutOptions::default()).await.unwrap();
    send_signal(cluster.dev_pid(), Signal::KILL);
    cluster.wait_for_dev_exit().await;
    for field in fields {
        let pid = cluster.pid(0, field);
        eventually(&format!("the {field} of the node is gone"), async || !is_running(pid)).await;
    }
    let log = std::fs::read_to_string(cluster.dir().join("n1/node.log")).unwrap();
    assert!(log.contains("node stopped"), "it did not stop in order: {log}");
    cluster.restart_dev(&[]).await;
    let client = cluster.client().await;
    assert_eq!(client.get("k").await.unwrap().single().unwrap(), "v");
}

#[tokio::test]
async fn a_node_that_could_not_be_added_is_forgotten() {
    let cluster = Cluster::start(&["--nodes", "1", "--storage", "memory"]).await;
    let dir = cluster.dir().display().to_string();
    // Where the new node's log belongs.
    std::fs::create_dir_all(cluster.dir().join("n2/node.log")).unwrap();
    let refused = run(&["dev", "add", "--dir", &dir, "--no-wait"]).await;
    assert_eq!(refused.status.code(), Some(1));
    assert!(stderr(&refused).contains("node.log"), "{}", stderr(&refused));
    let kept = std::fs::read_to_string(cluster.dir().join("dev.json")).unwrap();
    assert!(kept.contains("\"added\": []"), "the next start would have it: {kept}");
    std::fs::remove_dir_all(cluster.dir().join("n2")).unwrap();
    let added = run(&["dev", "add", "--dir", &dir, "--no-wait"]).await;
    assert!(added.status.success(), "{}", stderr(&added));
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn under_nohup_a_cluster_outlives_its_terminal_and_its_program_may_be_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let (own, out) = (dir.path().join("dynamomini"), dir.path().join("out"));
    // By another process: one that another test starts meanwhile would inherit the open file, and what is open for
    // writing cannot be run.
    assert!(std::process::Command::new("cp").arg(crate::processes::PROGRAM).arg(&own).status().unwrap().success());
    let mut command = std::process::Command::new("nohup");
    command.arg(&own).args(["dev", "--nodes", "1", "--storage", "memory", "--dir"]).arg(dir.path().join("c"));
    let out_file = std::fs::File::create(&out).unwrap();
    let mut dev = command.stdin(std::process::Stdio::null()).stdout(out_file).spawn().unwrap();
    let said = || std::fs::read_to_string(&out).unwrap();
    eventually("dev is ready", async || said().lines().any(|line| line.starts_with("ready"))).await;
    let status = std::fs::read_to_string(format!("/proc/{}/status", dev.id())).unwrap();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:")).unwrap();
    assert_eq!(u64::from_str_radix(ignored.trim(), 16).unwrap() & 1, 1, "SIGHUP is handled: {status}");

    // As a build does: the file is another one then.
    std::fs::remove_file(&own).unwrap();
    let added = run(&["dev", "add", "--no-wait", "--dir", dir.path().join("c").to_str().unwrap()]).await;
    assert!(added.status.success(), "{}", stderr(&added));
    send_signal(dev.id(), Signal::TERM);
    assert!(dev.wait().unwrap().success());
}

/// The parent of a process.
fn parent(pid: u32) -> u32 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    status.lines().find_map(|line| line.strip_prefix("PPid:")?.trim().parse().ok()).unwrap()
}

#[tokio::test]
async fn a_redis_server_ends_with_the_cluster_whatever_becomes_of_its_guard() {
    if !has_redis() {
        return;
    }
    let mut cluster = Cluster::start(&["--nodes", "2", "--storage", "redis"]).await;
    let servers = [cluster.pid(0, "redis_pid"), cluster.pid(1, "redis_pid")];
    let guards = servers.map(parent);
    assert!(guards.iter().all(|guard| parent(*guard) == cluster.dev_pid()), "each server has a guard of dev's");
    cluster.kill(0).await;
    send_signal(guards[0], Signal::INT);
    eventually("a guard that is interrupted ends its server", async || !is_running(servers[0])).await;
    send_signal(guards[1], Signal::KILL);
    let is_said =
        async || cluster.dev_output().contains("only its guard exited (signal 9 (SIGKILL)), and the server is still running");
    eventually("dev says that the guard is gone", is_said).await;
    assert!(is_running(servers[1]));
    send_signal(cluster.dev_pid(), Signal::TERM);
    assert!(cluster.wait_for_dev_exit().await.success(), "{}", cluster.dev_output());
    eventually("dev ends the server all the same", async || !is_running(servers[1])).await;
}

#[tokio::test]
async fn a_second_dev_in_the_folder_and_another_cluster_in_it_are_refused() {
    let mut cluster = Cluster::start(&["--nodes", "1", "--storage", "memory"]).await;
    let dir = cluster.dir().display().to_string();
    let second = run(&["dev", "--dir", &dir]).await;
    assert_eq!(second.status.code(), Some(1));
    let text = stderr(&second);
    assert!(text.contains("another `dynamomini dev`") && text.contains(&cluster.dev_pid().to_string()), "{text}");
    assert!(cluster.terminate().await.success());
    let other = run(&["dev", "--dir", &dir, "--nodes", "3"]).await;
    assert_eq!(other.status.code(), Some(1));
    assert!(stderr(&other).contains("contains a cluster with --nodes 1, not 3"), "{}", stderr(&other));
}

#[tokio::test]
async fn a_wrong_call_is_refused_before_anything_is_made() {
    let dir = tempfile::tempdir().unwrap();
    let inner = dir.path().join("c");
    let inner = inner.to_str().unwrap();
    let taken = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port().to_string();
    for (arguments, status, says) in [
        (vec!["--", "--set", "net.lanes=many"], 2, "net.lanes"),
        (vec!["--", "--set", "node.name=x"], 2, "this setting is managed by dev"),
        (vec!["--nodes", "0"], 2, "0 is not in 1..=32"),
        (vec!["--base-port", "65510"], 2, "--base-port 65510"),
        (vec!["--base-port", &port], 1, "in use"),
        (vec!["--nodes", "2", "--zones", "3"], 1, "--zones"),
    ] {
        let output = run(&[&["dev", "--dir", inner][..], &arguments].concat()).await;
        assert_eq!(output.status.code(), Some(status), "{arguments:?}: {}", stderr(&output));
        assert!(stderr(&output).contains(says), "{arguments:?}: {}", stderr(&output));
    }
    let other = dir.path().join("other");
    std::fs::create_dir(&other).unwrap();
    std::fs::write(other.join("thesis.txt"), "x").unwrap();
    let output = run(&["dev", "--dir", other.to_str().unwrap()]).await;
    assert_eq!(output.status.code(), Some(1));
    assert!(stderr(&output).contains("thesis.txt"), "{}", stderr(&output));
}

#[tokio::test]
async fn a_missing_temporary_folder_is_named_whatever_the_ports() {
    let dir = tempfile::tempdir().unwrap();
    let (inner, missing) = (dir.path().join("c"), dir.path().join("missing"));
    for more in [&[][..], &["--base-port", "7600"]] {
        let mut command = program(&["dev", "--dir"]);
        command.arg(&inner).args(more).env("TMPDIR", &missing);
        let output = output(command).await;
        let text = stderr(&output);
        assert_eq!(output.status.code(), Some(1), "{text}");
        assert!(text.contains(missing.to_str().unwrap()) && text.contains("set TMPDIR"), "{text}");
        assert!(!text.contains("--base-port"), "{text}");
    }
}

#[tokio::test]
async fn a_full_temporary_folder_is_named() {
    let [dir, full] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let mount = "mount -t tmpfs -o nr_inodes=1 none \"$0\"";
    let Some(mut inside) = unshared('m', mount, "exec \"$@\"", full.path()) else { return };
    inside.args([PROGRAM, "dev", "--dir"]).arg(dir.path().join("c")).env("TMPDIR", full.path());
    let text = stderr(&output(inside).await);
    assert!(text.contains("No space left") && text.contains("free some space, or set TMPDIR"), "{text}");
}

#[tokio::test]
async fn a_missing_redis_server_is_said_with_how_to_install_it() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = program(&["dev", "--storage", "redis", "--dir"]);
    command.arg(dir.path().join("c")).env("PATH", "/nowhere");
    let output = output(command).await;
    assert_eq!(output.status.code(), Some(1));
    assert!(stderr(&output).contains("apt install redis-server"), "{}", stderr(&output));
}

#[tokio::test]
async fn a_start_that_fails_shows_the_log_of_that_node_and_stops_the_others() {
    let mut cluster = Cluster::start(&["--nodes", "2"]).await;
    assert!(cluster.terminate().await.success());
    let store = cluster.dir().join("n2/data");
    std::fs::remove_dir_all(&store).unwrap();
    std::fs::create_dir(&store).unwrap();
    std::fs::write(store.join("endpoint.keys"), "short").unwrap();
    let output = run(&["dev", "--dir", cluster.dir().to_str().unwrap()]).await;
    let text = stderr(&output);
    assert_eq!(output.status.code(), Some(1), "{text}");
    assert!(text.contains("node of n2 exited") && text.contains("endpoint.keys"), "{text}");
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(said.contains("stopped the node of n1") && !said.contains("ready:"), "{said}");
}
