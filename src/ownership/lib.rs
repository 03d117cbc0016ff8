//! Executes ownership changes on this node. The node adopts the latest layout that it learns of, votes on the next
//! layout, fetches the data that it gains and deletes the data that it loses.
//!
//! A change takes this path:
//!
//! 1. `serve` receives the request, or `join` creates one for this node. `capacity` measures whether the data fits.
//! 2. `propose` has the voters agree on the new layout, and each node switches to it in `adopt`. `unsaved` covers
//!    a node whose disk does not store it.
//! 3. `lead` drives the change through its stages, while `copy` fetches data on the next owners. `absent` lets the
//!    change continue without a next owner that is down, or that `failed` treats as down.
//! 4. `cleanup` deletes the data from the previous owners. `handover` decides whether a former member may pass it on.
//!
//! A change of the catalog starts in `catalog` and takes the same path through `propose` and `adopt`. `exchange`
//! carries decided layouts and catalogs between nodes, and `discard` deletes the data of dropped namespaces.
//! `out_of_date` records the member that garbage collection does without, and `lost_catalog` finds that member again
//! after the loss of the data directory. `second_cluster` detects a founder that has lost it.
//!
//! [`dynamomini_placement::layout`] defines layouts and the conditions for advancing a change.

mod absent;
mod adopt;
mod capacity;
mod catalog;
mod cleanup;
pub mod convert;
mod copy;
pub mod discard;
mod exchange;
mod failed;
mod handover;
mod impose;
mod jobs;
mod join;
mod lead;
pub mod limits;
mod lost_catalog;
mod orphans;
mod out_of_date;
mod progress;
mod propose;
mod recipients;
mod second_cluster;
mod serve;
mod state_file;
mod task_file;
pub mod tasks;
mod unsaved;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::disk_wait::DiskWait;
use dynamomini_common::log_limiter::LogLimiter;
use dynamomini_handles::NodeHandles;
use dynamomini_membership::members::gossip::ownership_phase;
use dynamomini_membership::members::peers::{CallOptions, PeerError, Peers, unexpected};
use dynamomini_membership::swim::ClusterState;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::types::{Epoch, NodeId, NodeName};
use dynamomini_placement::catalog::{Catalog, Proposal};
use dynamomini_placement::layout::{Ballot, Layout, Obstacle, Report, VoteRejection};
use dynamomini_placement::view::ClusterView;
use dynamomini_repair::{OwnershipChanges, Repairer};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::layout::{LayoutReply, LayoutReport, LayoutRequest};
use dynamomini_wire::rpc::{ClusterInfo, Reply, Request};
use dynamomini_wire::sync::TreeId;
pub use jobs::{restrict, start};
pub use join::JoinRole;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::handover::Handover;
use crate::progress::ProgressTracker;
use crate::second_cluster::Founded;
use crate::state_file::{Files, SavedLayout, SavedVote, save};
use crate::task_file::Tasks;
use crate::unsaved::Unsaved;

/// After losing its vote file, a node abstains for this long. Any ballot in which it may have voted is assumed to be
/// decided or abandoned by then.
const ABSTAIN_PERIOD: Duration = Duration::from_secs(30);
/// No ballot is held for the initial layout. A prepare for its version therefore changes nothing, and serves as a
/// probe: a voter responds with its layout if it can vote and remembers every change that it has adopted.
const PROBE_VERSION: u64 = 0;
/// The minimum interval between warnings about a layout that cannot be saved.
const SAVE_WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// The polling interval while there is no work.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The polling interval in an idle process. Other background jobs use the same interval, so that they all wake up
/// together.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(30);

/// The shared state of the jobs that move data to new owners.
#[derive(Clone)]
pub struct Rebalancer {
    /// Provides the anti-entropy exchanges that transfer the records.
    pub repairer: Arc<Repairer>,
    pub ownership: Arc<Ownership>,
}

impl Deref for Rebalancer {
    type Target = NodeHandles;

    fn deref(&self) -> &NodeHandles {
        &self.repairer
    }
}

