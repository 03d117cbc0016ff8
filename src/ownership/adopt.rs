//! Switches this node to a newer layout or catalog.

use std::sync::Arc;

use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_placement::catalog::Catalog;
use dynamomini_placement::layout::Layout;
use dynamomini_repair::recovery::MISSED_COPY;
use dynamomini_replica::storage_error;
use dynamomini_wire::error::ServeError;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use crate::state_file::{SavedLayout, SavedVote, WriteGuard, save};
use crate::{ABSTAIN_PERIOD, Rebalancer, check_soundness, tasks};

impl Rebalancer {
    /// Persists a layout and a catalog, and starts using them. Each of the two is ignored unless it is newer than the
    /// current one.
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
            let mut guard = self.ownership.write_lock.clone().lock_owned().await;
            let previous_view = self.view();
            let layout = layout.filter(|layout| layout.version > previous_view.version());
            let catalog = catalog.filter(|catalog| catalog.version > previous_view.catalog().version);
            if layout.is_none() && catalog.is_none() {
                return Ok(());
            }

            let is_from_earlier_cluster =
                self.has_founded_second_cluster() || layout.is_some() && self.is_from_earlier_cluster(&previous_view);
            if is_from_earlier_cluster {
                guard = self.check_second_cluster(guard).await?;
            }

            let is_new_catalog = catalog.is_some();
            let layout = layout.unwrap_or_else(|| previous_view.layout().clone());
            let catalog = match catalog {
                Some(catalog) => self.keep_revocations(previous_view.catalog(), catalog)?,
                None => previous_view.catalog().clone(),
            };
            self.check_rejoin(&layout)?;
            let has_missed_copy = is_from_earlier_cluster || self.has_missed_copy(&previous_view, &layout, &catalog);
            let saved = async {
                let mut guard = guard;
                if has_missed_copy {
                    // The end of an earlier catch-up must not clear the file.
                    self.ownership.state().has_missed_copy = false;
                    guard = save(&self.ownership.files.missed_copy, &true, guard, &self.env).await?;
                    // This node may have owned a gained partition long ago. Its frontier would make the partition's
                    // records, which this node lacks, look garbage-collected.
                    self.replica.delete_frontiers(self.replica.epoch()).await.map_err(|error| storage_error(&error))?;
                }
                let guard = self.save_layout(&layout, &catalog, guard).await?;
                self.record_growth(&layout, guard).await
            };
            let guard = match saved.await {
                Ok(guard) => guard,
                Err(error) => {
                    if let Some(suppressed) = self.ownership.save_failures.may_log() {
                        tracing::warn!(version = layout.version, %error, suppressed, "failed to save the layout; will retry");
                    }
                    // A full disk must not keep a revoked certificate or a dropped namespace in use, so adopt the catalog
                    // in memory anyway. This node keeps its old layout, so the peers will send the new layout again, and
                    // the catalog is then saved with it.
                    self.views.adopt(None, catalog).map_err(|error| ServeError::Invalid(error.to_string()))?;
                    return Err(error);
                }
            };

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
            drop(guard);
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
                self.ownership.tasks.end(self, ended).await;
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

    async fn save_layout(
        &self,
        layout: &Layout,
        catalog: &Arc<Catalog>,
        guard: WriteGuard,
    ) -> Result<WriteGuard, ServeError> {
        let own_name = self.own_name();
        let previous_view = self.view();
        let (was_member, copied, copied_in) = {
            let mut state = self.ownership.state();
            state.was_member |=
                layout.members().contains_key(&own_name) || previous_view.layout().members().contains_key(&own_name);
            // A node that receives its first layout may have lost its disk, including a vote that it had cast on the
            // next layout version. Such a node must abstain from voting for a while. There is no such risk if the node
            // is only now joining. Nor is there a risk if the layout is version 1 and arrives at least `ABSTAIN_PERIOD`
            // after the node started, or if the data directory was complete.
            let is_late = layout.version > 1 || self.repairer.started.elapsed() < ABSTAIN_PERIOD;
            let may_have_voted = layout.current.has(&own_name) && !self.ownership.was_informed;
            if previous_view.version() == 0 && state.vote == SavedVote::default() && is_late && may_have_voted {
                // An imposed layout skips versions, so even a node that has missed nothing receives it as its first.
                // Any lost vote is older than this process, and the few survivors are all needed for the next change.
                let since = if layout.is_imposed() { self.repairer.started } else { Instant::now() };
                state.abstains_until = state.abstains_until.max(Some(since + ABSTAIN_PERIOD));
            }
            (state.was_member, state.copied, state.copied_in)
        };

        let guard = self.save_first_vote(guard).await?;
        let saved = SavedLayout { layout: layout.clone(), was_member, copied, copied_in, catalog: catalog.clone() };
        save(&self.ownership.files.layout, &saved, guard, &self.env).await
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
