//! One client connection. Commands start as they arrive, and their replies are sent in the same order.
//!
//! Commands on different keys run concurrently within this one task. A command waits if it uses a key that an earlier
//! command writes, or writes a key that an earlier command reads, so a client always sees its own writes.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::{Bytes, BytesMut};
use futures_util::future::{BoxFuture, ready};
use futures_util::stream::FuturesOrdered;
use futures_util::{FutureExt, StreamExt};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::task::unconstrained;
use tokio::time::Instant;

use crate::common::limits;
use crate::resp::budget::MemoryBudget;
use crate::resp::parse::{Args, ParseError, Parser};
use crate::resp::reply::{CommandError, CommandResult, Reply};
use crate::resp::scope::CommandScope;
use crate::resp::session::Session;
use crate::resp::state::ReplyMode;
use crate::resp::table::{Command, KeyAccess, Run};
use crate::resp::transaction::TransactionGuard;
use crate::resp::{dispatch, table, unsupported};

/// The size of one read from the socket, except within large arguments.
const READ_CHUNK: usize = 16 * 1024;

/// A reply, with the connection settings that were in effect when its command started.
struct CompletedReply {
    reply: Reply,
    /// The size that is charged to the [`MemoryBudget`].
    bytes: usize,
    resp3: bool,
    wants_reply: bool,
}

/// The keys that a command uses.
#[derive(Debug, Clone, PartialEq, Eq)]
enum KeyScope {
    Nothing,
    Key(Bytes),
    /// Several keys, or a whole namespace.
    Many,
}

/// The keys and memory that an in-flight command holds, for deciding whether a later command must wait.
#[derive(Debug)]
struct Claim {
    keys_used: KeyScope,
    writes: bool,
    /// The total size of the command's arguments.
    bytes: usize,
}

impl Claim {
    fn for_command(command: &Command, args: &Args) -> Self {
        let mut keys = command.keys_of(args);
        let keys_used = match (command.access, keys.next(), keys.next()) {
            (KeyAccess::Nothing, ..) => KeyScope::Nothing,
            (_, Some(key), None) => KeyScope::Key(key.clone()),
            _ => KeyScope::Many,
        };
        Self { keys_used, writes: command.access == KeyAccess::Write, bytes: args.iter().map(Bytes::len).sum() }
    }

    fn conflicts_with(&self, later: &Self) -> bool {
        let overlap = match (&self.keys_used, &later.keys_used) {
            (KeyScope::Nothing, _) | (_, KeyScope::Nothing) => false,
            (KeyScope::Key(one), KeyScope::Key(other)) => one == other,
            _ => true,
        };
        overlap && (self.writes || later.writes)
    }
}

/// Serves a client until it disconnects, or until the listener stops and all in-flight commands have been answered.
pub(super) async fn serve<S: AsyncRead + AsyncWrite + Unpin>(stream: S, session: Session) -> io::Result<()> {
    let mut connection = Connection {
        stream,
        budget: MemoryBudget::new(&session.server),
        session,
        parser: Parser::default(),
        transaction: TransactionGuard::default(),
        input: BytesMut::new(),
        output: Vec::new(),
        in_flight: FuturesOrdered::new(),
        claims: VecDeque::new(),
        blocked: None,
        completed: 0,
        partial_bytes: 0,
        pipeline_len: 0,
    };

    let result = connection.run().await;
    // Commands that have started run to completion even if the client has disconnected.
    while let Some(completed) = connection.in_flight.next().await {
        connection.write_oldest(completed);
        connection.output.clear();
    }
    result
}

