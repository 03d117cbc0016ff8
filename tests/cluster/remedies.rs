//! Each test causes a finding, runs the command in its remedy, and waits until the finding clears.
//!
//! Other tests do the same for `records_lost` (`corruption`), `not_ready` (`recovery`) and `restore_unfinished` (`atomic`).
//! The simulation's `absence` covers `tombstones_blocked` and `member_out_of_date`, which take minutes to appear.

use std::path::{Path, PathBuf};

use dynamomini_common::env::{RealWorld, World};
use rustix::process::Signal;
use serde_json::Value;

use crate::doctor::doctor;
use crate::http::get;
use crate::ownership::{add_node, cli, try_cli};
use crate::processes::{
    Cluster, command, eventually, output, program, program_path, report_skip, run, send_signal, stderr,
};

const FEW_PARTITIONS: [&str; 2] = ["--", "--set=cluster.partitions=16"];

async fn start(flags: &[&str]) -> Cluster {
    let cluster = Cluster::start(&[flags, &FEW_PARTITIONS].concat()).await;
    cluster.wait_until_connected().await;
    cluster
}

/// Waits for a finding of this kind whose remedy mentions `text`.
async fn wait_for(cluster: &Cluster, kind: &str, text: &str) -> Value {
    let mut found = None;
    eventually(&format!("doctor reports {kind} and advises {text}"), async || {
        let is_wanted = |finding: &Value| finding["finding"] == kind && finding["remedy"].to_string().contains(text);
        found = doctor(cluster).await.into_iter().find(is_wanted);
        found.is_some()
    })
    .await;
    found.unwrap()
}

async fn wait_until_cleared(cluster: &Cluster, kind: &str) {
    let is_cleared = async || doctor(cluster).await.iter().all(|finding| finding["finding"] != kind);
    eventually(&format!("{kind} has cleared"), is_cleared).await;
}

/// Runs the command that starts with `subcommand` in the remedy of a finding, with values for its placeholders.
async fn run_remedy(cluster: &Cluster, kind: &str, subcommand: &str, values: &[(&str, &str)]) {
    let start = format!("dynamomini {subcommand}");
    let finding = wait_for(cluster, kind, &start).await;
    let line = finding["remedy"].as_str().unwrap().split('`').find(|part| part.starts_with(&start)).unwrap();
    let fill = |word| values.iter().find(|(placeholder, _)| *placeholder == word).map_or(word, |(_, value)| *value);
    let mut arguments: Vec<&str> = line.split(' ').skip(1).map(fill).collect();
    // The test has no terminal on which it could confirm a change.
    if subcommand.starts_with("cluster") {
        arguments.push("--yes");
    }

    let mut remedy = program(&arguments);
    remedy.env("DYNAMOMINI_CLIENT_CONFIG", cluster.client_config());
    let result = output(remedy).await;
    assert!(result.status.success(), "{line}: {}{}", String::from_utf8_lossy(&result.stdout), stderr(&result));
}

async fn follow(cluster: &Cluster, kind: &str, subcommand: &str, values: &[(&str, &str)]) {
    run_remedy(cluster, kind, subcommand, values).await;
    wait_until_cleared(cluster, kind).await;
}

async fn wait_until_healthy(cluster: &Cluster) {
    eventually("doctor finds no problem", async || doctor(cluster).await.is_empty()).await;
}

/// Kills a node, and waits until the members have declared it down.
async fn lose(cluster: &mut Cluster, node: usize) {
    cluster.kill(node).await;
    let name = cluster.field(node, "id");
    eventually("the node is declared down", async || {
        let members = cli(cluster, "members").await;
        members["members"].as_array().unwrap().iter().any(|member| member["id"] == name && member["state"] == "failed")
    })
    .await;
}

#[tokio::test]
async fn lost_hosts_are_replaced_and_removed() {
    let mut cluster = start(&["--nodes", "4"]).await;
    add_node(&mut cluster, &["--approve"]).await;
    lose(&mut cluster, 1).await;
    follow(&cluster, "member_down", "cluster replace", &[("NEW", "n5")]).await;
    wait_until_healthy(&cluster).await;

    lose(&mut cluster, 2).await;
    follow(&cluster, "member_down", "cluster remove", &[]).await;
    wait_until_healthy(&cluster).await;
    for node in cli(&cluster, "status").await["nodes"].as_array().unwrap() {
        let peers = node["peers"].as_array().unwrap();
        assert!(peers.len() == 2 && peers.iter().all(|peer| peer["state"] == "up"), "{node}");
    }
}

#[tokio::test]
async fn levels_and_replica_count_are_lowered() {
    let mut cluster = start(&[]).await;
    cli(&cluster, "namespace set default -w all").await;
    assert_eq!(get(cluster.field(0, "admin"), "/health/safe-to-stop").await.0, 409);
    lose(&mut cluster, 2).await;
    follow(&cluster, "no_quorum", "namespace set", &[]).await;

    cli(&cluster, "cluster remove n3 --force --yes --wait").await;
    let health: Value = serde_json::from_str(&get(cluster.field(0, "admin"), "/health").await.1).unwrap();
    assert_eq!(health["availability"][0]["all_replicas"], 0, "{health}");
    follow(&cluster, "replicas_missing", "cluster copies", &[]).await;
    wait_until_healthy(&cluster).await;
}

