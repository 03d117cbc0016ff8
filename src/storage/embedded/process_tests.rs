//! A real process that is killed while it writes.
//!
//! The child is this test program itself, told by an environment variable to run the ignored function here.

use std::io::{BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use crate::storage::contract::{get, put};
use crate::storage::embedded::tests::{open, try_open};
use crate::storage::{Durability, OpenError};

const DIRECTORY: &str = "DYNAMOMINI_TEST_STORE";

fn say(line: &str) {
    let mut out = std::io::stdout();
    writeln!(out, "{line}").and_then(|()| out.flush()).unwrap();
}

#[tokio::test]
#[ignore = "runs as a child of the test below"]
async fn child_that_writes_until_it_is_killed() {
    let directory = PathBuf::from(std::env::var_os(DIRECTORY).expect("run by the test below"));
    let engine = open(&directory, Durability::EveryBatch).await;
    say(&format!("epoch {}", engine.epoch()));
    for number in 0u32.. {
        let batch = vec![put(1, number.to_be_bytes(), vec![7; 9000]), put(2, number.to_be_bytes(), "twin")];
        engine.write(engine.epoch(), batch).await.unwrap();
        say(&format!("acknowledged {number}"));
    }
}

#[tokio::test]
async fn every_acknowledged_write_survives_the_kill_of_the_process() {
    let dir = tempfile::tempdir().unwrap();
    let mut epoch = None;
    for goal in [3, 250, 40] {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "storage::embedded::process_tests::child_that_writes_until_it_is_killed"])
            .args(["--ignored", "--nocapture"])
            .env(DIRECTORY, dir.path())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
        let opened = lines.by_ref().find_map(|line| Some(line.split_once("epoch ")?.1.to_owned())).unwrap();
        assert_eq!(*epoch.get_or_insert(opened.clone()), opened, "the epoch did not survive");
        let numbers = lines.filter_map(|line| line.split_once("acknowledged ")?.1.parse::<u32>().ok());
        let mut acknowledged = 0;
        for number in numbers {
            acknowledged = number;
            if number == goal {
                // What comes until the pipe ends was acknowledged, too.
                let error = try_open(dir.path(), Durability::EveryBatch).await.unwrap_err();
                assert!(matches!(error, OpenError::InUse { .. }), "{error}");
                child.kill().unwrap();
            }
        }
        assert!(acknowledged >= goal, "the child ended by itself");
        child.wait().unwrap();
        let (engine, warnings) = try_open(dir.path(), Durability::EveryBatch).await.unwrap();
        assert_eq!((engine.epoch().to_string(), warnings), (opened, vec![]));
        for number in 0..=acknowledged {
            let key = number.to_be_bytes();
            assert_eq!(get(&engine, 1, key).await.as_deref(), Some(&[7; 9000][..]), "{number} of {acknowledged}");
            assert!(get(&engine, 2, key).await.is_some(), "{number} of {acknowledged} is in part");
        }
        engine.close().await.unwrap();
    }
}
