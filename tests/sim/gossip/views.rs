//! How the hosts of a simulated network see each other.

use dynamomini::membership::swim::Liveness;

use super::net::Net;

impl Net {
    /// The hosts on which a process runs that is not excused.
    pub(crate) fn healthy(&self) -> impl Iterator<Item = usize> {
        (0..self.hosts.len()).filter(|at| self.hosts[*at].swim.is_some() && !self.hosts[*at].excused)
    }

    /// How one host sees another.
    pub(crate) fn standing(&self, by: usize, of: usize) -> Option<Liveness> {
        self.hosts[by].swim.as_ref()?.member(self.hosts[of].id).map(|seen| seen.liveness)
    }

    /// Whether all healthy hosts but the one itself see it so.
    pub(crate) fn all_see(&self, of: usize, standing: Liveness) -> bool {
        self.healthy().all(|by| by == of || self.standing(by, of) == Some(standing))
    }

    /// Whether all healthy hosts see each other alive, in their present lives.
    pub(crate) fn is_whole(&self) -> bool {
        let healthy: Vec<usize> = self.healthy().collect();
        let editions: Vec<_> = healthy
            .iter()
            .map(|at| (self.hosts[*at].id, self.hosts[*at].swim.as_ref().map(|swim| swim.own().record().process_id)))
            .collect();
        healthy.iter().all(|by| {
            let swim = self.hosts[*by].swim.as_ref().expect("healthy hosts run");
            editions.iter().all(|(id, process_id)| {
                *id == swim.me()
                    || swim.member(*id).is_some_and(|seen| {
                        seen.liveness == Liveness::Alive && Some(seen.record.process_id) == *process_id
                    })
            })
        })
    }
}
