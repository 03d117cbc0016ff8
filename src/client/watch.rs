//! Watches: streams of changes to the keys with a prefix.
//!
//! 1. A new watch fetches the current cursor of every node (`poll`). A resumed watch takes the cursors from its token.
//! 2. A watch that starts with the current values scans them. The polls later report what has changed meanwhile.
//! 3. The watch polls all nodes concurrently (`feed`), and waits together with the client's other watches (`shared`). Every
//!    owner of a key reports its changes, so the watch does not depend on any single node. `recent` drops the duplicates.
//! 4. Each response advances its node's cursor. The cursors of all nodes form the [`Resume`] token.

mod feed;
mod poll;
mod recent;
mod resume;
mod shared;

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::env::Backoff;
use dynamomini_wire::changes::{NodeCursor, WatchPosition};
use dynamomini_wire::rpc;
use futures_util::{Stream, StreamExt};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Sleep, sleep};
use tokio_util::sync::ReusableBoxFuture;

use self::feed::Feed;
use self::poll::Poller;
use self::recent::RecentChanges;
pub use self::resume::Resume;
use self::resume::ResumeState;
pub(crate) use self::shared::SharedPolls;
use crate::{CausalContext, Client, ClientError, Found, Scan, ScanOptions};

const LOG_TARGET: &str = "dynamomini::client::watch";

/// Initial backoff before a failed request is repeated. It doubles with each failure.
const BACKOFF: Duration = Duration::from_millis(50);
/// Maximum backoff.
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// Options for a watch.
#[derive(Debug, Clone, Default)]
pub struct WatchOptions {
    /// Whether to omit values.
    pub keys_only: bool,
    /// The resume token of an earlier watch. Without a token, the watch starts now. It may still report a recent write
    /// that had not reached every owner.
    pub resume: Option<Resume>,
    /// Whether the watch first reports every existing key as a change, between [`WatchEvent::Loading`] and
    /// [`WatchEvent::Loaded`]. A watch that resumes skips this step if its token is from after `Loaded`.
    ///
    /// Instead of [missing deletes](Watch::lacks_deletes), such a watch loads the values again. Use
    /// [`Watch::next_event`] to learn of that.
    pub current_values: bool,
}

impl WatchOptions {
    /// Sets whether to omit values.
    #[must_use]
    pub fn keys_only(mut self, keys_only: bool) -> Self {
        self.keys_only = keys_only;
        self
    }

    /// Sets the resume token of an earlier watch.
    #[must_use]
    pub fn resume(mut self, resume: impl Into<Option<Resume>>) -> Self {
        self.resume = resume.into();
        self
    }

    /// Sets whether the watch starts with the [current values](field@Self::current_values).
    #[must_use]
    pub fn current_values(mut self, current_values: bool) -> Self {
        self.current_values = current_values;
        self
    }
}

/// A key that was written or deleted.
#[derive(Debug, Clone, PartialEq)]
pub struct Change {
    /// The full key, including the watched prefix.
    pub key: Bytes,
    /// The key's state after the change. [`Found::exists`] returns false if the key was deleted or has expired.
    pub found: Found,
    /// The token for resuming after this change. Store it after processing the change, so that no change is missed.
    pub resume: Resume,
}

impl Change {
    /// Returns the key's version after the change. [`CausalContext::covers`] compares it with the version of another
    /// change, or with the context of a read or a write of the same key.
    pub fn version(&self) -> &CausalContext {
        &self.found.context
    }
}

/// A change, or a notice of whether the changes are complete. `C` is [`Change`] or [`TypedChange`](crate::TypedChange).
#[derive(Debug, Clone)]
pub enum WatchEvent<C = Change> {
    /// The [current values](field@WatchOptions::current_values) follow. They replace everything that was reported before,
    /// so a cache must discard its keys.
    Loading,
    /// All current values have been reported.
    Loaded,
    /// A key was written or deleted, or is one of the current values.
    Change(C),
    /// Too few nodes respond, so the changes of some keys may be delayed. The watch keeps trying, and keeps reporting the
    /// changes that it sees.
    Degraded(ClientError),
    /// Enough nodes respond again, and the watch has reported the delayed changes.
    Recovered,
}

