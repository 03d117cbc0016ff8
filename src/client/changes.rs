//! Watching keys: what has changed under a prefix, as it changes.
//!
//! Each node is asked for what changed there, all the time and all at once, so that a change is told by whichever of
//! its owners answers first, and none depends on one node. What was told is known by a few numbers for each node, a
//! [`Resume`], with which a watch goes on wherever it was broken off.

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
use futures_util::stream::{FuturesUnordered, Stream};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use tokio_util::sync::ReusableBoxFuture;

use crate::client::call::unexpected;
use crate::client::error::Unreachable;
use crate::client::route::encode;
use crate::client::target::Target;
use crate::client::{CausalContext, Client, ClientError, Found, resolve};
use crate::env::Backoff;
use crate::env::join_all;
use crate::limits;
use crate::net::NetError;
use crate::types::{ClusterName, Invalid, NodeId};
use crate::version::Dot;
use crate::view::ClusterView;
use crate::wire::blob::{self, Blob};
use crate::wire::changes::{ChangesDone, ChangesRequest, Moment, NodeCursor, Onward, Reading};
use crate::wire::rpc::{Reply, Request, Traced};

/// How much later than it was told to a node may answer.
const GRACE: Duration = Duration::from_secs(5);
/// How long a node may take to say where it is, when a watch begins.
const BEGIN_PATIENCE: Duration = Duration::from_secs(2);
/// First pause before a node that failed is asked again; doubled each time.
const PAUSE: Duration = Duration::from_millis(50);
/// Longest such pause.
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// How to watch.
#[derive(Debug, Clone, Default)]
pub struct WatchOptions {
    /// Whether values are left out.
    pub keys_only: bool,
    /// Where an earlier watch was broken off; without it only changes from now on are told.
    pub resume: Option<Resume>,
}

/// A key that was written or deleted.
#[derive(Debug, Clone, PartialEq)]
pub struct Change {
    /// The whole key, with the prefix that is watched.
    pub key: Bytes,
    /// What is there now; [`Found::exists`] says whether anything is.
    pub found: Found,
    /// Where to go on after this one. Kept once the change is dealt with, none is missed.
    pub resume: Resume,
}

/// A place in the changes of a cluster, which never gets too old. It has a text form for storing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resume(Arc<Known>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Known {
    cluster: ClusterName,
    moment: Moment,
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
        let bytes = Some(text).filter(|text| text.len() <= limits::RESUME_MAX);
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

/// A watch under way: a [`Stream`] of changes, or one by one with [`Watch::next`]. It ends when the client is closed.
///
/// Each key that changes is told at least once with what it holds last. A value that is replaced at once may be left
/// out, and the same may be told again, most of all after a node or the watch was interrupted. What ends because its
/// time is over is not told.
///
/// It goes on whatever becomes of nodes and owners. After an error it may be asked again, and goes on where it was.
/// With [`Change::resume`] another one goes on after this one, also much later.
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
    /// What is known once all that was returned is dealt with; `None` before the watch has begun.
    returned: Option<Arc<Known>>,
    beginning: Option<ReusableBoxFuture<'static, Result<Known, ClientError>>>,
    /// What is known once all in `ready` is, too. Nodes are asked with this.
    heard: Moment,
    ready: VecDeque<Step>,
    last: Last,
    view: Option<Arc<ClusterView>>,
    nodes: BTreeMap<NodeId, Followed>,
    asked: FuturesUnordered<Question>,
    /// When any node last answered, or that none does was last told.
    answered: Instant,
    lacks_deletes: bool,
}

/// What is asked, and through which client.
#[derive(Debug, Clone)]
struct Asker {
    client: Client,
    prefix: Bytes,
    keys_only: bool,
}

/// Something that is returned, or known once all before it was.
#[derive(Debug)]
enum Step {
    Change(Bytes, Box<Found>),
    NodeCursor(NodeCursor),
}

/// A node that is asked.
#[derive(Debug)]
struct Followed {
    target: Arc<Target>,
    /// Where it is in its records.
    reading: Option<Reading>,
    /// How long it is left alone after a question that it did not answer, and why that was.
    backoff: Backoff,
    why: String,
}

/// A node was asked, and this is what came of it.
type Answer = (NodeId, Result<ChangesDone, Failed>);
/// Unlike most boxed futures it may be shared between threads, and the watch with it.
type Question = ReusableBoxFuture<'static, Answer>;

/// Why a node did not tell.
enum Failed {
    /// It may do so later.
    Silent(String),
    /// It will not, as things are.
    Refused(ClientError),
}

impl Asker {
    fn target(&self, view: &ClusterView, node: NodeId) -> Option<Arc<Target>> {
        let member = view.members().get(&node)?;
        self.client.routes().table()?.named(&member.name).cloned()
    }

