//! The encoded replies of one connection that the socket has not accepted yet.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use dynamomini_commands::reply::{Reply, write_header};
use tokio::io::AsyncWrite;

use crate::limits;

/// The size threshold for strings in pub/sub messages. A string of at least this size is sent from its shared buffer
/// instead of being copied.
const SHARED_MIN: usize = 16 * 1024;

#[derive(Debug)]
struct Block {
    bytes: Bytes,
    /// Whether the bytes belong to a pub/sub message. A message's memory is shared by all subscribers and counted only
    /// once.
    is_shared: bool,
}

/// A queue of bytes to send.
#[derive(Debug, Default)]
pub(super) struct Output {
    /// The bytes that precede `tail`. Each block is freed as soon as it is sent.
    blocks: VecDeque<Block>,
    blocks_len: usize,
    /// The part of `blocks_len` that is in shared blocks.
    shared_len: usize,
    /// The buffer into which replies are encoded. The buffer is reused if the socket accepts all of its contents in one
    /// write.
    tail: Vec<u8>,
    /// Whether the stream must be flushed, because it may still hold written bytes in a buffer of its own, as a TLS
    /// stream does.
    needs_flush: bool,
}

impl Output {
    /// Returns the number of bytes that are not written yet.
    pub(super) fn len(&self) -> usize {
        self.blocks_len + self.tail.len()
    }

    /// Returns the memory that only this connection holds.
    pub(super) fn chargeable_bytes(&self) -> usize {
        self.len() - self.shared_len
    }

    /// Returns the capacity that is kept for later replies.
    pub(super) fn spare_bytes(&self) -> usize {
        self.tail.capacity() - self.tail.len()
    }

    /// Returns whether everything was written and flushed.
    pub(super) fn is_flushed(&self) -> bool {
        self.len() == 0 && !self.needs_flush
    }

    /// Appends a reply.
    pub(super) fn push(&mut self, reply: &Reply, resp3: bool) {
        reply.write(&mut self.tail, resp3);
        if self.tail.len() > limits::REDIS_FLUSH_BYTES {
            self.seal_tail();
        }
    }

    /// Appends a pub/sub message or confirmation.
    pub(super) fn push_frame(&mut self, items: &[Reply], resp3: bool) {
        let length = |length: usize| i64::try_from(length).unwrap_or(i64::MAX);
        write_header(&mut self.tail, if resp3 { b'>' } else { b'*' }, length(items.len()));
        for item in items {
            match item {
                Reply::Bulk(bytes) if bytes.len() >= SHARED_MIN => {
                    write_header(&mut self.tail, b'$', length(bytes.len()));
                    self.seal_tail();
                    self.blocks_len += bytes.len();
                    self.blocks.push_back(Block { bytes: bytes.clone(), is_shared: true });
                    self.shared_len += bytes.len();
                    self.tail.extend_from_slice(b"\r\n");
                }
                item => self.push(item, resp3),
            }
        }
    }

    fn seal_tail(&mut self) {
        if !self.tail.is_empty() {
            self.blocks_len += self.tail.len();
            let bytes = std::mem::take(&mut self.tail).into_boxed_slice().into();
            self.blocks.push_back(Block { bytes, is_shared: false });
        }
    }

    /// Writes as much as the stream accepts. Completes after any progress, and stays pending if nothing is queued.
    pub(super) fn poll_write(
        &mut self,
        stream: &mut (impl AsyncWrite + Unpin),
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        if self.is_flushed() {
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
            let bytes = self.blocks.front().map_or(&self.tail[..], |block| &block.bytes[..]);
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

    /// Discards the `count` bytes that were just written. They are at the start of the first block, or at the start of
    /// the tail if there are no blocks.
    fn advance(&mut self, count: usize) {
        if self.blocks.is_empty() {
            if count == self.tail.len() {
                return self.tail.clear();
            }
            self.seal_tail();
        }
        if let Some(block) = self.blocks.front_mut() {
            block.bytes.advance(count);
            self.shared_len -= if block.is_shared { count } else { 0 };
            self.blocks_len -= count;
            if block.bytes.is_empty() {
                self.blocks.pop_front();
            }
        }
    }
}
