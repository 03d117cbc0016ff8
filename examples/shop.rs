//! A shop with a cart that merges, a checkout in one transaction, and a paged order history. `tests/kit/shop.rs` tests it.
//!
//! Needs only the `json` feature. With `dynamomini dev` running:
//!
//! ```sh
//! dynamomini namespace create shop --atomic
//! cargo run --example shop
//! ```

use std::collections::BTreeMap;
use std::io::{self, Write};

use dynamomini::client::{
    BoxError, Client, Counter, Cursor, GetOptions, Json, KeyRange, Merge, OrMap, Page, RangeOptions, Typed, TypedError,
};

/// The quantity of each item. Concurrent additions all count.
pub type Cart = OrMap<String, Counter>;
/// The quantity of each item.
pub type Order = BTreeMap<String, i64>;

const ORDERS_PER_PAGE: u32 = 20;

/// The storage of the shop.
#[derive(Debug)]
pub struct Shop {
    /// Carts are in an ordinary namespace, so that they accept additions on both sides of a partition.
    pub carts: Typed<Json<Cart>>,
    /// Stock and orders are in an atomic namespace, so that they change together.
    ledger: Client,
}

impl Shop {
    /// Opens the shop. The atomic namespace `shop` must exist.
    pub fn new(client: &Client) -> Result<Self, BoxError> {
        Ok(Self { carts: client.json().mergeable(), ledger: client.in_namespace("shop".parse()?) })
    }

    /// Adds to the stock of an item, and returns the new stock.
    pub async fn restock(&self, item: &str, quantity: i64) -> Result<i64, TypedError> {
        self.ledger.incr(format!("stock:{item}"), quantity).await
    }

    /// Adds to a user's cart.
    pub async fn add(&self, user: &str, item: &str, quantity: i64) -> Result<Cart, TypedError> {
        self.carts.update(format!("cart:{user}"), |cart| cart.add(item.into(), quantity)).await
    }

    /// Turns a user's cart into an order, and returns its number. Fails without a change if an item is sold out.
    pub async fn check_out(&self, user: &str) -> Result<u64, BoxError> {
        let cart_key = format!("cart:{user}");
        let cart = self.carts.get_with(&cart_key, GetOptions::default().strict(true)).await?.unwrap_or_default();
        let (stock, orders) = (self.ledger.json::<i64>(), self.ledger.json::<Order>());
        let checkouts = self.ledger.json::<(u64, Cart)>();

        let checkout = self.ledger.transaction(async |tx| {
            // The previous checkout has stored the cart as it left it. Merging that removes what was already ordered, so
            // two devices cannot order the same items.
            let (last_number, mut emptied) = tx.get(&checkouts, format!("checkout:{user}")).await?.unwrap_or_default();
            emptied.merge(cart.clone());
            let quantities = emptied.iter().map(|(item, quantity)| (item.clone(), quantity.value()));
            let order: Order = quantities.filter(|(_, quantity)| *quantity > 0).collect();
            if order.is_empty() {
                return Err(BoxError::from("the cart is empty"));
            }

            for (item, quantity) in &order {
                let key = format!("stock:{item}");
                let available = tx.get(&stock, &key).await?.unwrap_or(0);
                if available < *quantity {
                    return Err(format!("{item} is sold out").into());
                }
                tx.set(&stock, &key, &(available - quantity))?;
            }

            emptied.clear();
            let checkout = (last_number + 1, emptied);
            tx.set(&orders, format!("order:{{{user}}}:{:010}", checkout.0), &order)?;
            tx.set(&checkouts, format!("checkout:{user}"), &checkout)?;
            Ok(checkout)
        });
        let (number, emptied) = checkout.await?;
        self.carts.update(cart_key, |cart| cart.merge(emptied)).await?;
        Ok(number)
    }

    /// Returns a page of a user's orders, the newest first. The cursor of a page is safe to put in a link.
    pub async fn orders(&self, user: &str, cursor: Option<Cursor>) -> Result<Page<Order>, TypedError> {
        let options = RangeOptions::default().reverse(true).limit(ORDERS_PER_PAGE).cursor(cursor);
        self.ledger.json().range(KeyRange::prefix(format!("order:{{{user}}}:")), options).await
    }
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let file = std::env::args().nth(1);
    let client = Client::from_config(file.as_deref().unwrap_or(".dynamomini/client.toml")).await?;
    let shop = Shop::new(&client)?;

    shop.restock("tea", 3).await?;
    // Ann's phone and laptop add to her cart at the same time.
    tokio::try_join!(shop.add("ann", "tea", 1), shop.add("ann", "tea", 2))?;
    shop.check_out("ann").await?;

    for (key, order) in shop.orders("ann", None).await?.items {
        writeln!(io::stdout(), "{}: {order:?}", key.escape_ascii())?;
    }
    client.close().await;
    Ok(())
}
