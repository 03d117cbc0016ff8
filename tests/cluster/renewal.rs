//! Certificate renewal at runtime: a node reloads on SIGHUP, its peers learn the new certificate, and no request fails.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use dynamomini::client::{Client, PutOptions};
use dynamomini_transport::TlsMaterial;
use rustix::process::Signal;

use crate::processes::{Cluster, eventually, run, send_signal, stderr};

fn log(cluster: &Cluster, node: usize) -> String {
    std::fs::read_to_string(PathBuf::from(cluster.field(node, "dir")).join("node.log")).unwrap()
}

fn file(cluster: &Cluster, name: &str) -> PathBuf {
    cluster.dir().join("certs").join(name)
}

async fn renew(cert: &Path) {
    let output = run(&[
        "certs",
        "--dir",
        cert.parent().unwrap().to_str().unwrap(),
        "renew",
        cert.to_str().unwrap(),
        "--days",
        "30",
    ])
    .await;
    assert!(output.status.success(), "{}", stderr(&output));
}

/// Returns the expiry time of a member's certificate, as the client's node knows it.
async fn expiry(client: &Client, name: &str) -> Option<u64> {
    let report = client.members().await.ok()?;
    let member = report.members.into_iter().find(|member| member.name.as_str() == name)?;
    (member.certificate_expires_s > 0).then_some(member.certificate_expires_s)
}

async fn wait_for_log(cluster: &Cluster, node: usize, message: &str, times: usize) {
    let description = format!("the log contains {message:?} {times} times");
    eventually(&description, async || log(cluster, node).matches(message).count() >= times).await;
}

/// Renews the certificate of n2, and then makes n2 try to load invalid certificates. Returns the expiry time of the
/// renewed certificate.
async fn replace_certificate(cluster: &Cluster) -> Option<u64> {
    let (pid, cert) = (cluster.pid(1, "pid"), file(cluster, "n2.crt"));
    let observer = cluster.pinned(0).await;
    eventually("n1 knows the certificate of n2", async || expiry(&observer, "n2").await.is_some()).await;
    let before = expiry(&observer, "n2").await.unwrap();
    renew(&cert).await;
    send_signal(pid, Signal::HUP);
    wait_for_log(cluster, 1, "reloaded certificates", 1).await;
    eventually("n1 knows the renewed certificate", async || {
        expiry(&observer, "n2").await.is_some_and(|current| current < before)
    })
    .await;
    let renewed = expiry(&observer, "n2").await;

    // Another node's certificate and an unparsable file are each rejected once, and the renewed certificate stays in
    // use.
    let good = std::fs::read(&cert).unwrap();
    let (key, other) =
        (file(cluster, "n2.key"), ["n3.crt", "n3.key"].map(|name| std::fs::read(file(cluster, name)).unwrap()));
    let original_key = std::fs::read(&key).unwrap();
    std::fs::write(&cert, &other[0]).unwrap();
    std::fs::write(&key, &other[1]).unwrap();
    send_signal(pid, Signal::HUP);
    wait_for_log(cluster, 1, "this is node n2", 1).await;
    std::fs::write(&key, &original_key).unwrap();
    std::fs::write(&cert, "no certificate").unwrap();
    send_signal(pid, Signal::HUP);
    wait_for_log(cluster, 1, "failed to reload certificates", 2).await;
    assert_eq!(expiry(&observer, "n2").await, renewed, "the active certificate changed");
    std::fs::write(&cert, &good).unwrap();
    send_signal(pid, Signal::HUP);
    wait_for_log(cluster, 1, "reloaded certificates", 2).await;
    renewed
}

#[tokio::test]
async fn certificates_are_renewed_without_errors() {
    let mut cluster = Cluster::start(&["--nodes", "3", "--storage", "memory"]).await;
    cluster.wait_until_connected().await;
    let client = cluster.client().await;
    let (done, client_files) = (AtomicBool::new(false), cluster.admin_tls_files());
    let load = async {
        let mut puts = 0_u32;
        // Continue for 20 puts after the last change, however quickly the changes were made.
        let mut puts_since_done = 0;
        while puts_since_done < 20 {
            puts_since_done += u32::from(done.load(Ordering::Relaxed));
            client.put(format!("k{}", puts % 100), "v", PutOptions::default()).await.unwrap();
            puts += 1;
            if puts == 20 {
                // Renew the client's certificate as well.
                renew(&client_files.cert).await;
                client.renew(&TlsMaterial::load(&client_files).unwrap()).unwrap();
            }
        }
    };
    let change = async {
        let renewed = replace_certificate(&cluster).await;
        done.store(true, Ordering::Relaxed);
        renewed
    };
    let ((), renewed) = tokio::join!(load, change);
    // Restart n3 so that it has to open new connections. On those connections, n2 must present the renewed certificate.
    cluster.kill(2).await;
    cluster.launch(2);
    cluster.wait_until_connected().await;
    let fresh = cluster.pinned(2).await;
    eventually("the restarted node accepts the renewed certificate", async || expiry(&fresh, "n2").await == renewed)
        .await;
}
