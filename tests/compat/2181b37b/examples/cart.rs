//! The shopping cart from the Dynamo paper. Two devices update it concurrently, and a read merges their versions. No added
//! item is lost, and unlike in the paper, a removed item does not come back.
//!
//! Needs only the `json` feature. With `dynamomini dev` running:
//!
//! ```sh
//! cargo run --example cart
//! ```

use std::error::Error;
use std::io::{self, Write};

use dynamomini::client::{Client, OrMap};

/// The quantity of each item.
type Cart = OrMap<String, u32>;

const KEY: &str = "example/cart";

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let file = std::env::args().nth(1);
    let client = Client::from_config(file.as_deref().unwrap_or(".dynamomini/client.toml")).await?;
    let carts = client.json::<Cart>().mergeable();

    let start = |cart: &mut Cart| {
        cart.clear();
        cart.insert("apples".into(), 3);
        cart.insert("milk".into(), 2);
    };
    carts.update(KEY, start).await?;

    // Both devices read the cart with the apples, so their writes become siblings.
    let phone = carts.update(KEY, |cart| cart.insert("pears".into(), 4));
    let laptop = carts.update(KEY, |cart| {
        cart.remove("apples");
        cart.insert("bread".into(), 1);
    });
    tokio::try_join!(phone, laptop)?;

    let cart = carts.get(KEY).await?.unwrap_or_default();
    writeln!(io::stdout(), "{cart:?}")?;
    client.close().await;
    Ok(())
}
