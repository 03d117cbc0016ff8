//! Tests that use only the public API, on clusters of the test kit.

#![allow(clippy::unwrap_used, reason = "this crate is tests only")]

mod cleanup;
mod faults;
mod shop;

type TestResult = Result<(), Box<dyn std::error::Error>>;