    /// Asks a node what is new to somebody who knows this, or just where it is.
    fn ask(
        &self,
        node: NodeId,
        target: &Arc<Target>,
        known: Option<(Moment, Option<Reading>)>,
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

    /// Asks all nodes where they are: what is written from then on is told.
    async fn begin(self) -> Result<Known, ClientError> {
        let view = self.client.view();
        let targets = view.members().keys().filter_map(|node| Some((*node, self.target(&view, *node)?)));
        let asked: Vec<_> = targets.map(|(node, target)| self.ask(node, &target, None, BEGIN_PATIENCE)).collect();

        let mut node_cursors = Vec::new();
        let mut tried = Vec::new();
        let mut refusing = Vec::new();
        for (node, answer) in join_all(asked).await {
            match answer {
                Ok(ChangesDone { onward: Onward::Told(node_cursor), .. }) => {
                    node_cursors.push(NodeCursor { node, ..node_cursor })
                }
                Ok(_) => return Err(unexpected()),
                // All that have to be upgraded are named together.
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
        let moment = Moment::new(earliest, node_cursors);
        Ok(Known { cluster: view.info().cluster.clone(), moment })
    }

    /// Refuses what cannot be done: to go on from a place in another cluster, or through one node only.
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

    /// Waits until the watch has begun: what is written from then on is told. Returns where it is, for whoever is
    /// interrupted before there is any change. [`Watch::next`] does this by itself.
    ///
    /// # Errors
    /// As [`Watch::next`].
    pub async fn begin(&mut self) -> Result<Resume, ClientError> {
        poll_fn(|cx| self.poll_begin(cx)).await
    }

    /// The next change; `None` once the client is closed. Cancel-safe: nothing is lost when it is dropped.
    ///
    /// # Errors
    /// [`ClientError::Unreachable`] when no node has answered for as long as an operation may take; others when a node
    /// refuses to tell, or is too old to. Asked again, the watch goes on.
    pub async fn next(&mut self) -> Result<Option<Change>, ClientError> {
        poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await.transpose()
    }

    /// Whether [`Watch::next`] returns a change without waiting.
    pub fn is_ready(&self) -> bool {
        self.ready.iter().any(|step| matches!(step, Step::Change(..)))
    }

    /// Where to go on after all that was returned; `None` before the watch has begun. It moves on while nothing
    /// changes, too.
    pub fn resume(&self) -> Option<Resume> {
        self.returned.clone().map(Resume)
    }

    /// Whether the watch was resumed from so long ago that nodes may have forgotten which keys were deleted since:
    /// those may not be told.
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

    /// The next change among what has come.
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
                // What is known after this change belongs to it.
                Step::NodeCursor(node_cursor) => {
                    if let Some(known) = &mut self.returned {
                        Arc::make_mut(known).moment.note(node_cursor);
                    }
                }
            }
        }

        let (key, found) = change?;
        Some(Change { key, found: *found, resume: self.resume()? })
    }

    /// Asks new members, too, and those that have gone no more.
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

    /// Asks a node after a pause.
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

    /// Takes what came of a question, and asks the next one.
    fn on_answer(&mut self, node: NodeId, answer: Result<ChangesDone, Failed>) -> Result<(), ClientError> {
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
                    Onward::Told(node_cursor) => {
                        followed.reading = None;
                        NodeCursor { node, ..node_cursor }
                    }
                    Onward::Read(reading) => {
                        let reach = self.heard.of(node).and_then(|node_cursor| node_cursor.reach);
                        let place = reading.then.place;
                        followed.reading = Some(reading);
                        NodeCursor { node, reach, place, unread: true }
                    }
                };

                self.heard.note(node_cursor);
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

    /// The error when no node has told anything for as long as an operation may take.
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

/// What a node has answered.
fn read(target: &Target, answer: Result<Bytes, NetError>) -> Result<ChangesDone, Failed> {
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

/// What was told last of the keys that changed of late. Each owner of a key tells of its change, and one is enough.
#[derive(Debug, Default)]
struct Last {
    keys: BTreeMap<Bytes, (CausalContext, Vec<Dot>, u64)>,
    /// Keys by when they were told.
    told: BTreeMap<u64, Bytes>,
    clock: u64,
}

impl Last {
    /// Whether this state of a key is not included in the one that was told last. It then is the last one.
    fn is_news(&mut self, key: &Bytes, found: &Found) -> bool {
        let context = &found.context;
        let dots = found.siblings.iter().map(|sibling| sibling.dot).collect();
        match self.keys.get(key) {
            // A late copy of a write goes without a trace in the context.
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
    use crate::types::Epoch;
    use crate::version::{Actor, Context as Seen, Stamp};
    use crate::wire::changes::{JournalOffset, Reach};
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
            reach: Some(Reach { epoch: Epoch(u64::MAX >> 2), start: 3, stamp: Stamp::at(1 << 41) }),
            place: JournalOffset { journal_id: u64::MAX, number: 1_000 },
            unread: false,
        };
        let moment = Moment::new(Stamp::at(1 << 41), [node_cursor(1), node_cursor(2), node_cursor(3)]);
        let resume = Resume(Arc::new(Known { cluster: "demo".parse().unwrap(), moment }));
        let text = resume.to_string();
        assert!(text.len() < 250, "{}", text.len());
        assert_eq!(text.parse(), Ok(resume));
        for bad in ["", "junk", &text[1..], &"A".repeat(limits::RESUME_MAX + 4)] {
            assert!(bad.parse::<Resume>().is_err(), "{bad:.20}");
        }
    }
}
