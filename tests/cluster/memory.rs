//! A real node under a memory limit.

use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::net::TcpStream;

use crate::doctor::doctor;
use crate::processes::{Cluster, eventually, has_redis};
use crate::resp_client::{Connection, Reply};

/// Returns a key that takes about 2 KB in the index.
fn key(number: usize) -> String {
    format!("{number:02000}")
}

fn launch_with_limit(cluster: &mut Cluster, limit_mib: u32) {
    cluster.launch_wrapped(0, &["env", &format!("DYNAMOMINI_STORAGE_MEMORY_LIMIT_MIB={limit_mib}")]);
}

#[tokio::test]
async fn node_rejects_new_keys_at_its_limit_and_reports_what_it_needs() {
    let mut cluster = Cluster::start(&["--nodes", "1"]).await;
    cluster.kill(0).await;
    launch_with_limit(&mut cluster, 64);
    cluster.wait_until_connected().await;
    let client = cluster.client().await;
    client.set("old", "1").await.unwrap();

    let writer = cluster.builder().timeout(Duration::from_secs(3)).connect().await.unwrap();
    for first in (0..).step_by(200) {
        assert!(first < 64_000, "twice the limit was written without a rejection");
        let results = join_all((first..first + 200).map(|number| writer.set(key(number), "x"))).await;
        if results.iter().any(|result| result.as_ref().is_err_and(|error| error.to_string().contains("out of memory")))
        {
            break;
        }
    }

    assert!(doctor(&cluster).await.iter().any(|finding| finding["finding"] == "memory_low"));
    client.set("old", "2").await.unwrap();
    assert_eq!(client.get("old").await.unwrap().siblings[0].value, "2");
    client.remove("old").await.unwrap();

    cluster.kill(0).await;
    launch_with_limit(&mut cluster, 24);
    let log = PathBuf::from(cluster.field(0, "dir")).join("node.log");
    eventually("the node reports the memory that it needs", async || {
        std::fs::read_to_string(&log).unwrap().contains("not enough memory for the index: it needs about")
    })
    .await;
}

/// Each of the scripts alone may use a quarter of the node's memory.
#[tokio::test]
async fn runaway_scripts_stay_within_the_memory_limit() {
    const LIMIT_MIB: u64 = 512;
    for storage in ["embedded"].into_iter().chain(has_redis().then_some("redis")) {
        let limit = format!("--set=storage.memory_limit_mib={LIMIT_MIB}");
        let cluster = Cluster::start(&["--nodes", "1", "--storage", storage, "--", &limit]).await;
        let address = cluster.field(0, "redis");
        let run_scripts = async |number| {
            let mut redis = Connection::new(TcpStream::connect(address).await.unwrap());
            for _ in 0..2 {
                let reply = redis.call(&format!("EVAL local\ts='x'\twhile\ttrue\tdo\ts=s..s\tend 1 k{number}")).await;
                assert!(matches!(reply, Reply::Error(_)), "{reply}");
            }
        };
        join_all((0..16).map(run_scripts)).await;

        let status = std::fs::read_to_string(format!("/proc/{}/status", cluster.pid(0, "pid"))).unwrap();
        let kib = |field| -> u64 {
            let line = status.lines().find_map(|line| line.strip_prefix(field)).unwrap();
            line.split_whitespace().next().unwrap().parse().unwrap()
        };
        // The peak includes the mapped program file.
        let peak_mib = (kib("VmHWM:") - kib("RssFile:")) / 1024;
        assert!(peak_mib <= LIMIT_MIB, "the node used {peak_mib} MiB with {storage} storage");
    }
}
