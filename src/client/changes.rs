//! Watches: streams of changes to the keys with a prefix.
//!
//! 1. A new watch fetches the current cursor of every node. A resumed watch takes the cursors from its token.
//! 2. The watch long-polls all nodes concurrently. Every owner of a key reports its changes, so no change depends on a
//!    single node. `Last` drops the duplicates.
//! 3. Each response advances its node's cursor. The cursors of all nodes form the [`Resume`] token.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::str::FromStr;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, Stream};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use tokio_util::sync::ReusableBoxFuture;

use crate::client::call::unexpected;
use crate::client::error::Unreachable;
use crate::client::route::encode;
use crate::client::target::Target;
use crate::client::{CausalContext, Client, ClientError, Found, resolve};
use crate::common::env::Backoff;
use crate::common::limits;
use crate::model::types::{ClusterName, Invalid, NodeId};
use crate::model::version::Dot;
use crate::net::NetError;
use crate::placement::view::ClusterView;
use crate::wire::blob::{self, Blob};
use crate::wire::changes::{ChangesReply, ChangesRequest, Continuation, NodeCursor, RecordScan, WatchPosition};
use crate::wire::rpc::{Reply, Request, Traced};

/// Time allowed for a response beyond the long-poll duration.
const GRACE: Duration = Duration::from_secs(5);
/// Timeout for fetching a node's cursor when a watch starts.
const BEGIN_PATIENCE: Duration = Duration::from_secs(2);
/// Initial backoff before polling a failed node again. It doubles with each failure.
const PAUSE: Duration = Duration::from_millis(50);
/// Maximum backoff.
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// Options for a watch.
#[derive(Debug, Clone, Default)]
pub struct WatchOptions {
    /// Whether to omit values.
    pub keys_only: bool,
    /// The resume token of an earlier watch. Without a token, only future changes are reported.
    pub resume: Option<Resume>,
}

/// A key that was written or deleted.
#[derive(Debug, Clone, PartialEq)]
pub struct Change {
    /// The full key, including the watched prefix.
    pub key: Bytes,
    /// The key's state after the change. [`Found::exists`] returns false if the key was deleted.
    pub found: Found,
    /// The token for resuming after this change. Store it after processing the change, so that no change is missed.
    pub resume: Resume,
}

/// A resume token: a position in a cluster's stream of changes. Tokens do not expire. Use `Display` and `FromStr` to
/// store them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resume(Arc<Known>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Known {
    cluster: ClusterName,
    moment: WatchPosition,
}

