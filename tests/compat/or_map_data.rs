//! The part of the [data set](crate::data_set) that release 0.5.0 added: two concurrent versions of an [`OrMap`] as JSON.

use dynamomini::client::{Client, OrMap, PutOptions};

use crate::processes::Cluster;

type Cart = OrMap<String, u32>;

const KEY: &str = "or-map";
/// The key under which the second writer prepares its version.
const SCRATCH_KEY: &str = "or-map:scratch";

/// Writes a cart, and then two versions of it that have not seen each other. Each removes an item and inserts another.
pub(crate) async fn write(cluster: &Cluster) {
    let phone = cluster.client().await;
    let laptop = cluster.client().await;
    let fill = |cart: &mut Cart| {
        cart.insert("apples".into(), 1);
        cart.insert("eggs".into(), 2);
        cart.insert("milk".into(), 3);
    };
    phone.json::<Cart>().mergeable().update(KEY, fill).await.unwrap();
    let base = phone.get(KEY).await.unwrap();

    replace_item(&phone, KEY, "apples", "pears").await;

    // An update of the key itself would see the phone's version, so the laptop updates a copy of the base version.
    laptop.set(SCRATCH_KEY, base.value().unwrap().unwrap()).await.unwrap();
    replace_item(&laptop, SCRATCH_KEY, "eggs", "bread").await;
    let version = laptop.get(SCRATCH_KEY).await.unwrap().value().unwrap().unwrap();
    laptop.put(KEY, version, PutOptions::after(&base.context)).await.unwrap();

    phone.close().await;
    laptop.close().await;
}

/// Checks through one node that the two versions merge.
pub(crate) async fn check(cluster: &Cluster, node: usize) {
    let client = cluster.pinned(node).await;
    assert_eq!(client.get(KEY).await.unwrap().siblings.len(), 2, "node {node}");
    assert_eq!(items(&client).await, "bread=4 milk=3 pears=4", "node {node}");
    client.close().await;
}

/// Checks that an update replaces both versions. [`check`] fails afterwards.
pub(crate) async fn check_update(cluster: &Cluster) {
    let client = cluster.client().await;
    replace_item(&client, KEY, "bread", "tea").await;
    assert_eq!(client.get(KEY).await.unwrap().siblings.len(), 1);
    assert_eq!(items(&client).await, "milk=3 pears=4 tea=4");
    client.close().await;
}

async fn replace_item(client: &Client, key: &str, old: &str, new: &str) {
    let replace = |cart: &mut Cart| {
        cart.remove(old);
        cart.insert(new.into(), 4);
    };
    client.json::<Cart>().mergeable().update(key, replace).await.unwrap();
}

async fn items(client: &Client) -> String {
    let cart = client.json::<Cart>().mergeable().get(KEY).await.unwrap().unwrap();
    cart.iter().map(|(item, quantity)| format!("{item}={quantity}")).collect::<Vec<String>>().join(" ")
}