impl Rebalancer {
    /// Returns this node's progress.
    pub(crate) fn report(&self) -> Report {
        let version = self.view().version();
        let state = self.ownership.state();
        let adopted = state.unsaved.map_or(version, |unsaved| unsaved.saved_version);
        // The store may have lost the copied data if its epoch has changed.
        let copied = if state.copied_in == Some(self.replica.epoch()) { state.copied } else { 0 };
        Report { adopted, confirmed: state.enforced, copied }
    }

    /// Returns the layout, this node's progress, and the known reasons why the current change cannot advance.
    pub fn show(&self) -> LayoutReport {
        let obstacles = self.ownership.state().obstacles.clone();
        LayoutReport { layout: self.view().layout().clone(), report: self.report(), obstacles }
    }

    /// Returns this node's ownership state, such as joining, leaving or removed.
    pub fn cluster_state(&self) -> ClusterState {
        let view = self.view();
        let own_name = self.own_name();
        let state = self.ownership.state();
        let before = match (state.was_member, state.cleaned_up == view.version()) {
            (false, _) => ClusterState::Joining,
            (true, false) => ClusterState::Leaving,
            (true, true) => ClusterState::Removed,
        };
        ownership_phase(view.layout(), &own_name, before)
    }

    /// Returns whether this node has left the cluster, or was removed or replaced.
    pub fn is_removed(&self) -> bool {
        let (view, name) = (self.view(), self.own_name());
        let has_role = view.layout().members().contains_key(&name) && !view.layout().is_dead(&name);
        !has_role && self.ownership.state().was_member
    }

    /// Starts rejecting requests from coordinators whose layout is older than `version`. Then waits until the
    /// operations that this node started under older layouts have finished.
    pub(crate) async fn enforce(&self, version: u64) -> Result<Report, ServeError> {
        let current = self.view().version();
        if current < version {
            return Err(ServeError::Unavailable(
                format!("is still on layout version {current} and has not received version {version} yet").into(),
            ));
        }
        self.ownership.check_saved()?;

        {
            let mut state = self.ownership.state();
            state.min_version = state.min_version.max(version);
        }
        self.layout_users.drained().await;
        {
            let mut state = self.ownership.state();
            state.enforced = state.enforced.max(version);
        }
        Ok(self.report())
    }

    /// Durably records that this node has fetched all of its newly assigned data for layout version `copied`. This
    /// saved progress is valid only while the store's epoch is `epoch`.
    async fn record_copied(&self, copied: u64, epoch: Epoch) -> Result<(), ServeError> {
        let copied_in = Some(epoch);
        let (guard, view) = self.lock_saved().await?;
        let was_member = self.ownership.state().was_member;
        let saved = SavedLayout {
            layout: view.layout().clone(),
            was_member,
            copied,
            copied_in,
            catalog: view.catalog().clone(),
        };
        let _guard = save(&self.ownership.files.layout, &saved, guard, &self.env).await?;

        let mut state = self.ownership.state();
        state.copied = copied;
        state.copied_in = copied_in;
        Ok(())
    }

    /// Applies `change` to this node's vote. A successful change is durable when this returns.
    async fn vote<T>(
        &self,
        change: impl FnOnce(&mut SavedVote, &ClusterView) -> Result<T, VoteRejection>,
    ) -> Result<Result<T, VoteRejection>, ServeError> {
        // The initial layout comes from the configuration. Founding members that have lost their disks would otherwise
        // decide a second version 1 among themselves.
        if self.view().version() == 0 {
            let gate = self.replica.gate();
            gate.wait_for_check(Instant::now() + propose::VOTE_TIMEOUT / 2).await;
            if gate.is_startup_check_pending() && !gate.is_blocked_by_full_disk() {
                return Err(ServeError::Unavailable("does not vote until it has checked its store".into()));
            }
        }

        // A vote on the next version replaces the vote on the current one, which only the saved layout makes obsolete.
        let (guard, view) = self.lock_saved().await?;
        let mut vote = {
            let state = self.ownership.state();
            if state.abstains_until.is_some_and(|until| Instant::now() < until) {
                return Err(ServeError::Unavailable("has lost its vote file and abstains for 30 seconds".into()));
            }
            state.vote.clone()
        };

        if !view.layout().voters().any(|name| *name == self.own_name()) {
            return Err(ServeError::Forbidden(
                "cannot vote on the layout, because it owns no data or was declared dead".to_owned(),
            ));
        }

        let outcome = change(&mut vote, &view);
        if outcome.is_ok() {
            let _guard = save(&self.ownership.files.vote, &vote, guard, &self.env).await?;
            self.ownership.state().vote = vote;
        }
        Ok(outcome)
    }

