//! `MULTI`, `EXEC` and `WATCH`.
//!
//! [`Transaction`] queues the commands of a connection. `EXEC` turns the queue into a [`plan`], which groups the
//! commands by key. The commands for one key are called a unit. [`commit`] sends each unit to an owner of its key, and
//! the owner runs the unit as one atomic update. [`watch`] makes that update conditional on the key being unchanged. In an atomic
//! namespace, all commands form one unit, whatever their keys.
//!
//! `SELECT`, `CLIENT SETNAME` and `CONSISTENCY` apply to the commands after them, and are undone if `EXEC` fails.

mod commit;
mod plan;
mod single_key;
mod watch;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use dynamomini_commands::args::{Args, is};
use dynamomini_commands::command::{Command, Control, KeyAccess, Run, SessionCommand};
use dynamomini_commands::reply::{CommandError, CommandResult, ErrorKind, Reply};
use dynamomini_commands::{access, unsupported};
use dynamomini_model::types::Namespace;
use dynamomini_node::Receipt;
use futures_util::future::BoxFuture;

use crate::atomic::{listener, route};
use crate::atomic_request::is_atomic;
use crate::budget::MemoryBudget;
use crate::limits;
use crate::scope::CommandScope;
use crate::server::Server;
use crate::session::ClientSession;
use crate::state::ConnectionState;
use crate::transaction::plan::{AtomicUnit, Plan};
use crate::transaction::single_key::SingleKey;
use crate::transaction::watch::WatchState;

const PREVIOUS_ERRORS: CommandError =
    CommandError::from_static("EXECABORT Transaction discarded because of previous errors.");

/// The part of `EXEC` or `WATCH` that uses the store.
pub(super) type Task = Box<dyn FnOnce(CommandScope) -> BoxFuture<'static, CommandResult> + Send>;

/// The next step for a command.
pub(super) enum Action {
    /// The command is not part of a transaction, and runs as usual.
    Run(Args),
    /// The command is complete.
    Reply(Reply),
    /// The command continues as a task. Later commands wait for the task as its claim requires.
    Submit(Task, Option<Receipt>),
}

/// The transaction state of one connection.
#[derive(Debug, Default)]
pub(super) struct Transaction {
    /// The queue, between `MULTI` and `EXEC` or `DISCARD`.
    queue: Option<Queue>,
    watch: WatchState,
    undo: Option<Undo>,
}

/// A saved copy of the connection state. The copy is made if a transaction contains a command that changes the state,
/// such as `SELECT`. It is restored if the transaction does not commit.
#[derive(Debug)]
struct Undo {
    state: Arc<ConnectionState>,
    is_committed: Arc<AtomicBool>,
}

impl Transaction {
    /// Decides what happens to a command that is ready to start.
    pub(super) fn intercept(&mut self, session: &mut ClientSession, command: &'static Command, args: Args) -> Action {
        // An `EXEC` that changes the state is a barrier, so `is_committed` has its final value here.
        if let Some(Undo { state, is_committed }) = self.undo.take()
            && !is_committed.load(Ordering::Relaxed)
        {
            let principal = session.state.principal.clone();
            let reply_mode = session.state.reply_mode;
            session.state = Arc::new(ConnectionState { principal, reply_mode, ..Arc::unwrap_or_clone(state) });
        }

        let action = self.advance(session, command, args);
        let is_watching = matches!(self.watch, WatchState::Started(_));
        if session.state.is_watching != is_watching {
            Arc::make_mut(&mut session.state).is_watching = is_watching;
        }
        action
    }

    fn advance(&mut self, session: &mut ClientSession, command: &'static Command, args: Args) -> Action {
        let result = match (command.run, &mut self.queue) {
            (Run::Transaction(Control::Multi), None) => {
                self.queue = Some(Queue::new(
                    &session.budget,
                    SingleKey::new(session, self.watch.watched()),
                    self.watch.atomic_namespace().cloned(),
                ));
                Ok(Reply::OK)
            }
            (Run::Transaction(Control::Multi), Some(_)) => Err(CommandError::err("MULTI calls can not be nested")),
            (Run::Transaction(Control::Exec), _) => match self.exec(session) {
                Ok(action) => return action,
                Err(error) => Err(error),
            },
            (Run::Transaction(Control::Discard), None) => Err(CommandError::err("DISCARD without MULTI")),
            (Run::Transaction(Control::Discard), Some(_)) | (Run::Transaction(Control::Unwatch), None) => {
                *self = Self::default();
                Ok(Reply::OK)
            }
            (Run::Transaction(Control::Watch), None) => {
                let atomic = route::namespace_of(&session.server, session.state.database, command, &args);
                return self.watch.add(session, &args[1..], atomic);
            }
            (Run::Transaction(Control::Watch), Some(_)) => Err(CommandError::err("WATCH inside MULTI is not allowed")),
            (Run::Immediate(SessionCommand::Reset), _) => {
                *self = Self::default();
                return Action::Run(args);
            }
            (Run::Immediate(SessionCommand::Quit), _) | (_, None) => return Action::Run(args),
            (_, Some(queue)) => queue.push(session, command, args),
        };
        Action::Reply(result.into())
    }

