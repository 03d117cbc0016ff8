//! Who owns data, as this node takes part in it: it works by the latest layout it has heard of, votes on the next,
//! fetches what it is to own, and drops what it owns no more.
//!
//! `propose` has a layout agreed on, `lead` carries a change through its stages, `join` asks for this node's own share,
//! `copy` fetches, `cleanup` drops. What a layout means, and when a change goes on, is [`crate::layout`]'s to say.

mod cleanup;
mod copy;
mod impose;
mod join;
mod lead;
mod orphans;
mod progress;
mod propose;
mod state_file;
pub(crate) mod tasks;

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
use crate::transfer::propose::ProposeError;
use crate::transfer::state_file::{Files, SavedLayout, Turn, save};
use crate::transfer::tasks::Tasks;
use crate::types::{Epoch, NodeId, NodeName};
use crate::view::ClusterView;
use crate::wire::layout::{ChangeOrder, Despite, LayoutReply, LayoutRequest, Shown};
use crate::wire::rpc::{ClusterInfo, Reply, Request, ServeError};

/// For how long a node that lost its votes gives none: whatever it may have voted on is decided or given up by then.
const ABSTINENCE: Duration = Duration::from_secs(30);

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

    /// Answers a question or order about the layout. Who may ask what is checked before.
    pub(crate) async fn serve(
        self: &Arc<Self>,
        request: LayoutRequest,
        until: Instant,
    ) -> Result<LayoutReply, ServeError> {
        let refused = LayoutReply::Refused;
        Ok(match request {
            LayoutRequest::Show => LayoutReply::Show(Box::new(self.show())),
            LayoutRequest::Tell(layout) => {
                self.adopt(*layout).await?;
                LayoutReply::Report(self.report())
            }
            LayoutRequest::Confirm(version) => LayoutReply::Report(self.confirm(version).await?),
            LayoutRequest::Prepare { version, ballot } => {
                self.prepare(version, ballot).await?.map_or_else(refused, LayoutReply::Prepared)
            }
            LayoutRequest::Accept { ballot, layout } => {
                self.accept(ballot, *layout).await?.map_or_else(refused, |()| LayoutReply::Accepted)
            }
            LayoutRequest::Change(order) => match carry_out(self, &order, until).await {
                Ok(layout) => LayoutReply::Changed(Box::new(layout)),
                Err(ProposeError::Impossible(error)) => LayoutReply::Impossible(error),
                Err(ProposeError::Undecided(why)) => return Err(ServeError::Unavailable(why)),
            },
        })
    }

    /// Works by this layout from now on, if it is later than the one it works by.
    pub(crate) async fn adopt(&self, layout: Layout) -> Result<(), ServeError> {
        if !layout.is_sound() {
            return Err(ServeError::Invalid("this is no layout of a cluster".to_owned()));
        }
        let turn = self.ownership.writing.clone().lock_owned().await;
        if layout.version <= self.view().version() {
            return Ok(());
        }

        let own = self.own_name();
        let before = self.view();
        let (was_member, copied, copied_in) = {
            let mut state = self.ownership.state();
            state.was_member |= layout.members().contains_key(&own) || before.layout().members().contains_key(&own);
            // Perhaps a node that lost its disk, and with it a vote on the layout after this one: one that was running
            // when the first layout came has no such vote, nor has one that has just got its share.
            let is_late = layout.version > 1 || self.repairer.started.elapsed() < ABSTINENCE;
            let may_have_voted = layout.current.has(&own);
            if before.version() == 0 && state.vote == Vote::default() && is_late && may_have_voted {
                state.abstains_until = Some(Instant::now() + ABSTINENCE);
            }
            (state.was_member, state.copied, state.copied_in)
        };

        let turn = self.keep_first_vote(turn).await?;
        let kept = SavedLayout { layout: layout.clone(), was_member, copied, copied_in };
        let turn = save(&self.ownership.files.layout, &kept, turn, &self.env).await?;

        let version = layout.version;
        let stage = layout.stage();
        let ended = tasks::ended_by(self, before.layout(), &layout);
        let began = |layout: &Layout| layout.next.as_ref().map(|next| next.since);
        if began(&layout) != began(before.layout()) {
            self.ownership.state().change_began_ms = self.env.wall_ms();
        }

        self.views.adopt(layout).map_err(|error| ServeError::Invalid(error.to_string()))?;
        drop(turn);
        if !ended.is_empty() {
            self.ownership.tasks.end(self, ended).await;
        }

        tracing::info!(version, stage = stage.map_or("settled", |stage| stage.as_str()), "working by a new layout");
        self.ownership.note_obstacles(Vec::new());
        self.ownership.news.notify_one();
        Ok(())
    }

    /// Writes down that this node has not voted yet, before there is a layout on disk: one without a vote is taken for
    /// a vote that was lost.
    async fn keep_first_vote(&self, turn: Turn) -> Result<Turn, ServeError> {
        let first = {
            let state = self.ownership.state();
            (state.vote == Vote::default() && state.abstains_until.is_none()).then(Vote::default)
        };
        match first {
            Some(vote) => save(&self.ownership.files.vote, &vote, turn, &self.env).await,
            None => Ok(turn),
        }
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

/// Has the layout changed as somebody else asks for, unless that is not safe and it is not asked for despite that.
async fn carry_out(mover: &Arc<Mover>, order: &ChangeOrder, until: Instant) -> Result<Layout, ProposeError> {
    let make = |known: &Layout| {
        mover.view().check_change(&order.change)?;
        if order.despite == Despite::Nothing {
            propose::judge(mover, &order.change)?;
        }
        order.change.apply(known)
    };

    if order.despite == Despite::NoMajority {
        return impose::impose(mover, &order.change, make).await;
    }
    propose::change(mover, &order.change, make, until).await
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

/// Starts the jobs of changes of owners.
pub(crate) fn start(mover: &Arc<Mover>, joining: Option<Joining>) {
    mover.env.job("lead", lead::run(mover.clone()));
    mover.env.job("copy", copy::run(mover.clone()));
    mover.env.job("shed", cleanup::run(mover.clone()));
    if let Some(joining) = joining {
        mover.env.job("join", join::run(mover.clone(), joining));
    }
}

/// Asks another node about the layout.
async fn ask(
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
