//! Clients of Redis as they come from their registries, at work with nodes.

use std::process::{Command, Output, Stdio};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::time::timeout;

use crate::processes::{Cluster, stderr, has_redis, output};

/// The scripts with the sessions.
const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/resp");
/// How long a client that lost a node may take to go on.
const PATIENCE: Duration = Duration::from_secs(90);

/// Whether a script had its client. What is not installed is said loudly, unless it has to be there.
fn had_its_client(script: &str, done: &Output) -> bool {
    const REQUIRE: &str = "DYNAMOMINI_REQUIRE_REDIS_CLIENTS";
    let said = String::from_utf8_lossy(&done.stdout).into_owned() + &stderr(done);
    // The first is what scripts say themselves, the other is of the shell, which did not find their language.
    if ![Some(77), Some(127)].contains(&done.status.code()) {
        assert!(done.status.success(), "{script}: {said}");
        return true;
    }
    assert!(std::env::var(REQUIRE).as_deref() != Ok("1"), "{script}: {said}");
    eprintln!("########## SKIPPED: {script}: {said} ({REQUIRE}=1 makes this an error) ##########");
    false
}

/// A script for the first node of a cluster.
fn session(cluster: &Cluster, language: &str, script: &str) -> Command {
    let port = cluster.field(0, "redis").rsplit(':').next().unwrap();
    let mut command = Command::new("sh");
    command.args(["-c", "exec \"$@\"", "sh", language, &format!("{FOLDER}/{script}"), port]);
    command
}

#[tokio::test]
async fn unmodified_clients_have_their_sessions() {
    let cluster = Cluster::start(&["--storage", "memory"]).await;
    for (language, script) in [("bash", "session.sh"), ("python3", "session.py"), ("node", "session.js")] {
        had_its_client(script, &output(session(&cluster, language, script)).await);
    }
}

#[tokio::test]
async fn a_client_gets_no_wrong_answer_when_a_node_is_killed_under_it() {
    const SCRIPT: &str = "outage.py";
    let mut cluster = Cluster::start(&["--storage", "memory"]).await;
    let mut command = tokio::process::Command::from(session(&cluster, "python3", SCRIPT));
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut client = command.spawn().unwrap();
    let mut line = String::new();
    BufReader::new(client.stdout.as_mut().unwrap()).read_line(&mut line).await.unwrap();
    if line.trim() == "at work" {
        cluster.kill(0).await;
    }
    // The end of its input tells it that the node is gone.
    drop(client.stdin.take());
    let done = timeout(PATIENCE, client.wait_with_output()).await.expect("the client ends");
    had_its_client(SCRIPT, &done.unwrap());
}

#[tokio::test]
async fn the_line_that_dev_prints_reaches_the_first_node() {
    if !has_redis() {
        return;
    }
    for settings in [&[][..], &["--", "--set", "redis.tls=true"]] {
        let cluster = Cluster::start(&[&["--nodes", "1", "--storage", "memory"][..], settings].concat()).await;
        let ready = cluster.events().into_iter().find(|event| event["event"] == "ready").unwrap();
        let line = format!("{} ping", ready["redis_cli"].as_str().unwrap());
        let mut command = Command::new("sh");
        command.args(["-c", &line]);
        let done = output(command).await;
        assert_eq!(String::from_utf8_lossy(&done.stdout).trim(), "PONG", "{line}: {}", stderr(&done));
    }
}

#[cfg(feature = "redis")]
#[tokio::test]
async fn redis_rs_has_its_session() {
    use ::redis::{Commands, cmd, pipe};

    let cluster = Cluster::start(&["--nodes", "1", "--storage", "memory"]).await;
    let client = ::redis::Client::open(format!("redis://{}", cluster.field(0, "redis"))).unwrap();
    let mut connection = client.get_connection().unwrap();
    let () = connection.set_ex("k", "v", 100).unwrap();
    assert_eq!(connection.get::<_, String>("k").unwrap(), "v");
    assert_eq!(connection.incr::<_, _, i64>("n", 5).unwrap(), 5);
    let answers: (String, i64) = pipe().set("k", "w").ignore().get("k").incr("n", 1).query(&mut connection).unwrap();
    assert_eq!(answers, ("w".to_owned(), 6));
    let () = connection.zadd("z", "m", 1.5).unwrap();
    assert_eq!(connection.zscore::<_, _, f64>("z", "m").unwrap(), 1.5);

    let kept: Vec<u8> = cmd("DUMP").arg("z").query(&mut connection).unwrap();
    let mut restore = |key: &str| cmd("RESTORE").arg(key).arg(0).arg(&kept).query::<String>(&mut connection);
    assert_eq!(restore("copy").unwrap(), "OK");
    assert!(restore("copy").unwrap_err().to_string().contains("already exists"));
    assert_eq!(connection.zscore::<_, _, f64>("copy", "m").unwrap(), 1.5);
}
