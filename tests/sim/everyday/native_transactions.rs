//! The transactions of the native client: `commit` and `transaction`. The swarm's ledger checks their strict
//! serializability under faults.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use dynamomini::client::{AtomicWrite, BoxError, Client, ErrorKind, Transaction, TypedError};
use dynamomini::cluster::NamespaceSettings;
use dynamomini::types::Namespace;
use dynamomini_common::limits;
use dynamomini_model::version::RequestId;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::rpc::{Reply, Request};
use dynamomini_wire::transact::{Action, Expected, KeyCondition, Mutation, TransactReply, TransactRequest};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Setup, address};
use crate::fixtures::library::{client_with_grant, eventually, namespace, on_disks, three_nodes, with_cluster};

fn atomic() -> Setup {
    Setup { atomic: [Namespace::default()].into(), ..three_nodes() }
}

/// Returns the values of keys, separated by spaces. A missing key is `-`.
async fn values(client: &Client, keys: &str) -> String {
    let values = client.strings().multi_get(keys.split(' ')).await.into_iter();
    values.map(|value| value.unwrap().unwrap_or_else(|| "-".to_owned())).collect::<Vec<_>>().join(" ")
}

#[track_caller]
fn assert_rejected(result: Result<(), TypedError>, kind: ErrorKind, text: &str) {
    let Err(TypedError::Client(error)) = result else { panic!("{result:?}") };
    assert!(error.kind() == kind && error.to_string().contains(text) && !error.may_have_applied(), "{error}");
}

/// Adds one to the keys `a` and `b`.
async fn add_to_both(client: &Client, tx: &mut Transaction) -> Result<(), TypedError> {
    let numbers = client.json::<u32>();
    for (key, number) in ["a", "b"].into_iter().zip(tx.multi_get(&numbers, ["a", "b"]).await?) {
        tx.set(&numbers, key, &(number.unwrap_or(0) + 1))?;
    }
    Ok(())
}

#[test]
fn commit_applies_all_changes_or_names_the_failed_condition() {
    with_cluster(atomic(), async |cluster| {
        let client = cluster.client(1).await;
        let stale = client.set("price", "1").await.unwrap().context;
        client.set("price", "2").await.unwrap();
        client.set("cart", "tea").await.unwrap();
        let current = client.get("price").await.unwrap().context;
        let write = || AtomicWrite::new().set("order", "tea").remove("cart").if_absent("order").if_present("cart");

        for (write, expected) in [
            (write().if_current("price", &stale), "price"),
            (write().if_absent("price").if_present("coupon"), "price"),
            (write().if_present("coupon"), "coupon"),
        ] {
            let result = client.commit(write).await;
            assert!(matches!(&result, Err(TypedError::ConditionFailed { key }) if key == expected), "{result:?}");
            assert_eq!(values(&client, "order cart").await, "- tea");
        }
        client.commit(write().if_current("price", &current)).await.unwrap();
        assert_eq!(values(&client, "order cart price").await, "tea - 2");
    });
}

#[derive(Debug)]
enum CheckoutError {
    SoldOut,
    Store(#[expect(dead_code, reason = "it is printed if the test fails")] TypedError),
}

impl From<TypedError> for CheckoutError {
    fn from(error: TypedError) -> Self {
        Self::Store(error)
    }
}

/// Returns a future that can run in a spawned task.
fn checkout(client: &Client, user: usize) -> impl Future<Output = Result<(), CheckoutError>> + Send + 'static {
    let client = client.clone();
    async move {
        let stock = client.json::<u32>();
        let texts = client.strings();
        let cart_key = format!("cart{user}");
        client
            .transaction(async |tx| {
                let item = tx.get(&texts, &cart_key).await?.unwrap();
                tx.set(&texts, format!("order{user}"), &item)?;
                tx.remove(&cart_key);
                assert_eq!(tx.get(&texts, &cart_key).await?, None);
                let count = tx.get(&stock, &item).await?.unwrap();
                tx.set(&stock, &item, &count.checked_sub(1).ok_or(CheckoutError::SoldOut)?)?;
                Ok(())
            })
            .await
    }
}

