//! Reading all keys with a prefix.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::Stream;
use tokio_util::sync::ReusableBoxFuture;

use crate::client::call::unexpected;
use crate::client::{Client, ClientError, Found, resolve};
use crate::limits;
use crate::types::Consistency;
use crate::wire::blob::Blob;
use crate::wire::rpc::{Reply, Request, ScanCursor, ScanDone, ScanRequest};

/// How to scan. The default follows the namespace.
#[derive(Debug, Clone, Default)]
pub struct ScanOptions {
    /// Replicas that must answer for each partition.
    pub r: Option<Consistency>,
    /// Whether values are left out.
    pub keys_only: bool,
    /// Keys fetched at a time; as many as allowed when 0.
    pub page: u32,
    /// Time for one page with all its retries.
    pub timeout: Option<Duration>,
}

/// A scan under way: a [`Stream`] of keys with what was found under each, or one by one with [`Scan::next`].
///
/// It goes on whatever becomes of the nodes it has asked, and of the ring: its place is a part of the hash space and a
/// key, which no change of owners moves. Keys come in the order of partitions, which is the same in every scan, and
/// sorted within each. A key that exists during the whole scan comes exactly once; one that is written meanwhile comes
/// once or not at all.
///
/// After an error it may be asked again, and goes on where it was.
///
/// ```no_run
/// # async fn example(client: dynamomini::client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use dynamomini::client::ScanOptions;
/// use futures_util::TryStreamExt;
///
/// let options = ScanOptions { keys_only: true, ..ScanOptions::default() };
/// let count = client.scan("cart:", options).try_fold(0, async |count, _| Ok(count + 1)).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Scan {
    client: Client,
    prefix: Bytes,
    options: ScanOptions,
    cursor: Option<ScanCursor>,
    started: bool,
    ready: VecDeque<(Bytes, Found)>,
    /// The page that was asked for and has not come.
    asked: Option<Page>,
}

/// A page on its way. Unlike most boxed futures it may be shared between threads, and the scan with it.
type Page = ReusableBoxFuture<'static, Result<ScanDone, ClientError>>;

impl Scan {
    pub(crate) fn new(client: Client, prefix: Bytes, options: ScanOptions) -> Self {
        Self { client, prefix, options, cursor: None, started: false, ready: VecDeque::new(), asked: None }
    }

    /// Keys that [`Scan::next`] returns without asking a node.
    pub fn buffered(&self) -> usize {
        self.ready.len()
    }

    /// The next key with what was found under it; `None` at the end. Cancel-safe: nothing is lost when it is dropped.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn next(&mut self) -> Result<Option<(Bytes, Found)>, ClientError> {
        poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await.transpose()
    }

    /// The scan as a stream, which it is by itself.
    pub fn into_stream(self) -> impl Stream<Item = Result<(Bytes, Found), ClientError>> + Send {
        self
    }

    /// Asks for the next page.
    fn ask_next_page(&self) -> Page {
        let page = u32::try_from(limits::SCAN_PAGE_MAX).unwrap_or(u32::MAX);
        let request = ScanRequest {
            namespace: self.client.namespace.clone(),
            prefix: Blob(self.prefix.clone()),
            cursor: self.cursor.clone(),
            limit: if self.options.page == 0 { page } else { self.options.page.min(page) },
            r: self.options.r.or(self.client.inner.r),
            keys_only: self.options.keys_only,
        };

        let client = self.client.clone();
        let timeout = self.options.timeout;
        ReusableBoxFuture::new(async move {
            let call = client.call(client.deadline(timeout));
            match call.send(client.anyone(), Request::Scan(request)).await? {
                Reply::Scan(done) => Ok(done),
                _ => Err(unexpected()),
            }
        })
    }

    fn on_page(&mut self, done: ScanDone) {
        self.started = true;
        self.cursor = done.next;
        for (key, found) in done.items {
            let found = resolve::apply(self.client.resolver.as_deref(), &key, found.into());
            self.ready.push_back((key.0, found));
        }
    }
}

impl Stream for Scan {
    type Item = Result<(Bytes, Found), ClientError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(item) = self.ready.pop_front() {
                return Poll::Ready(Some(Ok(item)));
            }
            if self.started && self.cursor.is_none() {
                return Poll::Ready(None);
            }

            let mut page = self.asked.take().unwrap_or_else(|| self.ask_next_page());
            match page.poll(cx) {
                Poll::Ready(Ok(done)) => self.on_page(done),
                Poll::Ready(Err(error)) => return Poll::Ready(Some(Err(error))),
                Poll::Pending => {
                    self.asked = Some(page);
                    return Poll::Pending;
                }
            }
        }
    }
}
