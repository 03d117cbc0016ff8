//! The scenarios of the everyday suite. Each must be fast without optimization, and may import only the modules that
//! `main_everyday.rs` declares.

mod batching;
mod checker_tests;
mod client_list;
mod conditional_writes;
mod counters;
mod events;
mod expiry;
mod idle_timeout;
mod lazy_client;
mod leases;
mod listing;
mod locks;
mod native_transactions;
mod pipelines;
mod ranges;
mod redis_errors;
mod request_cost;
mod transactions;
mod updates;
mod values;
mod watches;
