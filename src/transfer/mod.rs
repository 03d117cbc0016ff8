//! Who owns data, as this node takes part in it: it works by the latest layout it has heard of, votes on the next,
//! fetches what it is to own, and drops what it owns no more.
//!
//! `propose` has a layout agreed on, `lead` carries a change through its stages, `join` asks for this node's own share,
//! `copy` fetches, `cleanup` drops. What a layout means, and when a change goes on, is [`crate::layout`]'s to say.

mod adopt;
mod cleanup;
mod copy;
mod impose;
mod jobs;
mod join;
mod lead;
mod orphans;
mod progress;
mod propose;
mod serve;
mod state_file;
mod task_file;
pub(crate) mod tasks;

pub(crate) use jobs::start;
pub use join::Joining;

use std::io;
use std::ops::Deref;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

use crate::base::Base;
use crate::hash::ClusterHash;
use crate::layout::{Ballot, Layout, Obstacle, Prepared, Refusal, Report, Vote};
use crate::members::gossip::part;
use crate::members::peers::CallOptions;
use crate::members::peers::Peers;
use crate::members::peers::{PeerError, unexpected};
use crate::repair::{OwnerChanges, Repairer};
use crate::swim::ClusterState;
use crate::transfer::progress::Work;
use crate::transfer::state_file::{Files, SavedLayout, save};
use crate::transfer::task_file::Tasks;
use crate::types::{Epoch, NodeId, NodeName};
use crate::view::ClusterView;
use crate::wire::layout::{LayoutReply, LayoutRequest, Shown};
use crate::wire::rpc::{ClusterInfo, Reply, Request, ServeError};

/// For how long a node that lost its votes gives none: whatever it may have voted on is decided or given up by then.
const ABSTINENCE: Duration = Duration::from_secs(30);
/// Pause between looks while there is nothing to do.
const IDLE: Duration = Duration::from_secs(10);
/// The same in a calm process: together with whatever else is done twice a minute.
const CALM: Duration = Duration::from_secs(30);

/// What it takes to move data to those who are to own it.
pub(crate) struct Mover {
    /// Records move by its exchanges.
    pub(crate) repairer: Arc<Repairer>,
    pub(crate) ownership: Arc<Ownership>,
}

impl Deref for Mover {
    type Target = Base;

    fn deref(&self) -> &Base {
        &self.repairer
    }
}

impl Mover {
    /// How far this node has come.
    pub(crate) fn report(&self) -> Report {
        let state = self.ownership.state();
        // A storage that has begun another epoch may have lost it.
        let copied = if state.copied_in == Some(self.replica.epoch()) { state.copied } else { 0 };
        Report { adopted: self.view().version(), confirmed: state.confirmed, copied }
    }

    /// The layout, and how this node is with it.
    pub(crate) fn show(&self) -> Shown {
        let obstacles = self.ownership.state().obstacles.clone();
        Shown { layout: self.view().layout().clone(), report: self.report(), obstacles }
    }

    /// This node's part in owning data.
    pub(crate) fn part(&self) -> ClusterState {
        let view = self.view();
        let own = self.own_name();
        let state = self.ownership.state();
        let before = match (state.was_member, state.cleaned_up == view.version()) {
            (false, _) => ClusterState::Joining,
            (true, false) => ClusterState::Leaving,
            (true, true) => ClusterState::Removed,
        };
        part(view.layout(), &own, before)
    }

    /// Refuses coordinators that work by an earlier layout, and waits until this one has ended all that it began by
    /// one.
    pub(crate) async fn confirm(&self, version: u64) -> Result<Report, ServeError> {
        let known = self.view().version();
        if known < version {
            return Err(ServeError::Unavailable(format!("knows the layout of version {known} only, not {version}")));
        }

        {
            let mut state = self.ownership.state();
            state.min_version = state.min_version.max(version);
        }
        self.by_layout.drained().await;
        {
            let mut state = self.ownership.state();
            state.confirmed = state.confirmed.max(version);
        }
        Ok(self.report())
    }

    /// All that this node is to own by this version is here, in this life of its storage.
    async fn note_copied(&self, copied: u64, epoch: Epoch) -> Result<(), ServeError> {
        let copied_in = Some(epoch);
        let turn = self.ownership.writing.clone().lock_owned().await;
        let was_member = self.ownership.state().was_member;
        let layout = self.view().layout().clone();
        let kept = SavedLayout { layout, was_member, copied, copied_in };
        let _turn = save(&self.ownership.files.layout, &kept, turn, &self.env).await?;

        let mut state = self.ownership.state();
        state.copied = copied;
        state.copied_in = copied_in;
        Ok(())
    }

    /// Changes this node's vote; it is on disk when this returns.
    async fn vote<T>(
        &self,
        change: impl FnOnce(&mut Vote, &Layout) -> Result<T, Refusal>,
    ) -> Result<Result<T, Refusal>, ServeError> {
        let turn = self.ownership.writing.clone().lock_owned().await;
        let view = self.view();
        let mut vote = {
            let state = self.ownership.state();
            if state.abstains_until.is_some_and(|until| Instant::now() < until) {
                return Err(ServeError::Unavailable("has lost its votes and gives none for 30 seconds".to_owned()));
            }
            state.vote.clone()
        };

        if !view.layout().voters().any(|name| *name == self.own_name()) {
            return Err(ServeError::Forbidden("owns no data, or is given up, so has no vote on the layout".to_owned()));
        }

        let outcome = change(&mut vote, view.layout());
        if outcome.is_ok() {
            let _turn = save(&self.ownership.files.vote, &vote, turn, &self.env).await?;
            self.ownership.state().vote = vote;
        }
        Ok(outcome)
    }

