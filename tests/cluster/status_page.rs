//! The status page in a browser. The JavaScript expressions use the functions in `status_page.js`.

use std::fs;
use std::path::Path;

use rustix::process::Signal;
use serde_json::json;

use crate::browser::Browser;
use crate::processes::{Cluster, has_redis, run, send_signal, stderr};
use crate::raw_resp;

/// Opens the page of the first node, and waits until it shows the cluster.
async fn open(browser: &mut Browser, cluster: &Cluster) {
    browser.open(&format!("http://{}/", cluster.field(0, "admin")), include_str!("status_page.js")).await;
    browser.wait_until("rows('members') !== ''").await;
}

async fn administer(cluster: &Cluster, arguments: &[&str]) {
    let output = run(&[arguments, &["--config", &cluster.client_config()]].concat()).await;
    assert!(output.status.success(), "{arguments:?}: {}", stderr(&output));
}

#[tokio::test]
async fn updates_continue_during_a_selection() {
    let Some(mut browser) = Browser::start().await else { return };
    let mut cluster = Cluster::start(&[]).await;
    open(&mut browser, &cluster).await;
    browser.wait_until("verdict() === 'Healthy' && cell('link-matrix', 'n1', 'To n2').includes(' ms')").await;

    browser.evaluate("getSelection().selectAllChildren(one('#namespaces td'))").await;
    cluster.kill(2).await;
    browser.wait_until("verdict().startsWith('Degraded') && cell('members', 'n3', 'State').startsWith('down')").await;
    assert_eq!(browser.evaluate("getSelection().toString()").await, "default");

    assert_eq!(browser.evaluate("filter('up'), rows('members')").await, "n1,n2");
    assert_eq!(browser.evaluate("filter('down'), rows('members')").await, "n3");
    assert_eq!(
        browser.evaluate("filter('n1'), one('#link-matrix [data-label=\"To n2\"]').checkVisibility()").await,
        true
    );

    // A command stays selected while the evidence of its finding changes, and disappears with the finding.
    browser.wait_until("text('#finding-list').includes('n3 is down')").await;
    browser
        .evaluate("getSelection().selectAllChildren(one('#finding-list code')); var before = text('#findings')")
        .await;
    browser.wait_until("text('#findings') !== before").await;
    assert_eq!(browser.evaluate("getSelection().toString()").await, "dynamomini cluster replace n3 NEW");

    // The node's findings may be older than its gossip.
    browser.evaluate("overrides = { findings: [], availability: [] }").await;
    browser.wait_until("verdict() === 'Not all members are up' && getSelection().isCollapsed").await;
    browser.evaluate("overrides = {}").await;
    cluster.launch(2);
    browser.wait_until("verdict() === 'Healthy' && one('#findings').hidden").await;
}

#[tokio::test]
async fn verdict_is_unknown_while_the_node_is_silent() {
    let Some(mut browser) = Browser::start().await else { return };
    let mut cluster = Cluster::start(&["--storage", "memory"]).await;
    open(&mut browser, &cluster).await;
    browser.wait_until("verdict() === 'Healthy'").await;

    send_signal(cluster.pid(0, "pid"), Signal::STOP);
    browser.wait_until("verdictAfterSilence !== null").await;
    assert_eq!(browser.evaluate("verdictAfterSilence").await, "Unknown");
    assert_eq!(browser.evaluate("document.title").await, "Unknown – dev – DynamoMini");
    let is_notice_in_view = "scrollTo(0, 10000), scrollY > 0 && one('#notice').getBoundingClientRect().top > 0";
    assert_eq!(browser.evaluate(is_notice_in_view).await, true);

    send_signal(cluster.pid(0, "pid"), Signal::CONT);
    browser.wait_until("verdict() === 'Healthy' && one('#notice').hidden").await;
    cluster.kill(0).await;
    browser.wait_until("verdict() === 'Unknown' && text('#notice').startsWith('This node is not responding.')").await;
}

