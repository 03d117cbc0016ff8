//! Loads many keys fast and reads them back: batches go to the owners of their keys, several at a time, from one task;
//! the client waits by itself when too much is under way.
//!
//! Needs the `client` feature only. With a cluster of `dynamomini dev` running:
//!
//! ```sh
//! cargo run --release --example bulk_load -- 100000
//! ```

use std::error::Error;
use std::io::{self, Write};
use std::time::Duration;

use dynamomini::client::{Client, ClientError, ScanOptions, SetOptions};
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::time::Instant;

/// Keys of one call.
const BATCH: usize = 1_000;
/// Calls under way at once.
const AT_ONCE: usize = 4;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut args = std::env::args().skip(1);
    let count: usize = args.next().ok_or("usage: bulk_load KEYS [CLIENT.toml]")?.parse()?;
    let client = Client::from_config(args.next().as_deref().unwrap_or(".dynamomini/client.toml")).await?;

    let began = Instant::now();
    let (written, failed) = load(&client, count).await;
    writeln!(io::stdout(), "{written} written, {failed} of them failed, in {:?}", began.elapsed())?;
    let found = found(&client).await?;
    let reads = client.metrics().others.latency;
    writeln!(io::stdout(), "{found} found; half of the pages took up to {:?}", reads.per_mille(500))?;
    client.close().await;
    Ok(())
}

/// Writes all keys. How many that were, and how many of them failed: each stands alone, and can be written again.
async fn load(client: &Client, count: usize) -> (usize, usize) {
    let batches = (0..count).step_by(BATCH).map(|first| {
        let pairs = (first..count.min(first + BATCH))
            .map(|number| (format!("example/bulk/{number}"), format!("value of {number}")));
        let options = SetOptions::default().ttl(Duration::from_secs(3600)).timeout(Duration::from_secs(30));
        client.multi_set_with(pairs, options)
    });
    let mut batches = stream::iter(batches).buffer_unordered(AT_ONCE);
    let (mut written, mut failed) = (0, 0);
    while let Some(outcomes) = batches.next().await {
        failed += outcomes.iter().filter(|outcome| outcome.is_err()).count();
        written += outcomes.len();
    }
    (written, failed)
}

/// Counts the keys that are there.
async fn found(client: &Client) -> Result<usize, ClientError> {
    let scan = client.scan("example/bulk/", ScanOptions { keys_only: true, ..ScanOptions::default() });
    scan.try_fold(0, async |found, _| Ok(found + 1)).await
}
