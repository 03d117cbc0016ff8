//! Starts, signals and kills the processes of one cluster, and waits for membership changes.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use crate::agent;
use crate::agent::{Discovery, Program};
use crate::log::{Event, Log, State};
use crate::net::Net;
use crate::options::Options;
use crate::wait::poll_until;

/// Polling interval while waiting for the logs to become quiet.
const QUIET_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for every wait.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(90);

/// A cluster of member processes.
pub(crate) struct Lab<'a> {
    pub(crate) net: &'a Net,
    pub(crate) log: Log,
    pub(crate) members: usize,
    program: Program,
    dir: PathBuf,
    logs: Option<PathBuf>,
    agents: Vec<Option<Child>>,
    /// The time at which each member was last started.
    started: Vec<Instant>,
}

impl<'a> Lab<'a> {
    /// Resets the network and prepares the members' files. Starts no process.
    pub(crate) fn new(options: &Options, net: &'a Net, number: usize) -> Result<Self, String> {
        let dir = PathBuf::from(format!("/run/lab{number}"));
        std::fs::create_dir_all(&dir).map_err(|error| format!("{}: {error}", dir.display()))?;
        net.reset()?;
        options.program.prepare(&dir, options.members)?;
        Ok(Self {
            net,
            log: Log::default(),
            members: options.members,
            program: options.program.clone(),
            dir,
            logs: options.logs.clone(),
            agents: (0..options.members).map(|_| None).collect(),
            started: vec![Instant::now(); options.members],
        })
    }

    /// Starts a member, and a thread that parses and saves its log.
    pub(crate) fn start(&mut self, member: usize, discovery: Discovery) -> Result<(), String> {
        let mut command = self.program.command(&self.dir, member, self.members, discovery)?;
        // Serf writes its log to standard output, DynamoMini to standard error.
        let (mut reader, writer) = std::io::pipe().map_err(|error| error.to_string())?;
        let copy = writer.try_clone().map_err(|error| error.to_string())?;
        self.started[member] = Instant::now();
        let child = command.stdout(copy).stderr(writer).spawn();
        drop(command);
        self.agents[member] = Some(child.map_err(|error| format!("member {}: {error}", member + 1))?);
        let path = self.log_file(member);
        let mut file = File::options().create(true).append(true).open(path).map_err(|error| error.to_string())?;
        let log = self.log.clone();
        std::thread::spawn(move || {
            for line in BufReader::new(&mut reader).lines().map_while(Result::ok) {
                log.record(member, &line);
                if writeln!(file, "{line}").is_err() {
                    eprintln!("failed to write a member's log file");
                }
            }
        });
        Ok(())
    }

    /// Starts all members, and waits until membership has converged and the logs are quiet.
    pub(crate) fn start_all(&mut self) -> Result<(), String> {
        (0..self.members).try_for_each(|member| self.start(member, Discovery::Listed))?;
        let began = Instant::now();
        let all = self.all();
        self.wait_for("all members to see each other as alive", || self.has_converged(&all))?;
        self.wait_until_quiet(began);
        Ok(())
    }

    /// Waits until no member has logged an event for three seconds, or until the timeout expires.
    pub(crate) fn wait_until_quiet(&self, since: Instant) {
        let deadline = Instant::now() + TIMEOUT;
        while Instant::now() < deadline {
            let last = self.log.since(since).last().map_or(since, |event| event.at);
            if last.elapsed() > Duration::from_secs(3) {
                return;
            }
            std::thread::sleep(QUIET_POLL_INTERVAL);
        }
    }

    pub(crate) fn all(&self) -> Vec<usize> {
        (0..self.members).collect()
    }

    pub(crate) fn others(&self, member: usize) -> Vec<usize> {
        (0..self.members).filter(|other| *other != member).collect()
    }

    /// Returns a member's process ID, if the member is running.
    pub(crate) fn pid(&self, member: usize) -> Option<u32> {
        self.agents[member].as_ref().map(Child::id)
    }

    /// Sends a signal to those of `members` that are running.
    pub(crate) fn signal(&self, members: &[usize], signal: &str) -> Result<(), String> {
        let pids = members.iter().filter_map(|member| self.pid(*member)).map(|pid| pid.to_string());
        let result = Command::new("kill").arg(format!("-{signal}")).args(pids).status();
        match result {
            Ok(status) if status.success() => Ok(()),
            Ok(status) => Err(format!("kill -{signal}: {status}")),
            Err(error) => Err(format!("kill -{signal}: {error}")),
        }
    }

