//! One client connection. Commands start as they arrive, and their replies are sent in the same order.
//!
//! Commands enter a [`Window`] unless their [`Claim`] values conflict, and run concurrently within the connection's
//! task. The task keeps reading while it waits to write. Many clients send a whole pipeline before they read a reply,
//! so client and server would deadlock if the task stopped reading.
//! If the client does not read its replies, the connection first fills its buffer for replies and then its buffer for
//! unparsed input. If both stay full, the connection is closed.

use std::future::{pending, poll_fn};
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::Duration;

use dynamomini_commands::args::Args;
use dynamomini_commands::command::{Command, Control, Flag, KeyAccess, Run};
use dynamomini_commands::reply::{CommandError, ErrorKind, Reply};
use dynamomini_commands::{subcommands, table, unsupported};
use dynamomini_model::types::Namespace;
use dynamomini_node::{DisconnectReason, Receipt};
use futures_util::FutureExt;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::task::{unconstrained, yield_now};
use tokio::time::{Instant, sleep_until, timeout};

use crate::atomic::blocking::BlockingCommand;
use crate::atomic::route;
use crate::atomic_request::reaches_atomic;
use crate::call::Call;
use crate::dispatch::Started;
use crate::input::{Input, ReadMode};
use crate::late::Arrival;
use crate::metered::Metered;
use crate::order::Claim;
use crate::output::Output;
use crate::parse::ParseError;
use crate::scope::CommandScope;
use crate::session::ClientSession;
use crate::state::{ConnectionState, ReplyMode};
use crate::transaction::{Action, Transaction};
use crate::window::{Admission, CompletedReply, Window};
use crate::{atomic, dispatch, eval, late, limitation, limits, pubsub, rate_limit, routes};

/// The number of commands that are parsed before the connection lets other tasks run.
const COMMANDS_PER_TURN: usize = 1024;
/// Once this many bytes of replies are unsent, an unauthenticated client's commands are paused until the client reads
/// the replies.
const UNAUTHENTICATED_OUTPUT_MAX: usize = 1024;
/// The length from which a pipeline of ordered writes is reported as slow.
const SLOW_PIPELINE_MIN: usize = 32;
/// The time for which the server keeps reading and discarding input after it has shut down its side of the connection.
const LINGER: Duration = Duration::from_secs(2);

/// A command that has been validated, and starts as soon as its claim allows.
struct NextCommand {
    command: &'static Command,
    args: Args,
    claim: Claim,
    /// The atomic namespace that the command is sent to, if any.
    atomic: Option<Namespace>,
}

/// The reason why no further command can start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stall {
    NeedsInput,
    /// An in-flight command must complete first.
    Busy,
    /// The client must read replies first.
    OutputFull,
    /// A subscribe command must wait until the other nodes have started to forward their published messages to this
    /// node.
    AwaitingForwarding,
    /// The connection has parsed `COMMANDS_PER_TURN` commands and must yield to other tasks.
    TurnUsedUp,
}

/// A connection state that may last only for a limited time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Timeout {
    /// The client is not authenticated.
    Login,
    /// The buffers for both replies and input are full, and the client reads nothing.
    UnreadReplies,
    /// The connection is closing, and the client reads nothing.
    Close,
    /// The connection holds replies beyond the node's memory limit, and the client reads nothing.
    Overdraft,
    /// A subscription cannot be confirmed, because most nodes are unreachable.
    Subscribe,
    /// The client sends nothing, and is neither subscribed nor waiting for a reply.
    Idle(Duration),
}

impl Timeout {
    fn duration(self) -> Duration {
        match self {
            Self::Login => limits::REDIS_LOGIN_TIMEOUT,
            Self::UnreadReplies | Self::Overdraft => limits::REDIS_UNREAD_TIMEOUT,
            Self::Subscribe => limits::PUBSUB_SUBSCRIBE_TIMEOUT,
            Self::Close => limits::REDIS_CLOSE_TIMEOUT,
            Self::Idle(duration) => duration,
        }
    }

    /// Checks whether the timeout waits for the client to read its replies.
    fn awaits_reading(self) -> bool {
        matches!(self, Self::UnreadReplies | Self::Close | Self::Overdraft)
    }
}

