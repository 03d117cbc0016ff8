//! Switches this node to a newer layout.

use tokio::time::Instant;

use crate::placement::layout::{Layout, Vote};
use crate::replication::transfer::state_file::{SavedLayout, WriteGuard, save};
use crate::replication::transfer::{ABSTAIN_PERIOD, Rebalancer, tasks};
use crate::wire::rpc::ServeError;

impl Rebalancer {
    /// Persists `layout` and starts using it, unless the current layout is at least as new.
    pub(crate) async fn adopt(&self, layout: Layout) -> Result<(), ServeError> {
        if !layout.is_sound() {
            return Err(ServeError::Invalid("the layout is invalid".to_owned()));
        }
        let guard = self.ownership.write_lock.clone().lock_owned().await;
        if layout.version <= self.view().version() {
            return Ok(());
        }

        let own_name = self.own_name();
        let previous_view = self.view();
        let (was_member, copied, copied_in) = {
            let mut state = self.ownership.state();
            state.was_member |=
                layout.members().contains_key(&own_name) || previous_view.layout().members().contains_key(&own_name);
            // This node may have lost its disk, and with it a vote on the next version, so it must abstain for a while.
            // That cannot apply if it was already running when version 1 arrived, or if it is only now joining.
            let is_late = layout.version > 1 || self.repairer.started.elapsed() < ABSTAIN_PERIOD;
            let may_have_voted = layout.current.has(&own_name);
            if previous_view.version() == 0 && state.vote == Vote::default() && is_late && may_have_voted {
                state.abstains_until = Some(Instant::now() + ABSTAIN_PERIOD);
            }
            (state.was_member, state.copied, state.copied_in)
        };

        let guard = self.save_first_vote(guard).await?;
        let saved = SavedLayout { layout: layout.clone(), was_member, copied, copied_in };
        let guard = save(&self.ownership.files.layout, &saved, guard, &self.env).await?;

        let version = layout.version;
        let stage = layout.stage();
        let ended = tasks::ended_by(self, previous_view.layout(), &layout);
        let start_version = |layout: &Layout| layout.next.as_ref().map(|next| next.since);
        if start_version(&layout) != start_version(previous_view.layout()) {
            self.ownership.state().change_began_ms = self.env.wall_ms();
        }

        self.views.adopt(layout).map_err(|error| ServeError::Invalid(error.to_string()))?;
        drop(guard);
        if !ended.is_empty() {
            self.ownership.tasks.end(self, ended).await;
        }

        tracing::info!(version, stage = stage.map_or("settled", |stage| stage.as_str()), "adopted a new layout");
        self.ownership.set_obstacles(Vec::new());
        self.ownership.layout_changed.notify_one();
        Ok(())
    }

    /// Persists an empty vote if this node has never voted. This must precede saving a layout, because a layout file
    /// without a vote file is interpreted as a lost vote.
    async fn save_first_vote(&self, guard: WriteGuard) -> Result<WriteGuard, ServeError> {
        let first = {
            let state = self.ownership.state();
            (state.vote == Vote::default() && state.abstains_until.is_none()).then(Vote::default)
        };
        match first {
            Some(vote) => save(&self.ownership.files.vote, &vote, guard, &self.env).await,
            None => Ok(guard),
        }
    }
}
