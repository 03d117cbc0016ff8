//! Tests of the shop example, written as a service would write them.

use dynamomini::client::{BoxError, Cursor};
use dynamomini::testkit::Cluster;

use self::example::{Order, Shop};

#[expect(dead_code, unreachable_pub, reason = "the example is a program of its own")]
#[path = "../../examples/shop.rs"]
mod example;

async fn start() -> Result<Cluster, BoxError> {
    let cluster = Cluster::start(5).await?;
    cluster.create_atomic_namespace("shop").await?;
    Ok(cluster)
}

/// Reads all of a user's orders, and passes each cursor through text, as a browser would.
async fn history(shop: &Shop, user: &str) -> Result<Vec<Order>, BoxError> {
    let mut orders = Vec::new();
    let mut cursor: Option<Cursor> = None;
    loop {
        let page = shop.orders(user, cursor).await?;
        orders.extend(page.items.into_iter().map(|(_, order)| order));
        let Some(next) = page.next else { return Ok(orders) };
        cursor = Some(next.to_string().parse()?);
    }
}

fn tea(quantity: i64) -> Order {
    Order::from([("tea".to_owned(), quantity)])
}

#[tokio::test]
async fn checkout_changes_everything_or_nothing() -> Result<(), BoxError> {
    let cluster = start().await?;
    let shop = Shop::new(&cluster.client())?;
    shop.restock("milk", 5).await?;
    shop.add("ann", "milk", 2).await?;
    shop.add("ann", "tea", 1).await?;

    assert_eq!(shop.check_out("ann").await.unwrap_err().to_string(), "tea is sold out");
    assert_eq!(shop.restock("milk", 0).await?, 5);
    assert_eq!(history(&shop, "ann").await?, []);

    // Two devices check out at once, and only one of them finds items in the cart.
    shop.restock("tea", 9).await?;
    let (phone, laptop) = tokio::join!(shop.check_out("ann"), shop.check_out("ann"));
    assert!(phone.is_ok() != laptop.is_ok(), "{phone:?}, {laptop:?}");
    assert_eq!((shop.restock("milk", 0).await?, shop.restock("tea", 0).await?), (3, 8));
    assert_eq!(history(&shop, "ann").await?.len(), 1);
    assert!(shop.carts.get("cart:ann").await?.unwrap().is_empty());
    Ok(())
}

#[tokio::test]
async fn cart_keeps_additions_from_both_sides_of_a_partition() -> Result<(), BoxError> {
    let cluster = start().await?;
    let west = Shop::new(&cluster.client_at("n1").await?)?;
    let east = Shop::new(&cluster.client_at("n5").await?)?;
    west.restock("tea", 10).await?;

    cluster.partition(&["n1", "n2"]).await?;
    assert_eq!(west.add("ann", "tea", 1).await?.count("tea"), 1);
    assert_eq!(east.add("ann", "tea", 2).await?.count("tea"), 2);

    cluster.heal().await?;
    west.check_out("ann").await?;
    assert_eq!(history(&east, "ann").await?, [tea(3)]);
    assert_eq!(east.restock("tea", 0).await?, 7);
    Ok(())
}

#[tokio::test]
async fn orders_continue_while_a_node_is_killed() -> Result<(), BoxError> {
    const ORDERS: i64 = 25;
    let cluster = start().await?;
    let shop = Shop::new(&cluster.client())?;
    shop.restock("tea", 1000).await?;
    let order = async |quantities: std::ops::RangeInclusive<i64>| {
        for quantity in quantities {
            shop.add("ann", "tea", quantity).await?;
            shop.check_out("ann").await?;
        }
        Ok::<(), BoxError>(())
    };

    order(1..=5).await?;
    let owner = cluster.owners("shop", "stock:tea")?.remove(0);
    let (ordered, killed) = tokio::join!(order(6..=ORDERS), cluster.kill(&owner));
    killed?;
    ordered?;

    let newest_first: Vec<Order> = (1..=ORDERS).rev().map(tea).collect();
    assert_eq!(history(&shop, "ann").await?, newest_first);
    assert_eq!(shop.restock("tea", 0).await?, 1000 - (1..=ORDERS).sum::<i64>());
    Ok(())
}
