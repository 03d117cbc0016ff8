//! Runs external commands. Apart from the emulator's devices, the lab configures the network only through `ip` and
//! `tc`.

use std::io::Write as _;
use std::process::{Command, Stdio};

/// Runs a command with `input` on its standard input, and returns its standard output. If the command fails, the error
/// contains its standard error.
pub(crate) fn run_with_input(mut command: Command, input: &str) -> Result<String, String> {
    let spawned = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut child = spawned.map_err(|error| format!("{command:?}: {error}"))?;
    let written = child.stdin.take().map_or(Ok(()), |mut pipe| pipe.write_all(input.as_bytes()));
    let output = child.wait_with_output().map_err(|error| error.to_string())?;
    if !output.status.success() || written.is_err() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(format!("{command:?} failed: {stderr}\n{input}"));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Runs a command without input, and returns its standard output.
pub(crate) fn run(program: &str, arguments: &[&str]) -> Result<String, String> {
    let mut command = Command::new(program);
    command.args(arguments);
    run_with_input(command, "")
}

/// Runs a batch of `ip` commands in the given network namespace, or in the lab's own namespace if `namespace` is
/// `None`.
pub(crate) fn ip(namespace: Option<&str>, lines: &str) -> Result<(), String> {
    let mut command = Command::new("ip");
    if let Some(name) = namespace {
        command.args(["-n", name]);
    }
    command.args(["-batch", "-"]);
    run_with_input(command, lines).map(drop)
}

/// Runs a batch of `tc` commands in the lab's own namespace.
pub(crate) fn tc(lines: &str) -> Result<(), String> {
    let mut command = Command::new("tc");
    command.args(["-batch", "-"]);
    run_with_input(command, lines).map(drop)
}