/// Release 0.5.0 configured N = 1 for a cluster with one founding member.
#[tokio::test]
async fn few_copies_are_confirmed_or_raised() {
    let flags = ["--nodes", "1", "--", "--set=cluster.partitions=16", "--set=namespaces.default.n=1"];
    let mut cluster = Cluster::start(&flags).await;
    cli(&cluster, "namespace create cache").await;
    add_node(&mut cluster, &[]).await;
    wait_for(&cluster, "few_copies", "copies NAME 3").await;

    assert_eq!(cli(&cluster, "namespace set cache -n 1").await["changed"], true);
    follow(&cluster, "few_copies", "cluster copies default", &[]).await;
}

#[tokio::test]
async fn quota_is_raised() {
    let cluster = start(&["--nodes", "1"]).await;
    let client = cluster.client().await;
    for key in 0..20 {
        client.set(format!("key{key}"), "value").await.unwrap();
    }
    cli(&cluster, "namespace set default --max-keys 20").await;
    follow(&cluster, "quota_full", "namespace set", &[("LIMIT", "1000")]).await;
}

#[tokio::test]
async fn held_join_is_approved() {
    // The only node of a second zone would get a replica of every key.
    let mut cluster = start(&["--nodes", "6"]).await;
    add_node(&mut cluster, &["--approve"]).await;
    cluster.stop(6).await;
    cluster.launch_wrapped(6, &["sh", "-c", "exec \"$0\" \"$@\" --set=node.zone=other --set=cluster.join=auto"]);
    follow(&cluster, "join_held", "cluster join", &[]).await;
}

/// Makes a certificate of `dev` expire tomorrow, after it has been valid for long.
fn make_overdue(dir: &Path, name: &str) {
    let read = |file: &str| std::fs::read_to_string(dir.join(file)).unwrap();
    let ca_key = rcgen::KeyPair::from_pem(&read("ca.key")).unwrap();
    let issuer = rcgen::Issuer::from_ca_cert_pem(&read("ca.crt"), ca_key).unwrap();
    let key = rcgen::KeyPair::from_pem(&read(&format!("{name}.key"))).unwrap();

    let is_node = name != "admin";
    let role = if is_node { "node" } else { "admin" };
    let hosts = if is_node { vec!["localhost".to_owned()] } else { Vec::new() };
    let mut params = rcgen::CertificateParams::new(hosts).unwrap();
    params.subject_alt_names.push(rcgen::SanType::URI(format!("dynamomini://{role}/{name}").try_into().unwrap()));
    params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ClientAuth];
    params.extended_key_usages.extend(is_node.then_some(rcgen::ExtendedKeyUsagePurpose::ServerAuth));
    let now = std::time::UNIX_EPOCH + std::time::Duration::from_millis(RealWorld.wall_ms());
    let day = std::time::Duration::from_secs(86_400);
    params.not_before = (now - 100 * day).into();
    params.not_after = (now + day).into();
    std::fs::write(dir.join(format!("{name}.crt")), params.signed_by(&key, &issuer).unwrap().pem()).unwrap();
}

#[tokio::test]
async fn certificates_are_renewed() {
    let cluster = start(&["--nodes", "1"]).await;
    let dir = cluster.dir().join("certs");
    for name in ["admin", "n1"] {
        make_overdue(&dir, name);
        send_signal(cluster.pid(0, "pid"), Signal::HUP);
        let finding = wait_for(&cluster, "certificate_ends", "renew").await;
        assert!(finding["what"].as_str().unwrap().contains(name), "{finding}");
        let warning = stderr(&run(&["members", "--config", &cluster.client_config()]).await);
        assert_eq!(warning.contains("admin.crt expires"), name == "admin", "{warning}");

        let file = dir.join(format!("{name}.crt"));
        let values = [("DIR", dir.to_str().unwrap()), ("FILE", file.to_str().unwrap())];
        run_remedy(&cluster, "certificate_ends", "certs", &values).await;
        send_signal(cluster.pid(0, "pid"), Signal::HUP);
        wait_until_cleared(&cluster, "certificate_ends").await;
    }
}