/// Serves a client until it disconnects, or until the listener stops and all in-flight commands have been answered.
pub(super) async fn serve<S: AsyncRead + AsyncWrite + Unpin>(stream: S, session: ClientSession) -> io::Result<()> {
    session.access.client.set_state(session.state.clone());
    let mut connection = Connection {
        stream: Metered { stream, server: session.server.clone() },
        window: Window::new(session.server.clone(), session.budget.clone()),
        // The login timeout counts from when the client connected, so it includes the TLS handshake.
        timer: Some((Timeout::Login, session.state.connected_at + Timeout::Login.duration())),
        input: Input::new(Arrival::new(&session.server, session.state.connected_at)),
        listed_state: session.state.clone(),
        session,
        transaction: Transaction::default(),
        output: Output::default(),
        waiting: None,
        pipeline_len: 0,
        has_reported_pipeline: false,
        latest_scan: None,
        blocking: Weak::new(),
        is_wait_abandoned: false,
        awaits_blocking_reply: false,
        is_released: false,
        is_muted: false,
    };

    let server = &connection.session.server;
    server.local.wait_until_current().await;
    if timeout(server.settings.timeout, server.wait_until_initialized()).await.is_err() {
        connection
            .close_with(CommandError::prefixed("LOADING", "the store is empty, and the node awaits the other members"));
    }
    // A release during that wait does not count, because the client has had no chance to ask for the master.
    connection.session.access.take_release();
    // The node may have learned of users in the meantime.
    connection.session.update_principal();
    let result = connection.run().await;
    connection.is_muted = true;
    connection.session.subscriber = None;
    connection.cancel_blocking();
    connection.session.budget.limit_scans_to(Duration::ZERO);
    // Other commands that have started run to completion even if the client has disconnected.
    while !connection.window.is_empty() {
        connection.output = Output::default();
        connection.session.budget.advance_to(connection.window.oldest_sequence());
        connection.window.reject_queued();
        if let Some(completed) = connection.window.next_reply().await {
            connection.write_oldest(completed);
        }
    }
    result
}

struct Connection<S> {
    stream: S,
    session: ClientSession,
    /// The state that `CLIENT LIST` shows. Because of this reference, any change moves the state of `session`.
    listed_state: Arc<ConnectionState>,
    transaction: Transaction,
    input: Input,
    output: Output,
    window: Window,
    /// The next command, while it waits for a conflicting command or for memory.
    waiting: Option<NextCommand>,
    /// The number of commands received since the connection was last idle.
    pipeline_len: usize,
    has_reported_pipeline: bool,
    /// The running timeout and its deadline.
    timer: Option<(Timeout, Instant)>,
    /// The sequence number of the latest command that lists or counts the keys of a database.
    latest_scan: Option<u64>,
    /// The blocking command in flight, if any. There is at most one, because such a command runs alone.
    blocking: Weak<BlockingCommand>,
    /// Whether the client has closed its side of the connection before that command has completed.
    is_wait_abandoned: bool,
    /// Whether the next reply is that of a blocking command.
    awaits_blocking_reply: bool,
    /// Whether the connection closes once the commands that it has received have their replies.
    is_released: bool,
    /// Whether the client gets no further replies.
    is_muted: bool,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    async fn run(&mut self) -> io::Result<()> {
        let env = self.session.server.env.clone();
        let mut stopped = std::pin::pin!(env.stopped());

        loop {
            let stall = self.start_commands();
            // The commands that have arrived together are all queued by now, so those on one key can start together.
            self.window.start_queued(self.is_output_full());
            self.session.closing |= stall == Stall::NeedsInput && self.input.has_ended();
            self.session.closing |= self.is_released && (stall == Stall::NeedsInput || self.is_blocking());
            if self.session.closing || self.input.has_ended() {
                self.is_wait_abandoned |= self.input.has_ended() && self.is_blocking();
                self.cancel_blocking();
            }
            if self.input.has_ended() {
                // A client such as `nc` closes its side and still reads the replies, so short scans must complete.
                self.session.budget.limit_scans_to(self.session.server.settings.timeout);
            }
            self.serve_subscriber()?;
            self.charge_buffers(stall);
            if self.window.is_empty() && self.output.is_flushed() {
                if self.session.closing {
                    return self.shut_down().await;
                }
                if self.is_drained() {
                    self.pipeline_len = 0;
                    if !self.session.budget.may_keep_spare(self.output.spare_bytes()) {
                        self.output = Output::default();
                    }
                }
            }

            let mode = self.apply_backpressure(stall);
            let Self { stream, input, output, window, timer, session, .. } = self;
            tokio::select! {
                biased;
                () = session.access.changed() => {}
                timeout = expired(*timer) => self.on_timeout(timeout)?,
                progress = transfer(stream, input, mode, output) => {
                    self.timer.take_if(|(timeout, _)| matches!(timeout, Timeout::Idle(_)));
                    if progress? == Direction::Sent {
                        if self.session.subscriber.is_some() {
                            // The socket is read only when nothing can be written. Without this extra read, a steady
                            // stream of published messages could keep the client's next command from being read.
                            self.read_available()?;
                        }
                        self.on_sent();
                    }
                }
                completed = window.next_reply() => {
                    if let Some(completed) = completed {
                        self.on_completed(completed).await?;
                    }
                }
                () = subscriber_changed(session, stall) => {}
                () = &mut stopped, if !session.closing => self.session.closing = true,
                () = yield_now(), if stall == Stall::TurnUsedUp => {}
            }
        }
    }

