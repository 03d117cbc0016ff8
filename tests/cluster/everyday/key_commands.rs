//! The subcommands that read and write keys.

use std::io::Write;
use std::process::{Output, Stdio};

use dynamomini::client::{Client, ClientBuilder, ErrorKind};
use serde_json::Value;

use crate::processes::{Cluster, program, run, stderr};

/// Runs a subcommand against the cluster, with `input` as its standard input.
fn try_cli(cluster: &Cluster, arguments: &[&str], input: &str) -> Output {
    let mut command = program(arguments);
    command.env("DYNAMOMINI_CLIENT_CONFIG", cluster.client_config());
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    child.wait_with_output().unwrap()
}

/// Runs a subcommand that must succeed, and returns its standard output.
fn cli(cluster: &Cluster, arguments: &[&str], input: &str) -> String {
    let result = try_cli(cluster, arguments, input);
    assert!(result.status.success(), "{arguments:?}: {}", stderr(&result));
    String::from_utf8(result.stdout).unwrap()
}

/// Returns the sorted values of a key.
fn values(cluster: &Cluster, key: &str) -> Vec<String> {
    let found: Value = serde_json::from_slice(&try_cli(cluster, &["get", key, "--json"], "").stdout).unwrap();
    let siblings = found["siblings"].as_array().unwrap().iter();
    let mut values: Vec<String> = siblings.map(|sibling| sibling["value"].as_str().unwrap().to_owned()).collect();
    values.sort();
    values
}

#[tokio::test]
async fn set_replaces_and_get_fails_on_siblings() {
    let cluster = Cluster::start(&["--nodes", "1", "--storage", "memory"]).await;
    for value in ["one", "two"] {
        assert_eq!(cli(&cluster, &["set", "k", value], ""), "written (confirmed by 1 of 1 replica)\n");
    }
    assert_eq!(cli(&cluster, &["get", "k"], ""), "two");

    // `put` creates a sibling, and with -v prints the causal context, so that a shell script can pass it to a later write.
    let put = cli(&cluster, &["put", "k", "three", "-v"], "");
    assert!(put.contains(", dot n1:1\n") && put.contains("\ncontext "), "{put}");
    let got = try_cli(&cluster, &["get", "k"], "");
    assert_eq!((got.stdout.len(), got.status.code()), (0, Some(1)));
    for part in ["k has 2 siblings", "1  ", "--sibling NUMBER", "set k VALUE"] {
        assert!(stderr(&got).contains(part), "{part}: {}", stderr(&got));
    }
    // Text names the coordinator of a version, and JSON has its ID and epoch.
    let listed = stderr(&try_cli(&cluster, &["get", "k", "-v"], ""));
    assert!(listed.contains("dot n1:1,") && listed.contains("dot consensus:"), "{listed}");
    assert!(cli(&cluster, &["key", "inspect", "k"], "").contains(" n1:1 "));
    assert!(!cli(&cluster, &["get", "k", "--json"], "").contains("n1:1"));
    assert_eq!(cli(&cluster, &["get", "k", "--sibling", "2"], "").len(), "three".len());

    cli(&cluster, &["set", "k", "-"], "four");
    assert_eq!(values(&cluster, "k"), ["four"]);
    let taken = try_cli(&cluster, &["set", "k", "five", "--if-absent"], "");
    assert_eq!(taken.status.code(), Some(1), "{}", stderr(&taken));
    assert_eq!(cli(&cluster, &["rm", "k", "absent"], "").lines().count(), 2);
    assert_eq!(try_cli(&cluster, &["get", "k"], "").status.code(), Some(1));
}

