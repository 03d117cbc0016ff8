//! `dynamomini bench load`: writes every key of a data set.

use std::ops::Range;

use anyhow::bail;
use dynamomini_backup::chunk_timeout::ChunkTimeout;
use dynamomini_bench::bulk::{BatchResult, Failures};
use dynamomini_bench::data::DataSet;
use dynamomini_bench::{bulk, random};
use dynamomini_client::{Client, GetOptions, PutOptions};
use dynamomini_common::meter::quantity;
use dynamomini_config::ClientConfig;
use serde::Serialize;
use tokio::time::Instant;

use crate::bench::batches::for_each_batch;
use crate::bench::data::DataArgs;
use crate::connect::Connect;
use crate::{AlreadyReported, Context};

/// Arguments of `bench load`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Each key is read first, so that the write can replace all of the key's current values. If the \
cluster is overloaded, requests are retried for up to a minute. Ctrl-C stops the command early. The exit status is 1 \
unless all keys were written.

With --json: {\"keys\", \"written\", \"failed\", \"error_kinds\": {KIND: {\"count\", \"example\"}}, \"bytes\", \"seconds\", \
\"interrupted\"}.

Example:
  dynamomini bench load --keys 1000000 --value-size uniform:100..2000 --seed 7"
)]
pub(crate) struct Args {
    #[command(flatten)]
    data: DataArgs,
    /// Keys are written in batches. This is the number of batches in flight at a time.
    #[arg(long, value_name = "NUMBER", default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..=256))]
    in_flight: u16,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, Default, Serialize)]
struct LoadReport {
    keys: u64,
    written: u64,
    failed: u64,
    error_kinds: Failures,
    bytes: u64,
    seconds: f64,
    interrupted: bool,
}

impl Args {
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        let data = self.data.data()?;
        let keys = self.data.keys;
        let concurrency = usize::from(self.in_flight);
        let report = self.connect.run(context, async |client, config| {
            let started = Instant::now();
            let mut report = LoadReport { keys, ..LoadReport::default() };
            let timeouts = ChunkTimeout::default();
            let work = |range| load_batch(client, config, &data, &timeouts, range);
            let completed = for_each_batch(&data, keys, concurrency, "written", work, |batch| report.add(batch)).await;
            report.interrupted = !completed;
            report.seconds = started.elapsed().as_secs_f64();
            Ok(report)
        })?;
        context.output.print(&report, LoadReport::text)?;
        match report.keys - report.written {
            0 => Ok(()),
            _ if context.output.is_json() => Err(AlreadyReported.into()),
            // The batches that were in flight may still be applied.
            missing if report.interrupted => bail!("interrupted; up to {missing} of {} keys are missing", report.keys),
            missing => bail!("{missing} of {} keys were not written", report.keys),
        }
    }
}

async fn load_batch(
    client: &Client,
    config: &ClientConfig,
    data: &DataSet,
    timeouts: &ChunkTimeout,
    range: Range<u64>,
) -> BatchResult {
    let started = Instant::now();
    let timeout = timeouts.next(config.timeout);
    let read = GetOptions { r: config.r, timeout: Some(timeout), ..GetOptions::default() };
    let write = PutOptions { w: config.w, timeout: Some(timeout), ..PutOptions::default() };
    let result = bulk::load(client, data, read, write, range).await;
    timeouts.record(started.elapsed(), timeout);
    result
}

impl LoadReport {
    fn add(&mut self, batch: BatchResult) {
        self.written += batch.written;
        self.bytes += batch.bytes;
        self.failed += batch.failures.count();
        self.error_kinds.merge(batch.failures);
    }

    fn text(&self) -> String {
        let Self { keys, written, seconds, bytes, .. } = self;
        let size = quantity::bytes(*bytes);
        let rate = random::to_f64(*written) / seconds.max(1e-9);
        let suffix = if self.interrupted { ", interrupted" } else { "" };
        format!(
            "{written} of {keys} keys written, {size}, in {seconds:.1} s ({rate:.0}/s){suffix}\n{}",
            self.error_kinds.text()
        )
    }
}
