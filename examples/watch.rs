//! Keeps a cache of the keys with a prefix, and resumes after an interruption without missing a change.
//!
//! Needs only the `client` feature. With `dynamomini dev` running:
//!
//! ```sh
//! cargo run --example watch
//! ```

use std::collections::BTreeMap;
use std::error::Error;
use std::io::{self, Write};
use std::time::Duration;

use dynamomini::client::{Client, Resume, SetOptions, TypedWatch, Utf8, WatchEvent, WatchOptions};

const PREFIX: &str = "example/order/";

/// A copy of the orders in this process.
#[derive(Default)]
struct Cache {
    orders: BTreeMap<String, String>,
    is_loaded: bool,
}

impl Cache {
    /// Applies the next event of a watch.
    async fn update(&mut self, watch: &mut TypedWatch<Utf8>) -> Result<(), Box<dyn Error>> {
        match watch.next_event().await?.ok_or("the client was closed")? {
            // The watch loads the values again if it has been interrupted for so long that it may have missed a delete.
            WatchEvent::Loading => *self = Self::default(),
            WatchEvent::Loaded => self.is_loaded = true,
            WatchEvent::Change(change) => {
                let key = String::from_utf8(change.key.into())?;
                match change.value {
                    Some(order) => self.orders.insert(key, order),
                    None => self.orders.remove(&key),
                };
            }
            WatchEvent::Degraded(cause) => writeln!(io::stderr(), "the cache may be outdated: {cause}")?,
            WatchEvent::Recovered => writeln!(io::stderr(), "the cache is current again")?,
        }
        Ok(())
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let file = std::env::args().nth(1);
    let client = Client::from_config(file.as_deref().unwrap_or(".dynamomini/client.toml")).await?;
    let orders = client.strings();
    orders.set("example/order/1", "open").await?;

    let mut cache = Cache::default();
    let options = WatchOptions::default().current_values(true);
    let mut watch = orders.watch_with(PREFIX, options.clone())?;
    while !cache.is_loaded {
        cache.update(&mut watch).await?;
    }
    writeln!(io::stdout(), "loaded {:?}", cache.orders)?;

    // A program that saves its cache saves the token with it.
    let token = watch.resume().ok_or("the watch has not started")?.to_string();
    drop(watch);
    orders.set_with("example/order/1", "paid", SetOptions::default().ttl(Duration::from_secs(1))).await?;

    // No client reads the order, but the watch reports its expiry.
    let mut watch = orders.watch_with(PREFIX, options.resume(token.parse::<Resume>()?))?;
    while cache.orders.contains_key("example/order/1") {
        cache.update(&mut watch).await?;
    }
    writeln!(io::stdout(), "example/order/1 has expired")?;
    client.close().await;
    Ok(())
}
