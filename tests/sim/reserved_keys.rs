//! Keys with the prefix of the internal records, which earlier releases accepted in ordinary namespaces.

use bytes::Bytes;
use dynamomini::client::{PutOptions, ScanOptions};
use dynamomini::cluster::NamespaceSettings;
use dynamomini::types::{Epoch, Namespace};
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::version::{Actor, Context, Dot, RequestId, Siblings, Stamp, Version};
use dynamomini_model::{internal_key, record};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::rpc::{ReplicaWrite, Reply, Request, StorageKeyRef};

use crate::cluster::{Cluster, node};
use crate::fixtures::library::{three_nodes, with_cluster};
use crate::world::EPOCH_MS;

#[test]
fn existing_keys_can_be_listed_and_deleted_and_prevent_a_conversion() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        let key = Bytes::from([internal_key::PREFIX, b"a"].concat());
        let errors = [
            client.set(key.clone(), "value").await.unwrap_err(),
            client.put(key.clone(), "value", PutOptions::default()).await.unwrap_err(),
        ];
        assert!(errors.iter().all(|error| error.to_string().contains("reserved")), "{errors:?}");

        plant(&cluster, &key).await;
        assert!(client.get(key.clone()).await.unwrap().exists());
        let mut scan = client.scan("", ScanOptions::default());
        assert_eq!(scan.next().await.unwrap().map(|entry| entry.0), Some(key.clone()));

        let mut settings = NamespaceSettings::default();
        settings.atomic = Some(true);
        let error = client.alter_namespace(Namespace::default(), settings.clone()).await.unwrap_err();
        assert!(error.to_string().contains("delete them first"), "{error}");

        client.remove(key).await.unwrap();
        client.alter_namespace(Namespace::default(), settings).await.unwrap();
        cluster.wait_until_atomic(&[Namespace::default()]).await;
        client.set("plain", "value").await.unwrap();
        assert!(client.get("plain").await.unwrap().exists());
    });
}

/// Stores a value under a key on all nodes, as an earlier release would have.
async fn plant(cluster: &Cluster, key: &[u8]) {
    let view = cluster.node(1).local().view();
    let (position, _) = view.place(&Namespace::default(), key);
    let storage_key = StorageKeyRef {
        bucket: cluster.info.partitions.bucket_of(position),
        key: Blob(record::namespaced_key(&Namespace::default(), key)),
    };
    let dot = Dot { actor: Actor { node: ClusterHash::node_id(&node(2)), epoch: Epoch(1) }, counter: 1 };
    let mut context = Context::new();
    context.add(dot);
    let version = Version {
        dot,
        stamp: Stamp::at(EPOCH_MS),
        request: RequestId { client: 1, sequence: 1 },
        expires_at: None,
        value: Some(Bytes::from_static(b"value")),
        supersedes: Vec::new(),
    };
    let record = record::encode(view.hash(), &storage_key.key, &Siblings::from_parts(context, vec![version]).unwrap());
    for number in 1..=3 {
        let write = ReplicaWrite {
            storage_key: storage_key.clone(),
            record: Blob(record.clone()),
            hints: Vec::new(),
            reservation: None,
        };
        let reply = cluster.request_as("node/n2", number, Request::Apply(vec![write])).await.unwrap();
        assert_eq!(reply, Reply::Apply(vec![Ok(())]));
    }
}