    /// Checks whether this node may have lost its data directory, and has not heard from the other owners since.
    fn may_have_forgotten_changes(&self) -> bool {
        let has_no_files = self.view().version() == 0 && !self.ownership.was_informed;
        let may_have_lost_files = has_no_files || self.ownership.state().abstains_until.is_some();
        let gate = self.replica.gate();
        let is_checking = gate.is_startup_check_pending() && !gate.is_blocked_by_full_disk();
        let has_caught_up_before = self.ownership.state().has_been_serving;
        may_have_lost_files && !has_caught_up_before && (is_checking || gate.catching_up().is_some())
    }

    async fn prepare(&self, version: u64, ballot: Ballot) -> Result<LayoutReply, ServeError> {
        if version == PROBE_VERSION && self.may_have_forgotten_changes() {
            return Err(ServeError::Unavailable("may have lost its data directory, and has not caught up".into()));
        }
        let promise = self.vote(|saved, view| {
            let prepared = saved.vote.prepare(view.layout(), version, ballot)?;
            if prepared.accepted.is_none() {
                saved.catalog = None;
            }
            Ok(match (saved.catalog.clone(), view.catalog().version) {
                (None, 0) => LayoutReply::Prepared(prepared),
                (accepted, adopted) => LayoutReply::PreparedWithCatalog { prepared, accepted, adopted },
            })
        });
        Ok(promise.await?.unwrap_or_else(LayoutReply::Rejected))
    }

    async fn accept(&self, ballot: Ballot, proposal: Proposal) -> Result<LayoutReply, ServeError> {
        let Proposal { layout, catalog } = proposal;
        check_soundness(Some(&layout), catalog.as_deref())?;
        let vote = self.vote(|saved, view| {
            saved.vote.accept(view.layout(), ballot, layout)?;
            saved.catalog = catalog;
            Ok(LayoutReply::Accepted)
        });
        Ok(vote.await?.unwrap_or_else(LayoutReply::Rejected))
    }
}

/// Validates a layout and a catalog from a peer.
fn check_soundness(layout: Option<&Layout>, catalog: Option<&Catalog>) -> Result<(), ServeError> {
    if !layout.is_none_or(Layout::is_sound) {
        return Err(ServeError::Invalid("the layout is invalid".to_owned()));
    }
    if !catalog.is_none_or(Catalog::is_sound) {
        return Err(ServeError::Invalid("the catalog is invalid".to_owned()));
    }
    Ok(())
}

/// This node's state for ownership changes.
#[derive(Debug)]
pub struct Ownership {
    state: Mutex<OwnershipState>,
    files: Files,
    /// Whether the data directory had a complete catalog when this process started.
    was_informed: bool,
    /// Serializes writes of the vote and layout files, so that they reach the disk in order.
    write_lock: Arc<tokio::sync::Mutex<()>>,
    /// Held while the view is replaced. Its holder waits for the disk only through `disk`.
    adopting: tokio::sync::Mutex<()>,
    disk: DiskWait,
    /// Notified when the view has got ahead of the layout file.
    save_needed: Notify,
    /// Rate-limits the warnings about failures to save a layout.
    save_failures: LogLimiter,
    /// Held while a newer layout is fetched on behalf of a request.
    learning: tokio::sync::Mutex<()>,
    /// The progress of fetching gained data.
    pub(crate) copying: ProgressTracker,
    /// The progress of deleting data that this node no longer owns.
    cleanup: ProgressTracker,
    /// The paused and finished tasks that administrators see.
    pub(crate) tasks: Tasks,
    /// Notified when a layout is adopted, or when a newer layout may exist.
    layout_changed: Notify,
    /// Notified when a task is paused or resumed, or when the leader requests a copy.
    pause_changed: Notify,
    /// Notified when this node is denied its handover, or finds that it has founded a second cluster.
    pub exclusion_changed: Notify,
}