/// A watch in progress. Consume its changes as a [`Stream`] or with [`Watch::next`], or use [`Watch::next_event`] to
/// also learn whether they are complete. The stream ends when the client is closed.
///
/// The latest state of every changed key is delivered at least once. A value that is quickly overwritten may be
/// skipped, and duplicates are possible, especially after a node or the watch was interrupted. Expiry is reported as a
/// delete. Unless the namespace reads at a level below a majority, a write that fails is not reported, and a key never
/// returns to an older [version](Change::version), even in a resumed watch.
///
/// A watch survives node failures and rebalancing. To continue in a new watch, even much later, put the token from
/// [`Change::resume`] in the options of the new watch.
///
/// The watches of a client share their requests to the nodes. A watch that is not consumed holds up no other watch, and
/// buffers only a few replies.
///
/// ```no_run
/// # async fn example(client: dynamomini::client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use dynamomini::client::WatchOptions;
///
/// let mut carts = client.watch("cart:", WatchOptions::default());
/// while let Some(change) = carts.next().await? {
///     println!("{}: {:?}", String::from_utf8_lossy(&change.key), change.found.value()?);
/// }
/// # Ok(())
/// # }
/// ```
///
/// [`TypedWatch::next_event`](crate::TypedWatch::next_event) shows how to keep a cache.
#[derive(Debug)]
pub struct Watch {
    poller: Poller,
    /// Counts this watch towards the client's limit, from its start on.
    permit: Option<OwnedSemaphorePermit>,
    /// The position after the events already returned to the caller. `None` until the watch has started.
    returned: Option<Arc<ResumeState>>,
    /// The wait for a lazy client's first cluster view.
    connecting: Option<ReusableBoxFuture<'static, Result<(), ClientError>>>,
    starting: Option<ReusableBoxFuture<'static, Result<WatchPosition, ClientError>>>,
    /// `None` until the caller waits for an event.
    source: Option<Source>,
    ready: VecDeque<QueueEntry>,
    recent: RecentChanges,
    /// The wait after a failure to start or to load. The feed has its own backoff for each node.
    delay: Option<Pin<Box<Sleep>>>,
    backoff: Backoff,
    is_degraded: bool,
    lacks_deletes: bool,
}

/// The origin of a watch's next changes.
#[derive(Debug)]
enum Source {
    CurrentValues(Box<Scan>),
    Feed(Box<Feed>),
}

/// A queued event, or a cursor update that takes effect once the preceding events have been returned.
#[derive(Debug)]
enum QueueEntry {
    Change(Bytes, Box<Found>),
    Notice(Box<WatchEvent>),
    NodeCursor(NodeCursor),
}

impl Watch {
    pub(crate) fn new(client: Client, prefix: Bytes, options: WatchOptions) -> Self {
        let WatchOptions { keys_only, resume, current_values } = options;
        Self {
            poller: Poller { client, prefix, keys_only, current_values },
            permit: None,
            // A load that was interrupted starts over.
            returned: resume.map(|resume| resume.0).filter(|state| !(current_values && state.is_loading)),
            connecting: None,
            starting: None,
            source: None,
            ready: VecDeque::new(),
            recent: RecentChanges::default(),
            delay: None,
            backoff: Backoff::new(BACKOFF, BACKOFF_MAX),
            is_degraded: false,
            lacks_deletes: false,
        }
    }

    /// Waits until the watch has started, after which every write is reported. Returns the current resume token. With
    /// this token, a caller can resume even if it is interrupted before the first change arrives. [`Watch::next`]
    /// starts the watch automatically.
    ///
    /// # Errors
    /// As [`Watch::next`], and [`ClientError::Unreachable`] if no node responds.
    pub async fn begin(&mut self) -> Result<Resume, ClientError> {
        poll_fn(|cx| self.poll_begin(cx)).await.map(Resume)
    }

    /// Returns the next change, or `None` once the client is closed. This method is cancel-safe.
    ///
    /// While too few nodes respond, it logs a warning and keeps waiting.
    ///
    /// # Errors
    /// Fails if a node rejects the watch, or if the client has too many watches. Call the method again to continue.
    pub async fn next(&mut self) -> Result<Option<Change>, ClientError> {
        StreamExt::next(self).await.transpose()
    }

