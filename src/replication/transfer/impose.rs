//! Forces a change from a single node after a majority of the voters is permanently lost.
//!
//! A node cannot distinguish a lost majority from one that is partitioned away and still running, so an administrator
//! must request this explicitly. It is allowed only for removing or replacing an unreachable member, and only while no
//! majority is reachable.
//!
//! If the administrator was wrong, both sides accept writes until they reconnect. All nodes then adopt the imposed
//! layout, because its version is higher ([`Layout::imposed_by`]). Like any removed member that returns, the removed
//! members hand over the data that only they have.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::join_all;

use crate::model::types::NodeName;
use crate::placement::layout::{Change, ChangeError, Layout};
use crate::replication::base::Base;
use crate::replication::transfer::propose::{PATIENCE, ProposeError, spread};
use crate::replication::transfer::{Mover, ask_by_name};
use crate::wire::layout::LayoutRequest;
use crate::wire::rpc::ServeError;

/// Imposes the layout that `make` returns, without a vote. If the previous change is still in its final stage, this
/// only marks the failed member as dead, so that the previous change can complete.
pub(super) async fn impose(
    mover: &Arc<Mover>,
    change: &Change,
    make: impl Fn(&Layout) -> Result<Layout, ChangeError>,
) -> Result<Layout, ProposeError> {
    let known = mover.view().layout().clone();
    let answering = answering(mover, &known).await;
    check(&mover.own_name(), change, &known, &answering)?;
    // A newer layout arrived while the members were probed, so the checks above are stale.
    if mover.view().version() > known.version {
        return Err(ChangeError::NotWithoutMajority("the layout has just changed: look at it again".to_owned()).into());
    }

    let wanted = match make(&known) {
        Err(ChangeError::Busy) => change.give_up(&known).map_err(|_| ChangeError::Busy)?,
        outcome => outcome?,
    };
    let imposed = wanted.imposed_by(mover.id);

    tracing::warn!(
        change = change.describe(),
        version = imposed.version,
        answering = answering.len(),
        voters = known.voters().count(),
        "an administrator has the layout changed without a majority"
    );

    let undone = |error: ServeError| ProposeError::Undecided(error.to_string());
    mover.adopt(imposed.clone()).await.map_err(undone)?;
    spread(mover, &known, &imposed).await;
    Ok(imposed)
}

/// Probes all members and returns those that respond, including this node.
async fn answering(base: &Base, known: &Layout) -> BTreeSet<NodeName> {
    let own = base.own_name();
    let asked = known.members().into_keys().map(async |name| {
        let answers = *name == own || ask_by_name(base, name, LayoutRequest::Show, PATIENCE).await.is_ok();
        answers.then(|| name.clone())
    });
    join_all(asked).await.into_iter().flatten().collect()
}

/// Checks whether `own` may impose the change, given the members that respond.
fn check(own: &NodeName, change: &Change, known: &Layout, answering: &BTreeSet<NodeName>) -> Result<(), ChangeError> {
    let Some(gone) = change.gives_up() else {
        let why = "it is for `remove` and `replace` of members that are gone for good; then a majority of those who are left can agree on anything else";
        return Err(ChangeError::NotWithoutMajority(why.to_owned()));
    };

    let voters: Vec<&NodeName> = known.voters().collect();
    if !voters.contains(&own) {
        return Err(ChangeError::NotWithoutMajority(format!("{own} owns no data; ask a node that does with --node")));
    }
    if answering.contains(gone) {
        return Err(ChangeError::NotWithoutMajority(format!("{gone} answers")));
    }

    let up = voters.iter().filter(|name| answering.contains(**name)).count();
    if up * 2 > voters.len() {
        let why = format!("{up} of {} members answer, which can agree on it: ask without it", voters.len());
        return Err(ChangeError::NotWithoutMajority(why));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::types::Partitions;
    use crate::placement::layout::{Placement, Role};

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

    fn checked(own: &str, change: &Change, answering: &[&str]) -> Result<(), String> {
        let answering = answering.iter().map(|each| name(each)).collect();
        check(&name(own), change, &founded_by(&["a", "b", "c"]), &answering).map_err(|error| error.to_string())
    }

    #[test]
    fn only_members_that_do_not_answer_are_given_up_and_only_where_no_majority_does() {
        let remove = Change::Remove { name: name("c") };
        assert_eq!(checked("a", &remove, &["a"]), Ok(()));
        assert!(checked("a", &remove, &["a", "b"]).unwrap_err().contains("2 of 3 members answer"));
        assert!(checked("a", &remove, &["a", "c"]).unwrap_err().contains("c answers"));
        assert!(checked("d", &remove, &["d"]).unwrap_err().contains("d owns no data"));
        assert!(
            checked("a", &Change::Leave { name: name("c") }, &["a"]).unwrap_err().contains("`remove` and `replace`")
        );
    }
}
