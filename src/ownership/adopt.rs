//! Switches this node to a newer layout or catalog.

use std::sync::Arc;

use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_placement::catalog::Catalog;
use dynamomini_placement::layout::Layout;
use dynamomini_placement::view::ClusterView;
use dynamomini_repair::recovery::MISSED_COPY;
use dynamomini_replica::storage_error;
use dynamomini_wire::error::ServeError;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use crate::state_file::{SavedLayout, SavedVote, WriteGuard, save};
use crate::unsaved::Unsaved;
use crate::{ABSTAIN_PERIOD, Rebalancer, check_soundness, tasks};

impl Rebalancer {
    /// Persists a layout and a catalog, and starts using them. Each of the two is ignored unless it is newer than the
    /// current one. If the disk fails or hangs, the node uses them [unsaved](crate::unsaved).
    pub(super) fn adopt(
        &self,
        layout: Option<Layout>,
        catalog: Option<Arc<Catalog>>,
    ) -> BoxFuture<'_, Result<(), ServeError>> {
        Box::pin(async move {
            if layout.is_none() && catalog.is_none() {
                return Ok(());
            }
            check_soundness(layout.as_ref(), catalog.as_deref())?;
            let adopting = self.ownership.adopting.lock().await;
            let previous_view = self.view();
            let layout = layout.filter(|layout| layout.version > previous_view.version());
            let catalog = catalog.filter(|catalog| catalog.version > previous_view.catalog().version);
            if layout.is_none() && catalog.is_none() {
                return Ok(());
            }

            let is_from_earlier_cluster =
                self.has_founded_second_cluster() || layout.is_some() && self.is_from_earlier_cluster(&previous_view);
            if is_from_earlier_cluster {
                self.check_second_cluster().await?;
            }

            let is_new_catalog = catalog.is_some();
            let layout = layout.unwrap_or_else(|| previous_view.layout().clone());
            let catalog = match catalog {
                Some(catalog) => self.keep_revocations(previous_view.catalog(), catalog)?,
                None => previous_view.catalog().clone(),
            };
            self.check_rejoin(&layout)?;
            let has_missed_copy = is_from_earlier_cluster || self.has_missed_copy(&previous_view, &layout, &catalog);
            let saved = self.try_save(&previous_view, &layout, &catalog, has_missed_copy).await;
            if let Err(error) = &saved {
                if let Some(suppressed) = self.ownership.save_failures.may_log() {
                    tracing::warn!(version = layout.version, %error, suppressed, "failed to save the layout; will retry");
                }
                self.record_membership(&previous_view, &layout);
                if has_missed_copy {
                    self.replica.ignore_frontiers();
                }
                // A catalog can arrive after the layout that has its version.
                let before_catalog = if is_new_catalog { catalog.version - 1 } else { u64::MAX };
                let saved_version = previous_view.version().min(before_catalog);
                self.ownership.mark_unsaved(Unsaved { saved_version, has_missed_copy });
            }

            let version = layout.version;
            let stage = layout.stage();
            let ended = tasks::ended_by(self, previous_view.layout(), &layout);
            let start_version = |layout: &Layout| layout.next.as_ref().map(|next| next.since);
            if start_version(&layout) != start_version(previous_view.layout()) {
                self.ownership.state().change_began_ms = self.env.wall_ms();
            }

            self.update_handover(&layout);
            self.await_leaving_members(previous_view.layout(), &layout);
            let catalog_version = catalog.version;
            self.views.adopt(Some(layout), catalog).map_err(|error| ServeError::Invalid(error.to_string()))?;
            if has_missed_copy {
                coverage::reached(Branch::CopyMissed);
                self.replica.gate().request_catch_up(MISSED_COPY);
                self.ownership.state().has_missed_copy = true;
            }
            if catalog_version == version && version == previous_view.version() + 1 {
                // Only the catalog has changed, so this node has nothing new to hand over.
                let mut state = self.ownership.state();
                if state.cleaned_up == previous_view.version() {
                    state.cleaned_up = version;
                }
            }
            drop(saved);
            drop(adopting);
            if is_new_catalog {
                tracing::info!(version = catalog_version, "adopted a new catalog");
            }
            if version > catalog_version {
                tracing::info!(
                    version,
                    stage = stage.map_or("settled", |stage| stage.as_str()),
                    "adopted a new layout"
                );
            }
            self.ownership.set_obstacles(Vec::new());
            self.ownership.layout_changed.notify_one();

            if !ended.is_empty() {
                tasks::record_ended(self, ended).await;
            }
            Ok(())
        })
    }

    /// Returns the received catalog, extended with any unexpired revocations that are in `previous` but missing from
    /// the received catalog. Revocations can be missing if a node whose clock is ahead pruned them too early, or if a
    /// member was removed without a majority. Rejecting such a catalog instead would leave this node out of date.
    fn keep_revocations(&self, previous: &Catalog, received: Arc<Catalog>) -> Result<Arc<Catalog>, ServeError> {
        let Some(merged) = received.with_revocations_of(previous, self.env.wall_ms()) else { return Ok(received) };
        check_soundness(None, Some(&merged))?;
        tracing::warn!(
            version = merged.version,
            "the new catalog omits some certificate revocations that have not expired; this node still enforces them; \
             check the other members with `dynamomini certs revocations`"
        );
        Ok(Arc::new(merged))
    }

    /// Saves the successor of the `previous` view, unless that takes long. Returns the write lock, which must be held
    /// until the view has been replaced.
    async fn try_save(
        &self,
        previous: &Arc<ClusterView>,
        layout: &Layout,
        catalog: &Arc<Catalog>,
        has_missed_copy: bool,
    ) -> Result<WriteGuard, ServeError> {
        // Only the background job knows what the earlier layouts have left to do.
        self.ownership.check_saved()?;
        if has_missed_copy {
            // The end of an earlier catch-up must not clear the file.
            self.ownership.state().has_missed_copy = false;
        }

        let rebalancer = self.clone();
        let previous = previous.clone();
        let layout = layout.clone();
        let catalog = catalog.clone();
        let saving = async move {
            let guard = rebalancer.ownership.write_lock.clone().lock_owned().await;
            rebalancer.record_membership(&previous, &layout);
            rebalancer.save_layout(&layout, &catalog, has_missed_copy, guard).await
        };
        let saved = self.ownership.disk.run(&self.env, "ownership/save", saving).await;
        saved.map_err(|error| ServeError::Unavailable(error.to_string().into()))?
    }

    /// Records what `layout` reveals about this node's past: that it has been a member, and that it may have voted.
    fn record_membership(&self, previous: &ClusterView, layout: &Layout) {
        let own_name = self.own_name();
        let mut state = self.ownership.state();
        state.was_member |=
            layout.members().contains_key(&own_name) || previous.layout().members().contains_key(&own_name);
        // A node that receives its first layout may have lost its disk, including a vote that it had cast on the
        // next layout version. Such a node must abstain from voting for a while. There is no such risk if the node
        // is only now joining. Nor is there a risk if the layout is version 1 and arrives at least `ABSTAIN_PERIOD`
        // after the node started, or if the data directory was complete.
        let is_late = layout.version > 1 || self.repairer.started.elapsed() < ABSTAIN_PERIOD;
        let may_have_voted = layout.current.has(&own_name) && !self.ownership.was_informed;
        if previous.version() == 0 && state.vote == SavedVote::default() && is_late && may_have_voted {
            // An imposed layout skips versions, so even a node that has missed nothing receives it as its first.
            // Any lost vote is older than this process, and the few survivors are all needed for the next change.
            let since = if layout.is_imposed() { self.repairer.started } else { Instant::now() };
            state.abstains_until = state.abstains_until.max(Some(since + ABSTAIN_PERIOD));
        }
    }

    /// Writes the layout file, and the state that must precede or follow it.
    pub(super) async fn save_layout(
        &self,
        layout: &Layout,
        catalog: &Arc<Catalog>,
        has_missed_copy: bool,
        mut guard: WriteGuard,
    ) -> Result<WriteGuard, ServeError> {
        if has_missed_copy {
            guard = save(&self.ownership.files.missed_copy, &true, guard, &self.env).await?;
            // This node may have owned a gained partition long ago. Its frontier would make the partition's records,
            // which this node lacks, look garbage-collected.
            self.replica.delete_frontiers(self.replica.epoch()).await.map_err(|error| storage_error(&error))?;
        }

        let guard = self.save_first_vote(guard).await?;
        let saved = {
            let state = self.ownership.state();
            SavedLayout {
                layout: layout.clone(),
                was_member: state.was_member,
                copied: state.copied,
                copied_in: state.copied_in,
                catalog: catalog.clone(),
            }
        };
        let guard = save(&self.ownership.files.layout, &saved, guard, &self.env).await?;
        self.record_growth(layout, guard).await
    }

    /// Persists an empty vote if this node has never voted. This must precede saving a layout, because a layout file
    /// without a vote file is interpreted as a lost vote.
    async fn save_first_vote(&self, guard: WriteGuard) -> Result<WriteGuard, ServeError> {
        let first = {
            let state = self.ownership.state();
            (state.vote == SavedVote::default() && state.abstains_until.is_none()).then(SavedVote::default)
        };
        match first {
            Some(vote) => save(&self.ownership.files.vote, &vote, guard, &self.env).await,
            None => Ok(guard),
        }
    }
}
