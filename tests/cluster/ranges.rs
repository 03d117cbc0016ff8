//! The subcommand `range`, and the backups of namespaces with key groups.

use serde_json::Value;

use crate::processes::{Cluster, has_redis, output, program, stderr};

/// Runs a subcommand that must succeed, and returns its standard output and standard error.
async fn cli(cluster: &Cluster, line: &str) -> (String, String) {
    let mut command = program(&line.split(' ').collect::<Vec<_>>());
    command.env("DYNAMOMINI_CLIENT_CONFIG", cluster.client_config());
    let result = output(command).await;
    let errors = stderr(&result);
    assert!(result.status.success(), "{line}: {errors}");
    (String::from_utf8(result.stdout).unwrap(), errors)
}

/// Writes the orders 10 to 39 of three users.
async fn fill(cluster: &Cluster, value: &str) {
    let shop = cluster.client().await.in_namespace("shop".parse().unwrap());
    let keys = ["ann", "bob", "cy"].into_iter().flat_map(|user| (10..40).map(move |id| format!("{{{user}}}{id}")));
    for result in shop.multi_set(keys.map(|key| (key, value.to_owned()))).await {
        result.unwrap();
    }
}

async fn pages_follow_their_cursors(storage: &str) {
    let cluster = Cluster::start(&["--storage", storage]).await;
    cli(&cluster, "namespace create shop").await;
    fill(&cluster, "paid").await;
    cli(&cluster, "delete {bob}38 --namespace shop").await;

    let newest = "range {bob} --reverse --limit 2 --values --namespace shop";
    let (page, note) = cli(&cluster, newest).await;
    assert_eq!(page, "{bob}39\tpaid\n{bob}37\tpaid\n");
    let cursor = note.split_whitespace().last().unwrap();
    assert_eq!(cli(&cluster, &format!("{newest} --cursor {cursor}")).await.0, "{bob}36\tpaid\n{bob}35\tpaid\n");

    let across = "range --from {ann}39 --before {bob}12 --json --limit 2 --namespace shop";
    let lines: Vec<Value> = cli(&cluster, across).await.0.lines().map(|line| line.parse().unwrap()).collect();
    assert_eq!([&lines[0]["key"], &lines[1]["key"]], ["{ann}39", "{bob}10"]);
    let (rest, _) = cli(&cluster, &format!("{across} --cursor {}", lines[2]["cursor"].as_str().unwrap())).await;
    assert_eq!(rest, "{\"key\":\"{bob}11\"}\n");
}

#[tokio::test]
async fn embedded_pages_follow_their_cursors() {
    pages_follow_their_cursors("embedded").await;
}

#[tokio::test]
async fn redis_pages_follow_their_cursors() {
    if has_redis() {
        pages_follow_their_cursors("redis").await;
    }
}

#[tokio::test]
async fn backups_record_key_groups() {
    let cluster = Cluster::start(&["--nodes", "1", "--storage", "memory", "--", "--set=cluster.partitions=32"]).await;
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("backups");
    let dir = dir.display();
    let back_up = async || cli(&cluster, &format!("backup create {dir} --namespace shop --json")).await;
    let restored_groups = async |value: &str| {
        cli(&cluster, "namespace drop shop --yes").await;
        cli(&cluster, &format!("backup restore {dir} --create-namespaces")).await;
        let (listed, _) = cli(&cluster, "range --values --namespace shop").await;
        assert_eq!(listed.lines().filter(|line| line.ends_with(value)).count(), 90, "{listed}");
        let report = cluster.client().await.namespaces().await.unwrap();
        report.namespaces.iter().any(|info| info.name.as_str() == "shop" && info.has_groups())
    };

    cli(&cluster, "namespace create shop").await;
    for value in ["first", "second"] {
        fill(&cluster, value).await;
        back_up().await;
    }
    assert!(restored_groups("second").await);

    // The keys now have another order, so the next backup cannot build on the earlier ones.
    cli(&cluster, "namespace drop shop --yes").await;
    cli(&cluster, "namespace create shop --groups false").await;
    fill(&cluster, "third").await;
    let (_, warnings) = back_up().await;
    assert!(warnings.contains("will create a full backup"), "{warnings}");
    assert!(!restored_groups("third").await);
}
