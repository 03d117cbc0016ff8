//! Reads, writes, siblings, namespaces, scans and batches in a healthy cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{CausalContext, Client, Found, PutOptions, ScanOptions};
use dynamomini_placement::catalog::NamespaceSettings;

use crate::cluster::{Setup, second_namespace};
use crate::fixtures::library::{all_keys, bytes, eventually, namespace, pinned_each, three_nodes, with_cluster};
use crate::layouts::wait_until_stable;

fn values(found: &Found) -> BTreeSet<Bytes> {
    found.siblings.iter().map(|sibling| sibling.value.clone()).collect()
}

#[test]
fn write_is_readable_through_every_node() {
    with_cluster(Setup { nodes: 5, ..Setup::default() }, async |cluster| {
        let clients = pinned_each(&cluster).await;
        for (index, writer) in clients.iter().enumerate() {
            for number in 0..10 {
                let key = format!("key {index} {number}");
                let written = writer.put(key.clone(), key.clone(), PutOptions::default()).await.unwrap();
                assert!(written.acks >= 2);
                for reader in &clients {
                    assert_eq!(reader.get(key.clone()).await.unwrap().single(), Some(&Bytes::from(key.clone())));
                }
            }
        }
    });
}

#[test]
fn concurrent_puts_create_siblings_and_context_resolves_them() {
    with_cluster(three_nodes(), async |cluster| {
        let clients = pinned_each(&cluster).await;
        let first = clients[0].put("k", "first", PutOptions::default()).await.unwrap();
        let after = PutOptions::after(&first.context);
        let (left, right) =
            tokio::join!(clients[1].put("k", "left", after.clone()), clients[2].put("k", "right", after));
        let (left, right) = (left.unwrap(), right.unwrap());
        assert_ne!(left.dot, right.dot);
        let mut merged = CausalContext::default();
        for reader in &clients {
            let found = reader.get("k").await.unwrap();
            assert_eq!(values(&found), BTreeSet::from([bytes("left"), bytes("right")]));
            assert_eq!(found.single(), None);
            merged = found.context;
        }
        clients[0].put("k", "one", PutOptions::after(&merged)).await.unwrap();
        for reader in &clients {
            assert_eq!(reader.get("k").await.unwrap().single(), Some(&bytes("one")));
        }
    });
}

#[test]
fn put_context_does_not_cover_unseen_writes() {
    with_cluster(three_nodes(), async |cluster| {
        let clients = pinned_each(&cluster).await;
        for (key, other) in [("through another node", 1), ("through the same node", 0)] {
            clients[0].put(key, "unseen", PutOptions::default()).await.unwrap();
            let mine = clients[other].put(key, "mine", PutOptions::default()).await.unwrap();
            clients[other].put(key, "mine again", PutOptions::after(&mine.context)).await.unwrap();
            for reader in &clients {
                let found = values(&reader.get(key).await.unwrap());
                assert!(found.contains("unseen".as_bytes()), "{key}: an acknowledged write is lost: {found:?}");
                assert!(found.contains("mine again".as_bytes()), "{key}: {found:?}");
            }
        }
        // A single writer creates no siblings if it passes the context of each put to the next put, even without reading.
        let mut context = CausalContext::default();
        for (number, client) in clients.iter().cycle().take(9).enumerate() {
            context = client.put("alone", format!("{number}"), PutOptions::after(&context)).await.unwrap().context;
            assert_eq!(client.get("alone").await.unwrap().siblings.len(), 1);
        }
    });
}

#[test]
fn delete_keeps_concurrent_write() {
    with_cluster(three_nodes(), async |cluster| {
        let clients = pinned_each(&cluster).await;
        clients[0].put("blind", "value", PutOptions::default()).await.unwrap();
        clients[1].delete("blind", PutOptions::default()).await.unwrap();
        for reader in &clients {
            let found = reader.get("blind").await.unwrap();
            assert!(!found.exists(), "a delete without a context must remove the value: {found:?}");
        }
        let seen = clients[0].put("k", "seen", PutOptions::default()).await.unwrap().context;
        clients[1].put("k", "unseen", PutOptions::default()).await.unwrap();
        clients[2].delete("k", PutOptions::after(&seen)).await.unwrap();
        for reader in &clients {
            assert_eq!(reader.get("k").await.unwrap().single(), Some(&bytes("unseen")));
        }
        clients[0].delete("never written", PutOptions::default()).await.unwrap();
    });
}

#[test]
fn last_write_wins_namespace_has_no_siblings() {
    with_cluster(Setup { last_write_wins: true, copies: Some(3), ..three_nodes() }, async |cluster| {
        let clients: Vec<Client> =
            pinned_each(&cluster).await.iter().map(|client| client.in_namespace(second_namespace())).collect();
        for (index, writer) in clients.iter().enumerate() {
            writer.put("k", format!("{index}"), PutOptions::default()).await.unwrap();
        }
        for reader in &clients {
            assert_eq!(reader.get("k").await.unwrap().single(), Some(&bytes("2")));
        }
        // Namespaces do not see each other's keys.
        assert!(!clients[0].in_namespace(namespace("default")).get("k").await.unwrap().exists());
        clients[1].delete("k", PutOptions::default()).await.unwrap();
        assert!(!clients[0].get("k").await.unwrap().exists());
    });
}

#[test]
fn values_expire() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        let mut settings = NamespaceSettings::default();
        settings.ttl = Some(Duration::from_millis(300));
        client.create_namespace(namespace("brief"), None, settings).await.unwrap();
        wait_until_stable(&cluster).await;
        let brief = client.in_namespace(namespace("brief"));
        let options = PutOptions { ttl: Some(Duration::from_millis(300)), ..PutOptions::default() };
        let long = PutOptions { ttl: Some(Duration::from_secs(3600)), ..PutOptions::default() };
        client.put("k", "v", options).await.unwrap();
        brief.put("k", "v", PutOptions::default()).await.unwrap();
        brief.put("longer", "v", long).await.unwrap();
        let found = client.get("k").await.unwrap();
        assert!(found.exists() && found.siblings.iter().all(|sibling| sibling.expires_at.is_some()));
        for client in [&client, &brief] {
            eventually("the value expires", async || !client.get("k").await.unwrap().exists()).await;
        }
        assert!(brief.get("longer").await.unwrap().exists());
        assert_eq!(all_keys(&brief, "", ScanOptions::default()).await, ["longer"]);
    });
}
