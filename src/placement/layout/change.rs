//! The ownership changes that can be requested, and the layouts that they produce.

use std::collections::{BTreeMap, BTreeSet};

use dynamomini_model::types::{Consistency, Namespace, NodeName, Partitions, Site, Zone, site_qualified};
use serde::{Deserialize, Serialize};

use crate::layout::{Layout, Next, Placement, Role, Stage};
use crate::limits;

/// A requested ownership change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Adds a node and assigns it a share of the data.
    Join {
        /// The joining node.
        name: NodeName,
        /// The host and port of the node's data plane.
        quic: String,
        /// The node's failure zone.
        zone: Zone,
        /// The node's relative weight.
        weight: u32,
    },
    /// Decommissions a live member, which keeps serving until the other members have copied its data.
    Leave {
        /// The leaving member.
        name: NodeName,
    },
    /// Removes a permanently lost member. The other members restore its replicas from their own copies.
    Remove {
        /// The lost member.
        name: NodeName,
    },
    /// Replaces a permanently lost member. The new node gets exactly the partitions of the lost member, and no other
    /// data moves.
    Replace {
        /// The lost member.
        old: NodeName,
        /// The replacement node.
        new: NodeName,
        /// The host and port of the replacement's data plane.
        quic: String,
    },
    /// Changes a member's weight.
    Weight {
        /// The member.
        name: NodeName,
        /// The new relative weight. A member of weight 0 owns nothing.
        weight: u32,
    },
    /// Moves a member to another failure zone.
    Zone {
        /// The member.
        name: NodeName,
        /// The new zone, which must be in the same site.
        zone: Zone,
    },
    /// Cancels the change in progress and keeps the current owners.
    Cancel,
    /// Changes the replica count of a namespace.
    Copies {
        /// The namespace, or [`Namespace::in_site`] to change the count in only one site.
        #[serde(deserialize_with = "site_qualified::name")]
        namespace: Namespace,
        /// The new replica count in each site. The count for one site may be zero.
        n: u8,
    },
    /// Splits every partition in two and assigns owners to each half.
    Split {
        /// The new partition count, which must be twice the current count.
        partitions: Partitions,
    },
}

/// The reason why a change is rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ChangeError {
    /// The change would have no effect.
    #[error("nothing to change: {0}")]
    Nothing(String),
    /// The named node is not a member.
    #[error("{0} is not a member of the layout; see `dynamomini ring`")]
    NotAMember(NodeName),
    /// The named node is already a member.
    #[error("{0} is already a member of the layout")]
    Member(NodeName),
    /// The change would violate a limit.
    #[error("{0}")]
    Limit(String),
    /// The change would leave no member that owns data.
    #[error("{0} is the last member that owns data")]
    Last(NodeName),
    /// The previous change is in its final stage and must complete first.
    #[error(
        "the previous change is still completing; retry in a few seconds (`dynamomini cluster show` shows what it \
         is waiting for)"
    )]
    Busy,
    /// The change was requested with `--without-majority`, which skips the vote, but that is not allowed in this case.
    /// The string gives the reason.
    #[error("--without-majority is not possible: {0}")]
    NotWithoutMajority(String),
    /// The change would endanger data or might never complete. The strings give the reasons.
    #[error("the change is unsafe: {}; use --force to apply it anyway", .0.join("; "))]
    Unsafe(Vec<String>),
    /// The named namespace does not exist.
    #[error("namespace {0} does not exist; to create it, run `dynamomini namespace create {0}`")]
    NotANamespace(Namespace),
    /// A namespace's configured read or write quorum would exceed its replica count.
    #[error(
        "namespace {namespace} is configured with {letter} = {level}, which exceeds {n} copies; first lower \
         it with `dynamomini namespace set {namespace}`, for example to `quorum`"
    )]
    Above {
        /// The namespace.
        namespace: Namespace,
        /// `R` or `W`.
        letter: char,
        /// The configured consistency level.
        level: Consistency,
        /// The requested replica count.
        n: u8,
    },
}

impl ChangeError {
    fn limit() -> Self {
        Self::Limit(format!(
            "the layout allows at most {} members, weights up to {}, addresses up to {} bytes, and one member per ring \
             position",
            limits::MEMBERS_MAX,
            limits::WEIGHT_MAX,
            limits::GOSSIP_ADDRESS_MAX,
        ))
    }
}

