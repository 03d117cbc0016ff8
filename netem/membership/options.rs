//! Command-line options.

use std::path::PathBuf;
use std::time::Duration;

use crate::agent::Program;
use crate::scenario;

const USAGE: &str = "usage: run [SCENARIO...] [--members 16] [--rounds 5] [--seconds 60] [--loss 30] \
[--serf | --program PATH] [--logs DIR]";

/// The scenarios to run and their parameters.
pub(crate) struct Options {
    pub(crate) scenarios: Vec<String>,
    pub(crate) program: Program,
    pub(crate) members: usize,
    /// Number of times that each scenario is repeated.
    pub(crate) rounds: usize,
    /// Duration of the scenarios that run for a fixed time.
    pub(crate) duration: Duration,
    /// Percentage of packets lost on each path.
    pub(crate) loss: u32,
    /// Whether this is the short run that `cargo test` starts. Its time limits are relaxed to allow for a busy machine
    /// and a debug build.
    pub(crate) brief: bool,
    /// The directory to which the members' logs are copied.
    pub(crate) logs: Option<PathBuf>,
}

impl Options {
    /// Parses the arguments that follow `run`.
    pub(crate) fn parse(arguments: &[String]) -> Result<Self, String> {
        let default_path = option_env!("CARGO_BIN_EXE_dynamomini").unwrap_or("dynamomini");
        let mut options = Self {
            scenarios: Vec::new(),
            program: Program::DynamoMini(PathBuf::from(default_path)),
            members: 16,
            rounds: 5,
            duration: Duration::from_secs(60),
            loss: 30,
            brief: false,
            logs: None,
        };
        let mut arguments = arguments.iter();
        while let Some(argument) = arguments.next() {
            let mut value = || arguments.next().ok_or(format!("{argument} needs a value; {USAGE}"));
            match argument.as_str() {
                "--members" => options.members = number(value()?)?,
                "--rounds" => options.rounds = number(value()?)?,
                "--seconds" => options.duration = Duration::from_secs(number(value()?)?),
                "--loss" => options.loss = number(value()?)?,
                "--serf" => options.program = Program::Serf,
                "--program" => options.program = Program::DynamoMini(PathBuf::from(value()?)),
                "--logs" => options.logs = Some(PathBuf::from(value()?)),
                "--brief" => {
                    options.brief = true;
                    (options.members, options.rounds, options.duration) = (6, 1, Duration::from_secs(12));
                    options.scenarios = ["kill", "silent", "loss"].map(str::to_owned).to_vec();
                }
                name if scenario::NAMES.contains(&name) => options.scenarios.push(name.to_owned()),
                other => {
                    return Err(format!("unknown argument {other}; {USAGE}\nscenarios: {}", scenario::NAMES.join(" ")));
                }
            }
        }
        if options.scenarios.is_empty() {
            options.scenarios = scenario::NAMES.map(str::to_owned).to_vec();
        }
        if !(4..=64).contains(&options.members) || options.rounds == 0 || options.loss > 90 {
            return Err("--members must be from 4 to 64, --rounds at least 1, and --loss at most 90".to_owned());
        }
        Ok(options)
    }
}

fn number<T: std::str::FromStr>(text: &str) -> Result<T, String> {
    text.parse().map_err(|_| format!("invalid number {text}; {USAGE}"))
}