impl fmt::Display for Resume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = postcard::to_stdvec(&*self.0).map_err(|_| fmt::Error)?;
        f.write_str(&URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl FromStr for Resume {
    type Err = Invalid;
    fn from_str(text: &str) -> Result<Self, Invalid> {
        let bytes = Some(text).filter(|text| text.len() <= limits::RESUME_TOKEN_MAX);
        let bytes = bytes.and_then(|text| URL_SAFE_NO_PAD.decode(text).ok());
        let known = bytes.and_then(|bytes| postcard::from_bytes::<Known>(&bytes).ok());
        let known = known.filter(|known| known.moment.is_valid());
        let invalid = || {
            Invalid::new(
                "place to resume from",
                text.chars().take(64).collect::<String>(),
                "the text that an earlier watch gave",
            )
        };
        known.map(|known| Self(Arc::new(known))).ok_or_else(invalid)
    }
}

/// A watch in progress. Consume its changes as a [`Stream`] or with [`Watch::next`]. The stream ends when the client is
/// closed.
///
/// The latest state of every changed key is delivered at least once. A value that is quickly overwritten may be
/// skipped, and duplicates are possible, especially after a node or the watch was interrupted. Expiry is not reported.
///
/// A watch survives node failures and rebalancing. After an error, poll it again to continue from the same position. To
/// continue in a new watch, even much later, pass it [`Change::resume`].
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
#[derive(Debug)]
pub struct Watch {
    asker: Asker,
    /// The position after the changes already returned to the caller. `None` until the watch has started.
    returned: Option<Arc<Known>>,
    beginning: Option<ReusableBoxFuture<'static, Result<Known, ClientError>>>,
    /// The position after everything in `ready`. Requests to nodes carry this position.
    heard: WatchPosition,
    ready: VecDeque<Step>,
    last: Last,
    view: Option<Arc<ClusterView>>,
    nodes: BTreeMap<NodeId, Followed>,
    asked: FuturesUnordered<Question>,
    /// The time of the last response from any node, or of the last `Unreachable` error.
    answered: Instant,
    lacks_deletes: bool,
}

/// The client and the parameters shared by all requests of a watch.
#[derive(Debug, Clone)]
struct Asker {
    client: Client,
    prefix: Bytes,
    keys_only: bool,
}

/// A queued change, or a cursor update that takes effect once the preceding changes have been returned.
#[derive(Debug)]
enum Step {
    Change(Bytes, Box<Found>),
    NodeCursor(NodeCursor),
}

/// The polling state of one node.
#[derive(Debug)]
struct Followed {
    target: Arc<Target>,
    /// The progress of the node's record scan, if the node is scanning instead of using its journal.
    reading: Option<RecordScan>,
    /// The backoff after a failed poll. `why` holds the last error.
    backoff: Backoff,
    why: String,
}

/// A node and the result of polling it.
type Answer = (NodeId, Result<ChangesReply, Failed>);
/// A poll in flight. Unlike `BoxFuture`, this type is `Sync`, which keeps `Watch` `Sync`.
type Question = ReusableBoxFuture<'static, Answer>;

/// The reason that a poll failed.
enum Failed {
    /// A transient failure, which is retried with backoff.
    Silent(String),
    /// A failure that persists until something changes, and is reported to the caller.
    Refused(ClientError),
}

impl Asker {
    fn target(&self, view: &ClusterView, node: NodeId) -> Option<Arc<Target>> {
        let member = view.members().get(&node)?;
        self.client.routes().table()?.named(&member.name).cloned()
    }

    /// Requests a node's changes after the position `known`, or only the node's current cursor if `known` is `None`.
    fn ask(
        &self,
        node: NodeId,
        target: &Arc<Target>,
        known: Option<(WatchPosition, Option<RecordScan>)>,
        patience: Duration,
    ) -> impl Future<Output = Answer> + Send + use<> {
        let (known, reading) = known.unzip();
        let request = Request::Changes(ChangesRequest {
            namespace: self.client.namespace.clone(),
            prefix: Blob(self.prefix.clone()),
            known,
            reading: reading.flatten(),
            keys_only: self.keys_only,
        });

        let target = target.clone();
        let trace = self.client.trace();
        async move {
            let protocol = request.protocol();
            let deadline = Instant::now() + patience;
            let request = Traced { trace, layout: None, request };
            let answer = target.link.request_speaking(protocol, deadline, |frame| encode(&request, frame)).await;
            (node, read(&target, answer))
        }
    }

    /// Fetches the current cursor of every node to form the starting position. At least one node must respond.
    async fn begin(self) -> Result<Known, ClientError> {
        let view = self.client.view();
        let targets = view.members().keys().filter_map(|node| Some((*node, self.target(&view, *node)?)));
        let asked: Vec<_> = targets.map(|(node, target)| self.ask(node, &target, None, BEGIN_PATIENCE)).collect();

        let mut node_cursors = Vec::new();
        let mut tried = Vec::new();
        let mut refusing = Vec::new();
        for (node, answer) in join_all(asked).await {
            match answer {
                Ok(ChangesReply { onward: Continuation::Told(node_cursor), .. }) => {
                    node_cursors.push(NodeCursor { node, ..node_cursor })
                }
                Ok(_) => return Err(unexpected()),
                // Collect these rejections, so that one error names all nodes that need an upgrade.
                Err(Failed::Refused(ClientError::Refused(nodes))) => refusing.extend(nodes),
                Err(Failed::Refused(error)) => return Err(error),
                Err(Failed::Silent(why)) => tried.push((view.name_of(node).to_string(), why)),
            }
        }
        if !refusing.is_empty() {
            return Err(ClientError::Refused(refusing));
        }

        let Some(earliest) =
            node_cursors.iter().filter_map(|node_cursor| node_cursor.reach).map(|reach| reach.stamp).min()
        else {
            return Err(ClientError::Unreachable(Unreachable { timed_out: false, maybe: false, tried, trace: None }));
        };
        let moment = WatchPosition::new(earliest, node_cursors);
        Ok(Known { cluster: view.info().cluster.clone(), moment })
    }

    /// Rejects a resume token from another cluster, and a client that is pinned to one node.
    fn check(&self, resume: Option<&Known>) -> Result<(), ClientError> {
        let view = self.client.view();
        let cluster = &view.info().cluster;
        if let Some(known) = resume.filter(|known| known.cluster != *cluster) {
            let text = format!("the place to resume from is in cluster {}, and this is {cluster}", known.cluster);
            return Err(ClientError::Config(format!("{text}: begin anew, without it")));
        }

        match &self.client.inner.pinned {
            Some(node) => {
                let text = format!("a watch asks all nodes, and this client is to ask {node} only");
                Err(ClientError::Config(text))
            }
            None => Ok(()),
        }
    }
}

impl Watch {
    pub(crate) fn new(client: Client, prefix: Bytes, options: WatchOptions) -> Self {
        let WatchOptions { keys_only, resume } = options;
        let returned = resume.map(|resume| resume.0);
        Self {
            asker: Asker { client, prefix, keys_only },
            heard: returned.as_ref().map(|known| known.moment.clone()).unwrap_or_default(),
            returned,
            beginning: None,
            ready: VecDeque::new(),
            last: Last::default(),
            view: None,
            nodes: BTreeMap::new(),
            asked: FuturesUnordered::new(),
            answered: Instant::now(),
            lacks_deletes: false,
        }
    }

    /// Waits until the watch has started, after which every write is reported. Returns the current resume token, which
    /// is useful if the caller may be interrupted before the first change. [`Watch::next`] starts the watch
    /// automatically.
    ///
    /// # Errors
    /// As [`Watch::next`].
    pub async fn begin(&mut self) -> Result<Resume, ClientError> {
        poll_fn(|cx| self.poll_begin(cx)).await
    }

    /// Returns the next change, or `None` once the client is closed. This method is cancel-safe.
    ///
    /// # Errors
    /// Returns [`ClientError::Unreachable`] if no node has responded within the client's operation timeout, and other
    /// errors if a node rejects the watch or is too old to support it. Call the method again to continue the watch.
    pub async fn next(&mut self) -> Result<Option<Change>, ClientError> {
        poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await.transpose()
    }

    /// Returns whether [`Watch::next`] can return a change without waiting.
    pub fn is_ready(&self) -> bool {
        self.ready.iter().any(|step| matches!(step, Step::Change(..)))
    }

    /// Returns the token for resuming after all changes returned so far, or `None` if the watch has not started. The
    /// token also advances while there are no changes.
    pub fn resume(&self) -> Option<Resume> {
        self.returned.clone().map(Resume)
    }

    /// Returns whether deletes may be missing, because the watch was resumed from a token so old that nodes may have
    /// dropped the tombstones written since.
    pub fn lacks_deletes(&self) -> bool {
        self.lacks_deletes
    }

    fn poll_begin(&mut self, cx: &mut Context<'_>) -> Poll<Result<Resume, ClientError>> {
        if self.view.is_none() {
            self.asker.check(self.returned.as_deref())?;
        }
        if let Some(known) = &self.returned {
            return Poll::Ready(Ok(Resume(known.clone())));
        }

        let asker = &self.asker;
        let beginning = self.beginning.get_or_insert_with(|| ReusableBoxFuture::new(asker.clone().begin()));
        let begun = ready!(beginning.poll(cx));

        self.beginning = None;
        let known = Arc::new(begun?);
        self.heard = known.moment.clone();
        self.returned = Some(known.clone());
        Poll::Ready(Ok(Resume(known)))
    }

    /// Pops the next queued change and applies the cursor updates that surround it.
    fn take_ready(&mut self) -> Option<Change> {
        let mut change = None;
        loop {
            match self.ready.front() {
                Some(Step::Change(..)) if change.is_some() => break,
                None => break,
                Some(_) => {}
            }

            match self.ready.pop_front()? {
                Step::Change(key, found) => change = Some((key, found)),
                // Cursor updates up to the following change are included in this change's resume token.
                Step::NodeCursor(node_cursor) => {
                    if let Some(known) = &mut self.returned {
                        Arc::make_mut(known).moment.update(node_cursor);
                    }
                }
            }
        }

        let (key, found) = change?;
        Some(Change { key, found: *found, resume: self.resume()? })
    }

    /// Starts polling new members and stops polling removed members.
    fn follow_members(&mut self) {
        let view = self.asker.client.view();
        if self.view.as_ref().is_some_and(|known| Arc::ptr_eq(known, &view)) {
            return;
        }

        self.nodes.retain(|node, _| view.members().contains_key(node));
        for node in view.members().keys() {
            let Some(target) = self.asker.target(&view, *node) else { continue };
            if let Some(followed) = self.nodes.get_mut(node) {
                followed.target = target;
                continue;
            }

            let backoff = Backoff::new(PAUSE, PAUSE_MAX);
            self.nodes.insert(*node, Followed { target, reading: None, backoff, why: String::new() });
            self.ask(*node, Duration::ZERO);
        }

        self.view = Some(view);
    }

    /// Polls a node after `pause`.
    fn ask(&mut self, node: NodeId, pause: Duration) {
        let Some(followed) = self.nodes.get(&node) else { return };
        let known = Some((self.heard.clone(), followed.reading.clone()));
        let question = self.asker.ask(node, &followed.target, known, limits::WATCH_MAX + GRACE);
        self.asked.push(ReusableBoxFuture::new(async move {
            if !pause.is_zero() {
                sleep(pause).await;
            }
            question.await
        }));
    }

    /// Handles the result of a poll and schedules the node's next poll.
    fn on_answer(&mut self, node: NodeId, answer: Result<ChangesReply, Failed>) -> Result<(), ClientError> {
        let Some(followed) = self.nodes.get_mut(&node) else { return Ok(()) };
        match answer {
            Ok(done) => {
                followed.backoff.reset();
                self.answered = Instant::now();
                self.lacks_deletes |= done.lacks_deletes;
                for (key, found) in done.items {
                    let found = Found::from(found);
                    if self.last.is_news(&key.0, &found) {
                        let found = resolve::apply(self.asker.client.resolver.as_deref(), &key, found);
                        self.ready.push_back(Step::Change(key.0, Box::new(found)));
                    }
                }

                let node_cursor = match done.onward {
                    Continuation::Told(node_cursor) => {
                        followed.reading = None;
                        NodeCursor { node, ..node_cursor }
                    }
                    Continuation::Read(reading) => {
                        let reach = self.heard.cursor(node).and_then(|node_cursor| node_cursor.reach);
                        let place = reading.then.place;
                        followed.reading = Some(reading);
                        NodeCursor { node, reach, place, unread: true }
                    }
                };

                self.heard.update(node_cursor);
                self.ready.push_back(Step::NodeCursor(node_cursor));
                self.ask(node, Duration::ZERO);
                Ok(())
            }
            Err(Failed::Refused(error)) => {
                self.ask(node, PAUSE_MAX);
                Err(error)
            }
            Err(Failed::Silent(why)) => {
                tracing::debug!(node = %followed.target.label, why, "a node does not tell what changes; it is asked again");
                let pause = followed.backoff.next(&mut self.asker.client.inner.env.rng("watch"));
                followed.why = why;
                self.ask(node, pause);
                self.all_silent().map_or(Ok(()), Err)
            }
        }
    }

    /// Returns an error if all nodes are failing and none has responded within the operation timeout.
    fn all_silent(&mut self) -> Option<ClientError> {
        let all = self.nodes.values().all(|followed| followed.backoff.has_failed());
        if !all || self.answered.elapsed() < self.asker.client.inner.timeout {
            return None;
        }

        self.answered = Instant::now();
        let tried = self.nodes.values().map(|followed| (followed.target.label.clone(), followed.why.clone()));
        Some(ClientError::Unreachable(Unreachable {
            timed_out: true,
            maybe: false,
            tried: tried.collect(),
            trace: None,
        }))
    }
}

impl Stream for Watch {
    type Item = Result<Change, ClientError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(change) = self.take_ready() {
                return Poll::Ready(Some(Ok(change)));
            }
            if self.asker.client.inner.scope.is_stopping() {
                return Poll::Ready(None);
            }
            if let Err(error) = ready!(self.poll_begin(cx)) {
                return Poll::Ready(Some(Err(error)));
            }

            self.follow_members();
            let taken = match ready!(Pin::new(&mut self.asked).poll_next(cx)) {
                Some((node, answer)) => self.on_answer(node, answer),
                None => Err(unexpected()),
            };
            if let Err(error) = taken {
                return Poll::Ready(Some(Err(error)));
            }
        }
    }
}

