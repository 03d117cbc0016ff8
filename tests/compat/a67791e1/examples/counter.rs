//! A grow-only counter (G-Counter) that several writers increment concurrently without losing updates. Each writer
//! keeps its own count, and a custom resolver merges siblings.
//!
//! Needs only the `client` feature. With `dynamomini dev` running:
//!
//! ```sh
//! cargo run --example counter
//! ```

use std::collections::BTreeMap;
use std::error::Error;
use std::io::{self, Write};

use bytes::Bytes;
use dynamomini::client::{Client, ClientError, PutOptions, Resolve, Session, Sibling};

/// The key of the counter.
const VISITS: &str = "example/visits";

/// The count of each writer, stored as one line per writer. A count only grows, so if two siblings have different
/// counts for a writer, the larger count is the newer one.
#[derive(Debug, Default)]
struct Counts(BTreeMap<String, u64>);

impl Counts {
    fn parse(value: &[u8]) -> Self {
        let text = String::from_utf8_lossy(value);
        let lines = text.lines().filter_map(|line| line.split_once(' '));
        Self(lines.filter_map(|(writer, count)| Some((writer.to_owned(), count.parse().ok()?))).collect())
    }

    fn merge(&mut self, other: Self) {
        for (writer, count) in other.0 {
            let current = self.0.entry(writer).or_default();
            *current = count.max(*current);
        }
    }

    fn value(&self) -> Bytes {
        let lines: Vec<String> = self.0.iter().map(|(writer, count)| format!("{writer} {count}")).collect();
        Bytes::from(lines.join("\n"))
    }
}

/// A resolver that merges siblings by taking each writer's maximum count.
#[derive(Debug)]
struct MergeCounts;

impl Resolve for MergeCounts {
    fn resolve(&self, _key: &[u8], siblings: Vec<Sibling>) -> Vec<Sibling> {
        let mut all = Counts::default();
        siblings.iter().for_each(|sibling| all.merge(Counts::parse(&sibling.value)));
        let last = siblings.into_iter().max_by_key(|sibling| sibling.stamp);
        last.map(|last| Sibling { value: all.value(), ..last }).into_iter().collect()
    }
}

/// Increments a writer's count. The session ensures that the writer reads its own earlier writes.
async fn increment(session: &Session, writer: &str) -> Result<(), ClientError> {
    let found = session.get(VISITS).await?;
    let mut counts = found.single().map(|value| Counts::parse(value)).unwrap_or_default();
    *counts.0.entry(writer.to_owned()).or_default() += 1;
    session.put(VISITS, counts.value(), PutOptions::default()).await.map(drop)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let file = std::env::args().nth(1);
    let client = Client::from_config(file.as_deref().unwrap_or(".dynamomini/client.toml")).await?;
    client.delete(VISITS, PutOptions::after(&client.get(VISITS).await?.context)).await?;

    let merging = client.with_resolver(MergeCounts);
    let writer = async |name: &str| -> Result<(), ClientError> {
        let session = merging.session();
        for _ in 0..20 {
            increment(&session, name).await?;
        }
        Ok(())
    };
    tokio::try_join!(writer("north"), writer("south"), writer("west"))?;

    let found = merging.get(VISITS).await?;
    let counts = found.single().map(|value| Counts::parse(value)).unwrap_or_default();
    let total: u64 = counts.0.values().sum();
    writeln!(io::stdout(), "{total} visits, counted by {} writers", counts.0.len())?;
    client.close().await;
    Ok(())
}
