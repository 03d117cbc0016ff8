//! Every limit has a specific error message.

use dynamomini::client::{GetOptions, PutOptions, ScanOptions};
use dynamomini::types::Consistency;
use dynamomini_common::limits;

use crate::fixtures::library::{eventually, namespace, three_nodes, with_cluster};

#[test]
fn client_rejects_oversized_input() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        let options = PutOptions::default;
        let long = vec![b'k'; limits::KEY_MAX + 1];
        let large = vec![0; limits::VALUE_MAX + 1];
        let cases = [
            (client.put("", "v", options()).await.unwrap_err(), "the key is empty; keys must have at least 1 byte"),
            (client.delete("", options()).await.unwrap_err(), "the key is empty; keys must have at least 1 byte"),
            (client.get("").await.unwrap_err(), "the key is empty; keys must have at least 1 byte"),
            (client.put(long.clone(), "v", options()).await.unwrap_err(), "the key has 4097 bytes, the limit is 4096"),
            (client.get(long).await.unwrap_err(), "the key has 4097 bytes, the limit is 4096"),
            (client.put("k", large, options()).await.unwrap_err(), "the value has 8388609 bytes, the limit is 8388608"),
        ];
        for (error, text) in cases {
            assert_eq!(error.to_string(), text);
            assert!(!error.is_retryable() && !error.may_have_applied());
        }
        client.put(vec![b'k'; limits::KEY_MAX], "v", options()).await.unwrap();
        assert!(client.get(vec![b'k'; limits::KEY_MAX]).await.unwrap().exists());
    });
}

#[test]
fn context_of_another_key_is_rejected() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        let other = client.put("one", "v", PutOptions::default()).await.unwrap().context;
        let error = client.put("two", "v", PutOptions::after(&other)).await.unwrap_err();
        assert_eq!(error.to_string(), "the causal context belongs to another key: read this key first");
        assert!(!error.is_retryable());
        let parsed = other.to_string().parse().unwrap();
        client.put("one", "w", PutOptions::after(&parsed)).await.unwrap();
        assert!(client.get("one").await.unwrap().single().is_some());
    });
}

#[test]
fn quorums_above_n_are_rejected() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        let w = |w| PutOptions { w: Some(w), ..PutOptions::default() };
        let r = |r| GetOptions { r: Some(r), ..GetOptions::default() };
        let four = Consistency::Count(4);
        let error = client.put("k", "v", w(four)).await.unwrap_err();
        assert_eq!(error.to_string(), "W: replica count \"4\" is not valid: 1 to 3, the N of the namespace");
        let error = client.get_with("k", r(four)).await.unwrap_err();
        assert_eq!(error.to_string(), "R: replica count \"4\" is not valid: 1 to 3, the N of the namespace");
        let mut scan = client.scan("", ScanOptions { r: Some(four), ..ScanOptions::default() });
        assert!(scan.next().await.unwrap_err().to_string().starts_with("R: replica count"));
        for (level, count) in [(Consistency::One, 1), (Consistency::Quorum, 2), (Consistency::All, 3)] {
            let written = client.put("k", "v", w(level)).await.unwrap();
            assert!(written.acks >= count, "{level}: {}", written.acks);
            // With R = 1, the read may at first go to a replica that does not have the write yet.
            let description = format!("the key is readable with R = {level}");
            eventually(&description, async || client.get_with("k", r(level)).await.unwrap().exists()).await;
        }
    });
}

#[test]
fn unknown_namespace_error_lists_existing_ones() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.client(1).await.in_namespace(namespace("nowhere"));
        let text = "there is no namespace nowhere: this cluster has default; to add it, run `dynamomini namespace create nowhere`";
        assert_eq!(client.put("k", "v", PutOptions::default()).await.unwrap_err().to_string(), text);
        assert_eq!(client.get("k").await.unwrap_err().to_string(), text);
        assert_eq!(client.scan("", ScanOptions::default()).next().await.unwrap_err().to_string(), text);
    });
}
