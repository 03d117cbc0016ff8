//! A dropped cluster leaves no threads, sockets or files behind.

use std::fs;
use std::path::Path;
use std::process::Command;

use dynamomini::testkit::Cluster;

/// Marks the child process, in which no other test opens files or starts threads.
const IS_ALONE: &str = "DYNAMOMINI_TEST_IS_ALONE";

fn entries(dir: impl AsRef<Path>) -> usize {
    fs::read_dir(dir).unwrap().count()
}

/// Returns the numbers of open files and of temporary files.
fn resources() -> (usize, usize) {
    (entries("/proc/self/fd"), entries(std::env::temp_dir()))
}

fn use_cluster() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let before = resources();
        let cluster = Cluster::start(3).await.unwrap();
        let client = cluster.create_atomic_namespace("stock").await.unwrap();
        client.strings().set("milk", "7").await.unwrap();
        cluster.restart("n2").await.unwrap();
        assert!(resources().0 > before.0 && resources().1 > before.1);
        drop(cluster);
        assert_eq!(resources().1, before.1);
    });
}

#[test]
#[cfg(target_os = "linux")]
fn dropped_cluster_leaves_nothing_behind() {
    if std::env::var_os(IS_ALONE).is_none() {
        let temp = tempfile::tempdir().unwrap();
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.args(["--exact", "cleanup::dropped_cluster_leaves_nothing_behind"]);
        let output = child.env(IS_ALONE, "1").env("TMPDIR", temp.path()).output().unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && stdout.contains("1 passed"), "{stdout}");
        return;
    }

    // The first runtime of a process opens a pipe for signals, which stays open.
    drop(tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap());
    let before = resources();
    use_cluster();
    // Every thread of the cluster has a runtime, whose files are open until the thread ends.
    assert_eq!(resources(), before);
}
