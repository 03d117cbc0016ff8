//! The verbs that read and write keys, as people and scripts meet them.

use std::io::Write;
use std::process::{Output, Stdio};

use dynamomini::client::{Client, ClientBuilder, ErrorKind};
use serde_json::Value;

use crate::processes::{Cluster, stderr, program, run};

/// Runs a verb against the cluster, with this on its standard input.
fn ask(cluster: &Cluster, words: &[&str], input: &str) -> Output {
    let mut command = program(words);
    command.env("DYNAMOMINI_CLIENT_CONFIG", cluster.client_config());
    let mut running = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    running.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    running.wait_with_output().unwrap()
}

/// What a verb that succeeds prints.
fn said(cluster: &Cluster, words: &[&str], input: &str) -> String {
    let done = ask(cluster, words, input);
    assert!(done.status.success(), "{words:?}: {}", stderr(&done));
    String::from_utf8(done.stdout).unwrap()
}

/// The values of a key, as text.
fn values(cluster: &Cluster, key: &str) -> Vec<String> {
    let found: Value = serde_json::from_slice(&ask(cluster, &["get", key, "--json"], "").stdout).unwrap();
    let siblings = found["siblings"].as_array().unwrap().iter();
    let mut values: Vec<String> = siblings.map(|one| one["value"].as_str().unwrap().to_owned()).collect();
    values.sort();
    values
}

#[tokio::test]
async fn a_set_replaces_and_a_script_never_takes_a_list_for_a_value() {
    let cluster = Cluster::start(&["--nodes", "1", "--storage", "memory"]).await;
    for value in ["one", "two"] {
        assert_eq!(said(&cluster, &["set", "k", value], ""), "written on the only replica\n");
    }
    assert_eq!(said(&cluster, &["get", "k"], ""), "two");

    // Beside it, for whoever wants that; programs read the context from here.
    let put = said(&cluster, &["put", "k", "three"], "");
    assert!(put.contains(", dot ") && put.contains("\ncontext "), "{put}");
    let got = ask(&cluster, &["get", "k"], "");
    assert_eq!((got.stdout.len(), got.status.code()), (0, Some(1)));
    for part in ["k has 2 values", "1  ", "--sibling NUMBER", "set k VALUE"] {
        assert!(stderr(&got).contains(part), "{part}: {}", stderr(&got));
    }
    assert_eq!(said(&cluster, &["get", "k", "--sibling", "2"], "").len(), "three".len());

    said(&cluster, &["set", "k", "-"], "four");
    assert_eq!(values(&cluster, "k"), ["four"]);
    let taken = ask(&cluster, &["set", "k", "five", "--if-absent"], "");
    assert_eq!(taken.status.code(), Some(1), "{}", stderr(&taken));
    assert_eq!(said(&cluster, &["rm", "k", "absent"], "").lines().count(), 2);
    assert_eq!(ask(&cluster, &["get", "k"], "").status.code(), Some(1));
}

#[tokio::test]
async fn what_a_scan_prints_is_taken_back() {
    let cluster = Cluster::start(&["--nodes", "1", "--storage", "memory"]).await;
    // With the mark that some editors put before a text.
    let lines = "\u{feff}{\"key\":\"a\",\"value\":\"1\"}\n{\"key\":\"b\",\"value\":\"2\",\"ttl\":\"1h\"}\n";
    assert_eq!(said(&cluster, &["set", "--batch", "-"], lines), "ok\ta\nok\tb\n");
    said(&cluster, &["put", "a", "beside it"], "");

    let all = said(&cluster, &["ls", "--values", "--json"], "");
    assert_eq!(all.lines().count(), 2, "{all}");
    said(&cluster, &["put", "--batch", "-"], &all);
    said(&cluster, &["set", "--batch", "-"], &all);
    said(&cluster, &["del", "a", "b"], "");
    assert_eq!(said(&cluster, &["scan"], ""), "");
    said(&cluster, &["set", "--batch", "-"], &all);
    assert_eq!(values(&cluster, "a"), ["1", "beside it"]);
    assert_eq!(values(&cluster, "b"), ["2"]);
    assert!(said(&cluster, &["get", "b", "--json"], "").contains("\"expires_at\":1"), "the value lives for ever");
}

#[tokio::test]
async fn programs_connect_as_the_file_of_the_command_line_says() {
    let cluster = Cluster::start(&["--nodes", "1", "--storage", "memory"]).await;
    let file = cluster.client_config();
    let client = Client::from_config(&file).await.unwrap();
    client.set("greeting", "hello").await.unwrap();
    assert_eq!(client.get("greeting").await.unwrap().value().unwrap().unwrap(), "hello");
    client.close().await;

    // Every setting that the command line knows.
    let more = "namespace = \"default\"\nzone = \"z1\"\ntimeout_ms = 4000\nr = 1\nw = \"all\"\n";
    let all = format!("{more}{}", std::fs::read_to_string(&file).unwrap());
    let keys = run(&["config", "keys", "--json"]).await;
    let keys: Value = serde_json::from_slice(&keys.stdout).unwrap();
    for key in keys["client"].as_array().unwrap() {
        let name = key["key"].as_str().unwrap().rsplit('.').next().unwrap();
        assert!(all.contains(&format!("{name} = ")), "{name}: add it to `client::config`, and here");
    }
    let path = cluster.dir().join("all.toml");
    std::fs::write(&path, &all).unwrap();
    let client = Client::from_config(&path).await.unwrap();
    assert_eq!(client.get("greeting").await.unwrap().value().unwrap().unwrap(), "hello");
    client.close().await;

    std::fs::write(&path, all.replace("4000", "\"4s\"")).unwrap();
    ClientBuilder::from_config(&path).expect("the command line takes spans with a unit");

    std::fs::write(&path, format!("nodse = 1\n{all}")).unwrap();
    let error = ClientBuilder::from_config(&path).unwrap_err();
    assert!(error.kind() == ErrorKind::Config && error.to_string().contains("nodse"), "{error}");
}

#[test]
fn a_result_that_cannot_be_written_is_a_failure() {
    for words in [&["config", "keys"][..], &["--help"], &["get", "--help"], &["help"], &["--version"]] {
        let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
        let output = program(words).stdout(full).output().unwrap();
        let text = stderr(&output);
        assert_eq!(output.status.code(), Some(1), "{words:?}: {text}");
        assert!(text.contains("failed to write to standard output: No space left"), "{words:?}: {text}");

        let (reader, gone) = std::io::pipe().unwrap();
        drop(reader);
        let output = program(words).stdout(gone).output().unwrap();
        assert!(output.status.success() && output.stderr.is_empty(), "{words:?}: {}", stderr(&output));
    }
}
