//! The client library in one page: connect, write, read, and settle what two writers left who did not know of each
//! other.
//!
//! Needs the `client` feature only. With a cluster of `dynamomini dev` running in this folder:
//!
//! ```sh
//! cargo run --example quickstart
//! ```
//!
//! Elsewhere, name the `client.toml`.

use std::error::Error;
use std::io::{self, Write};

use dynamomini::client::{Client, Found, PutOptions};

/// The key that is written, under a prefix of its own.
const KEY: &str = "quickstart/cart";

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let file = std::env::args().nth(1);
    let client = Client::from_config(file.as_deref().unwrap_or(".dynamomini/client.toml")).await?;

    // In place of whatever there is.
    client.set(KEY, "milk").await?;
    let value = client.get(KEY).await?.value()?.ok_or("somebody else deletes the same key")?;
    say(&format!("read: {}", String::from_utf8_lossy(&value)))?;

    // Two writers who have read the same go on without knowing of each other. The context of a read makes a write
    // replace what was read and nothing else, so that neither is lost.
    let seen = client.get(KEY).await?;
    client.put(KEY, "milk,apples", PutOptions::after(&seen.context)).await?;
    client.put(KEY, "milk,pears", PutOptions::after(&seen.context)).await?;

    // The next reader gets both, and settles it.
    let found = client.get(KEY).await?;
    say(&format!("{} values", found.siblings.len()))?;
    client.put(KEY, union(&found), PutOptions::after(&found.context)).await?;

    let settled = client.get(KEY).await?.value()?.ok_or("somebody else deletes the same key")?;
    say(&format!("settled: {}", String::from_utf8_lossy(&settled)))?;
    client.close().await;
    Ok(())
}

/// What all siblings hold, each thing once.
fn union(found: &Found) -> String {
    let texts: Vec<String> =
        found.siblings.iter().map(|sibling| String::from_utf8_lossy(&sibling.value).into_owned()).collect();
    let mut things: Vec<&str> = texts.iter().flat_map(|text| text.split(',')).collect();
    things.sort_unstable();
    things.dedup();
    things.join(",")
}

fn say(line: &str) -> io::Result<()> {
    writeln!(io::stdout(), "{line}")
}
