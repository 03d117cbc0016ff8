//! `dynamomini user`, and the return of data and users from the backups that the packaged timer makes.

use std::fs;
use std::path::Path;
use std::process::Output;

use serde_json::{Value, json};
use tokio::net::TcpStream;

use crate::processes::{Cluster, eventually, output, program, stderr};
use crate::resp_client::{Connection, Reply};

const SERVICE: &str = include_str!("../../deploy/dynamomini-backup.service");
const SMALL: [&str; 7] = ["--nodes", "1", "--storage", "memory", "--", "--cluster-partitions", "16"];

async fn try_cli(cluster: &Cluster, line: &str, stdin: Option<&Path>) -> Output {
    let mut command = program(&line.split(' ').collect::<Vec<_>>());
    command.env("DYNAMOMINI_CLIENT_CONFIG", cluster.client_config());
    if let Some(path) = stdin {
        command.stdin(fs::File::open(path).unwrap());
    }
    output(command).await
}

/// Runs a subcommand that must succeed, and returns its output.
async fn cli(cluster: &Cluster, line: &str) -> String {
    let result = try_cli(cluster, line, None).await;
    assert!(result.status.success(), "{line}: {}", stderr(&result));
    String::from_utf8(result.stdout).unwrap().trim_end().to_owned()
}

async fn cli_json(cluster: &Cluster, line: &str) -> Value {
    let text = cli(cluster, &format!("{line} --json")).await;
    serde_json::from_str(text.lines().last().unwrap()).unwrap()
}

/// Returns a connection if the credentials are accepted.
async fn log_in(cluster: &Cluster, name: &str, password: &str) -> Option<Connection> {
    let mut redis = Connection::new(TcpStream::connect(cluster.field(0, "redis")).await.unwrap());
    (redis.call(&format!("AUTH {name} {password}")).await == Reply::ok()).then_some(redis)
}

#[tokio::test]
async fn commands_manage_a_user() {
    let cluster = Cluster::start(&SMALL).await;
    let first = cli(&cluster, "user add app --grant default:get").await;
    assert!(log_in(&cluster, "app", &first).await.unwrap().call("SET k v").await.is_error_with("NOPERM"));
    cli(&cluster, "user grants app --grant default:get+put").await;

    let input = cluster.dir().join("input");
    let second = "a-password-of-my-own";
    for (text, is_accepted) in [("short", false), (second, true)] {
        fs::write(&input, format!("{text}\r\n")).unwrap();
        let result = try_cli(&cluster, "user rotate app --password-stdin", Some(&input)).await;
        assert_eq!(result.status.success(), is_accepted, "{}", stderr(&result));
    }
    let listed = json!({"users": [{"name": "app", "passwords": 2, "grants": ["default:get+put"]}]});
    assert_eq!(cli_json(&cluster, "user list").await, listed);
    assert!(log_in(&cluster, "app", &first).await.is_some());
    cli(&cluster, "user retire app").await;
    let repeated = try_cli(&cluster, "user retire app", None).await;
    assert!(!repeated.status.success() && stderr(&repeated).contains("which still works"), "{}", stderr(&repeated));
    assert!(log_in(&cluster, "app", &first).await.is_none());
    assert_eq!(log_in(&cluster, "app", second).await.unwrap().call("SET k v").await, Reply::ok());

    // The hash is that of the password "a".
    let hash = "ca978112ca1bbdcafac231b39a23dc4da786eff8147c4e72b9807785afee48bb";
    cli(&cluster, "user remove app").await;
    fs::write(&input, format!("app {hash} *:*\nweb {hash} *:get\n")).unwrap();
    let imported = cli_json(&cluster, &format!("user import {}", input.display())).await;
    assert_eq!((&imported["imported"], &imported["skipped"]), (&json!(["web"]), &json!(["app"])));
    assert!(log_in(&cluster, "web", "a").await.is_some() && log_in(&cluster, "app", "a").await.is_none());

    let log = fs::read_to_string(cluster.dir().join("n1/node.log")).unwrap();
    assert!(log.contains("remove user app"), "{log}");
    assert!([&first, second, hash, "hmac-sha256"].iter().all(|secret| !log.contains(secret)), "{log}");
}

#[tokio::test]
async fn scheduled_backup_restores_data_and_users_after_retention() {
    let (source, target) = tokio::join!(Cluster::start(&SMALL), Cluster::start(&SMALL));
    let dir = source.dir().join("backups").display().to_string();
    let command = SERVICE.lines().find_map(|line| line.strip_prefix("ExecStart=dynamomini ")).unwrap();
    let run_service = async |keep: &str, overdue_after: &str| {
        let line = command.replace("/var/backups/dynamomini", &dir).replace("${KEEP}", keep);
        let result = cli_json(&source, &line.replace("${OVERDUE_AFTER}", overdue_after)).await;
        json!([result["run"], result["after"], result["deleted"]])
    };
    assert!(cli(&source, "doctor").await.contains("note: the cluster has no record of a backup"));

    // With a period of 1 ms, all earlier backups have expired.
    let password = cli(&source, "user add app --grant *:*").await;
    for (key, keep, expected) in [
        ("a", "7d", json!([1, null, []])),
        ("b", "7d", json!([2, 1, []])),
        ("c", "1ms", json!([3, null, []])),
        ("d", "7d", json!([4, 3, []])),
        ("e", "1ms", json!([5, null, [1, 2]])),
        ("f", "7d", json!([6, 5, []])),
    ] {
        cli(&source, &format!("set {key} {key}")).await;
        assert_eq!(run_service(keep, "30h").await, expected);
    }
    assert!(!cli(&source, "doctor").await.contains("backup"));
    assert!(cli(&source, &format!("backup verify {dir}")).await.starts_with("verified 4 backups"));

    cli(&target, &format!("backup restore {dir} --create-namespaces")).await;
    assert!(log_in(&target, "app", &password).await.is_none());
    cli(&target, &format!("user import --backup {dir}")).await;
    let mut redis = log_in(&target, "app", &password).await.unwrap();
    assert_eq!(redis.call("EXISTS a b c d e f").await, Reply::Integer(6));

    // A backup by hand keeps the schedule, and `never` ends it.
    run_service("7d", "1ms").await;
    cli(&source, &format!("backup create {dir}")).await;
    let is_overdue = async || {
        let result = try_cli(&source, "doctor --json", None).await;
        !result.status.success() && String::from_utf8_lossy(&result.stdout).contains("backup_overdue")
    };
    eventually("doctor reports the overdue backup", is_overdue).await;
    run_service("7d", "never").await;
    cli(&source, "doctor").await;
}
