//! The files that `init` writes, and the `--atomic` switch. `netem/test/hosts` deploys those files.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Output;

use dynamomini_config::listener::RedisMode;
use dynamomini_config::merge::Inputs;
use dynamomini_config::{HostChecks, NodeConfig, load_node};
use dynamomini_placement::catalog::password::PasswordDigest;
use tokio::net::TcpStream;

use crate::processes::{Cluster, output, program, stderr};
use crate::resp_client::{Connection, Reply};

async fn run_in(dir: &Path, line: &str) -> Output {
    let mut command = program(&line.split(' ').collect::<Vec<_>>());
    command.current_dir(dir);
    output(command).await
}

async fn succeeds(dir: &Path, line: &str) -> String {
    let result = run_in(dir, line).await;
    assert!(result.status.success(), "{line}: {}", stderr(&result));
    String::from_utf8(result.stdout).unwrap()
}

/// Asserts that a command fails with a message, and changes no file.
async fn fails(dir: &Path, line: &str, expected: &str) {
    let before = files(dir);
    let result = run_in(dir, line).await;
    assert!(!result.status.success() && stderr(&result).contains(expected), "{line}: {}", stderr(&result));
    assert_eq!(files(dir), before, "{line}");
}

fn files(dir: &Path) -> BTreeMap<PathBuf, String> {
    let mut found = BTreeMap::new();
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            found.extend(files(&path));
        } else {
            found.insert(path.clone(), fs::read_to_string(&path).unwrap());
        }
    }
    found
}

fn config(dir: &Path, node: &str) -> NodeConfig {
    let inputs = Inputs { file: Some(dir.join(format!("cluster/{node}/node.toml"))), ..Inputs::default() };
    load_node(&inputs, HostChecks::None, 0).into_result().unwrap()
}

#[tokio::test]
async fn added_host_inherits_the_settings() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    succeeds(dir, r#"init --atomic --sentinel a"\'b --site eu --zone a,b,c DB1.test,10.0.0.2 [fd00::3]"#).await;
    fails(dir, "init db4.test --site eu", "--zone").await;
    fails(dir, "init db4.test --zone a", "--site").await;
    fails(dir, "init db4.test --zone a --site eu --storage redis", "--storage").await;
    fails(dir, "init db1.test --zone a --site eu", "already has these hosts").await;

    let before = files(dir);
    let summary = succeeds(dir, "init db1.test db4.test --zone a,b --site eu --json").await;
    let summary: serde_json::Value = serde_json::from_str(&summary).unwrap();
    assert_eq!(summary["nodes"][0]["commands"][0], "scp -r cluster/n4 db4.test:");
    let after = files(dir);
    assert!(before.iter().all(|(path, text)| after[path].starts_with(text)));

    let founder = config(dir, "n3");
    assert_eq!((founder.zone.as_str(), founder.members.len(), founder.atomic_namespaces.len()), ("eu/c", 3, 1));
    let added = config(dir, "n4");
    assert_eq!((added.zone.as_str(), added.members.len(), added.seeds.len()), ("eu/b", 0, 3));
    for node in [founder, added] {
        let redis = node.redis.unwrap();
        assert_eq!((redis.mode, redis.sentinel_name.as_deref()), (RedisMode::Standalone, Some(r#"a"\'b"#)));
        assert!(redis.tls && node.listen.quic.is_ipv6());
    }
}

#[tokio::test]
async fn ipv4_listener_of_an_ipv6_host_gets_a_warning() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    succeeds(dir, "init [fd00::3]").await;
    let check = "config check --skip-ports --config cluster/n1/node.toml --node-data-dir data";
    assert!(!succeeds(dir, check).await.contains("IPv6"));
    let printed = succeeds(dir, &format!("{check} --listen-gossip 0.0.0.0:7401")).await;
    assert!(printed.contains("fd00::3 has only IPv6 addresses, but listen.gossip"), "{printed}");
}

#[tokio::test]
async fn added_host_gets_the_mapping_but_no_password() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    succeeds(dir, "init --sharded db1.test").await;
    let password = fs::read_to_string(dir.join("cluster/redis.password")).unwrap();
    let founder = config(dir, "n1").redis.unwrap();
    assert!(founder.founding_password.unwrap().matches(&PasswordDigest::of(password.trim().as_bytes())));
    assert_eq!(founder.users, None);

    let path = dir.join("cluster/n1/node.toml");
    let mapping = "databases = \"default,jobs\"\nprefixes = \"lock:=locks\"";
    fs::write(&path, fs::read_to_string(&path).unwrap().replace("databases = \"default\"", mapping)).unwrap();
    succeeds(dir, "init db2.test").await;
    let added = config(dir, "n2");
    let redis = added.redis.unwrap();
    assert_eq!((added.redis_databases.len(), redis.prefixes.len()), (2, 1));
    assert_eq!((redis.founding_password, redis.users), (None, None));

    // The directory of a cluster from 0.5.0 has a users file.
    fs::write(dir.join("cluster/redis.users"), "app nopass *:*\n").unwrap();
    assert!(succeeds(dir, "init db3.test").await.contains("user import"));
    assert_eq!(fs::read_to_string(config(dir, "n3").redis.unwrap().users.unwrap()).unwrap(), "app nopass *:*\n");
}

#[tokio::test]
async fn replacement_takes_the_place_of_the_lost_node() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    fails(dir, "init --replace n2 db4.test", "has no cluster").await;
    succeeds(dir, "init --listen-admin 0.0.0.0:9100 --site eu --zone a,b,c db1.test db2.test db3.test").await;
    fails(dir, "init --replace n7 db4.test", "lists no node n7").await;
    fails(dir, "init --replace n2 db2.test", "install the files of n2 there again").await;
    fails(dir, "init --replace n2 db3.test", "already has the host").await;
    fails(dir, "init --replace n2 db4.test db5.test", "one new host").await;

    // The second lost node is not a founding member.
    for (lost, new) in [(2, 4), (4, 5)] {
        let printed = succeeds(dir, &format!("init --replace n{lost} db{new}.test")).await;
        assert!(printed.contains(&format!("cluster replace n{lost} n{new} --wait")), "{printed}");
        let node = config(dir, &format!("n{new}"));
        assert_eq!((node.zone.as_str(), node.auto_join, node.seeds.len()), ("eu/b", false, 2));
        assert_eq!(node.listen.admin.to_string(), "0.0.0.0:9100");
        for file in ["hosts", "client.toml"] {
            let text = fs::read_to_string(dir.join("cluster").join(file)).unwrap();
            assert!(text.contains(&format!("db{new}.test")) && !text.contains(&format!("db{lost}.test")), "{text}");
        }
    }
}

