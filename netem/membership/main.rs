//! Tests and benchmarks membership with real processes on impaired networks. Each member runs in its own network
//! namespace, and all namespaces share one bridge. No data is written.
//!
//! Without arguments, this is a test with six nodes: one is killed and restarted, one is disconnected, and then all
//! links lose 30% of their packets. With `run`, it runs the named scenarios and prints measurements:
//!
//! ```sh
//! cargo test --release --test membership -- run                # all scenarios, with 16 nodes
//! cargo test --release --test membership -- run kill loss --members 32 --rounds 10 --loss 40 --seconds 300
//! cargo test --release --test membership -- run kill --serf    # the same with Debian's serf package
//! ```
//!
//! `--logs DIRECTORY` keeps the members' logs, and `--program PATH` tests another build. Pass node settings as
//! environment variables, such as `DYNAMOMINI_TIMEOUTS_IDLE_MS`.
//!
//! | Scenario | Description |
//! |---|---|
//! | `join` | All other members start at once, with the first member as their seed. |
//! | `kill` | One member is killed and restarted, with an empty disk in every other round. |
//! | `silent` | One member is silently disconnected, and reconnected 8 s after all others have noticed. |
//! | `restart` | All members are killed and restarted at once. |
//! | `loss` | Every path loses the same share of packets in each direction: at 40%, only 36% of round trips succeed. |
//! | `sick` | A quarter of the members repeatedly pause for 8 s and run for 50 ms. |
//! | `halves` | The cluster is partitioned into halves, and then healed. |
//! | `oneway` | All packets from one member to one other member are dropped. |
//! | `idle` | Nothing happens; measures CPU time, traffic and memory. |
//! | `dead` | Like `idle`, while one member stays down. |
//!
//! Times are taken when the test reads the members' log lines. After each scenario, the test prints the machine's load
//! and the worst delay of a 10 ms timer. If that delay approaches 100 ms, the results reflect the machine more than the
//! protocol.
//!
//! The test needs root and the packages `util-linux`, `iproute2`, `nftables` and `procps`, and is skipped without them.
//! Everything runs in network, PID and mount namespaces that disappear when this process exits for any reason, so there
//! is nothing to clean up.
#![allow(clippy::disallowed_methods, clippy::print_stdout, clippy::print_stderr, missing_docs)]

mod agent;
mod faults;
mod lab;
mod log;
mod meter;
mod net;
mod options;
mod results;
mod scenario;
mod wait;

use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode, Stdio};

use self::lab::Lab;
use self::net::Net;
use self::options::Options;
use self::results::Results;

/// The test name that `cargo test` filters are matched against.
const NAME: &str = "membership_of_processes_in_namespaces";

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.first().map(String::as_str) {
        Some("inside") => inside(&arguments[1..]),
        Some("run") => enter(&arguments[1..], true),
        _ if is_selected(&arguments) => enter(&["--brief".to_owned()], false),
        _ => ExitCode::SUCCESS,
    }
}

/// Returns whether the `cargo test` arguments select this test. Cargo passes them to every test binary.
fn is_selected(arguments: &[String]) -> bool {
    let listing = arguments.iter().any(|argument| argument == "--list" || argument == "--ignored");
    let mut filters = arguments.iter().filter(|argument| !argument.starts_with('-')).peekable();
    !listing && (filters.peek().is_none() || filters.any(|filter| NAME.contains(filter.as_str())))
}

/// Re-executes this program in new Linux namespaces, where it continues in the function `inside`. `requested` is true
/// if the user passed `run`. If the necessary privileges are missing, a requested run fails, whereas a run under `cargo
/// test` is skipped.
fn enter(arguments: &[String], requested: bool) -> ExitCode {
    if let Err(error) = Options::parse(arguments) {
        eprintln!("{error}");
        return ExitCode::from(2);
    }
    let probe = "ip link add t0 type veth peer name t1 && mount -t tmpfs none /run && nft list ruleset";
    let probed = namespaces().args(["sh", "-c", probe]).stdout(Stdio::null()).stderr(Stdio::null()).status();
    if !probed.is_ok_and(|status| status.success()) {
        eprintln!(
            "########## SKIPPED: this test needs root, unshare, ip and nft (util-linux, iproute2, nftables) \
             ##########"
        );
        return if requested { ExitCode::FAILURE } else { ExitCode::SUCCESS };
    }
    let Ok(executable) = std::env::current_exe() else { return ExitCode::FAILURE };
    // PID 1 of a namespace ignores SIGINT. To keep Ctrl-C working, run a shell as PID 1 and this program as its child.
    let error =
        namespaces().args(["sh", "-c", "\"$@\"; exit $?", "sh"]).arg(executable).arg("inside").args(arguments).exec();
    eprintln!("unshare: {error}");
    ExitCode::FAILURE
}

fn namespaces() -> Command {
    let mut command = Command::new("unshare");
    command.args(["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "--"]);
    command
}

fn inside(arguments: &[String]) -> ExitCode {
    let results = Options::parse(arguments).and_then(|options| run(&options));
    match results {
        Ok(results) if results.missed().is_empty() => ExitCode::SUCCESS,
        Ok(results) => {
            println!("\nmissed targets: {}", results.missed().join("; "));
            ExitCode::FAILURE
        }
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

/// Runs each scenario on a new cluster.
fn run(options: &Options) -> Result<Results, String> {
    net::prepare()?;
    let net = Net::new(options.members)?;
    let mut results = Results::new(options);
    for (index, name) in options.scenarios.iter().enumerate() {
        let mut lab = Lab::new(options, &net, index)?;
        let result = scenario::run(name, &mut lab, &mut results);
        lab.save_logs(name);
        results.print_load(name);
        if let Err(error) = result {
            return Err(format!("{name}: {error}\n{}", lab.log_tails()));
        }
    }
    Ok(results)
}
