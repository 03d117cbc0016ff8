//! Simulations of the SWIM state machine with up to a thousand members.
//!
//! The state machine is pure, so no async runtime is needed. `net` is a discrete-event simulator, `checks` has the
//! assertions, and the remaining modules are scenarios. A failure prints the command that reproduces it.

mod checks;
mod conditions;
mod faults;
mod figures;
mod fuzz;
mod lifecycle;
mod malformed;
mod net;
mod presets;
mod scale;
mod signer;
mod views;

/// Returns the seeds of a scenario. If `SIM_SEED` is set, its value is the only seed. Without `SIM_SEED`, the number of
/// seeds is `default_count` multiplied by `SIM_SEEDS`, which defaults to 1.
fn seeds(default_count: u64) -> std::ops::Range<u64> {
    let number = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().expect("seeds must be numbers"));
    if let Some(seed) = number("SIM_SEED") {
        return seed..seed + 1;
    }
    1..1 + default_count * number("SIM_SEEDS").unwrap_or(1).max(1)
}