    /// Like [`Watch::next`], but also returns the events that tell whether the changes are complete.
    ///
    /// # Errors
    /// As [`Watch::next`].
    pub async fn next_event(&mut self) -> Result<Option<WatchEvent>, ClientError> {
        poll_fn(|cx| self.poll_event(cx)).await
    }

    /// Returns whether [`Watch::next`] can return a change without waiting.
    pub fn is_ready(&self) -> bool {
        self.ready.iter().any(|entry| matches!(entry, QueueEntry::Change(..)))
            || matches!(&self.source, Some(Source::CurrentValues(scan)) if Scan::buffered(scan) > 0)
    }

    /// Returns the token for resuming after all changes returned so far, or `None` if the watch has not started. The
    /// token also advances while there are no changes.
    pub fn resume(&self) -> Option<Resume> {
        self.returned.clone().map(Resume)
    }

    /// Returns whether the watch may have missed deletes. This happens if the watch was resumed from a very old token, or
    /// has not polled a node for as long. Nodes may then already have purged the tombstones of keys that were deleted
    /// meanwhile.
    pub fn lacks_deletes(&self) -> bool {
        self.lacks_deletes
    }

    /// Rejects a resume token from another cluster, a client that is pinned to one node, and a prefix that no key can have.
    fn check(&self) -> Result<(), ClientError> {
        let Poller { client, prefix, .. } = &self.poller;
        let view = client.view();
        let cluster = &view.info().cluster;
        if let Some(state) = self.returned.as_ref().filter(|state| state.cluster != *cluster) {
            let message = format!("the resume token belongs to cluster {}, not {cluster}", state.cluster);
            return Err(ClientError::Config(format!("{message}; start a new watch without the token")));
        }
        if let Some(node) = &client.inner.pinned {
            let message = format!("a watch must poll all nodes, but this client is pinned to {node}");
            return Err(ClientError::Config(message));
        }
        if !prefix.is_empty() {
            rpc::check_key(prefix)?;
        }
        Ok(())
    }

    fn poll_begin(&mut self, cx: &mut Context<'_>) -> Poll<Result<Arc<ResumeState>, ClientError>> {
        let poller = &self.poller;
        poller.client.inner.calls.check_runtime()?;
        if self.permit.is_none() {
            self.check()?;
            self.permit = Some(poller.client.inner.watches.admit()?);
        }
        if poller.client.routes().table().is_none() {
            let connecting = self.connecting.get_or_insert_with(|| {
                let client = poller.client.clone();
                ReusableBoxFuture::new(async move { client.inner.calls.wait_for_view(client.deadline(None)).await })
            });
            let connected = ready!(connecting.poll(cx));
            self.connecting = None;
            connected?;
        }
        if let Some(state) = &self.returned {
            return Poll::Ready(Ok(state.clone()));
        }

        let starting =
            self.starting.get_or_insert_with(|| ReusableBoxFuture::new(poller.clone().fetch_start_position()));
        let started = ready!(starting.poll(cx));
        self.starting = None;
        let cluster = poller.client.view().info().cluster.clone();
        let state = Arc::new(ResumeState { cluster, position: started?, is_loading: poller.current_values });
        self.returned = Some(state.clone());
        Poll::Ready(Ok(state))
    }

