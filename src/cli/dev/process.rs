//! The child processes of a dev cluster.
//!
//! Each child has its own process group, so that Ctrl-C reaches only `dev`, which then stops the children in order.
//! Each child's standard input is a pipe from `dev`. When the pipe closes, the child knows that `dev` has exited.

use std::fs::{File, OpenOptions};
use std::io;
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use dynamomini_model::types::NodeName;
use rustix::process::{Pid, Signal};
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::dev::paths::ClusterPaths;
use crate::dev::settings;
use crate::limits;

/// The number of log lines shown for a process that exited.
const TAIL_LINES: usize = 10;

/// The kind of a child process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProcessKind {
    Node,
    Redis,
}

/// A running child process.
pub(super) struct Process {
    pub(super) name: NodeName,
    pub(super) kind: ProcessKind,
    /// The process ID of the node or the redis-server. For a redis-server, this is not the ID of `child`, which is the
    /// wrapper process that runs the server (see the `guard` module).
    pub(super) pid: u32,
    child: Child,
    /// For a redis-server, the standard output of its guard process, which reports the server's exit status.
    guard_output: Option<Lines<BufReader<ChildStdout>>>,
    log: PathBuf,
    /// Held open while the child runs. The child exits when this pipe closes.
    _stdin: ChildStdin,
}

/// The cancellation tokens and the timeout that control how a process is stopped.
#[derive(Debug, Clone)]
pub(super) struct StopControl {
    /// Requests a graceful shutdown.
    pub(super) requested: CancellationToken,
    /// Kills the process without waiting for the timeout.
    pub(super) kill: CancellationToken,
    /// How long a graceful shutdown may take.
    pub(super) timeout: Duration,
}

/// A process that has exited.
#[derive(Debug)]
pub(super) struct Exited {
    pub(super) name: NodeName,
    pub(super) kind: ProcessKind,
    pub(super) pid: u32,
    /// A description of the exit status or signal.
    pub(super) exit_status: String,
    pub(super) log: PathBuf,
    /// Whether the redis-server is presumed to be still running, because its guard process exited without reporting the
    /// server's exit.
    pub(super) orphaned: bool,
}

impl Process {
    /// Starts a node.
    pub(super) fn node(paths: &ClusterPaths, name: &NodeName) -> anyhow::Result<Self> {
        let log = paths.node_log(name);
        let mut command = current_executable()?;
        command.arg("node").arg("--config").arg(paths.node_config(name)).arg("--stop-on-stdin-eof");
        for variable in settings::managed_variables() {
            command.env_remove(variable);
        }
        let (out, err) = open_log(&log)?;
        command.stdout(out).stderr(err);
        let (child, pid, stdin) = spawn(command)?;
        Ok(Self { name: name.clone(), kind: ProcessKind::Node, pid, child, guard_output: None, log, _stdin: stdin })
    }

    /// Starts a redis-server under a guard.
    pub(super) async fn redis(paths: &ClusterPaths, name: &NodeName, program: &str) -> anyhow::Result<Self> {
        let log = paths.redis_log(name);
        let mut command = current_executable()?;
        command.args(["dev", "guard-redis", "--program", program]);
        command.arg("--config").arg(paths.redis_config(name)).arg("--socket").arg(paths.redis_socket(name));
        command.stdout(Stdio::piped()).stderr(open_log(&log)?.1);
        let (mut child, _, stdin) = spawn(command)?;
        let out = child.stdout.take().context("failed to capture the output of the redis-server supervisor process")?;
        let mut lines = BufReader::new(out).lines();
        let first = lines.next_line().await?;
        let pid = first.as_deref().and_then(|line| line.strip_prefix("pid ")?.parse().ok());
        let pid = pid.ok_or_else(|| anyhow!("redis-server of {name} did not start\n{}", tail_text(&log)))?;
        Ok(Self {
            name: name.clone(),
            kind: ProcessKind::Redis,
            pid,
            child,
            guard_output: Some(lines),
            log,
            _stdin: stdin,
        })
    }

    /// Waits for the process to exit. If `stop` requests a shutdown, sends SIGTERM, followed by SIGKILL if the process
    /// has not exited within the timeout.
    pub(super) async fn watch(mut self, stop: StopControl) -> Exited {
        let mut waited = tokio::select! {
            biased;
            status = self.child.wait() => Some(status),
            () = stop.requested.cancelled() => None,
        };
        if waited.is_none() {
            if let Err(error) = terminate(&self.child) {
                tracing::warn!(name = %self.name, %error, "failed to send SIGTERM");
            }
            waited = tokio::select! {
                biased;
                status = self.child.wait() => Some(status),
                () = stop.kill.cancelled() => None,
                () = sleep(stop.timeout) => None,
            };
        }
        let status = match waited {
            Some(status) => status,
            None => self.child.kill().await.and(self.child.wait().await),
        };
        let exit_status = match status {
            Ok(status) => describe_exit(status),
            Err(error) => format!("unknown ({error})"),
        };
        let guard_status = self.read_guard_status().await;
        let orphaned = self.kind == ProcessKind::Redis && guard_status.is_none();
        let exit_status = match guard_status {
            Some(guard_status) => guard_status,
            None if orphaned => {
                format!("only its supervisor process exited ({exit_status}), and the server is still running")
            }
            None => exit_status,
        };
        Exited { name: self.name, kind: self.kind, pid: self.pid, exit_status, log: self.log, orphaned }
    }

