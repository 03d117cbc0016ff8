//! `certs client --out`, which writes the certificate and the configuration of an application.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Output;

use dynamomini::client::{Client, ErrorKind};

use crate::processes::{Cluster, output, program, stderr};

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

async fn fails(dir: &Path, line: &str, expected: &str) {
    let result = run_in(dir, line).await;
    assert!(!result.status.success() && stderr(&result).contains(expected), "{line}: {}", stderr(&result));
}

#[tokio::test]
async fn moved_directory_connects_with_its_grants() {
    let cluster = Cluster::start(&["--nodes", "1"]).await;
    let dir = &cluster.dir();
    succeeds(dir, "namespace create orders --config client.toml").await;
    succeeds(dir, "certs client web --grant orders:get+put:web/ --config client.toml --out web").await;
    let host = tempfile::tempdir().unwrap();
    fs::rename(dir.join("web"), host.path().join("web")).unwrap();

    let client = Client::from_config(host.path().join("web/client.toml")).await.unwrap();
    client.set("web/1", "milk").await.unwrap();
    assert_eq!(client.set("other", "milk").await.unwrap_err().kind(), ErrorKind::Forbidden);
    assert_eq!(succeeds(host.path(), "get web/1 --config web/client.toml").await.trim(), "milk");
    fails(host.path(), "get web/1 --config web/client.toml --namespace default", "default").await;
    assert_eq!(succeeds(dir, "get web/1 --config client.toml --namespace orders").await.trim(), "milk");
}

#[tokio::test]
async fn files_are_private_and_not_overwritten() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let read = |path: &str| fs::read_to_string(dir.join(path)).unwrap();
    let mode = |path: &str| fs::metadata(dir.join(path)).unwrap().permissions().mode() & 0o777;
    let issue = "certs --dir cluster client web --grant orders:* --grant stock:get";
    succeeds(dir, "init --name shop db1.test db2.test").await;
    succeeds(dir, &format!("{issue} --out web")).await;
    assert_eq!((mode("web"), mode("web/client.key")), (0o700, 0o600));
    assert_eq!(read("web/ca.crt"), read("cluster/ca.crt"));
    let expected =
        "namespace = \"default\"\nnodes = [\"db1.test:7400\", \"db2.test:7400\"]\n\n[cluster]\nname = \"shop\"\n";
    assert!(read("web/client.toml").starts_with(expected), "{}", read("web/client.toml"));

    let key = read("web/client.key");
    fails(dir, &format!("{issue} --out web"), "web/client.toml already exists").await;
    assert_eq!(read("web/client.key"), key);
    succeeds(dir, &format!("{issue} --out web --force")).await;
    assert_ne!(read("web/client.key"), key);
    succeeds(dir, "certs --dir cluster renew web/client.crt").await;

    fails(dir, &format!("{issue} --out cluster --force"), "holds ca.key").await;
    fails(dir, &format!("{issue} --config cluster/client.toml"), "--out").await;
    fails(dir, "certs --dir cluster client app --out app", "would have no permissions").await;
    succeeds(dir, "certs init").await;
    fails(dir, "certs client app --all --out app", "pass --config").await;
    fails(dir, "certs client app --all --out app --config cluster/client.toml", "does not trust the CA in certs").await;
    assert!(!dir.join("app").exists() && !dir.join("cluster/client.key").exists());
}
