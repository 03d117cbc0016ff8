//! Loads many keys quickly and counts them with a scan. One task keeps several batches in flight. The client routes
//! each key to its replicas, and applies backpressure if too many requests are in flight.
//!
//! Needs only the `client` feature. With `dynamomini dev` running:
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

/// Number of keys per batch.
const BATCH_SIZE: usize = 1_000;
/// Number of concurrent batches.
const CONCURRENCY: usize = 4;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut args = std::env::args().skip(1);
    let count: usize = args.next().ok_or("usage: bulk_load KEYS [CLIENT.toml]")?.parse()?;
    let client = Client::from_config(args.next().as_deref().unwrap_or(".dynamomini/client.toml")).await?;

    let began = Instant::now();
    let (attempted, failed) = load(&client, count).await;
    writeln!(io::stdout(), "{attempted} writes, {failed} failed, in {:?}", began.elapsed())?;
    let found = count_keys(&client).await?;
    let reads = client.metrics().others.latency;
    writeln!(io::stdout(), "{found} keys found; median page latency {:?}", reads.per_mille(500))?;
    client.close().await;
    Ok(())
}

/// Writes all keys, and returns the numbers of attempted and failed writes. Each write succeeds or fails independently,
/// and is safe to repeat.
async fn load(client: &Client, count: usize) -> (usize, usize) {
    let batches = (0..count).step_by(BATCH_SIZE).map(|first| {
        let pairs = (first..count.min(first + BATCH_SIZE))
            .map(|number| (format!("example/bulk/{number}"), format!("value of {number}")));
        let options = SetOptions::default().ttl(Duration::from_secs(3600)).timeout(Duration::from_secs(30));
        client.multi_set_with(pairs, options)
    });
    let mut batches = stream::iter(batches).buffer_unordered(CONCURRENCY);
    let (mut attempted, mut failed) = (0, 0);
    while let Some(outcomes) = batches.next().await {
        failed += outcomes.iter().filter(|outcome| outcome.is_err()).count();
        attempted += outcomes.len();
    }
    (attempted, failed)
}

/// Counts the keys with the example's prefix.
async fn count_keys(client: &Client) -> Result<usize, ClientError> {
    let scan = client.scan("example/bulk/", ScanOptions::default().keys_only(true));
    scan.try_fold(0, async |found, _| Ok(found + 1)).await
}