    async fn read_guard_status(&mut self) -> Option<String> {
        let line = self.guard_output.as_mut()?.next_line().await.ok()??;
        Some(line.strip_prefix("ended ")?.to_owned())
    }
}

/// Returns a command for this executable, even if its file has since been replaced or removed.
fn current_executable() -> anyhow::Result<Command> {
    let path = std::env::current_exe().context("failed to find the path of this executable")?;
    let running = Path::new("/proc/self/exe");
    Ok(Command::new(if !path.exists() && running.exists() { running } else { &path }))
}

fn spawn(mut command: Command) -> anyhow::Result<(Child, u32, ChildStdin)> {
    let mut child = command.stdin(Stdio::piped()).process_group(0).spawn().context("failed to start a process")?;
    let pid = child.id().context("the new process has no ID")?;
    let stdin = child.stdin.take().context("the new process has no standard input")?;
    Ok((child, pid, stdin))
}

/// Opens a log for appending, once for standard output and once for standard error.
fn open_log(log: &Path) -> anyhow::Result<(Stdio, Stdio)> {
    let open = || OpenOptions::new().create(true).append(true).open(log).with_context(|| log.display().to_string());
    Ok((open()?.into(), open()?.into()))
}

/// Sends SIGTERM to a child, unless it has already been waited for.
pub(super) fn terminate(child: &Child) -> io::Result<()> {
    let pid = child.id().and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?));
    // The system cannot reuse the ID until the child has been waited for.
    pid.map_or(Ok(()), |pid| rustix::process::kill_process(pid, Signal::TERM).map_err(io::Error::from))
}

/// Sends SIGKILL to a child. The child must not have been waited for, because the system may then reuse its ID.
pub(super) fn kill(pid: u32) -> anyhow::Result<()> {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw).context("the process ID is invalid")?;
    Ok(rustix::process::kill_process(pid, Signal::KILL)?)
}

/// Describes an exit status or signal.
pub(super) fn describe_exit(status: ExitStatus) -> String {
    let name = |signal| match signal {
        1 => " (SIGHUP)",
        2 => " (SIGINT)",
        6 => " (SIGABRT)",
        9 => " (SIGKILL)",
        11 => " (SIGSEGV)",
        15 => " (SIGTERM)",
        _ => "",
    };
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit status {code}"),
        (None, Some(signal)) => format!("signal {signal}{}", name(signal)),
        (None, None) => "unknown".to_owned(),
    }
}

/// Returns the last lines of a log.
pub(super) fn tail(log: &Path) -> Vec<String> {
    let read = || {
        let mut file = File::open(log)?;
        let length = file.metadata()?.len();
        file.seek(SeekFrom::Start(length.saturating_sub(limits::LOG_TAIL_MAX)))?;
        let mut bytes = Vec::new();
        file.take(limits::LOG_TAIL_MAX).read_to_end(&mut bytes)?;
        io::Result::Ok(String::from_utf8_lossy(&bytes).into_owned())
    };
    match read() {
        Ok(text) => {
            let lines: Vec<&str> = text.lines().collect();
            lines[lines.len().saturating_sub(TAIL_LINES)..].iter().map(|line| (*line).to_owned()).collect()
        }
        Err(error) => vec![format!("(failed to read the log: {error})")],
    }
}

/// Formats the name and last lines of a log for an error message.
pub(super) fn tail_text(log: &Path) -> String {
    let lines = tail(log);
    let last = if lines.is_empty() { "    (empty)".to_owned() } else { format!("    {}", lines.join("\n    ")) };
    format!("  the last lines of {}:\n{last}", log.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tail_returns_the_last_lines() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        std::fs::write(&log, "one\ntwo\n").unwrap();
        assert_eq!(tail(&log), ["one", "two"]);
        let text: String = (0..10_000).map(|line| format!("line {line}\n")).collect();
        std::fs::write(&log, text).unwrap();
        let last = tail(&log);
        assert_eq!((last.len(), last[0].as_str(), last[9].as_str()), (10, "line 9990", "line 9999"));
        assert!(tail(&dir.path().join("none"))[0].contains("failed to read"));
    }

    #[test]
    fn describes_exit_codes_and_signals() {
        assert_eq!(describe_exit(ExitStatus::from_raw(9)), "signal 9 (SIGKILL)");
        assert_eq!(describe_exit(ExitStatus::from_raw(2 << 8)), "exit status 2");
    }
}