    /// Parses buffered input and starts commands, until one has to wait or the input runs out.
    fn start_commands(&mut self) -> Stall {
        for _ in 0..COMMANDS_PER_TURN {
            if self.session.access.take_change() {
                self.check_access();
            }
            self.update_listing();
            if self.window.is_full() || self.session.closing {
                return Stall::Busy;
            }
            if self.is_output_full() {
                return Stall::OutputFull;
            }

            if self.waiting.is_none() {
                match self.input.next_command(self.is_authenticated()) {
                    Ok(None) => return Stall::NeedsInput,
                    Ok(Some(args)) => self.on_command(args),
                    Err(error) => {
                        if error == ParseError::Http {
                            self.session.server.warn_about_http_request(self.session.state.address);
                        }
                        self.close_with(CommandError::err(error));
                    }
                }
            }

            if let Some(next) = self.waiting.take() {
                if let Some(stall) = self.obstacle(&next) {
                    self.waiting = Some(next);
                    return stall;
                }
                self.start(next);
            }
        }
        Stall::TurnUsedUp
    }

    /// Shows the effects of earlier commands to `CLIENT LIST`. This happens before their replies are sent.
    fn update_listing(&mut self) {
        let client = &self.session.access.client;
        client.set_activity(self.transaction.queued_commands(), self.is_blocking());
        if !Arc::ptr_eq(&self.listed_state, &self.session.state) {
            self.listed_state = self.session.state.clone();
            client.set_state(self.session.state.clone());
        }
    }

    /// Closes the connection if the client is no longer allowed to be connected, or has lost a grant that one of its
    /// subscriptions needs. Keeps waiting commands from using old grants. Also notices
    /// `CLIENT KILL`, and that the node releases its clients.
    fn check_access(&mut self) {
        if self.session.closing {
            // Queued commands still start while the connection is closing.
            let before = self.session.state.clone();
            if !self.window.is_empty()
                && (self.session.check_access().is_err() || self.session.state.principal != before.principal)
            {
                self.session.budget.revoke_turns_before(self.window.next_sequence());
            }
            return;
        }

        if self.session.access.client.signal.is_killed() {
            self.session.server.record_disconnect(self.session.state.address, DisconnectReason::Killed);
            self.session.budget.limit_scans_to(Duration::ZERO);
            self.window.reject_queued();
            self.stop_taking_commands();
        }

        let is_new = self.session.state.connected_at.elapsed() < limits::REDIS_RELEASE_GRACE;
        if self.session.access.take_release() && !is_new && !self.is_released {
            // No error is sent, because an idle client would take it for the reply to its next command.
            self.session.server.record_disconnect(self.session.state.address, DisconnectReason::Isolated);
            self.is_released = true;
        }

        let before = self.session.state.clone();
        let checked = self.session.check_access();
        if checked.is_err() || self.session.state.principal != before.principal {
            self.session.budget.revoke_turns_before(self.window.next_sequence());
            if let Some(blocking) = self.blocking.upgrade()
                && let Some(old) = &before.principal
                && let Some(new) = &self.session.state.principal
            {
                blocking.on_grants_changed(&old.identity, &new.identity);
            }
        }
        if let Err(error) = checked.and_then(|()| pubsub::check_subscriptions(&self.session)) {
            // Discard the subscriber's queued messages, because some may have been published after the client lost its
            // access.
            self.session.subscriber = None;
            self.close_with(error);
        }
    }

    /// Returns the reason why a command cannot start yet.
    fn obstacle(&mut self, NextCommand { command, args, claim, .. }: &NextCommand) -> Option<Stall> {
        if !self.window.is_empty() && !self.session.budget.fits(claim.bytes) {
            return Some(Stall::Busy);
        }
        if self.window.conflicts_with(claim) {
            self.report_if_slow_pipeline(claim);
            return Some(Stall::Busy);
        }
        // An `EVALSHA` must not overtake the `EVAL` that loads its script.
        if command.is_script() && self.window.has_queued_script_source() && !eval::is_cached(&self.session.server, args)
        {
            return Some(Stall::Busy);
        }
        (command.has(Flag::Subscribes) && !pubsub::prepare_subscription(&mut self.session))
            .then_some(Stall::AwaitingForwarding)
    }

    /// Tells the operator, once per connection, that a long pipeline waits only because of the default order.
    fn report_if_slow_pipeline(&mut self, claim: &Claim) {
        if self.session.server.settings.pipelines.is_none()
            && self.pipeline_len >= SLOW_PIPELINE_MIN
            && !self.has_reported_pipeline
            && self.window.would_admit_concurrently(claim)
        {
            self.has_reported_pipeline = true;
            self.session.report_limitation(limitation::PIPELINE_SUBJECT, limitation::PIPELINE_ORDER);
        }
    }

