//! Runs `dynamomini bench` inside a lab and parses its report.

use std::process::{Child, Stdio};

use serde_json::Value;

use crate::lab::Lab;

/// The results of one run. Latencies are in milliseconds, and are `None` if no operation succeeded.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct BenchResult {
    pub(crate) per_second: f64,
    pub(crate) p50: Option<f64>,
    pub(crate) p99: Option<f64>,
    pub(crate) p99_9: Option<f64>,
    pub(crate) errors: u64,
    pub(crate) not_begun: u64,
}

/// A running benchmark.
pub(crate) struct BenchProcess(Child);

/// Starts `dynamomini bench` in the namespace of `node`.
///
/// # Errors
/// Fails if the process cannot be started.
pub(crate) fn start(lab: &Lab, node: usize, arguments: &[&str]) -> Result<BenchProcess, String> {
    let mut command = lab.client(node)?;
    command.arg("bench").args(arguments).arg("--json").stdout(Stdio::piped()).stderr(Stdio::piped());
    Ok(BenchProcess(command.spawn().map_err(|error| format!("{command:?}: {error}"))?))
}

impl BenchProcess {
    /// Waits for the benchmark to exit and returns its results. Failed operations are counted in the results.
    ///
    /// # Errors
    /// Fails if the benchmark printed no valid report.
    pub(crate) fn wait(self) -> Result<BenchResult, String> {
        let output = self.0.wait_with_output().map_err(|error| error.to_string())?;
        let text = String::from_utf8_lossy(&output.stdout);
        let report: Value = serde_json::from_str(&text)
            .map_err(|error| format!("bench: {error}: {text}{}", String::from_utf8_lossy(&output.stderr)))?;
        parse_report(&report).ok_or_else(|| format!("bench: {text}{}", String::from_utf8_lossy(&output.stderr)))
    }
}

/// Extracts the results from a JSON report.
pub(crate) fn parse_report(report: &Value) -> Option<BenchResult> {
    let field = |name: &str| report["all"][name].as_f64();
    Some(BenchResult {
        per_second: field("per_second").unwrap_or(0.0),
        p50: field("p50"),
        p99: field("p99"),
        p99_9: field("p99_9"),
        errors: report["errors"].as_u64()?,
        not_begun: report["not_begun"].as_u64()?,
    })
}

/// Preloads the keys that later runs read.
///
/// # Errors
/// Fails if `dynamomini bench load` fails.
pub(crate) fn preload(lab: &Lab, keys: u64, value: &str) -> Result<(), String> {
    let mut command = lab.client(0)?;
    command.args(["bench", "load", "--keys", &keys.to_string(), "--value-size", value]);
    crate::shell::run_with_input(command, "").map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_reports_with_and_without_successes() {
        let report = serde_json::json!({"all": {"per_second": 5.5, "p50": 1.0, "p99": 2.0, "p99_9": 3.0}, "errors": 4,
            "not_begun": 0});
        let result = parse_report(&report).unwrap();
        assert_eq!((result.per_second, result.p99_9, result.errors), (5.5, Some(3.0), 4));
        let result = parse_report(&serde_json::json!({"all": null, "errors": 4, "not_begun": 7})).unwrap();
        assert_eq!((result.per_second, result.p50, result.not_begun), (0.0, None, 7));
        assert!(parse_report(&serde_json::json!({"error": "no cluster"})).is_none());
    }
}
