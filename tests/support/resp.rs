//! A minimal asynchronous RESP2 client that works on any byte stream.

#![allow(dead_code, reason = "each test crate uses a different part")]

use std::{fmt, io};

use futures_util::FutureExt;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};

/// A RESP2 reply.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reply {
    Nil,
    Status(String),
    Error(String),
    Integer(i64),
    Bulk(Vec<u8>),
    Array(Vec<Reply>),
}

impl Reply {
    pub(crate) fn ok() -> Self {
        Self::Status("OK".to_owned())
    }

    pub(crate) fn bulk(bytes: impl AsRef<[u8]>) -> Self {
        Self::Bulk(bytes.as_ref().to_vec())
    }

    pub(crate) fn is_error(&self) -> bool {
        matches!(self, Self::Error(_))
    }

    /// Checks whether this is an error that begins with `prefix`.
    pub(crate) fn is_error_with(&self, prefix: &str) -> bool {
        matches!(self, Self::Error(text) if text.starts_with(prefix))
    }
}

impl fmt::Display for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Nil => f.write_str("nil"),
            Self::Status(text) => f.write_str(text),
            Self::Error(text) => write!(f, "-{text}"),
            Self::Integer(number) => write!(f, "{number}"),
            Self::Bulk(bytes) => write!(f, "\"{}\"", bytes.escape_ascii()),
            Self::Array(items) => write!(f, "[{}]", items.iter().map(Self::to_string).collect::<Vec<_>>().join(" ")),
        }
    }
}

trait Stream: AsyncRead + AsyncWrite + Unpin {}

impl<S: AsyncRead + AsyncWrite + Unpin> Stream for S {}

/// A connection to a Redis server.
pub(crate) struct Connection(BufReader<Box<dyn Stream>>);

impl Connection {
    pub(crate) fn new(stream: impl AsyncRead + AsyncWrite + Unpin + 'static) -> Self {
        Self(BufReader::new(Box::new(stream)))
    }

    /// Sends commands in one write. Arguments are separated by single spaces, so two spaces enclose an empty argument.
    pub(crate) async fn send(&mut self, commands: &[impl AsRef<str>]) -> io::Result<()> {
        let split = commands.iter().map(|command| command.as_ref().split(' ').map(str::as_bytes).collect());
        self.send_binary(&split.collect::<Vec<_>>()).await
    }

    /// Like [`Self::send`], for arguments that may contain any bytes.
    pub(crate) async fn send_binary(&mut self, commands: &[Vec<&[u8]>]) -> io::Result<()> {
        let mut frames = Vec::new();
        for arguments in commands {
            frames.extend_from_slice(format!("*{}\r\n", arguments.len()).as_bytes());
            for argument in arguments {
                frames.extend_from_slice(format!("${}\r\n", argument.len()).as_bytes());
                frames.extend_from_slice(argument);
                frames.extend_from_slice(b"\r\n");
            }
        }
        self.0.write_all(&frames).await
    }

    /// Closes the sending side of the connection.
    pub(crate) async fn shut_down(&mut self) -> io::Result<()> {
        self.0.shutdown().await
    }

    /// Checks without waiting whether the server has closed the connection and left nothing to read.
    pub(crate) fn is_closed(&mut self) -> bool {
        matches!(self.0.fill_buf().now_or_never(), Some(Ok([])))
    }

    /// Waits until a reply begins to arrive, or the connection ends. Cancel-safe.
    pub(crate) async fn readable(&mut self) {
        // The next call of `receive` reports an error.
        drop(self.0.fill_buf().await);
    }

    /// Reads one reply. Not cancel-safe.
    ///
    /// # Panics
    /// If the server violates the protocol.
    pub(crate) async fn receive(&mut self) -> io::Result<Reply> {
        let mut line = String::new();
        self.0.read_line(&mut line).await?;
        let (kind, rest) = line.strip_suffix("\r\n").ok_or(io::ErrorKind::UnexpectedEof)?.split_at(1);
        Ok(match kind {
            "+" => Reply::Status(rest.to_owned()),
            "-" => Reply::Error(rest.to_owned()),
            ":" => Reply::Integer(rest.parse().unwrap()),
            "$" | "*" if rest == "-1" => Reply::Nil,
            "$" => {
                let length: usize = rest.parse().unwrap();
                let mut bytes = vec![0; length + 2];
                self.0.read_exact(&mut bytes).await?;
                bytes.truncate(length);
                Reply::Bulk(bytes)
            }
            "*" => {
                let mut items = Vec::new();
                for _ in 0..rest.parse().unwrap() {
                    items.push(Box::pin(self.receive()).await?);
                }
                Reply::Array(items)
            }
            _ => panic!("not a RESP2 reply: {line:?}"),
        })
    }

    /// Sends a pipeline and returns its replies. Panics if the connection fails.
    pub(crate) async fn pipeline(&mut self, commands: &[impl AsRef<str>]) -> Vec<Reply> {
        self.send(commands).await.unwrap();
        let mut replies = Vec::new();
        for _ in commands {
            replies.push(self.receive().await.unwrap());
        }
        replies
    }

    /// Sends one command and returns its reply. Panics if the connection fails.
    pub(crate) async fn call(&mut self, command: &str) -> Reply {
        self.pipeline(&[command]).await.remove(0)
    }
}
