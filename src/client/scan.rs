//! Prefix scans.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::limits;
use dynamomini_model::types::Consistency;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::rpc::{Reply, Request, ScanCursor, ScanReply, ScanRequest};
use futures_util::stream::Stream;
use tokio_util::sync::ReusableBoxFuture;

use crate::call::unexpected;
use crate::{Client, ClientError, Found};

/// Options for a scan. Unset options default to the settings of the client or the namespace.
#[derive(Debug, Clone, Default)]
pub struct ScanOptions {
    /// The number of replicas that must respond for each partition.
    pub r: Option<Consistency>,
    /// Whether to omit values.
    pub keys_only: bool,
    /// The maximum number of keys per page. 0 selects the largest allowed page.
    pub page: u32,
    /// The timeout for each page, including retries.
    pub timeout: Option<Duration>,
}

impl ScanOptions {
    /// Sets the number of replicas that must respond for each partition.
    #[must_use]
    pub fn r(mut self, r: impl Into<Option<Consistency>>) -> Self {
        self.r = r.into();
        self
    }

    /// Sets whether to omit values.
    #[must_use]
    pub fn keys_only(mut self, keys_only: bool) -> Self {
        self.keys_only = keys_only;
        self
    }

    /// Sets the maximum number of keys per page.
    #[must_use]
    pub fn page(mut self, page: u32) -> Self {
        self.page = page;
        self
    }

    /// Sets the timeout for each page, including retries.
    #[must_use]
    pub fn timeout(mut self, timeout: impl Into<Option<Duration>>) -> Self {
        self.timeout = timeout.into();
        self
    }
}

/// A scan in progress. Consume its keys and values as a [`Stream`] or with [`Scan::next`].
///
/// A scan survives node failures and rebalancing, because its cursor (a range of the hash space and a key) does not
/// depend on ownership. Keys are returned in partition order, which is the same in every scan, and are sorted within
/// each partition. A scan is not a snapshot: a key that exists throughout the scan is returned exactly once, and a key
/// that is created or deleted during the scan is returned at most once.
///
/// After an error, poll the scan again to continue from the same position.
///
/// ```no_run
/// # async fn example(client: dynamomini::client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use dynamomini::client::ScanOptions;
/// use futures_util::TryStreamExt;
///
/// let options = ScanOptions::default().keys_only(true);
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
    buffer: VecDeque<(Bytes, Found)>,
    /// The page request in flight.
    pending: Option<PageFuture>,
}

/// A pending page request. Unlike `BoxFuture`, this type is `Sync`, which keeps `Scan` `Sync`.
type PageFuture = ReusableBoxFuture<'static, Result<ScanReply, ClientError>>;

impl Scan {
    pub(crate) fn new(client: Client, prefix: Bytes, options: ScanOptions) -> Self {
        Self { client, prefix, options, cursor: None, started: false, buffer: VecDeque::new(), pending: None }
    }

    /// Returns the number of keys that [`Scan::next`] can return without sending a request.
    pub fn buffered(&self) -> usize {
        self.buffer.len()
    }

    /// Returns the next key and its values, or `None` at the end of the scan. This method is cancel-safe.
    ///
    /// After a cancelled call, the page request stays in flight until the next call or until the scan is dropped.
    /// [`Client::close`] waits for that request, so drop the scan first.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn next(&mut self) -> Result<Option<(Bytes, Found)>, ClientError> {
        poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await.transpose()
    }

    /// Returns the scan as an opaque stream. `Scan` also implements `Stream` directly.
    pub fn into_stream(self) -> impl Stream<Item = Result<(Bytes, Found), ClientError>> + Send {
        self
    }

    /// Creates the request for the next page.
    fn request_next_page(&self) -> PageFuture {
        let page_max = u32::try_from(limits::SCAN_PAGE_MAX).unwrap_or(u32::MAX);
        let request = ScanRequest {
            namespace: self.client.namespace.clone(),
            prefix: Blob(self.prefix.clone()),
            cursor: self.cursor.clone(),
            limit: if self.options.page == 0 { page_max } else { self.options.page.min(page_max) },
            r: self.options.r.or(self.client.inner.r),
            keys_only: self.options.keys_only,
        };

        let client = self.client.clone();
        let timeout = self.options.timeout;
        ReusableBoxFuture::new(async move {
            let call = client.call(client.deadline(timeout));
            match call.send(client.any_node(), Request::Scan(request)).await? {
                Reply::Scan(reply) => Ok(reply),
                _ => Err(unexpected()),
            }
        })
    }

    fn on_page(&mut self, reply: ScanReply) {
        self.started = true;
        self.cursor = reply.next;
        for (key, found) in reply.items {
            self.buffer.push_back((key.0, found.into()));
        }
    }
}

impl Stream for Scan {
    type Item = Result<(Bytes, Found), ClientError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(item) = self.buffer.pop_front() {
                return Poll::Ready(Some(Ok(item)));
            }
            if self.started && self.cursor.is_none() {
                return Poll::Ready(None);
            }

            let mut page = self.pending.take().unwrap_or_else(|| self.request_next_page());
            match page.poll(cx) {
                Poll::Ready(Ok(reply)) => self.on_page(reply),
                Poll::Ready(Err(error)) => return Poll::Ready(Some(Err(error))),
                Poll::Pending => {
                    self.pending = Some(page);
                    return Poll::Pending;
                }
            }
        }
    }
}