#[tokio::test]
async fn page_works_on_a_phone() {
    let Some(mut browser) = Browser::start().await else { return };
    let screen = json!({"width": 320, "height": 568, "deviceScaleFactor": 1, "mobile": true});
    browser.call("Emulation.setDeviceMetricsOverride", screen).await;
    browser.call("Emulation.setTouchEmulationEnabled", json!({"enabled": true})).await;
    let cluster = Cluster::start(&["--storage", "memory"]).await;
    administer(&cluster, &["namespace", "create", &"w".repeat(63)]).await;
    open(&mut browser, &cluster).await;

    browser.evaluate("overrides = { cluster: '<img src=x>', hour: hourOf(11, 22, 33) }").await;
    browser.wait_until("text('.legend').includes('reads 33/s') && rows('namespaces').includes('www')").await;
    assert_eq!(browser.evaluate("text('#cluster')").await, "<img src=x>");
    assert_eq!(browser.evaluate("document.documentElement.scrollWidth").await, 320);
    assert_eq!(
        browser
            .evaluate("[...document.querySelectorAll('.wide')].some((box) => box.scrollWidth > box.clientWidth)")
            .await,
        false
    );
    assert_eq!(browser.evaluate("tile('Write p99').getBoundingClientRect().bottom < 568").await, true);

    // A tap shows the values at that time, and the chart keeps moving under it.
    let center = "one('.plot').scrollIntoView({ block: 'center' });
        var axis = one('.plot .grid').getBoundingClientRect(); ({ x: axis.x + axis.width / 2, y: axis.y - 20 })";
    let point = browser.evaluate(center).await;
    browser.call("Input.dispatchTouchEvent", json!({"type": "touchStart", "touchPoints": [point]})).await;
    browser.call("Input.dispatchTouchEvent", json!({"type": "touchEnd", "touchPoints": []})).await;
    browser.wait_until("/30 s ago\\s+reads 22/.test(text('#charts figcaption'))").await;
    browser.evaluate("overrides.hour = hourOf(22, 33, 44)").await;
    browser.wait_until("/30 s ago\\s+reads 33/.test(text('#charts figcaption'))").await;
}

#[tokio::test]
async fn sites_and_their_loss_are_shown() {
    let Some(mut browser) = Browser::start().await else { return };
    // `dev` knows no sites, so found a new cluster from its files.
    let mut cluster = Cluster::start(&["--storage", "memory"]).await;
    cluster.terminate().await;
    for node in 0..cluster.size() {
        let mut config: toml::Table = fs::read_to_string(cluster.field(node, "config")).unwrap().parse().unwrap();
        for (member, site) in config["members"].as_array_mut().unwrap().iter_mut().zip(["east", "east", "west"]) {
            member.as_table_mut().unwrap().insert("site".to_owned(), site.into());
        }
        fs::write(cluster.field(node, "config"), config.to_string()).unwrap();
        fs::remove_dir_all(Path::new(cluster.field(node, "dir")).join("data")).unwrap();
        cluster.launch(node);
    }
    cluster.wait_until_connected().await;
    open(&mut browser, &cluster).await;
    browser.wait_until("/Site east: 2 of 2 up.*Site west: 1 of 1 up/s.test(text('#members'))").await;
    browser.wait_until("cell('site-lag', 'west', 'Round trip').endsWith(' ms')").await;
    assert_eq!(browser.evaluate("filter('west'), rows('members')").await, "n3");

    cluster.kill(2).await;
    browser.wait_until("text('#members').includes('Site west: 0 of 1 up') && verdict() !== 'Healthy'").await;
    browser.wait_until("cell('site-lag', 'west', 'Round trip') === 'not connected'").await;
    assert_eq!(browser.evaluate("cell('site-lag', 'east', 'Missing writes')").await, "unknown");

    let read = run(&["get", "key", "-r", "all", "--config", &cluster.client_config()]).await;
    assert!(stderr(&read).contains("n3"), "{}", stderr(&read));
    browser.wait_until("verdict() === 'Recent requests failed' && tile('Failed').innerText !== '0/s'").await;
}

#[tokio::test]
async fn load_and_faults_are_shown_with_redis_storage() {
    if !has_redis() {
        return;
    }
    let Some(mut browser) = Browser::start().await else { return };
    // A size is exact once every partition has been counted, which happens at a slow pace.
    let mut cluster = Cluster::start(&["--storage", "redis", "--", "--set", "cluster.partitions=16"]).await;
    open(&mut browser, &cluster).await;
    let mut connection = raw_resp::connect(&cluster, 0).unwrap();
    for key in 0..30 {
        assert_eq!(connection.call(&format!("SET {key} value")).unwrap().value(), "OK");
    }
    browser.wait_until("tile('Write p99').innerText.endsWith('s')").await;
    browser.wait_until("verdict() === 'Healthy' && cell('namespaces', 'default', 'Keys') === '30'").await;

    administer(&cluster, &["namespace", "set", "default", "--requests-per-second", "1"]).await;
    for _ in 0..100 {
        connection.call("GET 0").unwrap();
    }
    browser.wait_until("verdict() === 'Recent requests were rejected' && tile('Rejected').innerText !== '0/s'").await;

    cluster.kill_redis(1).await;
    browser.wait_until("cell('members', 'n2', 'State') === 'storage down' && verdict().startsWith('Degraded')").await;
}
