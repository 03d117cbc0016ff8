//! `dynamomini bench`: a load generator that uses the client library.
//!
//! `mix`, `popularity`, `sizes`, `data`, `workload` and `schedule` decide which operations run and when, without any
//! I/O. `driver` and `measure` run them against a [`target::Target`], which `cluster` implements for a real cluster.
//! Start reading at `run`. The benchmark measures performance; it does not check consistency under faults.

mod args;
mod request_counts;
mod check;
mod cluster;
mod contexts;
mod data;
mod random;
mod driver;
mod load;
mod measure;
#[cfg(test)]
mod measure_tests;
mod mix;
mod pacer;
mod plot;
mod distribution;
mod processes;
mod recorder;
#[cfg(test)]
mod redis_benchmark_tests;
mod report;
mod run;
mod schedule;
mod sizes;
mod batches;
mod target;
mod workload;

pub(crate) use args::Args;
