//! Tests of `dynamomini dev`.

use rustix::process::Signal;

use crate::processes::{
    Cluster, eventually, has_redis, is_running, output, program, program_path, run, send_signal, stderr, unshared,
};

#[tokio::test]
async fn nodes_know_all_members_when_cluster_is_ready() {
    let cluster = Cluster::start(&["--storage", "memory"]).await;
    for name in ["n1", "n2", "n3"] {
        let result = run(&["members", "--config", &cluster.client_config(), "--node", name, "--json"]).await;
        let report: serde_json::Value = serde_json::from_slice(&result.stdout).unwrap();
        assert_eq!(report["members"].as_array().unwrap().len(), 3, "{report}");
    }
}

#[tokio::test]
async fn nodes_have_caught_up_when_cluster_is_ready() {
    let mut cluster = Cluster::start(&[]).await;
    let config = cluster.client_config();
    assert!(run(&["set", "key", "value", "-w", "all", "--config", &config]).await.status.success());
    assert!(cluster.terminate().await.success());
    std::fs::remove_dir_all(std::path::Path::new(cluster.field(1, "dir")).join("data")).unwrap();

    cluster.restart_dev(&[]).await;
    let client = cluster.client().await;
    for node in 0..cluster.size() {
        let report = client.members_seen_by(&cluster.name(node)).await.unwrap();
        assert!(report.members.iter().all(|member| member.storage != "catching-up"), "{report:?}");
    }
    let log = std::fs::read_to_string(std::path::Path::new(cluster.field(1, "dir")).join("node.log")).unwrap();
    assert!(log.contains("caught up"), "{log}");
}

#[tokio::test]
async fn text_output_shows_ready_and_next_steps() {
    let dir = tempfile::tempdir().unwrap();
    let out = dir.path().join("out");
    // The directory's name contains URL metacharacters, because the name becomes part of the Redis URL.
    let storage = if has_redis() { "redis" } else { "memory" };
    let mut command = program(&["dev", "--nodes", "1", "--storage", storage, "--dir"]);
    let mut dev = command.arg(dir.path().join("c%41#?")).stdout(std::fs::File::create(&out).unwrap()).spawn().unwrap();
    let printed = || std::fs::read_to_string(&out).unwrap();
    eventually("dev is ready", async || printed().lines().any(|line| line.starts_with("ready"))).await;
    eventually("the instructions are complete", async || printed().contains("restarts it with its data")).await;
    let text = printed();
    // The suggested commands must contain the path that the program was started with, because the program may not be on
    // the `PATH`.
    let commands = ["set", "get", "node"].map(|subcommand| format!("{} {subcommand} --config", program_path()));
    for part in commands.iter().map(String::as_str).chain(["kill -9", "Every user of this machine", "Ctrl-C stops"]) {
        assert!(text.contains(part), "{part}: {text}");
    }
    send_signal(dev.id(), Signal::INT);
    assert!(dev.wait().unwrap().success());
}

#[test]
fn non_utf8_directory_is_rejected() {
    use std::os::unix::ffi::OsStrExt;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(std::ffi::OsStr::from_bytes(b"c\xff"));
    let result = program(&["dev", "--dir"]).arg(path).output().unwrap();
    assert!(!result.status.success());
    assert!(stderr(&result).contains("must be UTF-8"), "{}", stderr(&result));
}

#[tokio::test]
async fn dead_node_is_reported_and_not_restarted() {
    let mut cluster = Cluster::start(&["--storage", "memory"]).await;
    let pid = cluster.pid(1, "pid");
    cluster.kill(1).await;
    let exit_event = |cluster: &Cluster| cluster.events().into_iter().find(|event| event["event"] == "ended");
    eventually("the exit is reported", async || exit_event(&cluster).is_some()).await;
    let event = exit_event(&cluster).unwrap();
    assert_eq!((event["id"].as_str(), event["pid"].as_u64()), (Some("n2"), Some(u64::from(pid))));
    assert_eq!(event["how"], "signal 9 (SIGKILL)");
    assert!(event["log_tail"].to_string().contains("node started"), "{event}");
    assert!(event["restart"].as_str().unwrap().contains(cluster.field(1, "config")), "{event}");
    let file = std::fs::read_to_string(cluster.dir().join("cluster.json")).unwrap();
    let file: serde_json::Value = serde_json::from_str(&file).unwrap();
    assert!(
        file["nodes"][1]["pid"].is_null() && file["nodes"][0]["pid"].is_u64(),
        "cluster.json lists a dead process: {file}"
    );
    cluster.launch(1);
    cluster.wait_until_connected().await;
    assert!(cluster.terminate().await.success(), "dev must ignore a node that it did not start");
    // The node that the test launched is still running. `dev` must refuse to start again, because two processes would
    // then use the same data directory.
    let again = run(&["dev", "--dir", cluster.dir().to_str().unwrap()]).await;
    assert_eq!(again.status.code(), Some(1), "{}", stderr(&again));
    assert!(
        stderr(&again).contains("node n2 (pid ") && stderr(&again).contains("is already running"),
        "{}",
        stderr(&again)
    );
}