#[derive(Debug, Default)]
struct OwnershipState {
    vote: SavedVote,
    /// Set while the view is ahead of the layout file.
    unsaved: Option<Unsaved>,
    /// Requests from coordinators with an earlier layout version are rejected.
    min_version: u64,
    enforced: u64,
    copied: u64,
    /// The store epoch for which `copied` is valid.
    copied_in: Option<Epoch>,
    /// The leader's latest request to copy for absent members, and the latest one that was fulfilled, with its store
    /// epoch.
    copy_for: Option<copy::CopyFor>,
    copied_for: Option<(copy::CopyFor, Epoch)>,
    /// Whether the node has been told to catch up on a copy that it has missed, and has not recorded the end of that.
    has_missed_copy: bool,
    /// The owners of the trees that remain to be copied.
    copy_needs: BTreeSet<NodeId>,
    /// The trees that remained to be handed over when the latest round of the cleanup began.
    cleanup_trees: Vec<TreeId>,
    /// The trees that were handed over under the current layout, but that keep records for the targets of their hints.
    handed_over: BTreeSet<TreeId>,
    /// Whether this node has ever had a role. This distinguishes a removed node from one that has yet to join.
    was_member: bool,
    handover: Handover,
    /// `None` unless this node has founded a cluster alone.
    founded: Option<Founded>,
    abstains_until: Option<Instant>,
    /// Whether this process has been seen with a complete store. A later catch-up does not concern its layout or catalog.
    has_been_serving: bool,
    obstacles: Vec<Obstacle>,
    /// The time at which this node learned of the current change, in Unix milliseconds. It is 0 if the node learned of
    /// the change before this process started.
    change_began_ms: u64,
    /// The layout version for which cleanup has finished.
    cleaned_up: u64,
    /// A store epoch and a catalog version. The data of all namespaces that were dropped up to that version has been
    /// deleted. The entry is valid only while the store is in that epoch.
    discarded: Option<(Epoch, u64)>,
    held_joins: Vec<HeldJoin>,
    /// The highest catalog version that each member has reported to this process.
    member_catalogs: BTreeMap<NodeId, u64>,
}

/// A node that has put off its automatic join.
#[derive(Debug)]
struct HeldJoin {
    node: NodeName,
    reason: String,
    /// The time at which the node last reported this.
    reported: Instant,
}

impl Ownership {
    /// Loads the state from the data directory, if `data_dir` is given. Returns the state together with the last saved
    /// layout and catalog. `initial` is the cluster description that a node uses if it has no saved state.
    pub fn open(data_dir: Option<&Path>, initial: &ClusterInfo) -> io::Result<(Self, Option<Layout>, Arc<Catalog>)> {
        let (files, layout, vote) = Files::open(data_dir)?;
        let mut state = OwnershipState::default();
        if let Some(saved) = &layout {
            state.was_member = saved.was_member;
            state.min_version = saved.layout.version;
            state.copied = saved.copied;
            state.copied_in = saved.copied_in;
        }

        let had_a_vote = initial.layout.version > 0 && initial.layout.current.has(&initial.node);
        if vote.is_none() && (had_a_vote || layout.as_ref().is_some_and(|saved| saved.layout.version > 0)) {
            state.abstains_until = Some(Instant::now() + ABSTAIN_PERIOD);
        }
        state.vote = vote.unwrap_or_default();
        state.has_missed_copy = files.missed_copy.load_value()? == Some(true);
        state.founded = files.founder.load_value()?;
        let was_informed = files.informed.load_value()? == Some(true);

        let ownership = Self {
            state: Mutex::new(state),
            files,
            was_informed,
            write_lock: Arc::default(),
            adopting: tokio::sync::Mutex::default(),
            disk: DiskWait::default(),
            save_needed: Notify::new(),
            save_failures: LogLimiter::new(1, SAVE_WARNING_INTERVAL),
            learning: tokio::sync::Mutex::default(),
            copying: ProgressTracker::default(),
            cleanup: ProgressTracker::default(),
            tasks: Tasks::open(data_dir)?,
            layout_changed: Notify::new(),
            pause_changed: Notify::new(),
            exclusion_changed: Notify::new(),
        };
        let (layout, catalog) = layout.map(|saved| (saved.layout, saved.catalog)).unzip();
        Ok((ownership, layout, catalog.unwrap_or_default()))
    }

