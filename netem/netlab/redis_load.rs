//! A load generator for Redis, used as a baseline. Each write is a `SET` followed by a `WAIT` for one replica.
//!
//! Like `dynamomini bench --rate`, it is open-loop: latency is measured from a write's scheduled start. `WAIT` blocks
//! its connection, so each write in flight needs its own connection.

use std::time::Duration;

use hdrhistogram::Histogram;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep_until, timeout_at};

/// Arguments of `redis-load`.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Args {
    /// Writes per second.
    #[arg(long)]
    rate: u32,
    #[arg(long)]
    seconds: u32,
    /// Value size in bytes.
    #[arg(long, default_value_t = 1_024)]
    size: usize,
    /// Number of connections, which limits the writes in flight.
    #[arg(long, default_value_t = 256)]
    connections: u16,
}

/// Upper bound of the latency histogram, in microseconds. It is larger than `DEADLINE`.
const LATENCY_MAX_US: u64 = 60_000_000;
/// The deadline of each write, equal to the DynamoMini client's default.
const DEADLINE: Duration = Duration::from_secs(5);

impl Args {
    /// Runs the load against the Redis server in the current network namespace, and prints the results as JSON.
    ///
    /// # Errors
    /// Fails if a connection cannot be established.
    pub(crate) fn run(&self) -> Result<(), String> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.map_err(|error| error.to_string())?.block_on(self.load())
    }

    async fn load(&self) -> Result<(), String> {
        // The channel has capacity for every connection, so putting a connection back into the pool never fails.
        let (pool, mut idle) = mpsc::channel(usize::from(self.connections.max(1)));
        for _ in 0..self.connections {
            let stream = TcpStream::connect("127.0.0.1:6379").await.map_err(|error| format!("redis: {error}"))?;
            stream.set_nodelay(true).map_err(|error| error.to_string())?;
            pool.try_send(BufReader::new(stream)).map_err(|error| error.to_string())?;
        }
        let mut latencies =
            Histogram::<u64>::new_with_bounds(1, LATENCY_MAX_US, 3).map_err(|error| error.to_string())?;
        let mut errors = 0_u64;
        let mut record_outcome = |done: Result<(Duration, bool), JoinError>| match done {
            Ok((latency, true)) => latencies.saturating_record(u64::try_from(latency.as_micros()).unwrap_or(u64::MAX)),
            Ok((_, false)) | Err(_) => errors += 1,
        };
        let mut writes = JoinSet::new();
        let value = "x".repeat(self.size);
        let (began, step) = (Instant::now(), Duration::from_secs(1) / self.rate.max(1));
        let total = self.rate.saturating_mul(self.seconds);
        let mut not_begun = 0_u64;
        for number in 0..total {
            let due = began + step * number;
            sleep_until(due).await;
            // If no connection becomes idle before the write's deadline, the write is never sent and is counted in
            // `not_begun`.
            let Ok(Some(connection)) = timeout_at(due + DEADLINE, idle.recv()).await else {
                not_begun += 1;
                continue;
            };
            let line = format!("SET key:{} {value}\r\nWAIT 1 {}\r\n", number % 2_000, DEADLINE.as_millis());
            let pool = pool.clone();
            writes.spawn(async move {
                let mut connection = connection;
                let done = timeout_at(due + DEADLINE, write(&mut connection, &line)).await;
                let is_replicated = matches!(done, Ok(Ok(true)));
                // A connection with outstanding replies cannot be reused.
                if matches!(done, Ok(Ok(_))) {
                    drop(pool.try_send(connection));
                }
                (due.elapsed(), is_replicated)
            });
            while let Some(done) = writes.try_join_next() {
                record_outcome(done);
            }
        }
        while let Some(done) = writes.join_next().await {
            record_outcome(done);
        }
        let ms = |quantile: f64| Duration::from_micros(latencies.value_at_quantile(quantile)).as_secs_f64() * 1e3;
        let all = serde_json::json!({"per_second": f64::from(total) / f64::from(self.seconds.max(1)), "p50": ms(0.5),
            "p99": ms(0.99), "p99_9": ms(0.999)});
        println!("{}", serde_json::json!({"all": all, "errors": errors, "not_begun": not_begun}));
        Ok(())
    }
}

/// Sends a write, and returns whether a replica acknowledged it in time.
async fn write(connection: &mut BufReader<TcpStream>, line: &str) -> std::io::Result<bool> {
    connection.get_mut().write_all(line.as_bytes()).await?;
    let (mut set, mut wait) = (String::new(), String::new());
    connection.read_line(&mut set).await?;
    connection.read_line(&mut wait).await?;
    let replicas = wait.trim().strip_prefix(':').and_then(|count| count.parse::<u32>().ok());
    Ok(set.trim() == "+OK" && replicas.is_some_and(|count| count >= 1))
}
