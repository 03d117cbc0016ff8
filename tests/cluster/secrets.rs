//! With the default settings, keys and data reach neither Git, other users of the host, logs nor web pages.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Stdio;

use dynamomini_common::env::Env;
use dynamomini_node::admin::Admin;

use crate::http::http_request;
use crate::processes::{Cluster, command, eventually, output, program, run, stderr};

async fn succeeds_in(dir: &Path, arguments: &[&str]) {
    let mut command = program(arguments);
    command.current_dir(dir);
    let result = output(command).await;
    assert!(result.status.success(), "{arguments:?}: {}", stderr(&result));
}

/// Returns the files that `git add` would stage in a new repository in `dir`.
async fn staged_files(dir: &Path) -> Vec<String> {
    let script = "git init --quiet && git ls-files --others --exclude-per-directory=.gitignore && rm -rf .git";
    let mut git = command("sh", &["-c", script]);
    git.current_dir(dir);
    let result = output(git).await;
    assert!(result.status.success(), "{}", stderr(&result));
    String::from_utf8(result.stdout).unwrap().lines().map(str::to_owned).collect()
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

#[tokio::test]
async fn git_ignores_clusters_and_backups() {
    let mut cluster = Cluster::start(&["--nodes", "1"]).await;
    let config = cluster.client_config();
    let dir = tempfile::tempdir().unwrap();
    succeeds_in(dir.path(), &["set", "card", "1234", "--config", &config]).await;
    succeeds_in(dir.path(), &["backup", "create", "backups", "--config", &config]).await;
    succeeds_in(dir.path(), &["init", "db1.test"]).await;
    assert_eq!(staged_files(dir.path()).await, ["backups/lock"]);
    assert!(cluster.terminate().await.success());

    // The data directory is protected by itself, for nodes that `dev` has not started.
    fs::remove_file(cluster.dir().join(".gitignore")).unwrap();
    let staged = staged_files(&cluster.dir()).await;
    assert!(!staged.is_empty() && !staged.iter().any(|file| file.contains("/data/")), "{staged:?}");

    // An existing directory gets the file too.
    cluster.restart_dev(&[]).await;
    assert!(cluster.terminate().await.success());
    assert_eq!(staged_files(&cluster.dir()).await, [""; 0]);
    assert_eq!(mode(&cluster.dir().join("dev.json")), 0o600, "the settings may include a password");
}

#[tokio::test]
async fn git_ignores_private_keys() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    fs::write(dir.join(".gitignore"), "/target").unwrap();
    succeeds_in(dir, &["certs", "init"]).await;
    assert_eq!(staged_files(dir).await, [".gitignore", "certs/.gitignore", "certs/ca.crt"]);

    fs::remove_file(dir.join("certs/.gitignore")).unwrap();
    succeeds_in(dir, &["certs", "admin", "alice"]).await;
    for name in ["n1", "n2"] {
        succeeds_in(dir, &["certs", "--dir", ".", "request", "node", name]).await;
    }
    let expected = [".gitignore", "certs/.gitignore", "certs/alice.crt", "certs/ca.crt", "n1.csr", "n2.csr"];
    assert_eq!(staged_files(dir).await, expected);
    assert_eq!(fs::read_to_string(dir.join(".gitignore")).unwrap(), "/target\n/*.key\n");
}

#[tokio::test]
async fn redirected_data_is_private() {
    let cluster = Cluster::start(&["--nodes", "1", "--storage", "memory"]).await;
    let config = cluster.client_config();
    let dir = tempfile::tempdir().unwrap();
    succeeds_in(dir.path(), &["set", "card", "1234", "--config", &config]).await;

    let path = dir.path().join("out");
    let start = |line: &str| {
        let file = File::create(&path).unwrap();
        file.set_permissions(Permissions::from_mode(0o644)).unwrap();
        let mut command = tokio::process::Command::from(program(&line.split(' ').collect::<Vec<_>>()));
        command.args(["--config", &config]).stdout(file).stderr(Stdio::null()).kill_on_drop(true).spawn().unwrap()
    };
    for line in ["backup create -", "export", "export /dev/stdout", "scan", "scan --values"] {
        assert!(start(line).wait().await.unwrap().success(), "{line}");
        assert!(fs::metadata(&path).unwrap().len() > 0, "{line}");
        assert_eq!(mode(&path), 0o600, "{line}");
    }
    let _watch = start("watch");
    eventually("the output of the watch is private", async || mode(&path) == 0o600).await;
}

/// Secret stores and environment variables often replace the line breaks of a key.
#[tokio::test]
async fn malformed_key_is_not_quoted() {
    let temp = tempfile::tempdir().unwrap();
    succeeds_in(temp.path(), &["init", "db1.test"]).await;
    let path = |name: &str| temp.path().join("cluster").join(name).display().to_string();
    let (dir, node, client) = (path(""), path("n1/node.toml"), path("client.toml"));

    for (file, arguments) in [
        ("n1/n1.key", &["config", "check", "--skip-ports", "--config", &node][..]),
        ("admin.key", &["get", "card", "--config", &client]),
        ("admin.key", &["certs", "show", &path("admin.key")]),
        ("ca.key", &["certs", "--dir", &dir, "admin", "alice"]),
    ] {
        let key = fs::read_to_string(path(file)).unwrap();
        let secret = &key.lines().nth(1).unwrap()[40..];
        let as_numbers = format!("{:?}", secret.as_bytes());
        for line_break in [" ", "\\n", "\r"] {
            fs::write(path(file), key.trim_end().replace('\n', line_break) + line_break).unwrap();
            let result = run(arguments).await;
            let shown = stderr(&result) + &String::from_utf8_lossy(&result.stdout);
            assert!(!shown.contains(secret) && !shown.contains(as_numbers.trim_matches(['[', ']'])), "{shown}");
        }
        fs::write(path(file), key).unwrap();
    }
}

#[tokio::test]
async fn admin_listener_rejects_foreign_host_names() {
    let env = Env::real();
    for listen in ["127.0.0.1:0", "0.0.0.0:0"] {
        let admin = Admin::bind(listen.parse().unwrap(), Some("db1.test")).await.unwrap();
        let address = format!("127.0.0.1:{}", admin.local_addr().unwrap().port());
        admin.serve(&env);
        let status = async |host: &str| {
            http_request(&address, &format!("GET / HTTP/1.1\r\nHost: {host}\r\n\r\n")).await.unwrap().0
        };
        for host in ["127.0.0.1:7402", "[::1]:7402", "10.0.0.1", "localhost", "LocalHost:80", "n1.localhost"] {
            assert_eq!(status(host).await, 200, "{listen}, {host}");
        }
        for host in ["db1.test", "DB1.test.:7402"] {
            assert_eq!(status(host).await, 200, "{listen}, {host}");
        }
        for host in
            ["shop.test:7402", "localhost.shop.test", "127.0.0.1.shop.test", "notlocalhost", "a b", "x.db1.test"]
        {
            assert_eq!(status(host).await, 403, "{listen}, {host}");
        }
        for (path, expected) in [("/health/live", 200), ("/health/ready", 503), ("/health/ready/default", 503)] {
            let request = format!("GET {path} HTTP/1.1\r\nHost: shop.test\r\n\r\n");
            assert_eq!(http_request(&address, &request).await.unwrap(), (expected, String::new()), "{listen}, {path}");
        }
        assert_eq!(http_request(&address, "GET /health/live HTTP/1.0\r\n\r\n").await.unwrap().0, 200);
    }
}
