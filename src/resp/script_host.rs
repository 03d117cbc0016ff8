//! Runs scripts, and connects `redis.call` to their keys: the [`Workspace`] of one key, or the [`Database`] of an atomic
//! namespace.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;

use crate::resp::atomic::database::Database;
use crate::resp::atomic::route;
use crate::resp::envelope::{ChannelRule, DELETE_DENIED, PUT_DENIED, ScriptReport};
use crate::resp::lua::{Abort, Host, Invocation, ScriptLimits};
use crate::resp::member_index::IndexingRunner;
use crate::resp::remedy::MAKE_ATOMIC;
use crate::resp::reply::{CommandError, CommandResult, Reply};
use crate::resp::script::{Declared, EvalKind, ScriptState};
use crate::resp::subcommands::Mistake;
use crate::resp::table::{Command, KeyAccess, Run};
use crate::resp::workspace::Workspace;
use crate::resp::{limitation, limits, lua, script, subcommands, table, unsupported};
use crate::wire::blob::Blob;
use crate::wire::pubsub::{ChannelKind, Message};
use crate::wire::rpc::{check_key, check_value};

/// A published message counts toward the script's output limit with its channel, its payload and this many extra bytes.
const MESSAGE_OVERHEAD: usize = 1024;

const NODE_OUT_OF_MEMORY: CommandError = CommandError::from_static(
    "OOM the script wrote nothing because the node is too close to its memory limit (storage.memory_limit_mib)",
);

/// The number of commands for which a script continues after it has last missed a key. Its results are discarded then,
/// and it may be in a loop that only the missing key would end.
const CALLS_AFTER_MISS_MAX: usize = 256;

/// The keys that a script may use.
pub(super) enum ScriptKeys<'a> {
    One(&'a mut Workspace),
    All(&'a mut Database),
}

/// The keys of a running script, whose changes can still be discarded.
enum HostKeys {
    One(Workspace, IndexingRunner),
    All {
        database: Database,
        savepoint: usize,
        /// The store's number of misses after the latest command.
        misses: usize,
        /// The number of commands since the script's last miss, if it has had one.
        calls_after_miss: Option<usize>,
    },
}

impl ScriptKeys<'_> {
    fn begin(&self) -> HostKeys {
        match self {
            Self::One(workspace) => HostKeys::One((*workspace).clone(), IndexingRunner::default()),
            Self::All(database) => {
                let (mut database, store) = ((*database).clone(), database.store());
                database.is_scripted = true;
                HostKeys::All { database, savepoint: store.savepoint(), misses: store.misses(), calls_after_miss: None }
            }
        }
    }

    fn misses(&self) -> usize {
        match self {
            Self::One(_) => 0,
            Self::All(database) => database.store().misses(),
        }
    }

    /// Keeps the changes of a script that has completed.
    fn commit(&mut self, changed: &mut HostKeys) -> Result<(), CommandError> {
        match (self, changed) {
            (Self::One(workspace), HostKeys::One(changed, runner)) => {
                std::mem::swap(*workspace, changed);
                return runner.flush(workspace);
            }
            (Self::All(database), HostKeys::All { database: changed, .. }) => {
                std::mem::swap(*database, changed);
                database.is_scripted = false;
            }
            _ => debug_assert!(false, "a script keeps its kind of keys"),
        }
        Ok(())
    }
}

/// Runs the scripts of one transaction, which share the limits on time and output.
pub(super) struct ScriptRunner {
    state: Arc<ScriptState>,
    started: Instant,
    resp3: bool,
    channels: Rc<[ChannelRule]>,
    pub(super) report: ScriptReport,
    /// For each message in the report, the index of the command that published it.
    pub(super) publishers: Vec<usize>,
}

impl ScriptRunner {
    pub(super) fn new(state: Arc<ScriptState>, resp3: bool, channels: Vec<ChannelRule>) -> Self {
        Self {
            state,
            started: Instant::now(),
            resp3,
            channels: channels.into(),
            report: ScriptReport::default(),
            publishers: Vec::new(),
        }
    }

