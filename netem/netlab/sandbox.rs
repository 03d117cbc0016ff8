//! The lab's sandbox, which consists of Linux namespaces and a directory. The namespaces disappear when the process
//! that started the lab exits for any reason. The directory is removed when that process exits normally.
//!
//! The outer process runs outside the namespaces. It holds a lock file in the directory and waits, while an inner
//! process does all the work inside the namespaces. When the outer process dies, the inner process is killed, and all
//! of the lab's processes, devices and namespaces disappear. A killed lab leaves only its directory behind. The next
//! lab or the `down` subcommand removes that directory.

use std::fs::File;
use std::io::{ErrorKind, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use crate::shell;
use crate::wait::poll_until;

/// Time to wait for a lab to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);
/// A script that checks for permission to create devices and mounts.
const PROBE_SCRIPT: &str = "ip link add t0 type veth peer name t1 && mount -t tmpfs none /run";
/// A script that enters a node's namespace. It restores the working directory first, because joining the mount
/// namespace resets it.
const ENTER_SCRIPT: &str = r#"
cd "$1" && shift || exit
[ -e "/run/netns/$1" ] || { echo "error: unknown node '$1'; the nodes are" $(ls /run/netns) >&2; exit 1; }
exec ip netns exec "$@""#;

/// A lab's directory. Its lock file stays locked until this value is dropped. The lock keeps other labs from using the
/// directory.
pub(crate) struct Sandbox {
    dir: PathBuf,
    _lock: File,
}

fn lock_file(dir: &Path) -> PathBuf {
    dir.join("lock")
}

fn with_path(path: &Path) -> impl Fn(std::io::Error) -> String + '_ {
    move |error| format!("{}: {error}", path.display())
}

/// Removes the directory of a lab that has exited. Returns `false` if a lab is still running there.
fn remove_if_stale(dir: &Path) -> Result<bool, String> {
    let lock = lock_file(dir);
    let file = match File::open(&lock) {
        Ok(file) => file,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(true),
        Err(error) => return Err(with_path(&lock)(error)),
    };
    if file.try_lock().is_err() {
        return Ok(false);
    }
    std::fs::remove_dir_all(dir).map_err(with_path(dir))?;
    Ok(true)
}

impl Sandbox {
    /// Creates and locks the directory.
    ///
    /// # Errors
    /// Fails if a lab is running there, or the directory has other contents.
    pub(crate) fn create(dir: &Path) -> Result<Self, String> {
        if !remove_if_stale(dir)? {
            return Err(format!(
                "a lab is already running in {}: stop it with `netem/lab down`, or pass another --dir",
                dir.display()
            ));
        }
        std::fs::create_dir_all(dir).map_err(with_path(dir))?;
        let mut entries = std::fs::read_dir(dir).map_err(with_path(dir))?;
        if entries.next().is_some() {
            return Err(format!("{} is not empty and is not a lab directory: pass another --dir", dir.display()));
        }
        let path = lock_file(dir);
        let lock = File::create(&path).map_err(with_path(&path))?;
        lock.try_lock().map_err(|error| format!("{}: {error}", path.display()))?;
        // The lab holds private keys and data.
        std::fs::write(dir.join(".gitignore"), "*\n").map_err(with_path(dir))?;
        let dir = dir.canonicalize().map_err(with_path(dir))?;
        let sandbox = Self { dir, _lock: lock };
        if sandbox.dir.starts_with("/run") {
            return Err("a lab mounts its own /run: pass a --dir outside /run".to_owned());
        }
        Ok(sandbox)
    }

    /// Returns the absolute path of the directory.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_dir_all(&self.dir) {
            eprintln!("failed to remove {}: {error}", self.dir.display());
        }
    }
}

/// Checks whether a lab can be created on this machine. Returns the reason if it cannot, and `None` if it can.
pub(crate) fn missing_prerequisite() -> Option<String> {
    let mut probe = namespaces();
    probe.args(["sh", "-c", PROBE_SCRIPT]);
    shell::run_with_input(probe, "").err().map(|reason| {
        format!(
            "a lab needs root, unshare, setpriv, nsenter and mount (util-linux), and ip and tc (iproute2): {}",
            reason.trim()
        )
    })
}

/// Returns a command that runs in new namespaces. All processes in those namespaces are killed when the calling process
/// exits.
fn namespaces() -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", "unshare", "--net", "--mount", "--pid", "--fork", "--kill-child"]);
    command.args(["--mount-proc", "--"]);
    command
}