#[tokio::test]
async fn children_exit_when_dev_is_killed() {
    let redis = has_redis();
    let mut cluster = Cluster::start(&["--nodes", "1", "--storage", if redis { "redis" } else { "embedded" }]).await;
    let client = cluster.client().await;
    let fields = if redis { vec!["pid", "redis_pid"] } else { vec!["pid"] };
    // A single node keeps one replica.
    client.put("k", "v", dynamomini::client::PutOptions::default()).await.unwrap();
    send_signal(cluster.dev_pid(), Signal::KILL);
    cluster.wait_for_dev_exit().await;
    for field in fields {
        let pid = cluster.pid(0, field);
        eventually(&format!("the {field} of the node is gone"), async || !is_running(pid)).await;
    }
    let log = std::fs::read_to_string(cluster.dir().join("n1/node.log")).unwrap();
    assert!(log.contains("node stopped"), "the node did not shut down gracefully: {log}");
    cluster.restart_dev(&[]).await;
    let client = cluster.client().await;
    assert_eq!(client.get("k").await.unwrap().single().unwrap(), "v");
}

#[tokio::test]
async fn failed_add_is_rolled_back() {
    let cluster = Cluster::start(&["--nodes", "1", "--storage", "memory"]).await;
    let dir = cluster.dir().display().to_string();
    // Create a directory at the path of the new node's log file, so that starting the node fails.
    std::fs::create_dir_all(cluster.dir().join("n2/node.log")).unwrap();
    let result = run(&["dev", "add", "--dir", &dir, "--no-wait"]).await;
    assert_eq!(result.status.code(), Some(1));
    assert!(stderr(&result).contains("node.log"), "{}", stderr(&result));
    let state = std::fs::read_to_string(cluster.dir().join("dev.json")).unwrap();
    assert!(state.contains("\"added\": []"), "the next start would include the node: {state}");
    std::fs::remove_dir_all(cluster.dir().join("n2")).unwrap();
    let added = run(&["dev", "add", "--dir", &dir, "--no-wait"]).await;
    assert!(added.status.success(), "{}", stderr(&added));
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn survives_nohup_and_binary_replacement() {
    let dir = tempfile::tempdir().unwrap();
    let (binary, out) = (dir.path().join("dynamomini"), dir.path().join("out"));
    // Copy the binary with `cp` instead of from this process. A file cannot be executed while any process has it open
    // for writing. If this process opened the copy, another test could spawn a child at that moment. The child would
    // inherit the file descriptor and keep the file open.
    assert!(
        std::process::Command::new("cp").arg(crate::processes::program_path()).arg(&binary).status().unwrap().success()
    );
    let mut command = std::process::Command::new("nohup");
    command.arg(&binary).args(["dev", "--nodes", "1", "--storage", "memory", "--dir"]).arg(dir.path().join("c"));
    let out_file = std::fs::File::create(&out).unwrap();
    let mut dev = command.stdin(std::process::Stdio::null()).stdout(out_file).spawn().unwrap();
    let printed = || std::fs::read_to_string(&out).unwrap();
    eventually("dev is ready", async || printed().lines().any(|line| line.starts_with("ready"))).await;
    let status = std::fs::read_to_string(format!("/proc/{}/status", dev.id())).unwrap();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:")).unwrap();
    assert_eq!(u64::from_str_radix(ignored.trim(), 16).unwrap() & 1, 1, "SIGHUP is handled: {status}");

    // Unlink the binary, as a rebuild does.
    std::fs::remove_file(&binary).unwrap();
    let added = run(&["dev", "add", "--no-wait", "--dir", dir.path().join("c").to_str().unwrap()]).await;
    assert!(added.status.success(), "{}", stderr(&added));
    send_signal(dev.id(), Signal::TERM);
    assert!(dev.wait().unwrap().success());
}

/// Returns the ID of a process's parent.
fn parent(pid: u32) -> u32 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    status.lines().find_map(|line| line.strip_prefix("PPid:")?.trim().parse().ok()).unwrap()
}