#[tokio::test]
async fn node_with_deleted_files_is_restarted() {
    let mut cluster = start(&[]).await;
    let client = cluster.client().await;
    client.set("key", "value").await.unwrap();
    std::fs::remove_dir_all(PathBuf::from(cluster.field(2, "dir")).join("data/store")).unwrap();
    wait_for(&cluster, "storage_fails", "restart the node").await;
    assert_eq!(get(cluster.field(2, "admin"), "/health/ready").await.0, 503);

    // The other nodes are now needed, but the broken one is not.
    let (status, verdict) = try_cli(&cluster, "cluster safe-to-stop n1").await;
    assert!(status == Some(1) && verdict["reasons"].to_string().contains("n3 is not ready"), "{verdict}");
    assert_eq!(get(cluster.field(0, "admin"), "/health/safe-to-stop").await.0, 503);
    assert_eq!(cli(&cluster, "cluster safe-to-stop n3").await["safe"], true);

    cluster.stop(2).await;
    cluster.launch(2);
    assert_eq!(cli(&cluster, "cluster safe-to-stop n1 --wait --within 50s").await["safe"], true);
    cluster.kill(0).await;
    assert!(cluster.pinned(2).await.get("key").await.unwrap().exists());
    cluster.launch(0);
    wait_until_healthy(&cluster).await;

    // A cleanup job deletes only the log files. The next start then finds a loss, which is not the fault of the disk.
    for entry in std::fs::read_dir(PathBuf::from(cluster.field(2, "dir")).join("data/store/log")).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_some_and(|extension| extension == "log") {
            std::fs::remove_file(path).unwrap();
        }
    }
    wait_for(&cluster, "storage_fails", "restart the node").await;
    cluster.stop(2).await;
    cluster.launch(2);
    eventually("doctor finds no problem", async || {
        let findings = Value::from(doctor(&cluster).await);
        let text = findings.to_string();
        assert!(!text.contains("corrupt") && !text.contains("replace the disk"), "{text}");
        findings == Value::Array(Vec::new())
    })
    .await;
    assert!(cluster.pinned(2).await.get("key").await.unwrap().exists());
}

#[tokio::test]
async fn hints_are_awaited_although_a_node_responds_late() {
    let cluster = start(&[]).await;
    let (client, slow) = (cluster.pinned(0).await, cluster.pid(2, "pid"));
    send_signal(slow, Signal::STOP);
    client.set("key", "value").await.unwrap();
    eventually("n1 has a hint", async || client.status(&cluster.name(0)).await.unwrap().hints > 0).await;
    let (status, report) = try_cli(&cluster, "hints --wait --within 1s --timeout 2s").await;
    assert_eq!((status, &report["done"]), (Some(1), &Value::Bool(false)), "{report}");

    // n1 responds at once, with a hint that is younger than the wait for n3.
    let resume = async {
        tokio::time::sleep(std::time::Duration::from_secs(8)).await;
        send_signal(slow, Signal::CONT);
    };
    let (report, ()) = tokio::join!(cli(&cluster, "hints --wait --timeout 30s"), resume);
    assert_eq!(report["nodes"][0]["hints_for"], Value::Array(Vec::new()), "{report}");
}

/// For each kind of broken file, `config check` must fail exactly if the node does.
#[tokio::test]
async fn config_check_agrees_with_startup() {
    let mut cluster = start(&["--nodes", "2"]).await;
    let config = cluster.field(0, "config").to_owned();
    let running = run(&["config", "check", "--skip-ports", "--config", &config]).await;
    assert!(running.status.success(), "{}", stderr(&running));
    cluster.terminate().await;

    let data = |node: usize| PathBuf::from(cluster.field(node, "dir")).join("data");
    let assert_both_fail = async |flag: &str, expected: &str| {
        for subcommand in [&["config", "check"][..], &["node"]] {
            let result = run(&[subcommand, &["--config", &config, flag]].concat()).await;
            assert!(
                !result.status.success() && stderr(&result).contains(expected),
                "{subcommand:?}: {}",
                stderr(&result)
            );
        }
    };
    let users = cluster.dir().join("users");
    std::fs::write(&users, "app secret default:*\n").unwrap();
    assert_both_fail(&format!("--set=redis.users={}", users.display()), "line 1").await;
    assert_both_fail(&format!("--node-data-dir={}", data(1).display()), "n2").await;
    std::fs::write(data(0).join("endpoint.keys"), "short").unwrap();
    assert_both_fail("--verbose", "endpoint.keys").await;
    std::fs::remove_file(data(0).join("endpoint.keys")).unwrap();

    // Root could open any file, so the commands give up that capability.
    let log = std::fs::read_dir(data(0).join("store/log")).unwrap().map(|entry| entry.unwrap().path());
    let log = log.filter(|path| path.extension().is_some_and(|extension| extension == "log")).min().unwrap();
    std::fs::set_permissions(&log, std::os::unix::fs::PermissionsExt::from_mode(0o400)).unwrap();
    let without_override = ["--bounding-set=-dac_override", "--inh-caps=-dac_override", program_path()];
    let is_root = rustix::process::geteuid().is_root();
    if is_root
        && !command("setpriv", &[&without_override[..], &["--version"]].concat())
            .output()
            .is_ok_and(|result| result.status.success())
    {
        return report_skip("setpriv cannot drop a capability");
    }
    for subcommand in [&["config", "check"][..], &["node"]] {
        let arguments = [subcommand, &["--config", &config]].concat();
        let invocation = if is_root {
            command("setpriv", &[&without_override, &arguments[..]].concat())
        } else {
            program(&arguments)
        };
        let result = output(invocation).await;
        assert!(!result.status.success() && stderr(&result).contains(".log"), "{subcommand:?}: {}", stderr(&result));
    }
}
