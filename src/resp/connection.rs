//! One connection: commands are begun as they come and answered in their order.
//!
//! Commands on different keys are worked on at the same time, in this one task. One that touches a key which an earlier
//! one writes, or that writes a key which an earlier one reads, waits for it, so that a client sees its own writes.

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
use crate::resp::parse::{ParseError, Parser, Words};
use crate::resp::reply::{Answer, Refusal, Reply};
use crate::resp::room::Room;
use crate::resp::scope::CommandScope;
use crate::resp::session::Session;
use crate::resp::standing::Answers;
use crate::resp::table::{Command, Does, Run};
use crate::resp::transaction::TransactionGuard;
use crate::resp::{refusals, table};

/// Bytes that are read at a time, but for large words.
const PIECE: usize = 16 * 1024;

/// An answer, and how it is to be written.
struct Answered {
    reply: Reply,
    /// Bytes that it takes, as [`Room`] counts them.
    bytes: usize,
    resp3: bool,
    is_wanted: bool,
}

/// What a command touches.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Touches {
    Nothing,
    Key(Bytes),
    /// Several keys, or all of them.
    Many,
}

/// What a command that is under way holds others up with.
#[derive(Debug)]
struct Claim {
    touches: Touches,
    writes: bool,
    /// Of its words.
    bytes: usize,
}

impl Claim {
    fn of(command: &Command, words: &Words) -> Self {
        let mut keys = command.keys_of(words);
        let touches = match (command.does, keys.next(), keys.next()) {
            (Does::Nothing, ..) => Touches::Nothing,
            (_, Some(key), None) => Touches::Key(key.clone()),
            _ => Touches::Many,
        };
        Self { touches, writes: command.does == Does::Write, bytes: words.iter().map(Bytes::len).sum() }
    }

    fn bars(&self, later: &Self) -> bool {
        let meet = match (&self.touches, &later.touches) {
            (Touches::Nothing, _) | (_, Touches::Nothing) => false,
            (Touches::Key(one), Touches::Key(other)) => one == other,
            _ => true,
        };
        meet && (self.writes || later.writes)
    }
}

/// Serves a client until it goes, or the listener ends and what is under way is answered.
pub(super) async fn serve<S: AsyncRead + AsyncWrite + Unpin>(stream: S, session: Session) -> io::Result<()> {
    let mut connection = Connection {
        stream,
        room: Room::new(&session.server),
        session,
        parser: Parser::default(),
        transaction: TransactionGuard::default(),
        input: BytesMut::new(),
        output: Vec::new(),
        under_way: FuturesOrdered::new(),
        claims: VecDeque::new(),
        held_up: None,
        answered: 0,
        unread: 0,
        pipeline_len: 0,
    };

    let ended = connection.run().await;
    // What a client began that has gone is brought to its end, as with any other client.
    while let Some(answered) = connection.under_way.next().await {
        connection.write_first(answered);
        connection.output.clear();
    }
    ended
}