/// Decodes a node's response and classifies failures.
fn read(target: &Target, answer: Result<Bytes, NetError>) -> Result<ChangesReply, Failed> {
    let bytes = match answer {
        Ok(bytes) => bytes,
        Err(NetError::Refused { reason, .. }) => {
            return Err(Failed::Refused(ClientError::Refused(vec![(target.label.clone(), reason.to_string())])));
        }
        Err(error) => return Err(Failed::Silent(error.to_string())),
    };

    match blob::decode::<Reply>(&bytes) {
        Ok(Reply::Changes(done)) => Ok(*done),
        Ok(Reply::Error(error)) if error.is_retryable() => Err(Failed::Silent(error.to_string())),
        Ok(Reply::Error(error)) => Err(Failed::Refused(error.into())),
        Ok(_) | Err(_) => Err(Failed::Refused(unexpected())),
    }
}

/// A bounded cache of the last reported state of recently changed keys. It deduplicates changes, which every owner of a
/// key reports.
#[derive(Debug, Default)]
struct Last {
    keys: BTreeMap<Bytes, (CausalContext, Vec<Dot>, u64)>,
    /// Keys ordered by when they were last reported, for eviction.
    told: BTreeMap<u64, Bytes>,
    clock: u64,
}

impl Last {
    /// Returns whether `found` adds anything to the key's last reported state, and records it if so.
    fn is_news(&mut self, key: &Bytes, found: &Found) -> bool {
        let context = &found.context;
        let dots = found.siblings.iter().map(|sibling| sibling.dot).collect();
        match self.keys.get(key) {
            // Removing a delayed duplicate of a write changes the siblings but not the context, so compare the dots too
            // when the contexts are equal.
            Some((last, shown, _)) if last.covers(context) && (*shown == dots || !context.covers(last)) => {
                return false;
            }
            Some((.., told)) => drop(self.told.remove(told)),
            None if self.keys.len() >= limits::WATCHED_KEYS_MAX => {
                let oldest = self.told.pop_first();
                oldest.into_iter().for_each(|(_, key)| drop(self.keys.remove(&key)));
            }
            None => {}
        }

        self.clock += 1;
        self.told.insert(self.clock, key.clone());
        self.keys.insert(key.clone(), (context.clone(), dots, self.clock));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::types::Epoch;
    use crate::model::version::{Actor, Context as Seen, Stamp};
    use crate::wire::changes::{JournalOffset, Watermark};
    use crate::wire::rpc::KeyContext;

    fn seen(counts: &[(u64, u64)]) -> Found {
        let entry = |(node, count): &(u64, u64)| (Actor { node: NodeId(*node), epoch: Epoch(1) }, *count);
        let context = Seen::from_entries(counts.iter().map(entry).collect()).unwrap();
        Found { siblings: Vec::new(), context: CausalContext(KeyContext { context, ..KeyContext::default() }) }
    }

    #[test]
    fn what_was_told_is_not_told_again_and_what_is_older_never() {
        let mut last = Last::default();
        let key = Bytes::from_static(b"k");
        assert!(last.is_news(&key, &seen(&[(1, 1)])));
        assert!(!last.is_news(&key, &seen(&[(1, 1)])), "another owner tells the same");
        assert!(last.is_news(&key, &seen(&[(2, 1)])), "written at the same time");
        assert!(last.is_news(&key, &seen(&[(1, 1), (2, 1)])), "both together");
        assert!(!last.is_news(&key, &seen(&[(2, 1)])));
        for number in 0..limits::WATCHED_KEYS_MAX {
            assert!(last.is_news(&number.to_string().into(), &seen(&[(1, 1)])));
        }
        assert_eq!((last.keys.len(), last.told.len()), (limits::WATCHED_KEYS_MAX, limits::WATCHED_KEYS_MAX));
    }

    #[test]
    fn a_place_to_resume_from_has_a_text_form_that_is_short() {
        let node_cursor = |node: u64| NodeCursor {
            node: NodeId(node << 50),
            reach: Some(Watermark { epoch: Epoch(u64::MAX >> 2), start: 3, stamp: Stamp::at(1 << 41) }),
            place: JournalOffset { journal_id: u64::MAX, number: 1_000 },
            unread: false,
        };
        let moment = WatchPosition::new(Stamp::at(1 << 41), [node_cursor(1), node_cursor(2), node_cursor(3)]);
        let resume = Resume(Arc::new(Known { cluster: "demo".parse().unwrap(), moment }));
        let text = resume.to_string();
        assert!(text.len() < 250, "{}", text.len());
        assert_eq!(text.parse(), Ok(resume));
        for bad in ["", "junk", &text[1..], &"A".repeat(limits::RESUME_TOKEN_MAX + 4)] {
            assert!(bad.parse::<Resume>().is_err(), "{bad:.20}");
        }
    }
}
