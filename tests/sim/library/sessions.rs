//! Session tokens.

use dynamomini::client::{ClientError, PutOptions, SessionToken};
use dynamomini_client::limits;

use crate::cluster::Setup;
use crate::fixtures::library::{bytes, eventually, namespace, three_nodes, with_cluster};

#[test]
fn resumed_session_reads_its_writes() {
    with_cluster(Setup { quorum_of_one: true, ..three_nodes() }, async |cluster| {
        let first = cluster.pinned(1, 1).await;
        let second = cluster.pinned(2, 2).await;
        cluster.isolate(2, true);
        let session = first.session();
        session.put("k", "one", PutOptions::default()).await.unwrap();
        let token: SessionToken = session.token().to_string().parse().unwrap();

        // The second client's node has missed the write, which only the resumed session notices.
        assert!(!second.session().get("k").await.unwrap().exists());
        let resumed = second.resume_session(&token).unwrap();
        assert!(matches!(resumed.get("k").await, Err(ClientError::Behind)));

        // Its write replaces the first one without having read it.
        resumed.put("k", "two", PutOptions::default()).await.unwrap();
        cluster.isolate(2, false);
        let replaced = async || first.get("k").await.unwrap().single() == Some(&bytes("two"));
        eventually("the first node has only the second write", replaced).await;

        let error = first.in_namespace(namespace("other")).resume_session(&token).unwrap_err();
        assert!(error.to_string().contains("belongs to namespace default of cluster simulated"), "{error}");
    });
}

#[test]
fn token_holds_most_recent_keys() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        let session = client.session();
        for number in 0..=limits::SESSION_TOKEN_KEYS_MAX {
            session.set(number.to_string(), "v").await.unwrap();
        }
        let resumed = client.resume_session(&session.token().to_string().parse().unwrap()).unwrap();
        assert!(resumed.context(b"0").is_empty());
        assert_eq!(resumed.context(b"1"), session.context(b"1"));
        assert_eq!(resumed.token(), session.token());
    });
}
