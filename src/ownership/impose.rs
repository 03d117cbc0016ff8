//! Forces a change from a single node after a majority of the voters is permanently lost.
//!
//! A node cannot distinguish a lost majority from one that is partitioned away and still running, so an administrator
//! must request this explicitly. It is allowed only for removing or replacing a member that is down, and only while no
//! majority is reachable.
//!
//! If the majority was in fact still running, both sides of the network partition accept writes until they reconnect.
//! All nodes then adopt the imposed layout, because its version is higher ([`Layout::imposed_by`]). The removed members
//! may hold data that no other node has. They send this data to the current owners, as every removed member does when
//! it reconnects.
//!
//! The version of an imposed layout jumps to the next multiple of one million.

use std::collections::BTreeSet;
use std::sync::Arc;

use dynamomini_model::hash::ClusterHash;
use dynamomini_model::types::NodeName;
use dynamomini_placement::layout::{Change, ChangeError, Layout};
use dynamomini_wire::error::ServeError;
use futures_util::future::join_all;

use crate::Rebalancer;
use crate::propose::{ProposeError, announce};

/// Imposes the layout that `make` returns, without a vote. If the previous change is still in its final stage, this
/// only marks the lost member as dead, so that the previous change can complete.
pub(super) async fn impose(
    rebalancer: &Arc<Rebalancer>,
    change: &Change,
    make: impl Fn(&Layout) -> Result<Layout, ChangeError>,
) -> Result<Layout, ProposeError> {
    let current = rebalancer.view().layout().clone();
    let responding = responding(rebalancer, &current).await;
    check(&rebalancer.own_name(), change, &current, &responding)?;
    // A newer layout arrived while the members were probed, so the checks above are stale.
    if rebalancer.view().version() > current.version {
        return Err(
            ChangeError::NotWithoutMajority("the layout has just changed; check it and try again".to_owned()).into()
        );
    }

    let wanted = match make(&current) {
        Err(ChangeError::Busy) => change.declare_dead(&current).map_err(|_| ChangeError::Busy)?,
        outcome => outcome?,
    };
    let imposed = wanted.imposed_by(rebalancer.id);
    // No vote records this decision, so only the layout file makes it durable.
    let undecided = |error: ServeError| ProposeError::Undecided(error.to_string());
    rebalancer.ownership.check_saved().map_err(undecided)?;

    tracing::warn!(
        change = change.describe(),
        version = imposed.version,
        responding = responding.len(),
        voters = current.voters().count(),
        "an administrator forced a layout change without a majority"
    );

    announce(rebalancer, &current, &imposed.clone().into()).await.map_err(undecided)?;
    rebalancer.ownership.check_saved().map_err(undecided)?;
    Ok(imposed)
}

/// Fetches any newer layout and catalog from the other members. Returns the members that respond, including this node.
async fn responding(rebalancer: &Rebalancer, current: &Layout) -> BTreeSet<NodeName> {
    let own_name = rebalancer.own_name();
    let probes = current.members().into_keys().map(async |name| {
        let responds = *name == own_name || rebalancer.pull(ClusterHash::node_id(name)).await.is_ok();
        responds.then(|| name.clone())
    });
    join_all(probes).await.into_iter().flatten().collect()
}

/// Checks whether the node `own_name` may impose the change, given the members that respond.
fn check(
    own_name: &NodeName,
    change: &Change,
    current: &Layout,
    responding: &BTreeSet<NodeName>,
) -> Result<(), ChangeError> {
    let Some(lost_member) = change.gives_up() else {
        let reason = "it applies only to `remove` and `replace` of members that are permanently lost; afterwards, a majority of \
         the remaining members can make other changes";
        return Err(ChangeError::NotWithoutMajority(reason.to_owned()));
    };

    let voters: Vec<&NodeName> = current.voters().collect();
    if !voters.contains(&own_name) {
        return Err(ChangeError::NotWithoutMajority(format!(
            "{own_name} owns no data; use --node to choose a node that does"
        )));
    }
    if responding.contains(lost_member) {
        return Err(ChangeError::NotWithoutMajority(format!("{lost_member} is responding")));
    }

    let up = voters.iter().filter(|name| responding.contains(**name)).count();
    if up * 2 > voters.len() {
        let reason =
            format!("{up} of {} members are responding, which is a majority; retry without the flag", voters.len());
        return Err(ChangeError::NotWithoutMajority(reason));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use dynamomini_model::types::Partitions;
    use dynamomini_placement::layout::{Placement, Role};

    use super::*;

    fn name(name: &str) -> NodeName {
        NodeName::new(name).unwrap()
    }

    fn founded_by(names: &[&str]) -> Layout {
        let role = |seat: &&str| {
            let zone = "default".parse().unwrap();
            (name(seat), Role { quic: String::new(), zone, weight: 100, seat: name(seat) })
        };
        let roles = names.iter().map(role).collect();
        let partitions = Partitions::new(64).unwrap();
        Layout::founding(Placement { roles, copies: Default::default(), partitions })
    }

    fn checked(own_name: &str, change: &Change, responding: &[&str]) -> Result<(), String> {
        let responding = responding.iter().map(|each| name(each)).collect();
        check(&name(own_name), change, &founded_by(&["a", "b", "c"]), &responding).map_err(|error| error.to_string())
    }

    #[test]
    fn requires_a_lost_member_and_no_majority() {
        let remove = Change::Remove { name: name("c") };
        assert_eq!(checked("a", &remove, &["a"]), Ok(()));
        assert!(checked("a", &remove, &["a", "b"]).unwrap_err().contains("2 of 3 members are responding"));
        assert!(checked("a", &remove, &["a", "c"]).unwrap_err().contains("c is responding"));
        assert!(checked("d", &remove, &["d"]).unwrap_err().contains("d owns no data"));
        assert!(
            checked("a", &Change::Leave { name: name("c") }, &["a"]).unwrap_err().contains("`remove` and `replace`")
        );
    }
}
