//! The input for planning an ownership change: which nodes are alive, how much they store, and the transfer rate.

use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use dynamomini_client::Client;
use dynamomini_model::types::{Invalid, NodeName, Zone};
use dynamomini_placement::anchor;
use dynamomini_placement::layout::Change;
use dynamomini_placement::plan::Observations;
use dynamomini_placement::view::ClusterView;
use dynamomini_wire::gossip::{MemberState, MemberStatus};
use dynamomini_wire::tasks::{Task, TaskKind, TaskOrder};

use crate::cluster::command::ChangeRequest;
use crate::collect;

/// The transfer rate per node, in bytes per second, that is assumed until the cluster has measured a real transfer. The
/// value is based on a measurement in which debug builds on two busy, shared cores transferred 1 KiB records at 2 to 5
/// MiB/s.
const ASSUMED_RATE: u64 = 4 << 20;
/// Past transfers of fewer bytes than this are ignored when the transfer rate is estimated.
const MIN_MEASURED_BYTES: u64 = 4 << 20;

/// The current state of a cluster.
pub(crate) struct ClusterSnapshot {
    /// Members and placement.
    pub(crate) view: Arc<ClusterView>,
    /// Liveness and data size per node.
    pub(crate) observations: Observations,
    /// Whether the transfer rate in `observations` was measured in this cluster, as opposed to being `ASSUMED_RATE`.
    pub(crate) rate_is_measured: bool,
    members: Vec<MemberStatus>,
}

impl ClusterSnapshot {
    /// Queries all members, with `timeout` for each.
    pub(crate) async fn fetch(client: &Client, timeout: Duration) -> anyhow::Result<Self> {
        let (view, reports) = collect::statuses(client, timeout).await;
        let members = client.members().await?.members;
        let mut observations = Observations::default();
        for (member, response) in reports {
            if let Ok(status) = response {
                observations.bytes.insert(member.name.clone(), status.storage.bytes);
                observations.alive.insert(member.name);
            }
        }
        let non_owners =
            members.iter().filter(|member| view.layout().members().keys().all(|name| **name != member.name));
        observations
            .alive
            .extend(non_owners.filter(|member| member.state == MemberState::Alive).map(|member| member.name.clone()));
        let tasks = client.tasks(TaskOrder::List).await?.tasks;
        let measured = rate(&tasks);
        observations.rate = measured.unwrap_or(ASSUMED_RATE);
        Ok(Self { view, observations, rate_is_measured: measured.is_some(), members })
    }

    /// Checks whether a majority of the voters has responded, or is alive according to gossip.
    pub(super) fn has_majority(&self) -> bool {
        let is_alive = |name: &NodeName| {
            self.observations.alive.contains(name)
                || self.members.iter().any(|member| member.name == *name && member.state == MemberState::Alive)
        };
        let layout = self.view.layout();
        2 * layout.voters().filter(|name| is_alive(name)).count() > layout.voters().count()
    }

    /// Builds the layout change for a request. For a new node, the address and the default zone and weight are those
    /// that the node announces through gossip.
    pub(super) fn change(&self, request: &ChangeRequest) -> anyhow::Result<Change> {
        Ok(match request.clone() {
            ChangeRequest::Join(name, overrides) => {
                let member = self.member(&name)?;
                let announced: Zone = member.zone.parse()?;
                let zone = overrides.zone.map_or_else(|| Ok(announced.clone()), |zone| in_site_of(zone, &announced))?;
                Change::Join {
                    quic: member.quic.clone(),
                    zone,
                    weight: overrides.weight.unwrap_or(member.weight),
                    name,
                }
            }
            ChangeRequest::Replace(old, new) => {
                let member = self.member(&new)?;
                let site = member.zone.parse::<Zone>()?.site();
                let old_site = self.view.layout().members().get(&old).map(|role| role.zone.site());
                if let Some(old_site) = old_site.filter(|old_site| *old_site != site) {
                    anyhow::bail!("{new} is in site {site} and cannot replace {old} in site {old_site}");
                }
                Change::Replace { quic: member.quic.clone(), old, new }
            }
            ChangeRequest::Leave(name) => Change::Leave { name },
            ChangeRequest::Remove(name) => Change::Remove { name },
            ChangeRequest::Weight(name, weight) => Change::Weight { name, weight },
            ChangeRequest::Zone(name, zone) => match self.view.layout().members().get(&name) {
                Some(role) => Change::Zone { zone: in_site_of(zone, &role.zone)?, name },
                None => Change::Zone { name, zone },
            },
            ChangeRequest::Copies(namespace, n) => Change::Copies { namespace, n },
            ChangeRequest::Atomic(namespace) => anchor::make_atomic(self.view.info(), self.view.layout(), &namespace),
            ChangeRequest::Split => {
                let before = self.view.layout().last_placement().partitions;
                let at_maximum = || anyhow!("cannot split: {} partitions is the maximum", before.count());
                Change::Split { partitions: before.doubled().ok_or_else(at_maximum)? }
            }
            ChangeRequest::Cancel => Change::Cancel,
        })
    }

    fn member(&self, name: &NodeName) -> anyhow::Result<&MemberStatus> {
        self.members.iter().find(|member| member.name == *name).ok_or_else(|| {
            anyhow!(
                "unknown node {name}: start it with cluster.seeds set, and check that `dynamomini members` lists it"
            )
        })
    }
}

/// Puts a zone from the command line into the same site as `current`, unless it names a site itself.
fn in_site_of(zone: Zone, current: &Zone) -> Result<Zone, Invalid> {
    if zone.names_site() { Ok(zone) } else { zone.in_site(&current.site()) }
}

/// Returns the rate, in bytes per second, of the most recent transfer of at least `MIN_MEASURED_BYTES`.
fn rate(tasks: &[Task]) -> Option<u64> {
    let transfers = tasks
        .iter()
        .filter(|task| task.kind == TaskKind::Copy && task.bytes >= MIN_MEASURED_BYTES && task.active_ms > 0);
    let last = transfers.max_by_key(|task| task.began_ms)?;
    Some((u128::from(last.bytes) * 1000 / u128::from(last.active_ms)).try_into().unwrap_or(u64::MAX).max(1))
}