    /// Returns the number of queued commands, if a transaction is open.
    pub(super) fn queued_commands(&self) -> Option<usize> {
        self.queue.as_ref().map(|queue| queue.commands.as_ref().map_or(0, Vec::len))
    }

    /// Returns the atomic namespace of the open transaction, if its `EXEC` can join the namespace's queue like a single
    /// command instead of being a barrier. That requires a short transaction which does nothing at the listener.
    pub(super) fn pipelined_namespace(&self, server: &Server) -> Option<&Namespace> {
        let queue = self.queue.as_ref()?;
        let namespace = queue.atomic.as_ref()?;
        let commands = queue.commands.as_ref().ok()?;
        let is_short = commands.iter().map(|(_, args)| args.len()).sum::<usize>() <= listener::PIPELINED_ARGUMENTS_MAX;
        let can_pipeline = |(command, args): &(&Command, Args)| {
            command.access != KeyAccess::Nothing && listener::can_pipeline(server, namespace, command, args)
        };
        let is_watching = !matches!(self.watch, WatchState::Nothing);
        (is_short && !is_watching && commands.iter().all(can_pipeline)).then_some(namespace)
    }

    /// Records that a command was rejected before it could start. If a transaction is open, its `EXEC` will then fail.
    /// Returns the error to reply with.
    pub(super) fn reject(&mut self, name: &[u8], error: CommandError) -> CommandError {
        if is(name, "exec") {
            *self = Self { undo: self.undo.take(), ..Self::default() };
            return aborted(&error);
        }
        match &mut self.queue {
            Some(queue) if is(name, "save") || is(name, "shutdown") => {
                queue.fail(PREVIOUS_ERRORS);
                return plan::NOT_ALLOWED;
            }
            // Some client libraries show only the error of `EXEC`. For a command that Redis supports but this server
            // does not, `EXEC` therefore repeats the reason.
            Some(queue) if unsupported::reason_for(name).is_some() => queue.fail(aborted(&error)),
            Some(queue) => queue.fail(PREVIOUS_ERRORS),
            None => {}
        }
        error
    }

    fn exec(&mut self, session: &mut ClientSession) -> Result<Action, CommandError> {
        let mut queue = self.queue.take().ok_or(CommandError::from_static("ERR EXEC without MULTI"))?;
        let watch = std::mem::take(&mut self.watch);
        let commands = std::mem::replace(&mut queue.commands, Ok(Vec::new()))?;

        let before = session.state.clone();
        let atomic =
            queue.atomic.take().map(|namespace| AtomicUnit::new(namespace, watch.take_versions(), before.clone()));
        let plan =
            watch.into_watched().and_then(|watched| Plan::new(session, commands, watched, &queue.single_key, atomic));
        let admitted = plan.and_then(|plan| Ok((plan.admit(session, queue.bytes)?, plan)));
        let (receipt, plan) =
            admitted.map_err(|error| aborted(&error)).inspect_err(|_| session.state = before.clone())?;

        if !Arc::ptr_eq(&before, &session.state) {
            self.undo = Some(Undo { state: before, is_committed: Arc::default() });
        }
        let is_committed = self.undo.as_ref().map(|undo| undo.is_committed.clone());
        let task: Task = Box::new(move |scope| {
            Box::pin(async move {
                let reply = commit::run(&scope, plan).await?;
                // The commands are charged to the memory budget until here.
                drop(queue);
                if let Some(is_committed) = is_committed {
                    is_committed.store(reply.is_some(), Ordering::Relaxed);
                }
                Ok(reply.unwrap_or(Reply::NullArray))
            })
        });
        Ok(Action::Submit(task, receipt))
    }
}

