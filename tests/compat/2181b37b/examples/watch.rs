//! Follows the changes to keys with a prefix, and resumes after an interruption without missing one.
//!
//! Needs only the `client` feature. With `dynamomini dev` running:
//!
//! ```sh
//! cargo run --example watch
//! ```

use std::error::Error;
use std::io::{self, Write};

use dynamomini::client::{Client, Resume, WatchOptions};

const PREFIX: &str = "example/order/";
const KEY: &str = "example/order/1";

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let file = std::env::args().nth(1);
    let client = Client::from_config(file.as_deref().unwrap_or(".dynamomini/client.toml")).await?;
    let orders = client.strings();

    let mut watch = orders.watch(PREFIX);
    // The watch reports every write that starts after `begin` has returned.
    watch.begin().await?;
    orders.set(KEY, "paid").await?;
    let change = watch.next().await?.ok_or("the client was closed")?;
    writeln!(io::stdout(), "{} is now {:?}", change.key.escape_ascii(), change.value)?;

    // A real program stores the token after it has processed the change.
    let token = change.resume.to_string();
    drop(watch);
    orders.remove(KEY).await?;

    let mut watch = orders.watch_with(PREFIX, WatchOptions::default().resume(token.parse::<Resume>()?))?;
    // A change may be reported twice, so the earlier value may come first.
    while let Some(change) = watch.next().await? {
        if change.value.is_none() {
            writeln!(io::stdout(), "{} was deleted", change.key.escape_ascii())?;
            break;
        }
    }
    drop(watch);
    client.close().await;
    Ok(())
}