/// Rejects `name` if another member uses it as its *seat*. The seat is the name from which a member's partitions are
/// computed. It is normally the member's own name, but a replacement node keeps the seat of the node that it replaced.
fn check_seat(roles: &BTreeMap<NodeName, Role>, name: &NodeName) -> Result<(), ChangeError> {
    let holder = roles.iter().find(|(member, role)| role.seat == *name && *member != name);
    let taken = |(holder, _)| {
        format!(
            "the name {name} still identifies the ring position of the node that replaced it, {holder}; give the node \
             another name"
        )
    };
    holder.map_or(Ok(()), |holder| Err(ChangeError::Limit(taken(holder))))
}

fn set_copies(placement: &mut Placement, name: &Namespace, n: u8) -> Result<(), ChangeError> {
    let (namespace, site) = name.split_site();
    if site.as_ref().is_some_and(Site::is_anchor) {
        placement.copies.entry(name.clone()).or_insert(n % limits::ATOMIC_ANCHORS_MAX);
        return Ok(());
    }
    let min = usize::from(site.is_none());
    if !(min..=limits::REPLICAS_MAX).contains(&usize::from(n)) {
        let max = limits::REPLICAS_MAX;
        return Err(ChangeError::Limit(format!("invalid replication factor {n}: choose {min} to {max}")));
    }

    // A site that is given the namespace's general count follows that count from then on.
    if site.is_some() && placement.copies.get(&namespace) == Some(&n) {
        placement.copies.remove(name);
    } else {
        placement.copies.insert(name.clone(), n);
    }
    Ok(())
}

/// Rejects a zone in another site for a member that still has a role. Coordinators find an owner's site by its name,
/// so the site must be the same in both placements.
fn check_same_site(layout: &Layout, name: &NodeName, zone: &Zone) -> Result<(), ChangeError> {
    match layout.members().get(name).map(|role| role.zone.site()) {
        Some(site) if site != zone.site() => Err(ChangeError::Limit(format!(
            "{name} is in site {site} and cannot move to another site; let it leave, and then join it again"
        ))),
        _ => Ok(()),
    }
}

/// Doubles the partition count. Does nothing if there are already at least `partitions` partitions.
fn split(placement: &mut Placement, partitions: Partitions) -> Result<(), ChangeError> {
    let before = placement.partitions;
    if partitions > before && before.doubled() != Some(partitions) {
        let before = before.count();
        let after = partitions.count();
        let message =
            format!("a split doubles the partition count, so {before} partitions cannot become {after} in one step");
        return Err(ChangeError::Limit(message));
    }
    placement.partitions = before.max(partitions);
    Ok(())
}

impl Change {
    /// Returns the next layout version, with this change applied.
    ///
    /// If another change is in progress, the two are merged, and the merged change restarts from the first stage.
    ///
    /// # Errors
    /// Returns a [`ChangeError`] if the change is not possible in `layout`.
    pub fn apply(&self, layout: &Layout) -> Result<Layout, ChangeError> {
        if layout.stage() == Some(Stage::Reading) {
            return Err(ChangeError::Busy);
        }
        if *self == Self::Cancel {
            let nothing = || ChangeError::Nothing("no change is in progress".to_owned());
            return layout.next.as_ref().map(|_| layout.followed_by(None)).ok_or_else(nothing);
        }
        let mut dead = layout.next.as_ref().map_or_else(BTreeSet::new, |next| next.dead.clone());
        let mut placement = layout.last_placement().clone();
        let roles = &mut placement.roles;
        match self {
            Self::Join { name, quic, zone, weight } => {
                check_seat(roles, name)?;
                let role = Role { quic: quic.clone(), zone: zone.clone(), weight: *weight, seat: name.clone() };
                if roles.insert(name.clone(), role).is_some() {
                    return Err(ChangeError::Member(name.clone()));
                }
                check_same_site(layout, name, zone)?;
                dead.remove(name);
            }
            // The member was already leaving and went down before it finished.
            Self::Remove { name } if !roles.contains_key(name) && layout.current.has(name) => {
                dead.insert(name.clone());
            }
            Self::Leave { name } if !roles.contains_key(name) && layout.current.has(name) => {
                return Err(ChangeError::Nothing(format!("{name} is already leaving; see `dynamomini tasks list`")));
            }
            Self::Leave { name } | Self::Remove { name } => {
                roles.remove(name).ok_or_else(|| ChangeError::NotAMember(name.clone()))?;
                if matches!(self, Self::Remove { .. }) {
                    dead.insert(name.clone());
                }
                if placement.is_ownerless() {
                    return Err(ChangeError::Last(name.clone()));
                }
            }
            Self::Replace { old, new, quic } => {
                if roles.contains_key(new) {
                    return Err(ChangeError::Member(new.clone()));
                }
                let role = roles.remove(old).or_else(|| layout.current.roles.get(old).cloned());
                let role = role.ok_or_else(|| ChangeError::NotAMember(old.clone()))?;
                roles.insert(new.clone(), Role { quic: quic.clone(), ..role });
                dead.remove(new);
                dead.insert(old.clone());
            }
            Self::Weight { name, weight } => {
                let role = roles.get_mut(name).ok_or_else(|| ChangeError::NotAMember(name.clone()))?;
                role.weight = *weight;
                if placement.is_ownerless() {
                    return Err(ChangeError::Last(name.clone()));
                }
            }
            Self::Zone { name, zone } => {
                let role = roles.get_mut(name).ok_or_else(|| ChangeError::NotAMember(name.clone()))?;
                check_same_site(layout, name, zone)?;
                role.zone = zone.clone();
            }
            Self::Copies { namespace, n } => set_copies(&mut placement, namespace, *n)?,
            Self::Split { partitions } => split(&mut placement, *partitions)?,
            Self::Cancel => {}
        }
        if placement == *layout.last_placement() && layout.next.as_ref().is_none_or(|next| dead == next.dead) {
            return Err(ChangeError::Nothing("the layout already has this state".to_owned()));
        }
        placement.check_sites().map_err(ChangeError::Limit)?;
        let since = layout.next.as_ref().map_or(layout.version + 1, |next| next.since);
        let next = (placement != layout.current).then_some(Next { since, placement, stage: Stage::Spreading, dead });
        Some(layout.followed_by(next)).filter(Layout::is_sound).ok_or_else(ChangeError::limit)
    }