#[tokio::test]
async fn secrets_stay_private() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let printed = succeeds(dir, "init db1.test").await;
    for name in ["ca.key", "admin.key", "redis.password", "n1/n1.key"] {
        let path = dir.join("cluster").join(name);
        let secret = fs::read_to_string(&path).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o077, 0, "{name}");
        assert_eq!(files(dir).values().filter(|text| text.contains(secret.trim())).count(), 1, "{name}");
        assert!(!printed.contains(secret.trim()));
    }

    succeeds(dir, "certs --dir cluster client web --all").await;
    let keys = succeeds(dir, "certs show cluster/ca.key cluster/n1/n1.key cluster/web.key").await;
    assert_eq!(keys.matches("ECDSA").count(), 3, "{keys}");
}

#[tokio::test]
async fn mistakes_write_nothing() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    fs::write(dir.join("notes.txt"), "x").unwrap();
    for (line, expected) in [
        ("init --dir . a", "is not empty"),
        ("init a A", "listed twice"),
        ("init a:7400", "without a user or a port"),
        ("init root@a", "without a user or a port"),
        ("init a;b", "expected a DNS name"),
        ("init -- -a", "expected a DNS name"),
        ("init 127.0.0.1", "dynamomini dev"),
        ("init a b c --zone x,y", "one name for each host"),
        ("init a --redis-port 7402", "status page"),
        ("init a --listen-admin 0.0.0.0:6379", "status page"),
        ("init a --listen-admin 10.0.0.1:7402", "applies to all hosts"),
        ("init --sentinel a.test b.test c.test", "looks like a host"),
        ("init --sentinel 10.0.0.1 10.0.0.2", "looks like a host"),
    ] {
        fails(dir, line, expected).await;
    }
    succeeds(dir, "init a").await;
    fails(&dir.join("cluster"), "init b", "`--dir .`").await;
}

#[tokio::test]
async fn atomic_switch_cures_the_errors_that_name_it() {
    for switch in [&[][..], &["--atomic"]] {
        let is_atomic = !switch.is_empty();
        let flags = ["--nodes", "1", "--storage", "memory", "--", "--cluster-partitions", "16"];
        let cluster = Cluster::start(&[switch, &flags].concat()).await;
        let mut redis = Connection::new(TcpStream::connect(cluster.field(0, "redis")).await.unwrap());
        assert_eq!(redis.call("INFO server").await.to_string().contains("redis_mode:standalone"), is_atomic);

        for select in ["SELECT 0", "SELECT 5"] {
            assert_eq!(redis.call(select).await, Reply::ok());
            for commands in [
                "EVAL redis.call('mset','a',1,'b',2) 0",
                "EVAL redis.call('keys','*') 0",
                "MULTI; SET a 1; SET b 1; EXEC",
                "MULTI; KEYS *; EXEC",
                "WATCH a b; UNWATCH",
                "RPUSH list x; BLPOP list 0",
                "LMOVE list other left left",
                "SMOVE set other x",
                "MSETNX c 1 d 1",
            ] {
                let replies = redis.pipeline(&commands.split("; ").collect::<Vec<_>>()).await;
                let error = replies.iter().find(|reply| reply.is_error()).map(Reply::to_string);
                assert_eq!(error.is_none(), is_atomic, "{commands}: {replies:?}");
                assert!(error.is_none_or(|error| error.contains("--atomic true`")), "{commands}: {replies:?}");
            }
        }

        let ring = succeeds(&cluster.dir(), "ring --config client.toml").await;
        assert_eq!(ring.contains("none (atomic)"), is_atomic, "{ring}");
        assert!(ring.contains("N=1 (default") && ring.contains("redis-db5): "), "{ring}");
    }
}
