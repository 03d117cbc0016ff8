//! A tour of `Client`, the layer below the typed handles: write, read, and resolve concurrent writes by hand.
//!
//! Needs only the `client` feature. With `dynamomini dev` running in the current directory:
//!
//! ```sh
//! cargo run --example quickstart
//! ```
//!
//! To use another cluster, pass the path of its `client.toml` as an argument.

use std::error::Error;
use std::io::{self, Write};

use dynamomini::client::{Client, Found, PutOptions};

/// The key that this example writes.
const KEY: &str = "quickstart/cart";

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let file = std::env::args().nth(1);
    let client = Client::from_config(file.as_deref().unwrap_or(".dynamomini/client.toml")).await?;

    // `set` replaces any existing value.
    client.set(KEY, "milk").await?;
    let value = client.get(KEY).await?.value()?.ok_or("the key was deleted concurrently")?;
    print_line(&format!("read: {}", String::from_utf8_lossy(&value)))?;

    // Simulate two concurrent writers that read the same version. A put with a read's context replaces only the
    // versions that the read returned, so both values are kept as siblings.
    let seen = client.get(KEY).await?;
    client.put(KEY, "milk,apples", PutOptions::after(&seen.context)).await?;
    client.put(KEY, "milk,pears", PutOptions::after(&seen.context)).await?;

    // The next read returns both siblings. Writing with its context replaces them with the merged value.
    let found = client.get(KEY).await?;
    print_line(&format!("{} values", found.siblings.len()))?;
    client.put(KEY, union(&found), PutOptions::after(&found.context)).await?;

    let settled = client.get(KEY).await?.value()?.ok_or("the key was deleted concurrently")?;
    print_line(&format!("settled: {}", String::from_utf8_lossy(&settled)))?;
    client.close().await;
    Ok(())
}

/// Merges the siblings' comma-separated items, removing duplicates.
fn union(found: &Found) -> String {
    let texts: Vec<String> =
        found.siblings.iter().map(|sibling| String::from_utf8_lossy(&sibling.value).into_owned()).collect();
    let mut items: Vec<&str> = texts.iter().flat_map(|text| text.split(',')).collect();
    items.sort_unstable();
    items.dedup();
    items.join(",")
}

fn print_line(line: &str) -> io::Result<()> {
    writeln!(io::stdout(), "{line}")
}
