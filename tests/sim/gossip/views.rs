//! Queries on the membership views of the simulated hosts.

use dynamomini_membership::swim::Liveness;

use super::net::Net;

impl Net {
    /// Returns the hosts that are running and not affected by a fault.
    pub(crate) fn healthy(&self) -> impl Iterator<Item = usize> {
        (0..self.hosts.len()).filter(|index| self.hosts[*index].swim.is_some() && !self.hosts[*index].faulty)
    }

    /// Returns the state of `subject` in the view of `observer`.
    pub(crate) fn state_of(&self, observer: usize, subject: usize) -> Option<Liveness> {
        self.hosts[observer].swim.as_ref()?.member(self.hosts[subject].id).map(|member| member.liveness)
    }

    /// Checks whether all other healthy hosts see `subject` in this state.
    pub(crate) fn all_see(&self, subject: usize, state: Liveness) -> bool {
        self.healthy().all(|observer| observer == subject || self.state_of(observer, subject) == Some(state))
    }

    /// Checks whether all healthy hosts see each other's current process as alive.
    pub(crate) fn has_converged(&self) -> bool {
        let healthy: Vec<usize> = self.healthy().collect();
        let processes: Vec<_> = healthy
            .iter()
            .map(|index| {
                (self.hosts[*index].id, self.hosts[*index].swim.as_ref().map(|swim| swim.own().record().process_id))
            })
            .collect();
        healthy.iter().all(|observer| {
            let swim = self.hosts[*observer].swim.as_ref().expect("healthy hosts are running");
            processes.iter().all(|(id, process_id)| {
                *id == swim.me()
                    || swim.member(*id).is_some_and(|member| {
                        member.liveness == Liveness::Alive && Some(member.record.process_id) == *process_id
                    })
            })
        })
    }
}