    /// Moves published messages from the subscriber's mailbox to the output, until the output reaches `output_max`
    /// bytes.
    fn queue_messages(&mut self, output_max: usize) {
        let Some(subscriber) = &self.session.subscriber else { return };
        while self.output.len() < output_max
            && let Some(frame) = subscriber.mailbox.pop()
        {
            self.output.push_frame(&frame.items, self.session.state.resp3);
        }
    }

    /// Moves a subscriber's pending messages to the output. If the subscriber has missed messages, disconnects it
    /// instead. No error reply is sent in that case, because client libraries resubscribe after a lost connection, but
    /// not after an error.
    fn serve_subscriber(&mut self) -> io::Result<()> {
        let Some(subscriber) = &self.session.subscriber else { return Ok(()) };
        if let Some(reason) = subscriber.mailbox.closed() {
            self.session.server.record_disconnect(self.session.state.address, reason);
            if reason == DisconnectReason::SlowSubscriber {
                return Err(io::Error::other("the subscriber has fallen behind"));
            }
            self.session.closing = true;
        }

        if self.session.closing {
            self.queue_messages(usize::MAX);
            self.session.subscriber = None;
        } else {
            self.queue_messages(limits::REDIS_FLUSH_BYTES);
        }
        Ok(())
    }

    /// Flushes pending messages after a command that may have changed a subscriber's subscriptions or principal. Drops
    /// the subscriber if it has no subscriptions left, and checks its grants again after a login.
    fn update_subscriber(&mut self, command: &Command) {
        self.queue_messages(usize::MAX);
        self.session
            .subscriber
            .take_if(|subscriber| !subscriber.is_subscribed() && subscriber.mailbox.closed().is_none());
        if command.has(Flag::LogsIn)
            && let Err(error) = pubsub::check_subscriptions(&self.session)
        {
            self.close_with(error);
        }
    }

    fn is_blocking(&self) -> bool {
        self.blocking.strong_count() > 0
    }

    fn is_scanning(&self) -> bool {
        self.latest_scan.is_some_and(|sequence| sequence >= self.window.oldest_sequence())
    }

    /// Ends the wait of the blocking command, if there is one.
    fn cancel_blocking(&self) {
        if let Some(blocking) = self.blocking.upgrade() {
            blocking.cancel();
        }
    }

    fn is_authenticated(&self) -> bool {
        self.session.state.principal.is_some()
    }

    /// Returns whether further commands must wait until the client has read replies.
    fn is_output_full(&self) -> bool {
        let unsent = self.output.len();
        if !self.is_authenticated() {
            return unsent >= UNAUTHENTICATED_OUTPUT_MAX;
        }
        unsent >= limits::REDIS_FLUSH_BYTES
            && (unsent >= limits::REDIS_CONNECTION_BYTES || !self.session.budget.fits(limits::REDIS_FLUSH_BYTES))
    }

    /// Decides how to read from the socket. Also starts a timeout if the connection cannot make progress until
    /// something happens, such as the client authenticating or reading its replies.
    fn apply_backpressure(&mut self, stall: Stall) -> ReadMode {
        let is_output_full = stall == Stall::OutputFull || self.is_output_full();
        if !is_output_full {
            self.session.budget.advance_to(self.window.oldest_sequence());
        }

        let may_read_ahead = || {
            self.input.backlog_bytes() < limits::REDIS_BACKLOG_MAX
                && self.session.budget.fits_server(limits::REDIS_FLUSH_BYTES)
        };
        let (mode, timeout) = match (self.is_authenticated(), stall) {
            (false, Stall::NeedsInput) => (ReadMode::Parse, Some(Timeout::Login)),
            (false, _) => (ReadMode::Paused, Some(Timeout::Login)),
            _ if self.session.closing => (ReadMode::Discard, (!self.output.is_flushed()).then_some(Timeout::Close)),
            (_, Stall::NeedsInput) => (ReadMode::Parse, self.idle_timeout()),
            (_, Stall::AwaitingForwarding) => (ReadMode::Paused, Some(Timeout::Subscribe)),
            // Only a read reveals that the client of a blocking command or a scan has disconnected.
            _ if (self.is_blocking() || self.is_scanning()) && !self.input.has_ended() && may_read_ahead() => {
                (ReadMode::Ahead, None)
            }
            _ if !is_output_full || self.input.has_ended() => (ReadMode::Paused, None),
            _ if may_read_ahead() => (ReadMode::Ahead, None),
            _ => (ReadMode::Paused, Some(Timeout::UnreadReplies)),
        };
        let holds_overdraft = self.session.budget.has_overdraft() && !self.output.is_flushed();
        let timeout = if holds_overdraft { Some(Timeout::Overdraft) } else { timeout };

        if self.timer.map(|(running, _)| running) != timeout {
            self.timer = timeout.map(|timeout| (timeout, Instant::now() + timeout.duration()));
        }
        mode
    }