/// Returns the error of an `EXEC` that has changed nothing.
fn aborted(reason: &CommandError) -> CommandError {
    let kind = if reason.kind == ErrorKind::Unavailable { ErrorKind::Aborted } else { ErrorKind::Other };
    let reason = reason.text.strip_prefix("ERR ").unwrap_or(&reason.text);
    CommandError { kind, ..CommandError::prefixed("EXECABORT", format!("Transaction discarded because of: {reason}")) }
}

/// The commands that a connection has sent since `MULTI`.
#[derive(Debug)]
struct Queue {
    /// The queued commands. After a command is rejected, this field instead holds the error that `EXEC` will return.
    commands: Result<Vec<(&'static Command, Args)>, CommandError>,
    single_key: SingleKey,
    /// The atomic namespace of the transaction's first key, if that is in one.
    atomic: Option<Namespace>,
    /// The memory that the commands take, which is charged to `budget`.
    bytes: usize,
    budget: Arc<MemoryBudget>,
}

impl Queue {
    fn new(budget: &Arc<MemoryBudget>, single_key: SingleKey, atomic: Option<Namespace>) -> Self {
        Self { commands: Ok(Vec::new()), single_key, atomic, bytes: 0, budget: budget.clone() }
    }

    fn push(&mut self, session: &ClientSession, command: &'static Command, args: Args) -> CommandResult {
        if let Err(error) = self.try_push(session, command, args) {
            self.fail(aborted(&error));
            return Err(error);
        }
        Ok(Reply::Simple("QUEUED"))
    }

    fn try_push(
        &mut self,
        session: &ClientSession,
        command: &'static Command,
        mut args: Args,
    ) -> Result<(), CommandError> {
        route::omit_selected_database(&session.server, self.single_key.selected, command, &mut args);
        let is_atomic = self.admit_atomic(session, command, &args)?;
        if !is_atomic {
            plan::check_allowed(session, command, &args)?;
        }
        // As in Redis, commands are still answered with `QUEUED` after the transaction has failed.
        let Ok(commands) = &mut self.commands else { return Ok(()) };
        if !is_atomic {
            self.single_key.admit(session, command, &args)?;
        }

        let added: usize = args.iter().map(|arg| size_of::<Bytes>() + arg.len()).sum();
        let commands_max = limits::REDIS_TRANSACTION_COMMANDS_MAX;
        let bytes_max = limits::REDIS_TRANSACTION_BYTES_MAX;
        if commands.len() == commands_max || self.bytes + added > bytes_max {
            return Err(CommandError::err(format!(
                "a transaction is limited to {commands_max} commands and {bytes_max} bytes; split it"
            )));
        }
        self.budget.check_server_limit(self.bytes + added)?;

        commands.push((command, args));
        self.charge(self.bytes + added);
        Ok(())
    }

    /// Returns whether a command belongs to the transaction's unit in an atomic namespace. Fails if there is such a
    /// unit, but the command has keys elsewhere.
    fn admit_atomic(
        &mut self,
        session: &ClientSession,
        command: &Command,
        args: &[Bytes],
    ) -> Result<bool, CommandError> {
        if command.access == KeyAccess::Nothing || self.single_key.has_keys() {
            return Ok(false);
        }
        let server = &session.server;
        let selected = self.single_key.selected;
        let namespace = route::namespace_of(server, selected, command, args);
        // A command such as `FLUSHALL` reaches other databases. The advice to make this one atomic would be wrong.
        if !command.is_script() && !command.runs_on_all_keys(args) && is_atomic(server, server.database(selected)) {
            return Err(access::other_namespace());
        }
        if self.atomic.is_none() {
            self.atomic = namespace.cloned();
        }
        if self.atomic.as_ref() == namespace { Ok(namespace.is_some()) } else { Err(access::other_namespace()) }
    }

    /// Marks the transaction as failed and drops its commands. If it has already failed, the earlier error is kept for
    /// `EXEC` to return.
    fn fail(&mut self, error: CommandError) {
        if self.commands.is_ok() {
            self.commands = Err(error);
            self.charge(0);
        }
    }

    fn charge(&mut self, bytes: usize) {
        self.budget.remove(std::mem::replace(&mut self.bytes, bytes));
        self.budget.add(bytes);
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        self.charge(0);
    }
}