/// Runs this program in new namespaces, until it exits or this process receives a termination signal.
///
/// # Errors
/// Fails if the namespaces cannot be created.
pub(crate) fn enter(sandbox: &Sandbox, arguments: &[String]) -> Result<ExitCode, String> {
    if let Some(reason) = missing_prerequisite() {
        return Err(reason);
    }
    let executable = std::env::current_exe().map_err(|error| error.to_string())?;
    let mut command = namespaces();
    // PID 1 of a namespace ignores SIGINT, so run a shell as PID 1 and this program as the shell's child.
    command.args(["sh", "-c", "mount -t tmpfs none /run && \"$@\"; exit $?", "sh"]);
    command.arg(executable).args(arguments);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| error.to_string())?.block_on(wait(sandbox, command))
}

async fn wait(sandbox: &Sandbox, command: Command) -> Result<ExitCode, String> {
    use tokio::signal::unix::{SignalKind, signal};
    let error_text = |error: std::io::Error| error.to_string();
    let mut interrupt = signal(SignalKind::interrupt()).map_err(error_text)?;
    let mut terminate = signal(SignalKind::terminate()).map_err(error_text)?;
    let mut hangup = signal(SignalKind::hangup()).map_err(error_text)?;
    // Use a separate process group, so that Ctrl-C reaches only this process, which then kills the child.
    let mut command = tokio::process::Command::from(command);
    let mut child = command.process_group(0).stdin(Stdio::null()).spawn().map_err(error_text)?;
    let pids = format!("{} {}\n", std::process::id(), child.id().unwrap_or(0));
    std::fs::write(lock_file(sandbox.dir()), pids).map_err(error_text)?;
    tokio::select! {
        biased;
        status = child.wait() => {
            let code = status.map_err(error_text)?.code().and_then(|code| u8::try_from(code).ok());
            return Ok(ExitCode::from(code.unwrap_or(1)));
        }
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
        _ = hangup.recv() => {}
    }
    child.kill().await.map_err(error_text)?;
    Ok(ExitCode::from(130))
}

/// Returns the IDs of the outer process and of the process that holds the namespaces.
fn pids(dir: &Path) -> Result<(String, String), String> {
    let mut contents = String::new();
    let path = lock_file(dir);
    let not_running = |_| format!("no lab is running in {}", dir.display());
    File::open(&path).map_err(not_running)?.read_to_string(&mut contents).map_err(with_path(&path))?;
    let mut words = contents.split_whitespace().map(str::to_owned);
    words.next().zip(words.next()).ok_or_else(|| format!("the lab in {} is still starting", dir.display()))
}

/// Stops the lab in `dir`, or removes the directory of a lab that was killed.
///
/// # Errors
/// Fails if the lab does not exit in time.
pub(crate) fn down(dir: &Path) -> Result<(), String> {
    if remove_if_stale(dir)? {
        return Ok(());
    }
    let (outer, _) = pids(dir)?;
    shell::run("kill", &["-TERM", &outer])?;
    // The lab normally removes its directory. If it could not, the removal is done here.
    poll_until(EXIT_TIMEOUT, || matches!(remove_if_stale(dir), Ok(true)) && !dir.exists())
        .map(drop)
        .ok_or_else(|| format!("the lab in {} did not exit (process {outer})", dir.display()))
}

/// Returns a command that runs in a node's namespace in the lab at `dir`.
///
/// # Errors
/// Fails if no lab is running there.
pub(crate) fn command(dir: &Path, node: &str, program: &[String]) -> Result<Command, String> {
    let (_, inner) = pids(dir)?;
    let working_dir = std::env::current_dir().map_err(|error| error.to_string())?;
    let mut command = Command::new("nsenter");
    command.args(["--target", &inner, "--net", "--mount"]).arg(format!("--pid=/proc/{inner}/ns/pid_for_children"));
    command.args(["sh", "-c", ENTER_SCRIPT, "sh"]).arg(working_dir).arg(node);
    command.args(program);
    Ok(command)
}

/// Prints a line and flushes it, so that progress is visible through a pipe.
pub(crate) fn print_line(line: &str) {
    let mut out = std::io::stdout();
    // A closed pipe must not stop the lab.
    drop(writeln!(out, "{line}").and_then(|()| out.flush()));
}
