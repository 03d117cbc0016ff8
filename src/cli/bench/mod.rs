//! `dynamomini bench`: a load generator that uses the client library.
//!
//! `mix`, `distribution`, `sizes`, `data`, `workload` and `schedule` decide which operations run and when, without any
//! I/O. `driver` and `measure` run them against a [`target::Target`], which `cluster` implements for a real cluster.
//! Start reading at `run`. The benchmark measures performance; it does not check consistency under faults.

mod args;
mod batches;
mod check;
mod cluster;
mod contexts;
mod data;
mod distribution;
mod driver;
mod load;
mod measure;
#[cfg(test)]
mod measure_tests;
mod mix;
mod pacer;
mod plot;
mod processes;
mod random;
mod recorder;
#[cfg(test)]
mod redis_benchmark_tests;
mod report;
mod request_counts;
mod run;
mod schedule;
mod sizes;
mod target;
mod workload;

pub(crate) use args::Args;
