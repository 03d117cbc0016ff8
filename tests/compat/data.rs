//! Data and backups written by each release: the current program must read all of it and be able to modify it.
//!
//! The archive `data.tar.xz` of a release has these directories. Those with the [data set](crate::data_set) also have a
//! file `written_at`, with the Unix time at which the release began to write it.
//!
//! | Directory | Contents |
//! |---|---|
//! | `embedded/c` | The directory of `dynamomini dev`. n3 was killed before the last writes, so n1 and n2 have hints. From 0.3.0 on, they were killed right after a transaction. From 0.4.0 on, they had unfinished large changes, and the logs have been cleaned. |
//! | `redis/c` | The same with the Redis storage engine, but shut down cleanly and without the last writes. |
//! | `backup/backup` | A full backup, and an incremental backup that adds one key. Release d87af99 had no backups. |
//! | `founder/c` | From 0.5.0 on, a [single node that has founded its cluster with a token](crate::founder_data). |
//!
//! The program of the previous release also writes the data set during the tests, with more cases than the archives
//! have.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use dynamomini::client::GetOptions;
use dynamomini::types::Consistency;
use dynamomini_common::env::Env;
use tokio::sync::Mutex;

use crate::data_set::{self, Expected, NAMESPACE_SETTING};
use crate::processes::{Cluster, eventually, has_redis, output, program_path, stderr};
use crate::released::{B06A88B, PREVIOUS, Release, V0_5_0, previous_program, run, test_each_release};
use crate::{founder_data, lists, or_map_data, stream_data};

const ARCHIVE: &str = "data.tar.xz";
const WRITTEN_AT: &str = "written_at";
/// The key and value that the incremental backup adds.
const INCREMENT: [&str; 2] = ["backup:second", "yes"];

/// Most archived clusters used the same ports. They run one at a time, so that their nodes keep their addresses.
static ARCHIVED_PORTS: Mutex<()> = Mutex::const_new(());

test_each_release!(embedded_store_is_readable, redis_store_is_readable);
test_each_release!(since b06a88b: backup_is_restorable);

fn now() -> Duration {
    Duration::from_millis(Env::real().wall_ms())
}

async fn start(program: &str, storage: &str) -> Cluster {
    Cluster::start_from(program, &["--storage", storage, "--", NAMESPACE_SETTING, "--set=cluster.partitions=64"]).await
}

async fn stop(cluster: &mut Cluster) {
    assert!(cluster.terminate().await.success(), "{}", cluster.dev_output());
}

async fn tar(dir: &Path, release: &Release, arguments: &[&str]) {
    let mut tar = Command::new("tar");
    tar.current_dir(dir).env("XZ_OPT", "-9").args(["--xz", "--file"]).arg(release.file(ARCHIVE)).args(arguments);
    let result = output(tar).await;
    assert!(result.status.success(), "{}", stderr(&result));
}

/// Extracts the contents of one directory of a release's archive.
async fn unpack(release: &Release, name: &str, into: &Path) {
    tar(into, release, &["--extract", "--no-same-owner", "--strip-components=1", name]).await;
}

/// Like [`unpack`], for a directory with the data set. Returns the data that it must hold.
async fn extract<'a>(release: &'a Release, name: &str, into: &Path) -> Expected<'a> {
    unpack(release, name, into).await;
    let seconds = std::fs::read_to_string(into.join(WRITTEN_AT)).unwrap().trim().parse().unwrap();
    Expected::new(release, Duration::from_secs(seconds))
}

/// Waits until all hints are delivered and all nodes serve reads. A node that was killed on another machine or before a
/// reboot may have lost writes, and catches up first.
async fn wait_for_recovery(cluster: &Cluster) {
    let client = cluster.client().await;
    for node in 0..cluster.size() {
        eventually("the node has caught up and delivered its hints", async || {
            let status = client.status(&cluster.name(node)).await;
            status.is_ok_and(|status| status.health == "ok" && status.hints_counted && status.hints == 0)
        })
        .await;
    }
    // The coordinators learn through gossip that a node has caught up.
    for node in 0..cluster.size() {
        let (client, all) =
            (cluster.pinned(node).await, GetOptions { r: Some(Consistency::All), ..GetOptions::default() });
        eventually("all replicas serve reads", async || client.get_with("large", all.clone()).await.is_ok()).await;
        client.close().await;
    }
    client.close().await;
}

/// Starts the current program on the stopped cluster of a release. Checks and modifies the data, and checks it again
/// after a restart.
async fn check_store(release: &Release, mut cluster: Cluster, mut expected: Expected<'_>) {
    program_path().clone_into(&mut cluster.program);
    cluster.restart_dev(&[]).await;
    expected.check(&cluster, "after the upgrade").await;
    wait_for_recovery(&cluster).await;
    let client = cluster.client().await;
    expected.check_keys(&client, Some(Consistency::All), "on all replicas").await;
    expected.modify(&client).await;
    client.close().await;

    stop(&mut cluster).await;
    cluster.restart_dev(&[]).await;
    expected.check(&cluster, "after a restart").await;
    if release.has_catalog {
        data_set::check_revocation(&cluster).await;
    }
    if release.has_streams {
        stream_data::check_keyspace_events(&cluster).await;
    }
    if release.has_or_map {
        or_map_data::check_update(&cluster).await;
    }
}

/// Restores the backups in `dir` into an empty cluster, and checks the data.
async fn check_backup(dir: &Path, expected: Expected<'_>) {
    let cluster = start(program_path(), "memory").await;
    for subcommand in [&["list"][..], &["verify"], &["restore", "--create-namespaces"]] {
        run(program_path(), &cluster.client_config(), &[&["backup"], subcommand, &[dir.to_str().unwrap()]].concat())
            .await;
    }
    expected.check(&cluster, "after the restore").await;
}

