//! The shopping cart from the Dynamo paper. The cart is a set of items. Two devices update it concurrently, and a read
//! returns the union of their versions. An added item is therefore never lost. However, if one device removes an item
//! while the other device writes, the item reappears.
//!
//! Needs only the `client` feature. With `dynamomini dev` running:
//!
//! ```sh
//! cargo run --example cart
//! ```

use std::collections::BTreeSet;
use std::error::Error;
use std::io::{self, Write};

use bytes::Bytes;
use dynamomini::client::{Client, ClientError, PutOptions, Session, UnionOfSets};

/// The key of the cart.
const CART: &str = "example/cart";

/// One of the customer's devices. Its session tracks the versions of the cart that it has seen.
struct Device {
    session: Session,
}

impl Device {
    fn new(client: &Client) -> Self {
        Self { session: client.with_resolver(UnionOfSets::default()).session() }
    }

    /// Reads the cart, merging any siblings into one set.
    async fn load(&self) -> Result<BTreeSet<Bytes>, ClientError> {
        let found = self.session.get(CART).await?;
        Ok(found.single().map(|cart| UnionOfSets::default().members(cart)).unwrap_or_default())
    }

    /// Writes the cart, replacing only the versions that this device has seen.
    async fn save(&self, cart: &BTreeSet<Bytes>) -> Result<(), ClientError> {
        self.session.put(CART, UnionOfSets::default().value(cart), PutOptions::default()).await.map(drop)
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let file = std::env::args().nth(1);
    let client = Client::from_config(file.as_deref().unwrap_or(".dynamomini/client.toml")).await?;
    let (phone, laptop) = (Device::new(&client), Device::new(&client));

    phone.load().await?;
    phone.save(&BTreeSet::from([Bytes::from("milk"), Bytes::from("apples")])).await?;
    // Both devices read the same version, and then update it concurrently.
    let (mut on_phone, mut on_laptop) = (phone.load().await?, laptop.load().await?);
    on_phone.insert(Bytes::from("pears"));
    on_laptop.insert(Bytes::from("bread"));
    on_laptop.remove(&b"apples"[..]);
    phone.save(&on_phone).await?;
    laptop.save(&on_laptop).await?;

    let siblings = client.get(CART).await?.siblings.len();
    let cart = phone.load().await?;
    let items: Vec<_> = cart.iter().map(|item| String::from_utf8_lossy(item)).collect();
    print_line(&format!("{siblings} siblings, one cart: {}", items.join(", ")))?;
    // The phone has now seen both siblings, so its next write replaces them.
    phone.save(&cart).await?;
    print_line(&format!("settled: {} sibling", client.get(CART).await?.siblings.len()))?;
    client.close().await;
    Ok(())
}

fn print_line(line: &str) -> io::Result<()> {
    writeln!(io::stdout(), "{line}")
}