    /// Returns the next layout version, with one member marked as dead: the member that this change removes or
    /// replaces. The rest of the layout stays the same.
    ///
    /// While an earlier ownership change is in its final stage, `apply` rejects every new change. This method is then
    /// the only way to declare a member dead. Without it, the earlier change could wait for the lost member forever.
    ///
    /// # Errors
    /// Returns [`ChangeError::Nothing`] if the layout is not in the `Reading` stage, or if the node is not a member or
    /// is already marked as dead. Also fails if no voting member would remain.
    pub fn declare_dead(&self, layout: &Layout) -> Result<Layout, ChangeError> {
        let (Some(name), Some(next)) = (self.gives_up(), &layout.next) else {
            return Err(ChangeError::Nothing("this change does not remove or replace a member".to_owned()));
        };
        if next.stage != Stage::Reading || layout.is_dead(name) || !layout.members().contains_key(name) {
            return Err(ChangeError::Nothing(format!("the change is not waiting for {name}")));
        }
        let dead = next.dead.iter().chain([name]).cloned().collect();
        let with_dead_member = layout.followed_by(Some(Next { dead, ..next.clone() }));
        if with_dead_member.voters().next().is_none() {
            return Err(ChangeError::Last(name.clone()));
        }
        Ok(with_dead_member)
    }

    /// Returns the member that this change declares dead, if any.
    pub fn gives_up(&self) -> Option<&NodeName> {
        match self {
            Self::Remove { name } | Self::Replace { old: name, .. } => Some(name),
            _ => None,
        }
    }

    /// Returns the node that this change makes a member, if any.
    pub fn newcomer(&self) -> Option<&NodeName> {
        match self {
            Self::Join { name, .. } | Self::Replace { new: name, .. } => Some(name),
            _ => None,
        }
    }

    /// Returns a short description for task lists and logs.
    pub fn describe(&self) -> String {
        match self {
            Self::Join { name, weight, zone, .. } => format!("{name} joins with weight {weight} in zone {zone}"),
            Self::Leave { name } => format!("{name} leaves"),
            Self::Remove { name } => format!("{name} is removed"),
            Self::Replace { old, new, .. } => format!("{new} replaces {old}"),
            Self::Weight { name, weight } => format!("{name} gets weight {weight}"),
            Self::Zone { name, zone } => format!("{name} is in zone {zone}"),
            Self::Copies { namespace, n } => {
                let (namespace, site) = namespace.split_site();
                if site.as_ref().is_some_and(Site::is_anchor) {
                    return format!("namespace {namespace} becomes atomic");
                }
                let noun = if *n == 1 { "copy" } else { "copies" };
                let site = site.map(|site| format!(" in site {site}")).unwrap_or_default();
                format!("namespace {namespace} gets {n} {noun} of each key{site}")
            }
            Self::Split { partitions } => format!("partitions are split into {}", partitions.count()),
            Self::Cancel => "the change in progress is cancelled".to_owned(),
        }
    }
}
