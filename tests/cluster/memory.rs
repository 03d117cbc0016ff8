//! A real node under a memory limit.

use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::join_all;

use crate::doctor::doctor;
use crate::processes::{Cluster, eventually};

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