    pub(crate) fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<WatchEvent>, ClientError>> {
        loop {
            if let Some(event) = self.take_ready() {
                return Poll::Ready(Ok(Some(event)));
            }
            if self.poller.client.inner.scope.is_stopping() {
                return Poll::Ready(Ok(None));
            }
            if let Some(delay) = &mut self.delay {
                ready!(delay.as_mut().poll(cx));
                self.delay = None;
            }

            match ready!(self.poll_source(cx)) {
                Ok(()) => self.backoff.reset(),
                Err(ClientError::Closed) => return Poll::Ready(Ok(None)),
                Err(error) if error.is_retryable() => {
                    let delay = self.backoff.next(&mut self.poller.client.inner.env.rng("watch"));
                    self.delay = Some(Box::pin(sleep(delay)));
                    self.set_degradation(Some(error));
                }
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
    }

    /// Takes the next step from the source, and queues its events.
    fn poll_source(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), ClientError>> {
        debug_assert!(self.ready.is_empty(), "a watch receives only as fast as its caller consumes");
        let state = ready!(self.poll_begin(cx))?;
        let Poller { client, prefix, keys_only, current_values } = &self.poller;
        let new_feed = || Source::Feed(Box::new(Feed::new(self.poller.clone(), state.position.clone())));
        let mut degradation = None;
        match &mut self.source {
            None if *current_values && state.is_loading => {
                let scan = client.scan(prefix.clone(), ScanOptions::default().keys_only(*keys_only));
                self.source = Some(Source::CurrentValues(Box::new(scan)));
                self.ready.push_back(QueueEntry::Notice(Box::new(WatchEvent::Loading)));
            }
            None => self.source = Some(new_feed()),
            Some(Source::CurrentValues(scan)) => match ready!(scan.poll_next_unpin(cx)).transpose()? {
                Some((key, found)) => {
                    self.recent.record(&key, &found);
                    self.ready.push_back(QueueEntry::Change(key, Box::new(found)));
                }
                None => {
                    self.source = Some(new_feed());
                    self.ready.push_back(QueueEntry::Notice(Box::new(WatchEvent::Loaded)));
                }
            },
            Some(Source::Feed(feed)) => {
                let page = ready!(feed.poll_page(cx, &mut self.recent))?;
                degradation = feed.degradation();
                if feed.lacks_deletes() && *current_values {
                    // Start over, with a new position and a new load.
                    self.returned = None;
                    self.source = None;
                    self.recent = RecentChanges::default();
                    return Poll::Ready(Ok(()));
                }
                self.lacks_deletes = feed.lacks_deletes();
                if let Some(page) = page {
                    for (key, found) in page.changes {
                        self.ready.push_back(QueueEntry::Change(key, Box::new(found)));
                    }
                    self.ready.push_back(QueueEntry::NodeCursor(page.cursor));
                }
            }
        }
        self.set_degradation(degradation);
        Poll::Ready(Ok(()))
    }

    /// Queues an event if the watch has become degraded, or has recovered.
    fn set_degradation(&mut self, cause: Option<ClientError>) {
        if std::mem::replace(&mut self.is_degraded, cause.is_some()) == cause.is_some() {
            return;
        }
        let namespace = &self.poller.client.namespace;
        let event = match cause {
            Some(cause) => {
                tracing::warn!(target: LOG_TARGET, %namespace, %cause, "a watch cannot see all changes; will retry");
                WatchEvent::Degraded(cause)
            }
            None => {
                tracing::info!(target: LOG_TARGET, %namespace, "a watch sees all changes again");
                WatchEvent::Recovered
            }
        };
        self.ready.push_back(QueueEntry::Notice(Box::new(event)));
    }

    /// Pops the next queued event, and applies the cursor updates that are queued directly before and after that event.
    fn take_ready(&mut self) -> Option<WatchEvent> {
        self.advance_token();
        let entry = self.ready.pop_front()?;
        self.advance_token();
        match entry {
            QueueEntry::Change(key, found) => {
                Some(WatchEvent::Change(Change { key, found: *found, resume: self.resume()? }))
            }
            QueueEntry::Notice(event) => {
                if let (WatchEvent::Loaded, Some(state)) = (&*event, &mut self.returned) {
                    Arc::make_mut(state).is_loading = false;
                }
                Some(*event)
            }
            QueueEntry::NodeCursor(_) => None,
        }
    }

    /// Applies the cursor updates at the front of the queue.
    fn advance_token(&mut self) {
        while let Some(QueueEntry::NodeCursor(cursor)) = self.ready.front() {
            if let Some(state) = &mut self.returned {
                Arc::make_mut(state).position.update(*cursor);
            }
            self.ready.pop_front();
        }
    }
}

impl Stream for Watch {
    type Item = Result<Change, ClientError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            match ready!(self.poll_event(cx))? {
                Some(WatchEvent::Change(change)) => return Poll::Ready(Some(Ok(change))),
                Some(_) => {}
                None => return Poll::Ready(None),
            }
        }
    }
}
