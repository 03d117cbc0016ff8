//! The `up` and `play` subcommands: run a lab that serves requests on its control socket, or that follows a scenario.

use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::time::Instant;

use crate::actions::Step;
use crate::lab::{Lab, LabConfig};
use crate::sandbox::print_line;
use crate::{actions, gauge, groups, lab};

/// Maximum request size.
const REQUEST_MAX: usize = 4_096;

/// Returns the path of a lab's control socket.
pub(crate) fn control_socket(dir: &Path) -> PathBuf {
    dir.join("control")
}

/// Starts a lab, and runs it until its scenario ends or, without a scenario, indefinitely.
///
/// # Errors
/// Fails if the input is invalid, the lab cannot be started or a scenario step fails.
pub(crate) fn run(
    mut config: LabConfig,
    dir: &Path,
    apply: &str,
    node_regions: &[String],
    scenario: Option<&Path>,
) -> Result<(), String> {
    let hosts = config.hosts();
    // Parse the input before starting the lab, so that errors are reported immediately.
    let first = actions::parse(&format!("apply {apply}"), hosts, node_regions)?;
    let steps = scenario.map(|path| {
        let text = std::fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))?;
        actions::parse_scenario(&text, hosts, node_regions).map_err(|reason| format!("{}: {reason}", path.display()))
    });
    let steps = steps.transpose()?;
    config.prepare_for(&first)?;
    for step in steps.iter().flatten() {
        config.prepare_for(&step.action)?;
    }
    let mut lab = Lab::new(&config, dir)?;
    lab.perform(&first)?;
    match steps {
        Some(steps) => play(&mut lab, &steps),
        None => serve(&mut lab, node_regions),
    }
}

fn serve(lab: &mut Lab, node_regions: &[String]) -> Result<(), String> {
    let path = control_socket(lab.dir());
    let socket = UnixDatagram::bind(&path).map_err(|error| format!("{}: {error}", path.display()))?;
    let last = groups::name(lab.net.hosts().nodes - 1);
    print_line(&format!(
        "ready: n1 to {last}. In another terminal, try: netem/lab exec n1 dynamomini status; netem/lab link n1 n2 \
         delay 50ms loss 1%"
    ));
    let mut buffer = [0; REQUEST_MAX];
    loop {
        let (length, from) = socket.recv_from(&mut buffer).map_err(|error| error.to_string())?;
        let request = String::from_utf8_lossy(&buffer[..length]).into_owned();
        let response = handle_request(lab, node_regions, &request).unwrap_or_else(|reason| format!("error: {reason}"));
        if let Some(to) = from.as_pathname()
            && let Err(error) = socket.send_to(response.as_bytes(), to)
        {
            print_line(&format!("failed to reply to {request}: {error}"));
        }
    }
}

fn handle_request(lab: &mut Lab, node_regions: &[String], request: &str) -> Result<String, String> {
    match request.trim() {
        "show" => Ok(lab.net.show()),
        "report" => Ok(lab::format_stats(&lab.net.stats()?, lab.net.hosts())),
        "report json" => serde_json::to_string(&lab.net.stats()?).map_err(|error| error.to_string()),
        "matrix" => gauge::matrix(lab),
        "forget" => lab.net.reset_counters().map(|()| "ok".to_owned()),
        line => {
            let action = actions::parse(line, lab.net.hosts(), node_regions)?;
            lab.perform(&action).map(|()| "ok".to_owned())
        }
    }
}

/// Executes each step of a scenario at its time, and prints the link statistics.
fn play(lab: &mut Lab, steps: &[Step]) -> Result<(), String> {
    let began = Instant::now();
    lab.net.reset_counters()?;
    for step in steps {
        std::thread::sleep(step.at.saturating_sub(began.elapsed()));
        print_line(&format!("t+{:.1}s {}", began.elapsed().as_secs_f64(), step.text));
        lab.perform(&step.action)?;
    }
    let stats = lab.net.stats()?;
    print_line(&lab::format_stats(&stats, lab.net.hosts()));
    if stats.unmodelled == 0 {
        Ok(())
    } else {
        Err("the run is invalid: packets were dropped outside the link model".to_owned())
    }
}