#[test]
fn concurrent_checkouts_sell_exactly_the_stock() {
    with_cluster(atomic(), async |cluster| {
        let client = cluster.client(1).await;
        client.set("tea", "5").await.unwrap();
        client.multi_set((0..8).map(|user| (format!("cart{user}"), "tea"))).await;

        let results = join_all((0..8).map(|user| checkout(&client, user))).await;
        assert_eq!(results.iter().flatten().count(), 5, "{results:?}");
        for (user, result) in results.into_iter().enumerate() {
            let expected = match result {
                Ok(()) => "- tea 0",
                Err(CheckoutError::SoldOut) => "tea - 0",
                Err(error) => panic!("{error:?}"),
            };
            assert_eq!(values(&client, &format!("cart{user} order{user} tea")).await, expected);
        }
    });
}

/// Another client writes between two reads. The closure only reads, and then fails.
#[test]
fn closure_never_sees_half_of_another_transaction() {
    with_cluster(atomic(), async |cluster| {
        let client = cluster.client(1).await;
        let strings = client.strings();
        client.commit(AtomicWrite::new().set("a", "old").set("b", "old")).await.unwrap();

        let runs = Cell::new(0);
        let result = client.transaction(async |tx| {
            let first = tx.get(&strings, "a").await?;
            if runs.replace(runs.get() + 1) == 0 {
                client.commit(AtomicWrite::new().set("a", "new").set("b", "new")).await?;
            }
            // A closure that ignores the conflict must run again too.
            let second = tx.get(&strings, "b").await.unwrap_or_default();
            assert_eq!(second.is_none(), runs.get() == 1);
            Err::<(), BoxError>(format!("{first:?} {second:?}").into())
        });
        assert_eq!(result.await.unwrap_err().to_string(), r#"Some("new") Some("new")"#);
    });
}

#[test]
fn endless_conflicts_and_slow_closures_change_nothing() {
    with_cluster(atomic(), async |cluster| {
        let client = cluster.client(1).await;
        let strings = client.strings();
        let timeout = Duration::from_millis(500);
        let hurried = client.with_timeout(timeout);
        let result = hurried.transaction(async |tx| {
            tx.get(&strings, "hot").await?;
            strings.set("hot", "changed").await?;
            tx.set(&strings, "result", "1")
        });
        let result = result.await;
        assert!(matches!(&result, Err(TypedError::Contended { key }) if key == "hot"), "{result:?}");

        let result = hurried.transaction(async |tx| {
            sleep(timeout).await;
            tx.set(&strings, "result", "1")
        });
        assert_rejected(result.await, ErrorKind::Unreachable, "too little time");
        assert_eq!(values(&client, "result").await, "-");
    });
}

#[test]
fn commit_with_a_lost_reply_is_applied_once() {
    with_cluster(atomic(), async |cluster| {
        let client = cluster.client(1).await;
        let observer = cluster.client(2).await;
        client.get("lock").await.unwrap();
        let drop_replies = |is_blocked| {
            for node in 1..=3 {
                cluster.network.set(address(node).ip(), address(101).ip(), |link| link.blocked = is_blocked);
            }
        };

        drop_replies(true);
        let commit = client.commit(AtomicWrite::new().if_absent("lock").set("lock", "held").set("a", "1"));
        let release = async {
            eventually("the commit is visible", async || values(&observer, "lock a").await == "held 1").await;
            // A second application would now find its condition satisfied.
            observer.commit(AtomicWrite::new().remove("lock").set("a", "2")).await.unwrap();
            let attempts = client.metrics().attempts;
            eventually("the client has retried", async || client.metrics().attempts > attempts).await;
            sleep(Duration::from_millis(100)).await;
            drop_replies(false);
        };
        tokio::join!(commit, release).0.unwrap();
        assert_eq!(values(&observer, "lock a").await, "- 2");
    });
}

#[test]
fn failed_retry_stops_a_delayed_first_attempt() {
    with_cluster(atomic(), async |cluster| {
        let client = cluster.client(1).await;
        let send = async |node, sequence, is_retry| {
            let condition = |key| KeyCondition { key: Blob::copy(key), expected: Expected::Absent };
            let changes = vec![Mutation { key: Blob::copy(b"a"), value: Some(Blob::copy(b"1")), ttl: None }];
            let request = TransactRequest {
                namespace: Namespace::default(),
                conditions: vec![condition(b"other"), condition(b"lock")],
                action: Action::Write { changes, id: RequestId { client: 7, sequence }, is_retry },
            };
            cluster.request_as("admin/raw", node, Request::Transact(request)).await.unwrap()
        };

        client.set("lock", "held").await.unwrap();
        assert_eq!(send(1, 1, true).await, Reply::Transact(TransactReply::Failed(1)));
        client.remove("lock").await.unwrap();
        assert_eq!(send(2, 1, false).await, Reply::Transact(TransactReply::Failed(1)));
        assert_eq!(values(&client, "a").await, "-");
        assert_eq!(send(2, 2, false).await, Reply::Transact(TransactReply::Committed));
    });
}

async fn find_sequencer(cluster: &Cluster) -> usize {
    let batches = join_all((1..=3).map(|node| cluster.counter(node, "atomic_batches"))).await;
    (1..=3).max_by_key(|node| batches[node - 1]).unwrap()
}

#[test]
fn transactions_count_once_when_the_sequencer_dies() {
    with_cluster(Setup { atomic: [Namespace::default()].into(), ..on_disks() }, async |mut cluster| {
        let clients = join_all((1..=3).map(|number| cluster.client(number))).await;
        let done = Cell::new(0);
        let workers = clients.iter().map(async |client| {
            for _ in 0..10 {
                client.transaction(async |tx| add_to_both(client, tx).await).await.unwrap();
                done.set(done.get() + 1);
            }
        });
        let kill = async {
            eventually("some transactions have committed", async || done.get() >= 5).await;
            let sequencer = find_sequencer(&cluster).await;
            cluster.crash(sequencer);
            assert!(done.get() < 30);
        };
        tokio::join!(join_all(workers), kill);
        assert_eq!(values(&clients[0], "a b").await, "30 30");
    });
}

#[test]
fn every_key_needs_its_grant() {
    with_cluster(atomic(), async |cluster| {
        let admin = cluster.client(1).await;
        let writer = client_with_grant(&cluster, 2, "default/put/a").await;
        let allowed = || AtomicWrite::new().if_absent("a1").set("a1", "1");
        for (write, denied) in
            [(allowed().set("b", "1"), "put"), (allowed().remove("a2"), "delete"), (allowed().if_absent("a2"), "get")]
        {
            assert_rejected(writer.commit(write).await, ErrorKind::Forbidden, &format!("may not {denied}"));
        }
        let read = writer.transaction(async |tx| tx.get(&writer.strings(), "a1").await.map(drop)).await;
        assert_rejected(read, ErrorKind::Forbidden, "may not get");
        assert_eq!(values(&admin, "a1 b").await, "- -");
        writer.commit(allowed()).await.unwrap();
    });
}

async fn create_atomic(cluster: &Cluster, mut settings: NamespaceSettings) -> Client {
    let client = cluster.client(1).await;
    settings.atomic = Some(true);
    client.create_namespace(namespace("shop"), None, settings).await.unwrap();
    cluster.wait_until_atomic(&[namespace("shop")]).await;
    client.in_namespace(namespace("shop"))
}

#[test]
fn quota_applies_to_the_whole_transaction() {
    with_cluster(three_nodes(), async |cluster| {
        let mut settings = NamespaceSettings::default();
        settings.max_keys = Some(2);
        let client = create_atomic(&cluster, settings).await;
        // The nodes enforce a quota once they have counted the namespace.
        sleep(Duration::from_secs(5)).await;

        let two = || AtomicWrite::new().set("a", "1").set("b", "1");
        assert_rejected(client.commit(two().set("c", "1")).await, ErrorKind::Limit, "2 keys");
        assert_eq!(values(&client, "a b c").await, "- - -");
        client.commit(two()).await.unwrap();
        client.commit(AtomicWrite::new().set("c", "1").remove("a")).await.unwrap();
    });
}

#[test]
fn values_expire_and_fail_conditions() {
    with_cluster(three_nodes(), async |cluster| {
        let mut settings = NamespaceSettings::default();
        settings.ttl = Some(Duration::from_secs(600));
        let client = create_atomic(&cluster, settings).await;
        let write = AtomicWrite::new().set("usual", "1").set_with_ttl("brief", "1", Duration::from_secs(1));
        client.commit(write).await.unwrap();
        let ttl = client.strings().ttl("usual").await.unwrap().unwrap();
        assert!((590..=600).contains(&ttl.as_secs()), "{ttl:?}");

        let read = client.get("brief").await.unwrap();
        assert!(read.exists());
        sleep(Duration::from_secs(2)).await;
        let result = client.commit(AtomicWrite::new().if_current("brief", &read.context).remove("usual")).await;
        assert!(matches!(result, Err(TypedError::ConditionFailed { .. })), "{result:?}");
        assert_eq!(values(&client, "usual brief").await, "1 -");
    });
}

#[test]
fn watch_reports_the_changes_of_committed_transactions() {
    with_cluster(atomic(), async |cluster| {
        let client = cluster.client(1).await;
        client.set("cart", "tea").await.unwrap();
        let mut watch = client.strings().watch("");
        watch.begin().await.unwrap();
        client.commit(AtomicWrite::new().if_absent("cart").set("failed", "1")).await.unwrap_err();
        client.commit(AtomicWrite::new().set("order", "tea").remove("cart")).await.unwrap();

        let mut missing = BTreeSet::from([("order".into(), Some("tea".to_owned())), ("cart".into(), None)]);
        while !missing.is_empty() {
            let change = watch.next().await.unwrap().unwrap();
            assert!(change.key == "order" || change.key == "cart", "{change:?}");
            missing.remove(&(change.key, change.value));
        }
    });
}

#[test]
fn transaction_beyond_a_limit_changes_nothing() {
    with_cluster(atomic(), async |cluster| {
        let client = cluster.client(1).await;
        let first = || AtomicWrite::new().set("first", "1");
        let keys = |count: usize| (0..count).map(|number| number.to_string());
        let largest = || vec![0; limits::VALUE_MAX];
        let started = Instant::now();
        for (write, limit) in [
            (keys(1_000).fold(first(), AtomicWrite::remove), "write 1001 keys, the limit is 1000"),
            (keys(1_001).fold(first(), AtomicWrite::if_absent), "check 1001 keys, the limit is 1000"),
            (first().set("a", largest()).set("b", largest()), "the limit is 16777216"),
            (first().set("a", vec![0; limits::VALUE_MAX + 1]), "the limit is 8388608"),
            (first().if_absent(vec![b'k'; limits::KEY_MAX + 1]), "the limit is 4096"),
        ] {
            assert_rejected(client.commit(write).await, ErrorKind::Limit, limit);
        }
        assert_eq!(started.elapsed(), Duration::ZERO);

        // A node does not rely on the checks of the library.
        let reserved = Blob::copy(dynamomini_model::internal_key::PREFIX);
        for (keys, text) in [(vec![Blob::copy(b"k"); 1_001], "the limit is 1000"), (vec![reserved], "reserved")] {
            let changes = keys.into_iter().map(|key| Mutation { key, value: None, ttl: None }).collect();
            let action = Action::Write { changes, id: RequestId { client: 7, sequence: 1 }, is_retry: false };
            let request = TransactRequest { namespace: Namespace::default(), conditions: Vec::new(), action };
            let reply = cluster.request_as("admin/raw", 1, Request::Transact(request)).await;
            assert!(format!("{reply:?}").contains(text), "{reply:?}");
        }
        assert_eq!(values(&client, "first").await, "-");
    });
}

#[test]
fn ordinary_namespace_names_the_remedy() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        let remedy = "dynamomini namespace set default --atomic true";
        assert_rejected(client.commit(AtomicWrite::new().set("a", "1")).await, ErrorKind::Invalid, remedy);
        let result = client.transaction(async |tx| add_to_both(&client, tx).await).await;
        assert_rejected(result, ErrorKind::Invalid, remedy);

        let foreign = client.in_namespace(namespace("other")).strings();
        let result = client.transaction(async |tx| tx.set(&foreign, "a", "1")).await;
        assert_rejected(result, ErrorKind::Config, "cannot span namespaces");
        assert_eq!(values(&client, "a b").await, "- -");
    });
}