    /// Runs an `EVAL` command, which has the given index in its transaction. `Ok(Err(_))` means that the script ended
    /// with an error reply; the writes that it made before the error are kept. `Err(_)` means that the script was
    /// aborted, and that the workspace must be discarded.
    pub(super) fn run(
        &mut self,
        mut keys: ScriptKeys<'_>,
        index: usize,
        kind: EvalKind,
        args: &[Bytes],
    ) -> Result<CommandResult, CommandError> {
        let parsed = match parse(kind, args) {
            Ok(parsed) => parsed,
            Err(error) => return Ok(Err(error)),
        };
        let state = self.state.clone();
        let seed = match &mut keys {
            ScriptKeys::One(workspace) => workspace.next_seed(),
            ScriptKeys::All(database) => database.next_seed(),
        };
        let (headroom, full) = (&state.headroom, state.limits.memory);
        // The buffers of library functions may take as much memory again as the script's values.
        let reservation = Some(headroom.reserve(2 * full)).filter(|reservation| reservation.bytes == 2 * full);
        let mut memory = if reservation.is_some() { full } else { full.min(limits::SCRIPT_MEMORY_MIN) };
        let mut result = self.attempt(&mut keys, index, &parsed, seed, memory);

        // Most scripts need little memory. The others run again, one at a time, with as much as the node can spare. An
        // aborted attempt has had no effect.
        if self.report.abort == Some(Abort::Memory)
            && memory < full
            && let Some(_turn) = state.large_script.try_lock_for(state.limits.timeout)
        {
            headroom.invalidate();
            let reservation = headroom.reserve(2 * full);
            (memory, self.report.abort, self.started) = (reservation.bytes / 2, None, Instant::now());
            result = self.attempt(&mut keys, index, &parsed, seed, memory);
        }
        if self.report.abort == Some(Abort::Memory) {
            // The allocator may keep the script's memory for a while.
            headroom.invalidate();
            if memory < full {
                return Err(NODE_OUT_OF_MEMORY);
            }
        }
        result
    }

    /// Runs a script once, with a limit of `memory` bytes.
    fn attempt(
        &mut self,
        script_keys: &mut ScriptKeys<'_>,
        index: usize,
        &Parsed { source, keys, argv, is_read_only }: &Parsed<'_>,
        seed: u64,
        memory: usize,
    ) -> Result<CommandResult, CommandError> {
        let misses = script_keys.misses();
        let host = Rc::new(RefCell::new(CommandHost {
            state: self.state.clone(),
            keys: script_keys.begin(),
            is_read_only,
            has_used_key: false,
            time_us: None,
            channels: self.channels.clone(),
            published_bytes: self.report.messages.iter().map(message_size).sum(),
            messages: Vec::new(),
            other_key: None,
        }));

        let timeout = self.state.limits.timeout.saturating_sub(self.started.elapsed());
        let outcome = lua::run(Invocation {
            source,
            keys,
            args: argv,
            resp3: self.resp3,
            seed,
            limits: ScriptLimits { timeout, memory },
            is_killed: self.state.running.start(),
            host: host.clone(),
        });

        // A script that has missed a key runs again, and may have stopped at that miss. Request all declared keys now, so
        // that it does not have to run once for each of them.
        if let ScriptKeys::All(database) = &*script_keys
            && script_keys.misses() > misses
        {
            keys.iter().for_each(|key| database.read_ahead(key));
        }

        let mut host = host.borrow_mut();
        match outcome {
            Ok(reply) => {
                script_keys.commit(&mut host.keys)?;
                self.report.messages.append(&mut host.messages);
                self.publishers.resize(self.report.messages.len(), index);
                Ok(reply)
            }
            Err(reason) => {
                if let HostKeys::All { database, savepoint, .. } = &host.keys {
                    database.store().roll_back(*savepoint);
                }
                self.report.abort = Some(reason);
                self.report.first_key = host.other_key.clone().filter(|_| !host.has_used_key).map(Blob);
                Err(script::abort_error(reason, self.state.limits, host.other_key.as_deref()))
            }
        }
    }
}