async fn archived_store_is_readable(release: &Release, storage: &str) {
    let _ports = ARCHIVED_PORTS.lock().await;
    let cluster = Cluster::stopped(program_path());
    let mut expected = extract(release, storage, cluster.dir().parent().unwrap()).await;
    if storage == "embedded" {
        expected.add_late_writes();
        if release.has_atomic {
            expected.add_last_changes();
        }
        if release.has_streams {
            expected.add_cold_writes();
        }
    }
    check_store(release, cluster, expected).await;
}

async fn embedded_store_is_readable(release: &Release) {
    archived_store_is_readable(release, "embedded").await;
}

async fn redis_store_is_readable(release: &Release) {
    if has_redis() {
        archived_store_is_readable(release, "redis").await;
    }
}

async fn backup_is_restorable(release: &Release) {
    let dir = tempfile::tempdir().unwrap();
    let mut expected = extract(release, "backup", dir.path()).await;
    let value = if release.name == B06A88B.name { "only in the incremental backup" } else { INCREMENT[1] };
    expected.add(INCREMENT[0], value);
    check_backup(&dir.path().join("backup"), expected).await;
}

/// Returns the stopped cluster of the archived founder.
async fn archived_founder() -> Cluster {
    let cluster = Cluster::stopped(program_path());
    unpack(&V0_5_0, "founder", cluster.dir().parent().unwrap()).await;
    cluster
}

#[tokio::test]
async fn founder_file_is_readable() {
    let _ports = ARCHIVED_PORTS.lock().await;
    founder_data::check_growth(archived_founder().await).await;
}

#[tokio::test]
async fn founding_token_is_accepted() {
    let _ports = ARCHIVED_PORTS.lock().await;
    founder_data::check_token(archived_founder().await).await;
}

/// Writes the data set with `program`. Returns the running cluster, and the time of the first write.
async fn write_store(program: &str, storage: &str) -> (Cluster, Duration) {
    let cluster = start(program, storage).await;
    let written_at = now();
    data_set::write_base(&cluster).await;
    data_set::write_special_cases(&cluster).await;
    (cluster, written_at)
}

/// Writes the data set with `program`, and backs it up to `dir`. Returns the time of the first write.
async fn write_backup(program: &str, dir: &Path) -> Duration {
    let cluster = start(program, "memory").await;
    let (config, create) = (cluster.client_config(), ["backup", "create", dir.to_str().unwrap()]);
    let written_at = now();
    data_set::write_base(&cluster).await;
    run(program, &config, &create).await;
    // Only the incremental backup has the siblings, the deletions and the large value.
    data_set::write_special_cases(&cluster).await;
    run(program, &config, &["set", INCREMENT[0], INCREMENT[1]]).await;
    run(program, &config, &create).await;
    written_at
}

/// Unlike in the archives, the Redis servers hold hints here.
#[tokio::test]
async fn hints_in_redis_of_previous_release_are_delivered() {
    if has_redis() {
        let (mut cluster, written_at) = write_store(previous_program(), "redis").await;
        data_set::write_late(&mut cluster, PREVIOUS).await;
        stop(&mut cluster).await;
        let mut expected = Expected::new(PREVIOUS, written_at);
        expected.add_late_writes();
        check_store(PREVIOUS, cluster, expected).await;
    }
}

#[tokio::test]
async fn incremental_backup_of_previous_release_is_restorable() {
    let dir = tempfile::tempdir().unwrap();
    let written_at = write_backup(previous_program(), dir.path()).await;
    let mut expected = Expected::new(PREVIOUS, written_at);
    expected.add(INCREMENT[0], INCREMENT[1]);
    check_backup(dir.path(), expected).await;
}

/// Writes the archive of the newest release with its program, if `DYNAMOMINI_RECORD` is set.
#[tokio::test]
async fn record_archive() {
    if !lists::recording() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let create = |name: &str| {
        std::fs::create_dir(dir.path().join(name)).unwrap();
        dir.path().join(name)
    };
    let save_time =
        |dir: &Path, time: Duration| std::fs::write(dir.join(WRITTEN_AT), time.as_secs().to_string()).unwrap();

    for storage in ["embedded", "redis"] {
        let (mut cluster, written_at) = write_store(previous_program(), storage).await;
        if storage == "embedded" {
            stream_data::prepare_large_changes(&cluster).await;
            data_set::write_garbage(&cluster).await;
            data_set::write_late(&mut cluster, PREVIOUS).await;
            data_set::commit_and_crash(&mut cluster).await;
        } else {
            stop(&mut cluster).await;
        }
        let stored = create(storage);
        std::fs::rename(cluster.dir(), stored.join("c")).unwrap();
        save_time(&stored, written_at);
    }
    let stored = create("backup");
    save_time(&stored, write_backup(previous_program(), &stored.join("backup")).await);

    let mut founder = founder_data::write(previous_program()).await;
    stop(&mut founder).await;
    std::fs::rename(founder.dir(), create("founder").join("c")).unwrap();

    // `dev` writes these files again at each start.
    let skipped =
        ["node.log", "redis.log", "redis.conf", "*.toml", "cluster.json"].map(|name| format!("--exclude={name}"));
    let skipped = skipped.each_ref().map(String::as_str);
    tar(
        dir.path(),
        PREVIOUS,
        &[&["--create", "--sparse"][..], &skipped, &["backup", "embedded", "founder", "redis"]].concat(),
    )
    .await;
}