    /// Returns the idle timeout, if there is one and it applies. A blocked client has a command in its window.
    fn idle_timeout(&self) -> Option<Timeout> {
        let duration = self.session.server.settings.idle_timeout?;
        (self.window.is_empty() && self.session.subscriber.is_none()).then_some(Timeout::Idle(duration))
    }

    fn on_timeout(&mut self, timeout: Timeout) -> io::Result<()> {
        let server = &self.session.server;
        let seconds = timeout.duration().as_secs();
        match timeout {
            Timeout::Login => {
                server.local.redis_meters().disconnects(DisconnectReason::LoginTimeout).increment();
                Err(io::Error::other(format!("the client did not authenticate within {seconds} s")))
            }
            Timeout::Idle(_) => {
                // No error is sent, because the client would take it for the reply to its next command.
                server.local.redis_meters().disconnects(DisconnectReason::IdleTimeout).increment();
                self.stop_taking_commands();
                Ok(())
            }
            Timeout::Close => {
                Err(io::Error::other(format!("the client did not read its remaining replies within {seconds} s")))
            }
            Timeout::Overdraft => {
                server.record_disconnect(self.session.state.address, DisconnectReason::UnreadReplies);
                Err(io::Error::other(format!("the node is out of memory, and the client read nothing for {seconds} s")))
            }
            Timeout::Subscribe => {
                // Closing makes the client try again, possibly on another node.
                self.close_with(CommandError::unavailable("failed to subscribe: most nodes are unreachable"));
                Ok(())
            }
            Timeout::UnreadReplies => {
                server.record_disconnect(self.session.state.address, DisconnectReason::UnreadReplies);
                self.close_with(CommandError::err(format!(
                    "the pipeline exceeds the buffers for unread replies ({} bytes) and waiting commands ({} bytes, or \
                     {} for all connections); this and later commands were not executed; send smaller pipelines",
                    limits::REDIS_CONNECTION_BYTES,
                    limits::REDIS_BACKLOG_MAX,
                    limits::REDIS_BUFFERS_MAX,
                )));
                Ok(())
            }
        }
    }

    /// Drops the commands that have not started. The connection then sends the pending replies, and closes.
    fn stop_taking_commands(&mut self) {
        self.input.clear();
        self.waiting = None;
        self.session.closing = true;
    }

    /// Like [`Self::stop_taking_commands`], with `error` as the last reply.
    fn close_with(&mut self, error: CommandError) {
        self.stop_taking_commands();
        if !self.may_withhold(&error) {
            self.queue_reply(Reply::Error(error));
        }
    }

    /// Checks whether the connection may close instead of sending an error. Many workers exit at an error reply, whereas
    /// they reconnect and continue after a lost connection.
    fn may_withhold(&self, error: &CommandError) -> bool {
        let ClientSession { server, state, .. } = &self.session;
        error.is_transient()
            && server.settings.disconnects_in_outage
            && !self.is_muted
            && reaches_atomic(server, state.database)
    }

    /// Closes the connection instead of sending an error and the replies after it. The commands in flight end first, so
    /// that those which the client sends again cannot overtake them.
    fn withhold(&mut self, error: &CommandError) {
        self.session.server.record_withheld_error(self.session.state.address, error);
        self.is_muted = true;
        self.window.reject_queued();
        self.stop_taking_commands();
    }

    /// Validates a parsed command, and either queues an error reply or makes it the next command to start.
    fn on_command(&mut self, args: Args) {
        self.pipeline_len = self.pipeline_len.saturating_add(1);
        let found = find_command(&args);
        if self.session.subscriber.is_some() {
            // Clients use `PING` to learn that they have received all earlier messages.
            self.queue_messages(usize::MAX);
            let command = found.as_ref().ok();
            if let Some(reply) = command.and_then(|command| pubsub::intercept(&self.session, command, &args)) {
                return self.queue_reply(reply);
            }
        }

        let command = match found {
            Ok(command) => command,
            Err(error) => {
                self.report_if_unknown(&args[0]);
                let error = self.transaction.reject(&args[0], error);
                return self.queue_reply(Reply::Error(error));
            }
        };

        if !self.is_authenticated() && !command.has(Flag::NoAuth) {
            let error = self.transaction.reject(&args[0], CommandError::from_static("NOAUTH Authentication required."));
            return self.queue_reply(Reply::Error(error));
        }

        if let Err(error) = routes::check(&self.session.server, self.session.state.database, command, &args) {
            let error = self.transaction.reject(&args[0], error);
            return self.queue_reply(Reply::Error(error));
        }

        let server = &self.session.server;
        let claim = Claim::for_command(command, &args);
        let atomic = route::namespace_of(server, self.session.state.database, command, &args);
        let atomic = atomic.filter(|_| command.access != KeyAccess::Nothing && !command.has(Flag::WholeDatabase));
        let claim = match atomic {
            None if matches!(command.run, Run::Transaction(Control::Exec)) => {
                match self.transaction.pipelined_namespace(server) {
                    Some(namespace) => Claim::queued(namespace.clone(), claim.bytes),
                    None => claim,
                }
            }
            None => claim,
            Some(namespace) if atomic::listener::can_pipeline(server, namespace, command, &args) => {
                Claim::queued(namespace.clone(), claim.bytes)
            }
            Some(_) => Claim::barrier(claim.bytes),
        };
        self.waiting = Some(NextCommand { command, args, claim, atomic: atomic.cloned() });
    }