struct Connection<S> {
    stream: S,
    session: Session,
    parser: Parser,
    transaction: TransactionGuard,
    input: BytesMut,
    output: Vec<u8>,
    in_flight: FuturesOrdered<BoxFuture<'static, CompletedReply>>,
    /// The claims of the in-flight commands, in the same order.
    claims: VecDeque<Claim>,
    /// The next command, while it waits for a conflicting command or for memory.
    blocked: Option<(&'static Command, Args, Claim)>,
    /// The number of in-flight commands that have completed.
    completed: u64,
    /// The bytes of partly received commands that are charged to the memory budget.
    partial_bytes: usize,
    /// The number of commands received since the connection was last idle.
    pipeline_len: usize,
    budget: Arc<MemoryBudget>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    async fn run(&mut self) -> io::Result<()> {
        let env = self.session.server.env.clone();
        let mut stopped = std::pin::pin!(env.stopped());

        loop {
            self.start_commands();
            self.charge_partial_input();
            if self.in_flight.is_empty() {
                self.flush().await?;
                if self.session.closing {
                    return self.finish().await;
                }
                if self.is_drained() {
                    self.pipeline_len = 0;
                }
            }

            let has_capacity = self.in_flight.len() < limits::REDIS_IN_FLIGHT_MAX;
            let can_read = has_capacity && self.blocked.is_none() && !self.session.closing;
            let Self { stream, input, in_flight, .. } = self;

            tokio::select! {
                biased;
                Some(completed) = in_flight.next() => self.send_completed(completed).await?,
                read = read(stream, input), if can_read => {
                    if read? == 0 {
                        return self.finish().await;
                    }
                }
                () = &mut stopped => return self.finish().await,
            }
        }
    }

    /// Parses buffered input and starts commands, until one has to wait or the input runs out.
    fn start_commands(&mut self) {
        while self.in_flight.len() < limits::REDIS_IN_FLIGHT_MAX && !self.session.closing {
            if let Some((command, args, claim)) = self.blocked.take() {
                let has_capacity = self.in_flight.is_empty() || self.budget.fits(claim.bytes);
                if !has_capacity || self.claims.iter().any(|earlier| earlier.conflicts_with(&claim)) {
                    self.blocked = Some((command, args, claim));
                    return;
                }
                self.start(command, args, claim);
                continue;
            }

            match self.parser.next(&mut self.input, self.session.state.principal.is_some()) {
                Ok(None) => {
                    // Release the input buffer, so that an idle connection holds no memory.
                    if self.input.is_empty() && !self.parser.is_mid_command() {
                        self.input = BytesMut::new();
                    }
                    return;
                }
                Ok(Some(args)) => self.on_command(args),
                Err(error) => {
                    if error == ParseError::Http {
                        self.session.server.warn_about_http_request(self.session.state.address);
                    }
                    self.queue_reply(Reply::Error(CommandError::err(error)));
                    self.session.closing = true;
                }
            }
        }
    }

    /// Validates a parsed command, and either queues an error reply or makes it the next command to start.
    fn on_command(&mut self, args: Args) {
        self.pipeline_len = self.pipeline_len.saturating_add(1);
        if let Some(reply) = self.transaction.intercept(&args) {
            return self.queue_reply(reply);
        }

        let name = &args[0];
        let Some(command) = table::find(name) else { return self.queue_reply(Reply::Error(unknown_command(&args))) };
        if !command.accepts_arity(args.len()) {
            let message = format!("wrong number of arguments for '{}' command", command.name);
            return self.queue_reply(Reply::Error(CommandError::err(message)));
        }

        let allowed_without_auth = ["auth", "hello", "quit", "reset"].contains(&command.name);
        if self.session.state.principal.is_none() && !allowed_without_auth {
            return self.queue_reply(Reply::Error(CommandError::from_static("NOAUTH Authentication required.")));
        }

        let claim = Claim::for_command(command, &args);
        self.blocked = Some((command, args, claim));
    }

    fn start(&mut self, command: &'static Command, args: Args, claim: Claim) {
        match command.run {
            Run::Immediate(run) => {
                let result = run(&mut self.session, &args);
                self.queue_reply(result.into());
            }
            Run::Keyless(run) => self.queue_reply(run(&args, self.session.server.env.wall_ms()).into()),
            _ => self.submit(claim, |scope| dispatch::run(command, scope, args)),
        }
    }

    /// Adds a command that uses the store to the commands in progress.
    fn submit<F: Future<Output = CommandResult> + Send + 'static>(
        &mut self,
        claim: Claim,
        run: impl FnOnce(CommandScope) -> F,
    ) {
        let server = self.session.server.clone();
        let state = self.session.state.clone();
        let deadline = Instant::now() + server.settings.timeout;
        let resp3 = state.resp3;
        let wants_reply = self.wants_reply();
        let budget = self.budget.clone();
        let sequence = self.completed + self.claims.len() as u64;

        budget.add(claim.bytes);
        let result = run(CommandScope { server, state, deadline, budget: budget.clone(), sequence });
        let completed = result.map(move |result| {
            let (reply, bytes) = Reply::from(result).enforce_size_limit();
            budget.add(bytes);
            CompletedReply { reply, bytes, resp3, wants_reply }
        });

        self.in_flight.push_back(completed.boxed());
        self.claims.push_back(claim);
    }

    /// Queues a reply that is already known, behind the replies of earlier commands.
    fn queue_reply(&mut self, reply: Reply) {
        let resp3 = self.session.state.resp3;
        let wants_reply = self.wants_reply();
        if self.in_flight.is_empty() {
            return self.write(&CompletedReply { reply, bytes: 0, resp3, wants_reply });
        }
        self.in_flight.push_back(ready(CompletedReply { reply, bytes: 0, resp3, wants_reply }).boxed());
        self.claims.push_back(Claim { keys_used: KeyScope::Nothing, writes: false, bytes: 0 });
    }

