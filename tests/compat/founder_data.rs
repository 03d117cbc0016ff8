//! The files that release 0.5.0 added to the data directory of a node that has founded a cluster alone: `founding.token`
//! and `founder`.

use std::fs;
use std::path::PathBuf;

use crate::processes::{Cluster, command, eventually, output, stderr};
use crate::released::run;

const TOKEN: &str = "founding.token";
const FOUNDER: &str = "founder";

fn data_dir(cluster: &Cluster) -> PathBuf {
    cluster.dir().join("n1/data")
}

/// Returns the path from which the first start claims the token. `dev` needs its own directory to be empty.
fn token_source(cluster: &Cluster) -> PathBuf {
    cluster.dir().with_file_name(TOKEN)
}

/// Starts the only node, which needs a token to found a cluster.
async fn start(cluster: &mut Cluster) {
    let token = format!("--set=cluster.founding_token={}", token_source(cluster).display());
    cluster.restart_dev(&["--nodes", "1", "--", &token, "--set=cluster.partitions=16"]).await;
}

/// Founds a cluster with a token from `init`, and writes one key. Returns the running cluster.
pub(crate) async fn write(program: &str) -> Cluster {
    let hosts = tempfile::tempdir().unwrap();
    let init_dir = hosts.path().join("cluster");
    let init = output(command(program, &["init", "--dir", init_dir.to_str().unwrap(), "db1"])).await;
    assert!(init.status.success(), "{}", stderr(&init));

    let mut cluster = Cluster::stopped(program);
    fs::copy(init_dir.join("n1").join(TOKEN), token_source(&cluster)).unwrap();
    start(&mut cluster).await;
    run(program, &cluster.client_config(), &["set", "founded", "alone"]).await;
    assert!(data_dir(&cluster).join(TOKEN).exists() && data_dir(&cluster).join(FOUNDER).exists());
    cluster
}

/// Checks that the stopped node keeps its data, and knows that it has founded the cluster alone.
pub(crate) async fn check_growth(mut cluster: Cluster) {
    let founder = data_dir(&cluster).join(FOUNDER);
    let alone = fs::read(&founder).unwrap();
    start(&mut cluster).await;
    let config = cluster.client_config();
    assert_eq!(run(&cluster.program, &config, &["get", "founded"]).await, "alone");
    assert_eq!(fs::read(&founder).unwrap(), alone);

    // Only a node that has decoded the file records that it is no longer alone.
    run(&cluster.program, &config, &["dev", "add", "--dir", cluster.dir().to_str().unwrap()]).await;
    eventually("the founder records the join", async || fs::read(&founder).is_ok_and(|file| file != alone)).await;
    assert_eq!(run(&cluster.program, &config, &["get", "founded"]).await, "alone");
}

/// Checks that the token lets the stopped node found a cluster, as it must if the node crashed right after claiming it.
pub(crate) async fn check_token(mut cluster: Cluster) {
    let data_dir = data_dir(&cluster);
    let token = fs::read(data_dir.join(TOKEN)).unwrap();
    fs::remove_dir_all(&data_dir).unwrap();
    fs::create_dir(&data_dir).unwrap();
    fs::write(data_dir.join(TOKEN), token).unwrap();

    // Without a valid token, the node would never become ready.
    start(&mut cluster).await;
    run(&cluster.program, &cluster.client_config(), &["set", "founded", "again"]).await;
}