    /// Reports a command to the operator if it is not implemented. Only authenticated clients can cause a report.
    fn report_if_unknown(&self, name: &[u8]) {
        if self.is_authenticated() && table::find(name).is_none() {
            let remedy = unsupported::reason_for(name).unwrap_or(limitation::UNKNOWN_COMMAND);
            self.session.report_limitation(&limitation::command_name(name), remedy);
        }
    }

    fn start(&mut self, NextCommand { command, args, claim, atomic }: NextCommand) {
        let call = Call::begin(&self.session.server, command, &args);
        self.session.access.client.record_command(command, &args, call.started - self.session.state.connected_at);
        if self.input.arrival.is_late(&self.session.server, call.started) && command.has_effects() {
            return self.reject_late(command);
        }
        let args = match self.transaction.intercept(&mut self.session, command, args) {
            Action::Run(args) => args,
            Action::Reply(reply) => {
                if command.has(Flag::Subscribes) {
                    // A transaction has rejected the command, so the subscriber that was prepared for it is not needed.
                    self.update_subscriber(command);
                }
                return self.end_call(call, reply);
            }
            Action::Submit(task, receipt) => return self.submit(claim, receipt, call, task),
        };
        // Do not redirect a read that is part of a pipeline, because the client's retry on another node could overtake
        // the rest of the pipeline.
        if matches!(command.run, Run::Read(_))
            && atomic.is_none()
            && self.pipeline_len == 1
            && !self.session.state.is_watching
            && self.is_drained()
            && let Some(moved) = self.session.redirection(&args[1])
        {
            return self.end_call(call, Reply::Error(moved));
        }

        match command.run {
            Run::Immediate(action) if !command.waits_for_nodes(&args) => {
                let result = dispatch::run_on_session(action, &mut self.session, &args);
                self.end_call(call, result.into());
                if self.session.subscriber.is_some() {
                    self.update_subscriber(command);
                }
            }
            Run::Keyless(run) => {
                self.end_call(call, run(&args, dispatch::keyless_time(&self.session.server, command)).into())
            }
            _ => {
                let bytes = args.iter().map(|arg| arg.len()).sum();
                let admitted =
                    rate_limit::admit(&self.session.server, &self.session.state, command.keys_of(&args), bytes);
                match (admitted, atomic) {
                    (Err(error), _) => self.end_call(call, Reply::Error(error)),
                    // A command that arrives alone needs no queue.
                    (Ok(receipt), None) if claim.key().is_some() && !self.is_drained() => {
                        let admission = self.admission(call, receipt);
                        self.window.push_queued(claim, admission, command, args, self.input.arrival);
                    }
                    (Ok(receipt), None) => {
                        if command.has(Flag::WholeDatabase) && command.access == KeyAccess::Read {
                            self.latest_scan = Some(self.window.next_sequence());
                        }
                        self.submit(claim, receipt, call, |scope| dispatch::run(command, scope, args))
                    }
                    (Ok(receipt), Some(namespace)) => {
                        if let Some(form) = command.blocking_form(&args) {
                            debug_assert!(!self.is_blocking(), "a blocking command runs alone");
                            let blocking = BlockingCommand::new(namespace, command.keys_of(&args).cloned().collect());
                            self.blocking = Arc::downgrade(&blocking);
                            self.awaits_blocking_reply = true;
                            self.submit(claim, receipt, call, |scope| {
                                Box::pin(blocking.run(scope, command, form, args))
                            });
                        } else {
                            self.submit(claim, receipt, call, |scope| {
                                Box::pin(atomic::listener::run(scope, namespace, command, args))
                            });
                        }
                    }
                }
            }
        }
    }

    /// Rejects a command that its client may have given up on. Also closes the connection, because there is no telling
    /// where the delayed input ends.
    fn reject_late(&mut self, command: &Command) {
        let server = &self.session.server;
        server.record_disconnect(self.session.state.address, DisconnectReason::LateInput);
        let error = late::rejection(
            server,
            "this and later commands were not executed; send them again on a new connection, to another node or \
             after a second",
        );
        let error = self.transaction.reject(command.name.as_bytes(), error);
        self.close_with(error);
    }

    /// Adds a command that uses the store to the commands in progress.
    fn submit(
        &mut self,
        claim: Claim,
        receipt: Option<Receipt>,
        call: Call,
        run: impl FnOnce(CommandScope) -> Started,
    ) {
        let admission = self.admission(call, receipt);
        self.window.push_running(claim, admission, run);
    }