    #[inline]
    fn state(&self) -> MutexGuard<'_, OwnershipState> {
        self.state.lock()
    }

    /// Wakes the job that polls for layouts. Call this when a peer is found to use a newer layout.
    pub fn notify_newer_layout(&self) {
        self.layout_changed.notify_one();
    }

    /// Rejects a coordinator whose layout is older than the version that this node has enforced.
    #[inline]
    pub fn check(&self, coordinator_version: Option<u64>) -> Result<(), ServeError> {
        let min_version = self.state().min_version;
        match coordinator_version {
            Some(version) if version < min_version => {
                coverage::reached(Branch::StaleLayoutRejected);
                Err(ServeError::OldLayout(min_version))
            }
            _ => Ok(()),
        }
    }

    fn set_obstacles(&self, obstacles: Vec<Obstacle>) {
        let previous = std::mem::replace(&mut self.state().obstacles, obstacles.clone());
        for obstacle in obstacles.iter().filter(|obstacle| !previous.contains(obstacle)) {
            if matches!(obstacle, Obstacle::Down(_) | Obstacle::OwnerDown(_)) {
                tracing::warn!(reason = %obstacle, "the ownership change is waiting for a member");
            }
        }
    }
}

impl OwnershipChanges for Ownership {
    fn is_copy_paused(&self, view: &ClusterView) -> bool {
        self.tasks.is_copy_paused(view)
    }

    fn copied(&self, records: u64, bytes: u64) {
        self.copying.add_transferred(records, bytes);
    }

    fn has_cleaned_up(&self, version: u64) -> bool {
        self.state().cleaned_up == version
    }

    fn is_layout_saved(&self) -> bool {
        self.state().unsaved.is_none()
    }

    fn is_former_member(&self) -> bool {
        self.state().handover != Handover::Unrestricted
    }

    fn may_hand_over(&self) -> bool {
        self.state().handover.is_allowed()
    }
}

/// Returns the polling interval to use while there is no work.
fn poll_interval(rebalancer: &Rebalancer) -> Duration {
    if rebalancer.env.is_idle_since(Instant::now()) { IDLE_POLL_INTERVAL } else { POLL_INTERVAL }
}

/// Waits until the view differs from `view`, a task is paused or resumed, or the timeout expires.
async fn wait_for_change(rebalancer: &Rebalancer, view: &ClusterView, timeout: Duration) {
    let pause_changed = rebalancer.ownership.pause_changed.notified();
    let changed = async {
        tokio::select! {
            biased;
            _ = rebalancer.views.wait_for_change(view.digest()) => {}
            () = pause_changed => {}
        }
    };

    tokio::select! {
        biased;
        () = changed => {}
        () = rebalancer.env.tick(timeout) => {}
    }
}

/// Sends a layout request to the named node.
async fn request_by_name(
    base: &NodeHandles,
    name: &NodeName,
    request: LayoutRequest,
    timeout: Duration,
) -> Result<LayoutReply, PeerError> {
    request_node(&base.peers, ClusterHash::node_id(name), request, timeout).await
}

async fn request_node(
    peers: &Peers,
    node: NodeId,
    request: LayoutRequest,
    timeout: Duration,
) -> Result<LayoutReply, PeerError> {
    match peers.request(node, Request::Layout(request), CallOptions::internal(timeout)).await? {
        Reply::Layout(reply) => Ok(reply),
        other => Err(unexpected(other)),
    }
}