#[tokio::test]
async fn redis_server_stops_even_without_its_guard() {
    if !has_redis() {
        return;
    }
    let mut cluster = Cluster::start(&["--nodes", "2", "--storage", "redis"]).await;
    let servers = [cluster.pid(0, "redis_pid"), cluster.pid(1, "redis_pid")];
    let guards = servers.map(parent);
    assert!(
        guards.iter().all(|guard| parent(*guard) == cluster.dev_pid()),
        "each server must have a guard that is a child of dev"
    );
    cluster.kill(0).await;
    send_signal(guards[0], Signal::INT);
    eventually("the interrupted guard stops its server", async || !is_running(servers[0])).await;
    send_signal(guards[1], Signal::KILL);
    let is_reported = async || {
        cluster
            .dev_output()
            .contains("only its supervisor process exited (signal 9 (SIGKILL)), and the server is still running")
    };
    eventually("dev reports that the guard has exited", is_reported).await;
    assert!(is_running(servers[1]));
    send_signal(cluster.dev_pid(), Signal::TERM);
    assert!(cluster.wait_for_dev_exit().await.success(), "{}", cluster.dev_output());
    eventually("dev stops the unguarded server", async || !is_running(servers[1])).await;
}

#[tokio::test]
async fn second_dev_and_different_cluster_are_rejected() {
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
async fn invalid_arguments_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let inner = dir.path().join("c");
    let inner = inner.to_str().unwrap();
    let taken = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port().to_string();
    for (arguments, status, expected) in [
        (vec!["--", "--set", "net.lanes=many"], 2, "net.lanes"),
        (vec!["--", "--set", "node.name=x"], 2, "this setting is managed by dev"),
        (vec!["--nodes", "0"], 2, "0 is not in 1..=32"),
        (vec!["--base-port", "65510"], 2, "--base-port 65510"),
        (vec!["--base-port", &port], 1, "in use"),
        (vec!["--nodes", "2", "--zones", "3"], 1, "--zones"),
    ] {
        let output = run(&[&["dev", "--dir", inner][..], &arguments].concat()).await;
        assert_eq!(output.status.code(), Some(status), "{arguments:?}: {}", stderr(&output));
        assert!(stderr(&output).contains(expected), "{arguments:?}: {}", stderr(&output));
    }
    let other = dir.path().join("other");
    std::fs::create_dir(&other).unwrap();
    std::fs::write(other.join("thesis.txt"), "x").unwrap();
    let output = run(&["dev", "--dir", other.to_str().unwrap()]).await;
    assert_eq!(output.status.code(), Some(1));
    assert!(stderr(&output).contains("thesis.txt"), "{}", stderr(&output));
}

#[tokio::test]
async fn missing_temp_dir_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let (inner, missing) = (dir.path().join("c"), dir.path().join("missing"));
    for extra_arguments in [&[][..], &["--base-port", "7600"]] {
        let mut command = program(&["dev", "--dir"]);
        command.arg(&inner).args(extra_arguments).env("TMPDIR", &missing);
        let output = output(command).await;
        let text = stderr(&output);
        assert_eq!(output.status.code(), Some(1), "{text}");
        assert!(text.contains(missing.to_str().unwrap()) && text.contains("set TMPDIR"), "{text}");
        assert!(!text.contains("--base-port"), "{text}");
    }
}

#[tokio::test]
async fn full_temp_dir_is_reported() {
    let [dir, full] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let mount = "mount -t tmpfs -o nr_inodes=1 none \"$0\"";
    let Some(mut command) = unshared('m', mount, "exec \"$@\"", full.path()) else { return };
    command.args([program_path(), "dev", "--dir"]).arg(dir.path().join("c")).env("TMPDIR", full.path());
    let text = stderr(&output(command).await);
    assert!(text.contains("No space left") && text.contains("free some space, or set TMPDIR"), "{text}");
}

#[tokio::test]
async fn missing_redis_server_suggests_installation() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = program(&["dev", "--storage", "redis", "--dir"]);
    command.arg(dir.path().join("c")).env("PATH", "/nowhere");
    let output = output(command).await;
    assert_eq!(output.status.code(), Some(1));
    assert!(stderr(&output).contains("apt install redis-server"), "{}", stderr(&output));
}

#[tokio::test]
async fn failed_start_shows_log_and_stops_other_nodes() {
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
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(printed.contains("stopped the node of n1") && !printed.contains("ready:"), "{printed}");
}