struct Parsed<'a> {
    source: &'a [u8],
    keys: &'a [Bytes],
    argv: &'a [Bytes],
    is_read_only: bool,
}

fn parse(kind: EvalKind, args: &[Bytes]) -> Result<Parsed<'_>, CommandError> {
    let (keys, argv) = script::keys_and_args(args)?;
    // The listener replaces the ID of every known script with its source code. If the command still has an ID, the
    // script is unknown.
    if kind.is_by_id {
        return Err(script::NO_SCRIPT);
    }
    match script::check_header(&args[1])? {
        Declared::Writes if kind.is_read_only => {
            Err(CommandError::err("Can not execute a script with write flag using *_ro command."))
        }
        declared => Ok(Parsed {
            source: &args[1],
            keys,
            argv,
            is_read_only: kind.is_read_only || declared == Declared::NoWrites,
        }),
    }
}

/// Checks whether a script in an atomic namespace can run a command that is not a pure function of one key.
fn runs_if_atomic(command: &Command, args: &[Bytes]) -> bool {
    let uses_keys = command.access != KeyAccess::Nothing && !matches!(command.run, Run::Script);
    // Of the blocking commands, Redis 7.0 allows only the two newest in a script.
    let is_forbidden = command.is_blocking() && !command.name.ends_with("mpop");
    uses_keys && !is_forbidden && route::is_supported(command, args)
}

fn message_size(message: &Message) -> usize {
    MESSAGE_OVERHEAD + message.channel.len() + message.payload.len()
}

/// Runs the commands that one script issues with `redis.call`.
struct CommandHost {
    state: Arc<ScriptState>,
    keys: HostKeys,
    is_read_only: bool,
    has_used_key: bool,
    /// The script's `TIME`, which is read at its first use.
    time_us: Option<u64>,
    channels: Rc<[ChannelRule]>,
    /// The size of the messages of this script and of earlier scripts in the transaction.
    published_bytes: usize,
    messages: Vec<Message>,
    /// The key that caused the script to be aborted, if the script tried to use any key other than the workspace's key.
    other_key: Option<Bytes>,
}

impl CommandHost {
    /// Looks up a command, and checks that the script may run it.
    fn find(&self, args: &[Bytes]) -> Result<&'static Command, CommandError> {
        const NOT_ALLOWED: &str = "This Redis command is not allowed from script";
        const UNKNOWN: &str = "Unknown Redis command called from script";
        let Some(command) = table::find(&args[0]) else {
            self.report_command(&args[0]);
            return Err(match unsupported::reason_for(&args[0]) {
                Some(reason) => CommandError::err(format!("{NOT_ALLOWED}: {reason}")),
                None => CommandError::err(UNKNOWN),
            });
        };