struct Connection<S> {
    stream: S,
    session: Session,
    parser: Parser,
    transaction: TransactionGuard,
    input: BytesMut,
    output: Vec<u8>,
    under_way: FuturesOrdered<BoxFuture<'static, Answered>>,
    /// Of the commands under way, in their order.
    claims: VecDeque<Claim>,
    /// A command that waits for one of them.
    held_up: Option<(&'static Command, Words, Claim)>,
    /// Commands that were under way and are not any more.
    answered: u64,
    /// Bytes of commands that have not come to their end.
    unread: usize,
    /// The number of commands received since the connection was last idle.
    pipeline_len: usize,
    room: Arc<Room>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    async fn run(&mut self) -> io::Result<()> {
        let env = self.session.server.env.clone();
        let mut stopped = std::pin::pin!(env.stopped());

        loop {
            self.begin();
            self.count_unread();
            if self.under_way.is_empty() {
                self.flush().await?;
                if self.session.closes {
                    return self.finish().await;
                }
                if self.is_drained() {
                    self.pipeline_len = 0;
                }
            }

            let has_room = self.under_way.len() < limits::REDIS_IN_FLIGHT_MAX;
            let reads = has_room && self.held_up.is_none() && !self.session.closes;
            let Self { stream, input, under_way, .. } = self;

            tokio::select! {
                biased;
                Some(answered) = under_way.next() => self.take(answered).await?,
                read = read(stream, input), if reads => {
                    if read? == 0 {
                        return self.finish().await;
                    }
                }
                () = &mut stopped => return self.finish().await,
            }
        }
    }

    /// Begins what has come, as far as it may.
    fn begin(&mut self) {
        while self.under_way.len() < limits::REDIS_IN_FLIGHT_MAX && !self.session.closes {
            if let Some((command, words, claim)) = self.held_up.take() {
                let has_room = self.under_way.is_empty() || self.room.has(claim.bytes);
                if !has_room || self.claims.iter().any(|earlier| earlier.bars(&claim)) {
                    self.held_up = Some((command, words, claim));
                    return;
                }
                self.start(command, words, claim);
                continue;
            }

            match self.parser.next(&mut self.input, self.session.standing.party.is_some()) {
                Ok(None) => {
                    // A connection at rest keeps no room of what has passed.
                    if self.input.is_empty() && !self.parser.is_within() {
                        self.input = BytesMut::new();
                    }
                    return;
                }
                Ok(Some(words)) => self.look_up(words),
                Err(error) => {
                    if error == ParseError::Http {
                        self.session.server.warn_of_http_request(self.session.standing.address);
                    }
                    self.answer(Reply::Refusal(Refusal::err(error)));
                    self.session.closes = true;
                }
            }
        }
    }

    fn look_up(&mut self, words: Words) {
        self.pipeline_len = self.pipeline_len.saturating_add(1);
        if let Some(reply) = self.transaction.intercept(&words) {
            return self.answer(reply);
        }

        let name = &words[0];
        let Some(command) = table::find(name) else { return self.answer(Reply::Refusal(unknown(&words))) };
        if !command.takes(words.len()) {
            let text = format!("wrong number of arguments for '{}' command", command.name);
            return self.answer(Reply::Refusal(Refusal::err(text)));
        }

        let needs_nobody = ["auth", "hello", "quit", "reset"].contains(&command.name);
        if self.session.standing.party.is_none() && !needs_nobody {
            return self.answer(Reply::Refusal(Refusal::of("NOAUTH Authentication required.")));
        }

        let claim = Claim::of(command, &words);
        self.held_up = Some((command, words, claim));
    }

    fn start(&mut self, command: &Command, words: Words, claim: Claim) {
        match command.run {
            Run::Now(run) => {
                let answer = run(&mut self.session, &words);
                self.answer(answer.into());
            }
            Run::Later(run) | Run::Composite(run, _) => self.submit(claim, |scope| run(scope, words)),
            // Argument errors are reported without contacting an owner.
            Run::Update(parse) => match parse(&words).map(drop) {
                Ok(()) => self.submit(claim, |scope| async move { scope.update(&words[1], &words).await }),
                Err(refusal) => self.answer(Reply::Refusal(refusal)),
            },
        }
    }

    /// Adds a command that uses the store to the commands in progress.
    fn submit<F: Future<Output = Answer> + Send + 'static>(
        &mut self,
        claim: Claim,
        run: impl FnOnce(CommandScope) -> F,
    ) {
        let server = self.session.server.clone();
        let standing = self.session.standing.clone();
        let deadline = Instant::now() + server.settings.patience;
        let resp3 = standing.resp3;
        let is_wanted = self.is_wanted();
        let room = self.room.clone();
        let number = self.answered + self.claims.len() as u64;

        room.add(claim.bytes);
        let answer = run(CommandScope { server, standing, deadline, room: room.clone(), number });
        let answered = answer.map(move |answer| {
            let (reply, bytes) = Reply::from(answer).within_bounds();
            room.add(bytes);
            Answered { reply, bytes, resp3, is_wanted }
        });

        self.under_way.push_back(answered.boxed());
        self.claims.push_back(claim);
    }

    /// Answers at once, after what came before.
    fn answer(&mut self, reply: Reply) {
        let resp3 = self.session.standing.resp3;
        let is_wanted = self.is_wanted();
        if self.under_way.is_empty() {
            return self.write(&Answered { reply, bytes: 0, resp3, is_wanted });
        }
        self.under_way.push_back(ready(Answered { reply, bytes: 0, resp3, is_wanted }).boxed());
        self.claims.push_back(Claim { touches: Touches::Nothing, writes: false, bytes: 0 });
    }

