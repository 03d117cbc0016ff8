//! The encoded replies of one connection that the socket has not accepted yet.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use tokio::io::AsyncWrite;

use crate::common::limits;
use crate::resp::reply::Reply;

/// A queue of bytes to send.
#[derive(Debug, Default)]
pub(super) struct Output {
    /// The bytes that precede `tail`. Each block is freed as soon as it is sent.
    blocks: VecDeque<Bytes>,
    blocks_len: usize,
    /// The buffer into which replies are encoded. It is reused as long as the socket accepts it in one write.
    tail: Vec<u8>,
    /// Whether the stream may still buffer written bytes, as TLS does.
    needs_flush: bool,
}

impl Output {
    /// Returns the number of bytes that are not written yet.
    pub(super) fn len(&self) -> usize {
        self.blocks_len + self.tail.len()
    }

    /// Returns whether everything was written and flushed.
    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0 && !self.needs_flush
    }

    /// Appends a reply.
    pub(super) fn push(&mut self, reply: &Reply, resp3: bool) {
        reply.write(&mut self.tail, resp3);
        if self.tail.len() > limits::REDIS_FLUSH_BYTES {
            self.seal_tail();
        }
    }

    fn seal_tail(&mut self) {
        if !self.tail.is_empty() {
            self.blocks_len += self.tail.len();
            self.blocks.push_back(std::mem::take(&mut self.tail).into_boxed_slice().into());
        }
    }

    /// Writes as much as the stream accepts. Completes after any progress, and stays pending if nothing is queued.
    pub(super) fn poll_write(
        &mut self,
        stream: &mut (impl AsyncWrite + Unpin),
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        if self.is_empty() {
            return Poll::Pending;
        }
        let len_before = self.len();
        match self.poll_write_all(stream, context) {
            Poll::Pending if self.len() < len_before => Poll::Ready(Ok(())),
            outcome => outcome,
        }
    }

    fn poll_write_all(
        &mut self,
        stream: &mut (impl AsyncWrite + Unpin),
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        while self.len() > 0 {
            let bytes = self.blocks.front().map_or(&self.tail[..], |block| &block[..]);
            let count = ready!(Pin::new(&mut *stream).poll_write(context, bytes))?;
            if count == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.needs_flush = true;
            self.advance(count);
        }

        ready!(Pin::new(stream).poll_flush(context))?;
        self.needs_flush = false;
        Poll::Ready(Ok(()))
    }

    /// Removes bytes that were written from the first block, or from the tail if there are no blocks.
    fn advance(&mut self, count: usize) {
        if self.blocks.is_empty() {
            if count == self.tail.len() {
                return self.tail.clear();
            }
            self.seal_tail();
        }
        if let Some(block) = self.blocks.front_mut() {
            block.advance(count);
            self.blocks_len -= count;
            if block.is_empty() {
                self.blocks.pop_front();
            }
        }
    }
}
