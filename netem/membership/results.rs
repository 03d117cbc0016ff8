//! Prints measurements as they are taken, and checks them against their targets.

use std::time::Duration;

use crate::meter;
use crate::meter::SchedulingDelay;
use crate::options::Options;

/// The results so far.
pub(crate) struct Results {
    pub(crate) options: ScenarioOptions,
    scheduling_delay: SchedulingDelay,
    missed: Vec<String>,
}

/// The options that scenarios need.
pub(crate) struct ScenarioOptions {
    pub(crate) rounds: usize,
    pub(crate) duration: Duration,
    pub(crate) loss: u32,
    brief: bool,
}

impl Results {
    pub(crate) fn new(options: &Options) -> Self {
        println!("# {}, {} members", options.program.name(), options.members);
        println!("{:<10} {:<46} {:>24}   target", "scenario", "measurement", "median [min-max]");
        let scenario_options = ScenarioOptions {
            rounds: options.rounds,
            duration: options.duration,
            loss: options.loss,
            brief: options.brief,
        };
        Self { options: scenario_options, scheduling_delay: SchedulingDelay::watch(), missed: Vec::new() }
    }

    /// Prints durations in seconds, and records a miss if any exceeds the target.
    pub(crate) fn record_times(&mut self, scenario: &str, label: &str, times: &[Duration], target: Option<Duration>) {
        let seconds: Vec<f64> = times.iter().map(Duration::as_secs_f64).collect();
        print_row(scenario, label, &summarize(&seconds, 2, " s"), target.map(|target| target.as_secs_f64()));
        // Under `cargo test`, the program is a debug build and shares the machine with other tests, so allow ten times
        // the target.
        let bound = target.map(|target| if self.options.brief { 10 * target } else { target });
        let worst = times.iter().max();
        if let (Some(bound), Some(worst)) = (bound, worst)
            && worst > &bound
        {
            self.missed.push(format!("{scenario}: {label}: {worst:.1?}"));
        }
    }

    /// Prints values, and records a miss if any exceeds the target.
    pub(crate) fn record_values(&mut self, scenario: &str, label: &str, values: &[f64], target: Option<f64>) {
        let digits = usize::from(values.iter().any(|value| value.fract() != 0.0)) * 2;
        print_row(scenario, label, &summarize(values, digits, ""), target);
        if target.is_some_and(|target| values.iter().any(|value| *value > target)) {
            self.missed.push(format!("{scenario}: {label}"));
        }
    }

    /// Prints how busy the machine was during a scenario.
    pub(crate) fn print_load(&self, scenario: &str) {
        let (load, late) = (meter::load(), self.scheduling_delay.take_worst_ms());
        println!("{scenario:<10} load {load}; worst scheduling delay {late} ms");
    }

    /// Returns the measurements that exceeded their targets.
    pub(crate) fn missed(&self) -> &[String] {
        &self.missed
    }
}

fn print_row(scenario: &str, label: &str, values: &str, target: Option<f64>) {
    let target = target.map_or_else(|| "-".to_owned(), |target| format!("<= {target}"));
    println!("{scenario:<10} {label:<46} {values:>24}   {target}");
}

/// Formats the median, minimum and maximum.
fn summarize(values: &[f64], digits: usize, unit: &str) -> String {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let (Some(first), Some(last)) = (sorted.first(), sorted.last()) else { return "-".to_owned() };
    let median = sorted[sorted.len() / 2];
    if sorted.len() == 1 {
        return format!("{median:.digits$}{unit}");
    }
    format!("{median:.digits$} [{first:.digits$}-{last:.digits$}]{unit}")
}