    fn admission(&mut self, call: Call, receipt: Option<Receipt>) -> Admission {
        let state = self.session.state.clone();
        Admission { admitted_at: call.started, call, receipt, state, wants_reply: self.wants_reply() }
    }

    /// Queues the reply of a command that has completed without waiting.
    fn end_call(&mut self, call: Call, reply: Reply) {
        call.end(&self.session.server, &self.session.state, &reply);
        self.queue_reply(reply);
    }

    /// Queues a reply that is already known, behind the replies of earlier commands.
    fn queue_reply(&mut self, reply: Reply) {
        let resp3 = self.session.state.resp3;
        let wants_reply = self.wants_reply();
        let completed = CompletedReply { reply, bytes: 0, resp3, wants_reply, admitted_at: None };
        if self.window.is_empty() {
            self.write(&completed);
        } else {
            self.window.push_reply(completed);
        }
    }

    /// Returns whether the current command gets a reply, according to `CLIENT REPLY`. In `SKIP` mode, also decrements
    /// the number of replies that remain to be skipped.
    fn wants_reply(&mut self) -> bool {
        match self.session.state.reply_mode {
            ReplyMode::On => true,
            ReplyMode::Off => false,
            ReplyMode::Skip(remaining) => {
                let mode = if remaining > 1 { ReplyMode::Skip(remaining - 1) } else { ReplyMode::On };
                Arc::make_mut(&mut self.session.state).reply_mode = mode;
                false
            }
        }
    }

    fn write(&mut self, completed: &CompletedReply) {
        self.session.server.commands.fetch_add(1, Ordering::Relaxed);
        if matches!(completed.reply, Reply::Error(_)) {
            self.session.server.stats.error_replies.increment();
        }
        if completed.wants_reply && !self.is_muted {
            self.output.push(&completed.reply, completed.resp3);
        }
    }

    /// Writes the reply of the command that has just left the window.
    fn write_oldest(&mut self, completed: CompletedReply) {
        let is_blocking = std::mem::take(&mut self.awaits_blocking_reply);
        if let (Reply::Error(error), Some(admitted_at)) = (&completed.reply, completed.admitted_at)
            && error.is_transient()
        {
            self.input.arrival.record_failure(admitted_at, Instant::now());
            // After a lost connection, libraries send the command or its whole pipeline again. That is harmless for a wait
            // and for a discarded transaction. Other writes could be applied twice, so only an outage justifies it.
            let is_repeatable = is_blocking || error.kind == ErrorKind::Aborted;
            if self.may_withhold(error) && (is_repeatable || self.session.server.local.has_had_outage(admitted_at)) {
                self.withhold(error);
            }
        }
        if std::mem::take(&mut self.is_wait_abandoned) {
            // As in Redis, the commands behind an unfinished wait never run. They may assume that it has got an element.
            self.session.closing |= match &completed.reply {
                Reply::NullArray => true,
                Reply::Error(error) => error.is_transient(),
                _ => false,
            };
        }
        // A connection that closes ends the wait, and the client must not take that for a timeout.
        if is_blocking && matches!(completed.reply, Reply::Null | Reply::NullArray) {
            self.is_muted |= self.session.closing || self.session.access.client.signal.is_killed();
        }
        self.write(&completed);
        self.session.budget.remove(completed.bytes);
    }

    /// Queues a completed reply for sending, together with any later replies that are also ready.
    async fn on_completed(&mut self, mut completed: CompletedReply) -> io::Result<()> {
        // Reply with `TRYAGAIN` only if the command is not part of a pipeline. Client libraries resend the whole
        // pipeline after `TRYAGAIN`, which would repeat the other writes in it.
        if let Reply::Error(error) = &mut completed.reply
            && let Some(try_again) = error.as_try_again()
            && self.is_only_command().await?
        {
            if self.may_withhold(error) {
                self.withhold(error);
            }
            *error = try_again;
        }

        self.write_oldest(completed);
        if !self.window.is_empty() {
            // Commands that started together usually finish together. Yield, so that their replies share one write.
            yield_now().await;
        }

        while self.output.len() < limits::REDIS_FLUSH_BYTES
            && let Some(Some(completed)) = self.window.next_reply().now_or_never()
        {
            self.write_oldest(completed);
        }

        if self.pipeline_len > 1 {
            // Input that arrives before these replies are sent belongs to the same pipeline.
            self.read_available()?;
        } else if self.is_drained() && self.session.subscriber.is_none() {
            // No other reply can share the write, so it need not wait for the next turn of the main loop.
            self.update_listing();
            let write = poll_fn(|context| self.output.poll_write(&mut self.stream, context));
            if write.now_or_never().transpose()?.is_some() {
                self.on_sent();
            }
        }
        Ok(())
    }