    /// Whether the client wants to hear of the present command.
    fn is_wanted(&mut self) -> bool {
        match self.session.standing.answers {
            Answers::All => true,
            Answers::None => false,
            Answers::AllBut(more) => {
                let answers = if more > 1 { Answers::AllBut(more - 1) } else { Answers::All };
                Arc::make_mut(&mut self.session.standing).answers = answers;
                false
            }
        }
    }

    fn write(&mut self, answered: &Answered) {
        self.session.server.commands.fetch_add(1, Ordering::Relaxed);
        if answered.is_wanted {
            answered.reply.write(&mut self.output, answered.resp3);
        }
    }

    /// Writes the answer of the first command that is under way.
    fn write_first(&mut self, answered: Answered) {
        self.write(&answered);
        let words = self.claims.pop_front().map_or(0, |claim| claim.bytes);
        self.room.remove(words);
        self.room.remove(answered.bytes);
        self.answered += 1;
        self.room.moves_to(self.answered);
    }

    /// Takes an answer and those that are ready behind it, and sends them.
    async fn take(&mut self, mut answered: Answered) -> io::Result<()> {
        // Client libraries resend a whole pipeline after `TRYAGAIN`, which would repeat its other writes.
        if let Reply::Refusal(refusal) = &mut answered.reply
            && let Some(try_again) = refusal.as_try_again()
            && self.is_only_command().await?
        {
            *refusal = try_again;
        }

        self.write_first(answered);
        if !self.under_way.is_empty() {
            // Those that were begun together mostly end together: they go out in one piece.
            tokio::task::yield_now().await;
        }

        while self.output.len() < limits::REDIS_FLUSH_BYTES
            && let Some(Some(answered)) = self.under_way.next().now_or_never()
        {
            self.write_first(answered);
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
        self.under_way.is_empty() && self.held_up.is_none() && self.input.is_empty() && !self.parser.is_within()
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

    /// Answers what is under way, and ends the connection.
    async fn finish(&mut self) -> io::Result<()> {
        while let Some(answered) = self.under_way.next().await {
            self.take(answered).await?;
        }
        self.flush().await?;
        self.stream.shutdown().await
    }

    /// Keeps count of what was sent of commands that have not come to their end.
    fn count_unread(&mut self) {
        // What every connection may have is not worth counting.
        let bytes = Some(self.input.capacity() + self.parser.held()).filter(|bytes| *bytes > 2 * PIECE).unwrap_or(0);
        if bytes == self.unread {
            return;
        }

        self.room.remove(self.unread);
        self.unread = bytes;
        self.room.add(bytes);

        if self.session.server.held.load(Ordering::Relaxed) > limits::REDIS_BUFFERS_MAX {
            let most = limits::REDIS_BUFFERS_MAX;
            let text = format!("all connections together hold over {most} bytes of commands and answers");
            self.answer(Reply::Refusal(Refusal::err(text)));
            self.session.closes = true;
        }
    }
}

fn unknown(words: &Words) -> Refusal {
    if refusals::find(&words[0]).is_some() {
        return refusals::refuse(&words[0]);
    }

    let name = String::from_utf8_lossy(&words[0]);
    let mut shown = String::new();
    for word in &words[1..] {
        if shown.len() >= 128 {
            break;
        }
        let word: String = String::from_utf8_lossy(word).chars().take(128 - shown.len()).collect();
        shown.push_str(&format!("'{word}' "));
    }

    let name: String = name.chars().take(128).collect();
    Refusal::err(format!("unknown command '{name}', with args beginning with: {shown}"))
}

/// Reads what has come; 0 at the end. A connection that is silent has no buffer: bytes are read beside it first, unless
/// room was made for a large word.
async fn read<S: AsyncRead + Unpin>(stream: &mut S, input: &mut BytesMut) -> io::Result<usize> {
    if input.capacity() - input.len() > PIECE {
        return tokio::io::AsyncReadExt::read_buf(stream, input).await;
    }

    poll_fn(|context| {
        let mut piece = [const { MaybeUninit::uninit() }; PIECE];
        let mut piece = ReadBuf::uninit(&mut piece);
        Pin::new(&mut *stream).poll_read(context, &mut piece).map_ok(|()| {
            input.extend_from_slice(piece.filled());
            piece.filled().len()
        })
    })
    .await
}