    /// Returns whether the current command gets a reply, according to `CLIENT REPLY`. Counts down skipped replies.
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
        if completed.wants_reply {
            completed.reply.write(&mut self.output, completed.resp3);
        }
    }

    /// Writes the reply of the oldest in-flight command and releases its claim.
    fn write_oldest(&mut self, completed: CompletedReply) {
        self.write(&completed);
        let args_bytes = self.claims.pop_front().map_or(0, |claim| claim.bytes);
        self.budget.remove(args_bytes);
        self.budget.remove(completed.bytes);
        self.completed += 1;
        self.budget.advance_to(self.completed);
    }

    /// Sends a completed reply, together with any later replies that are also ready.
    async fn send_completed(&mut self, mut completed: CompletedReply) -> io::Result<()> {
        // Client libraries resend a whole pipeline after `TRYAGAIN`, which would repeat its other writes.
        if let Reply::Error(error) = &mut completed.reply
            && let Some(try_again) = error.as_try_again()
            && self.is_only_command().await?
        {
            *error = try_again;
        }

        self.write_oldest(completed);
        if !self.in_flight.is_empty() {
            // Commands that started together usually finish together. Yield, so that their replies share one write.
            tokio::task::yield_now().await;
        }

        while self.output.len() < limits::REDIS_FLUSH_BYTES
            && let Some(Some(completed)) = self.in_flight.next().now_or_never()
        {
            self.write_oldest(completed);
        }

        if self.pipeline_len > 1 {
            // Input that arrives before these replies are sent belongs to the same pipeline.
            self.read_available()?;
        }
        self.flush().await
    }

    /// Returns whether the command that just completed is the only one that the client has sent and not had answered.
    async fn is_only_command(&mut self) -> io::Result<bool> {
        if self.pipeline_len != 1 {
            return Ok(false);
        }
        // Yielding lets the runtime notice that the socket has become readable.
        tokio::task::yield_now().await;
        self.read_available()?;
        Ok(self.is_drained())
    }

    /// Returns whether nothing remains of the received input: every command is complete and none is partly read.
    fn is_drained(&self) -> bool {
        self.in_flight.is_empty() && self.blocked.is_none() && self.input.is_empty() && !self.parser.is_mid_command()
    }

    /// Reads from the socket without waiting, if the connection has no other work. The main loop handles the input, and
    /// also sees the end of the stream again.
    fn read_available(&mut self) -> io::Result<()> {
        if self.is_drained() {
            // Without `unconstrained`, an exhausted task budget would make a readable socket look empty.
            unconstrained(read(&mut self.stream, &mut self.input)).now_or_never().transpose()?;
        }
        Ok(())
    }

    async fn flush(&mut self) -> io::Result<()> {
        if self.output.is_empty() {
            return Ok(());
        }
        self.stream.write_all(&self.output).await?;
        self.stream.flush().await?;
        self.output.clear();
        self.output.shrink_to(limits::REDIS_FLUSH_BYTES);
        Ok(())
    }

    /// Sends the replies of all in-flight commands and closes the connection.
    async fn finish(&mut self) -> io::Result<()> {
        while let Some(completed) = self.in_flight.next().await {
            self.send_completed(completed).await?;
        }
        self.flush().await?;
        self.stream.shutdown().await
    }

    /// Charges partly received commands to the memory budget, and closes the connection if the node's limit is
    /// exceeded.
    fn charge_partial_input(&mut self) {
        // Small buffers are not counted, since every connection may have one.
        let bytes = Some(self.input.capacity() + self.parser.buffered_bytes())
            .filter(|bytes| *bytes > 2 * READ_CHUNK)
            .unwrap_or(0);
        if bytes == self.partial_bytes {
            return;
        }

        self.budget.remove(self.partial_bytes);
        self.partial_bytes = bytes;
        self.budget.add(bytes);

        if self.session.server.buffered_bytes.load(Ordering::Relaxed) > limits::REDIS_BUFFERS_MAX {
            let limit = limits::REDIS_BUFFERS_MAX;
            let message = format!("Redis connections buffer more than {limit} bytes of commands and replies in total");
            self.queue_reply(Reply::Error(CommandError::err(message)));
            self.session.closing = true;
        }
    }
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

/// Reads available input, and returns 0 at the end of the stream. Data goes through a stack buffer, so that an idle
/// connection needs no heap buffer. If space was reserved for a large argument, data is read directly into it.
async fn read<S: AsyncRead + Unpin>(stream: &mut S, input: &mut BytesMut) -> io::Result<usize> {
    if input.capacity() - input.len() > READ_CHUNK {
        return tokio::io::AsyncReadExt::read_buf(stream, input).await;
    }

    poll_fn(|context| {
        let mut chunk = [const { MaybeUninit::uninit() }; READ_CHUNK];
        let mut chunk = ReadBuf::uninit(&mut chunk);
        Pin::new(&mut *stream).poll_read(context, &mut chunk).map_ok(|()| {
            input.extend_from_slice(chunk.filled());
            chunk.filled().len()
        })
    })
    .await
}