    /// Cancels any timeout that waits for the client to read, because the client is reading its replies, however slowly.
    fn on_sent(&mut self) {
        self.timer.take_if(|(timeout, _)| timeout.awaits_reading());
    }

    /// Returns whether the command that just completed is the client's only unanswered command.
    async fn is_only_command(&mut self) -> io::Result<bool> {
        if self.pipeline_len != 1 {
            return Ok(false);
        }
        // Yielding lets the runtime notice that the socket has become readable.
        yield_now().await;
        self.read_available()?;
        Ok(self.is_drained())
    }

    /// Returns whether all received input has been handled: no command is running, waiting to start or partly received.
    fn is_drained(&self) -> bool {
        self.window.is_empty() && self.waiting.is_none() && self.input.is_empty()
    }

    /// Reads from the socket without waiting, if the connection has no other work. The main loop handles the input.
    fn read_available(&mut self) -> io::Result<()> {
        if self.is_drained() {
            let read = poll_fn(|context| self.input.poll_read(&mut self.stream, ReadMode::Parse, context));
            // Without `unconstrained`, an exhausted task budget would make a readable socket look empty.
            unconstrained(read).now_or_never().transpose()?;
        }
        Ok(())
    }

    /// Closes the connection after all replies were sent.
    async fn shut_down(&mut self) -> io::Result<()> {
        let env = self.session.server.env.clone();
        let Self { stream, input, .. } = self;
        let close = async {
            stream.shutdown().await?;
            // Input that reaches a closed socket resets the connection. The client may still be sending data, such as
            // the rest of an oversized value. After a reset, it would never read the error reply.
            while !input.has_ended() && !env.is_stopping() {
                poll_fn(|context| input.poll_read(stream, ReadMode::Discard, context)).await?;
            }
            Ok(())
        };
        timeout(LINGER, close).await.unwrap_or(Ok(()))
    }

    /// Charges the input and output buffers to the memory budget. Closes the connection if a partly received command
    /// has grown and the buffers of all connections now exceed the node's limit.
    fn charge_buffers(&mut self, stall: Stall) {
        // The input of an unauthenticated client is not charged. It is small, and it must not use up the memory budget
        // that authenticated clients need.
        let input = if self.is_authenticated() { self.input.chargeable_bytes() } else { 0 };
        let fits = self.session.budget.set_buffers(input, self.output.chargeable_bytes());
        if !fits && stall == Stall::NeedsInput {
            let limit = limits::REDIS_BUFFERS_MAX;
            let message = format!(
                "Redis connections buffer more than {limit} bytes of commands and replies in total, or more than the \
                 node's memory limit allows"
            );
            self.close_with(CommandError::prefixed("OOM", message));
        }
    }
}

/// The direction in which a socket has transferred bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Direction {
    Sent,
    Received,
}

/// Waits until the socket has accepted output or delivered input.
async fn transfer<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
    input: &mut Input,
    mode: ReadMode,
    output: &mut Output,
) -> io::Result<Direction> {
    poll_fn(|context| match output.poll_write(stream, context) {
        Poll::Ready(result) => Poll::Ready(result.map(|()| Direction::Sent)),
        Poll::Pending => input.poll_read(stream, mode, context).map_ok(|()| Direction::Received),
    })
    .await
}

/// Waits until the connection's subscriber needs attention, for example because a message has arrived. Never completes
/// if the connection has no subscriber.
async fn subscriber_changed(session: &ClientSession, stall: Stall) {
    match &session.subscriber {
        Some(subscriber) => subscriber.changed(stall == Stall::AwaitingForwarding).await,
        None => pending().await,
    }
}

/// Waits until a timer expires. Without a timer, it waits forever.
async fn expired(timer: Option<(Timeout, Instant)>) -> Timeout {
    let Some((timeout, deadline)) = timer else { return pending().await };
    sleep_until(deadline).await;
    timeout
}

/// Looks up a command, and checks its subcommand and the number of its arguments.
fn find_command(args: &Args) -> Result<&'static Command, CommandError> {
    let command = table::find(&args[0]).ok_or_else(|| unknown_command(args))?;
    if !command.accepts_arity(args.len()) {
        return Err(CommandError::wrong_arity(command.name));
    }
    subcommands::check(command.subcommands, args).map_err(|mistake| mistake.error(command.name, &args[1]))?;
    Ok(command)
}

fn unknown_command(args: &Args) -> CommandError {
    if unsupported::reason_for(&args[0]).is_some() {
        return unsupported::error(&args[0]);
    }

    let name = String::from_utf8_lossy(&args[0]);
    let mut preview = String::new();
    for arg in &args[1..] {
        if preview.len() >= 128 {
            break;
        }
        let arg: String = String::from_utf8_lossy(arg).chars().take(128 - preview.len()).collect();
        preview.push_str(&format!("'{arg}' "));
    }

    let name: String = name.chars().take(128).collect();
    CommandError::err(format!("unknown command '{name}', with args beginning with: {preview}"))
}