        let publishes = channel_kind(command).is_some();
        let mistake = subcommands::check(command.name, args).err();
        if mistake == Some(Mistake::Unknown) {
            Err(CommandError::err(UNKNOWN))
        } else if mistake.is_some() || !command.accepts_arity(args.len()) {
            Err(CommandError::err("Wrong number of args calling Redis command from script"))
        } else if !self.can_run(command, args) && !publishes {
            self.report_command(&args[0]);
            if runs_if_atomic(command, args) {
                return Err(CommandError::err(format!("{NOT_ALLOWED}; {MAKE_ATOMIC}")));
            }
            Err(CommandError::err(NOT_ALLOWED))
        } else if self.is_read_only && (command.access == KeyAccess::Write || publishes) {
            Err(CommandError::err("Write commands are not allowed from read-only scripts."))
        } else {
            Ok(command)
        }
    }

    fn can_run(&self, command: &Command, args: &[Bytes]) -> bool {
        command.run.is_pure() || matches!(self.keys, HostKeys::All { .. }) && runs_if_atomic(command, args)
    }

    /// Reports to the operator that the script needs a command that it cannot run. The listener cannot do that, because
    /// the script may catch the error. This node does not know which client has sent the script.
    fn report_command(&self, name: &[u8]) {
        let subject = format!("{} inside a script", limitation::command_name(name));
        self.state.limitations.record(&subject, "a script".to_owned(), limitation::SCRIPT_COMMAND);
    }

    /// Records a message, which the listener publishes after the commit. The number of receivers is not known yet, so
    /// the reply is 0.
    fn publish(&mut self, kind: ChannelKind, channel: &Bytes, payload: &Bytes) -> Result<CommandResult, Abort> {
        if let Err(error) = check_key(channel).and_then(|()| check_value(payload.len())) {
            return Ok(Err(CommandError::err(format!("failed to publish: {error}"))));
        }
        if !ChannelRule::allow(&self.channels, channel) {
            let text = format!("the client needs the put grant for the channel '{}'", channel.escape_ascii());
            return Ok(Err(CommandError::denied(text)));
        }

        let message = Message { kind, channel: Blob(channel.clone()), payload: Blob(payload.clone()) };
        self.published_bytes += message_size(&message);
        self.messages.push(message);
        if self.published_bytes > limits::SCRIPT_OUTPUT_MAX { Err(Abort::Output) } else { Ok(Ok(Reply::Integer(0))) }
    }
}

fn channel_kind(command: &Command) -> Option<ChannelKind> {
    match command.name {
        "publish" => Some(ChannelKind::Plain),
        "spublish" => Some(ChannelKind::Shard),
        _ => None,
    }
}

impl Host for CommandHost {
    fn call(&mut self, args: &[Bytes]) -> Result<CommandResult, Abort> {
        let command = match self.find(args) {
            Ok(command) => command,
            Err(error) => return Ok(Err(error)),
        };
        if let Some(kind) = channel_kind(command) {
            return self.publish(kind, &args[1], &args[2]);
        }
        if let Run::Keyless(run) = command.run {
            let read_clock = || match &self.keys {
                HostKeys::One(..) => self.state.clock.next_us(),
                HostKeys::All { database, .. } => database.store().next_reading(&|| self.state.clock.next_us()),
            };
            return Ok(run(args, *self.time_us.get_or_insert_with(read_clock)));
        }

        let (workspace, runner) = match &mut self.keys {
            HostKeys::One(workspace, runner) => (workspace, runner),
            HostKeys::All { database, savepoint, misses, calls_after_miss } => {
                let (result, store) = (database.run(command, args), database.store());
                store.release_after(*savepoint);
                let has_missed = std::mem::replace(misses, store.misses()) < *misses;
                *calls_after_miss = if has_missed { Some(0) } else { calls_after_miss.map(|calls| calls + 1) };
                // In both cases the sequencer discards the outcome, so the reason does not matter.
                let must_stop = store.has_failed() || *calls_after_miss > Some(CALLS_AFTER_MISS_MAX);
                return if must_stop { Err(Abort::OtherKey) } else { Ok(result) };
            }
        };
        for key in command.keys_of(args) {
            if Some(key) != workspace.key() {
                self.other_key = Some(key.clone());
                return Err(Abort::OtherKey);
            }
            self.has_used_key = true;
        }
        Ok(runner.run(workspace, command, args).map_err(|error| match () {
            () if error == PUT_DENIED => {
                CommandError::from_static("NOPERM the client needs the put grant for this key")
            }
            () if error == DELETE_DENIED => {
                CommandError::from_static("NOPERM the client needs the delete grant for this key")
            }
            () => error,
        }))
    }

    fn log(&mut self, level: i64, text: &str) {
        if level < 2 {
            return tracing::debug!(?text, "message from a script");
        }
        match self.state.log_limiter.may_log() {
            Some(suppressed) if level == 2 => tracing::info!(?text, suppressed, "message from a script"),
            Some(suppressed) => tracing::warn!(?text, suppressed, "message from a script"),
            None => {}
        }
    }
}