    async fn prepare(&self, version: u64, ballot: Ballot) -> Result<Result<Prepared, Refusal>, ServeError> {
        self.vote(|vote, known| vote.prepare(known, version, ballot)).await
    }

    async fn accept(&self, ballot: Ballot, layout: Layout) -> Result<Result<(), Refusal>, ServeError> {
        if !layout.is_sound() {
            return Err(ServeError::Invalid("this is no layout of a cluster".to_owned()));
        }
        self.vote(|vote, known| vote.accept(known, ballot, layout)).await
    }
}

/// This node's part in who owns data.
#[derive(Debug)]
pub(crate) struct Ownership {
    state: Mutex<State>,
    files: Files,
    /// Held while votes and layouts are written, so that they are written in their order.
    writing: Arc<tokio::sync::Mutex<()>>,
    /// How far this node is with fetching what it is to own.
    pub(crate) copying: Work,
    /// How far it is with dropping what it owns no more.
    cleanup: Work,
    /// What administrators see and hold of it.
    pub(crate) tasks: Tasks,
    /// There is a new layout, or a reason to look for one.
    news: Notify,
    /// A task was paused or goes on.
    held: Notify,
}

#[derive(Debug, Default)]
struct State {
    vote: Vote,
    /// Requests of coordinators that work by an earlier version are refused.
    min_version: u64,
    confirmed: u64,
    copied: u64,
    /// The life of the storage that what was copied is in.
    copied_in: Option<Epoch>,
    /// Whether this node has had a role at any time: if it has none now, it was taken away.
    was_member: bool,
    abstains_until: Option<Instant>,
    obstacles: Vec<Obstacle>,
    /// When this node heard of the change under way, in milliseconds since the Unix epoch; 0 when it was before its
    /// start.
    change_began_ms: u64,
    /// The version of the layout by which this node holds nothing any more that it does not own.
    cleaned_up: u64,
}

impl Ownership {
    /// Reads what is kept in a data directory, if one is used. Returns the layout that was known last, too. `told` is
    /// what the cluster says of itself to a node that has nothing.
    pub(crate) fn open(data_dir: Option<&Path>, told: &ClusterInfo) -> io::Result<(Self, Option<Layout>)> {
        let (files, layout, vote) = Files::open(data_dir)?;
        let mut state = State::default();
        if let Some(kept) = &layout {
            state.was_member = kept.was_member;
            state.min_version = kept.layout.version;
            state.copied = kept.copied;
            state.copied_in = kept.copied_in;
        }

        let had_a_vote = told.layout.version > 0 && told.layout.current.has(&told.node);
        if vote.is_none() && (had_a_vote || layout.as_ref().is_some_and(|kept| kept.layout.version > 0)) {
            state.abstains_until = Some(Instant::now() + ABSTINENCE);
        }
        state.vote = vote.unwrap_or_default();

        let ownership = Self {
            state: Mutex::new(state),
            files,
            writing: Arc::default(),
            copying: Work::default(),
            cleanup: Work::default(),
            tasks: Tasks::open(data_dir)?,
            news: Notify::new(),
            held: Notify::new(),
        };
        Ok((ownership, layout.map(|kept| kept.layout)))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Somebody works by a later layout: it is to be looked for.
    pub(crate) fn hear_of_newer(&self) {
        self.news.notify_one();
    }

    /// Refuses a coordinator that works by a layout from before the one that this node has confirmed.
    pub(crate) fn check(&self, works_by: Option<u64>) -> Result<(), ServeError> {
        let min_version = self.state().min_version;
        match works_by {
            Some(version) if version < min_version => Err(ServeError::OldLayout(min_version)),
            _ => Ok(()),
        }
    }

    fn note_obstacles(&self, obstacles: Vec<Obstacle>) {
        self.state().obstacles = obstacles;
    }
}

impl OwnerChanges for Ownership {
    fn holds_copying(&self, view: &ClusterView) -> bool {
        self.tasks.holds_copying(view)
    }

    fn copied(&self, records: u64, bytes: u64) {
        self.copying.moved(records, bytes);
    }

    fn has_cleaned_up(&self, version: u64) -> bool {
        self.state().cleaned_up == version
    }
}

/// The pause between looks while there is nothing to do.
fn idle_pause(mover: &Mover) -> Duration {
    if mover.env.is_calm_since(Instant::now()) { CALM } else { IDLE }
}

/// Waits until there is another view than this one, or a task was paused or goes on, but no longer than that.
async fn news(mover: &Mover, view: &ClusterView, patience: Duration) {
    let held = mover.ownership.held.notified();
    let news = async {
        tokio::select! {
            biased;
            _ = mover.views.other_than(view.digest()) => {}
            () = held => {}
        }
    };

    tokio::select! {
        biased;
        () = news => {}
        () = mover.env.tick(patience) => {}
    }
}

/// Asks another node about the layout.
async fn ask_by_name(
    base: &Base,
    name: &NodeName,
    request: LayoutRequest,
    patience: Duration,
) -> Result<LayoutReply, PeerError> {
    ask_node(&base.peers, ClusterHash::node_id(name), request, patience).await
}

async fn ask_node(
    peers: &Peers,
    node: NodeId,
    request: LayoutRequest,
    patience: Duration,
) -> Result<LayoutReply, PeerError> {
    match peers.request(node, Request::Layout(request), CallOptions::itself(patience)).await? {
        Reply::Layout(reply) => Ok(reply),
        other => Err(unexpected(other)),
    }
}