#[tokio::test]
async fn scan_output_is_valid_batch_input() {
    let cluster = Cluster::start(&["--nodes", "1", "--storage", "memory"]).await;
    // The input starts with a byte order mark.
    let lines = "\u{feff}{\"key\":\"a\",\"value\":\"1\"}\n{\"key\":\"b\",\"value\":\"2\",\"ttl\":\"1h\"}\n";
    assert_eq!(cli(&cluster, &["set", "--batch", "-"], lines), "ok\ta\nok\tb\n");
    cli(&cluster, &["put", "a", "beside it"], "");

    let listing = cli(&cluster, &["ls", "--values", "--json"], "");
    assert_eq!(listing.lines().count(), 2, "{listing}");
    cli(&cluster, &["put", "--batch", "-"], &listing);
    cli(&cluster, &["set", "--batch", "-"], &listing);
    cli(&cluster, &["del", "a", "b"], "");
    assert_eq!(cli(&cluster, &["scan"], ""), "");
    cli(&cluster, &["set", "--batch", "-"], &listing);
    assert_eq!(values(&cluster, "a"), ["1", "beside it"]);
    assert_eq!(values(&cluster, "b"), ["2"]);
    assert!(cli(&cluster, &["get", "b", "--json"], "").contains("\"expires_at\":1"), "the TTL was lost");
}

#[tokio::test]
async fn library_reads_cli_config_file() {
    let cluster = Cluster::start(&["--nodes", "1", "--storage", "memory"]).await;
    let file = cluster.client_config();
    let client = Client::from_config(&file).await.unwrap();
    client.set("greeting", "hello").await.unwrap();
    assert_eq!(client.get("greeting").await.unwrap().value().unwrap().unwrap(), "hello");
    client.close().await;

    // The library must accept every setting that the CLI knows.
    let extra_settings =
        "namespace = \"default\"\nsite = \"default\"\nzone = \"z1\"\ntimeout_ms = 4000\nr = 1\nw = \"all\"\n";
    let full_config = format!("{extra_settings}{}", std::fs::read_to_string(&file).unwrap());
    let keys = run(&["config", "keys", "--json"]).await;
    let keys: Value = serde_json::from_slice(&keys.stdout).unwrap();
    for key in keys["client"].as_array().unwrap() {
        let name = key["key"].as_str().unwrap().rsplit('.').next().unwrap();
        assert!(full_config.contains(&format!("{name} = ")), "{name}: add it to `client::config`, and here");
    }
    let path = cluster.dir().join("all.toml");
    // Windows PowerShell saves text as UTF-16 with a byte order mark.
    let to_utf16 =
        |text: &str| format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>();
    let tls = cluster.admin_tls_files();
    for pem in [tls.cert, tls.key] {
        std::fs::write(&pem, to_utf16(&std::fs::read_to_string(&pem).unwrap())).unwrap();
    }
    assert_eq!(cli(&cluster, &["get", "greeting"], ""), "hello");
    std::fs::write(&path, to_utf16(&full_config)).unwrap();
    let client = Client::from_config(&path).await.unwrap();
    assert_eq!(client.get("greeting").await.unwrap().value().unwrap().unwrap(), "hello");
    client.close().await;

    std::fs::write(&path, full_config.replace("4000", "\"4s\"")).unwrap();
    ClientBuilder::from_config(&path).expect("durations with a unit are accepted, as on the command line");

    std::fs::write(&path, format!("nodse = 1\n{full_config}")).unwrap();
    let error = ClientBuilder::from_config(&path).unwrap_err();
    assert!(error.kind() == ErrorKind::Config && error.to_string().contains("nodse"), "{error}");
}

#[test]
fn unwritable_stdout_is_an_error() {
    for arguments in [&["config", "keys"][..], &["--help"], &["get", "--help"], &["help"], &["--version"]] {
        let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
        let output = program(arguments).stdout(full).output().unwrap();
        let text = stderr(&output);
        assert_eq!(output.status.code(), Some(1), "{arguments:?}: {text}");
        assert!(text.contains("failed to write to standard output: No space left"), "{arguments:?}: {text}");

        let (reader, closed_pipe) = std::io::pipe().unwrap();
        drop(reader);
        let output = program(arguments).stdout(closed_pipe).output().unwrap();
        assert!(output.status.success() && output.stderr.is_empty(), "{arguments:?}: {}", stderr(&output));
    }
}