    /// Kills members with SIGKILL, and waits until their processes have exited.
    pub(crate) fn kill(&mut self, members: &[usize]) -> Result<(), String> {
        self.signal(members, "KILL")?;
        for member in members {
            if let Some(mut child) = self.agents[*member].take() {
                child.wait().map_err(|error| error.to_string())?;
            }
        }
        Ok(())
    }

    /// Deletes a killed member's data directory.
    pub(crate) fn wipe(&self, member: usize) -> Result<(), String> {
        let data_dir = self.dir.join(format!("n{}", member + 1));
        match std::fs::remove_dir_all(&data_dir) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(format!("{}: {error}", data_dir.display()))
            }
            _ => Ok(()),
        }
    }

    /// Waits for a condition, and returns the time that it took.
    pub(crate) fn wait_for(&self, description: &str, condition: impl FnMut() -> bool) -> Result<Duration, String> {
        poll_until(TIMEOUT, condition).ok_or_else(|| format!("timed out after {TIMEOUT:?} waiting for {description}"))
    }

    /// Waits until every member in `observers` has logged, after `since`, that `subject` is in `state`. Returns the
    /// time from `since` to the last of those log events.
    pub(crate) fn wait_for_state(
        &self,
        observers: &[usize],
        subject: usize,
        state: State,
        since: Instant,
    ) -> Result<Duration, String> {
        let has_reported = |observer: &usize| self.log.last(*observer, subject, since) == Some(state);
        self.wait_for(&format!("all observers to report n{} as {state:?}", subject + 1), || {
            observers.iter().all(has_reported)
        })?;
        let last = self.log.since(since).into_iter().filter(|event| event.subject == subject && event.state == state);
        Ok(last.map(|event| event.at - since).max().unwrap_or_default())
    }

    /// Returns whether each of `members` considers all members alive.
    pub(crate) fn has_converged(&self, members: &[usize]) -> bool {
        let reports_all_alive = |member: &usize| {
            // A member that restored its list of peers from disk does not log those peers as alive, so also query the
            // member's status endpoint.
            self.program.has_status_endpoint() && agent::alive_count(*member) == Some(self.members)
        };
        members.iter().all(|member| self.logged_all_alive(*member) || reports_all_alive(member))
    }

    /// Returns whether a member has logged every peer as alive since it started.
    fn logged_all_alive(&self, observer: usize) -> bool {
        let events = self.log.since(self.started[observer]);
        // Ignore Serf's suspicions. Serf logs nothing when a suspicion is refuted, so the peer would appear to stay
        // suspect.
        let is_ignored = |state| !self.program.has_status_endpoint() && state == State::Suspect;
        self.others(observer).into_iter().all(|subject| {
            let mut last = events.iter().rev().filter(|event| (event.observer, event.subject) == (observer, subject));
            last.find(|event| !is_ignored(event.state)).is_some_and(|event| event.state == State::Alive)
        })
    }

    /// Returns the events after `since` that have this state and pass `filter`.
    pub(crate) fn events(&self, since: Instant, state: State, filter: impl Fn(&Event) -> bool) -> Vec<Event> {
        self.log.since(since).into_iter().filter(|event| event.state == state && filter(event)).collect()
    }

    fn log_file(&self, member: usize) -> PathBuf {
        self.dir.join(format!("n{}.log", member + 1))
    }

    /// Returns the last lines of every member's log, for error messages.
    pub(crate) fn log_tails(&self) -> String {
        let mut text = String::new();
        for member in 0..self.members {
            let log = std::fs::read_to_string(self.log_file(member)).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            let tail = lines[lines.len().saturating_sub(8)..].join("\n");
            text += &format!("-- n{}\n{tail}\n", member + 1);
        }
        text
    }

    /// Copies the logs to the `--logs` directory, if one was given.
    pub(crate) fn save_logs(&self, scenario: &str) {
        let Some(logs) = &self.logs else { return };
        if let Err(error) = std::fs::create_dir_all(logs) {
            eprintln!("{}: {error}", logs.display());
            return;
        }
        for member in 0..self.members {
            let to = logs.join(format!("{}-{scenario}-n{}.log", self.program.name(), member + 1));
            if let Err(error) = std::fs::copy(self.log_file(member), &to) {
                eprintln!("{}: {error}", to.display());
            }
        }
    }
}

impl Drop for Lab<'_> {
    fn drop(&mut self) {
        for mut child in self.agents.iter_mut().filter_map(Option::take) {
            // Killing fails if the process has already exited. It must be reaped in either case.
            drop(child.kill());
            drop(child.wait());
        }
    }
}
