//! The inputs to data placement. A layout holds one placement for the current owners and one for the next owners.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::common::limits;
use crate::model::types::{Namespace, NodeName, Partitions, Zone};

/// A member's entry in a placement.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Role {
    /// The host and port of the member's QUIC listener at the time when it received the role. If the address changes
    /// later, the new address is spread by gossip.
    pub quic: String,
    /// The member's failure zone.
    pub zone: Zone,
    /// The member's relative weight. A member of weight 0 owns nothing.
    pub weight: u32,
    /// The name from which the member's partitions are computed. This is normally the member's own name. A replacement
    /// node uses the seat of the member that it replaced, and so gets the same partitions.
    pub seat: NodeName,
}

/// The members that have a role, by name.
pub type Roles = BTreeMap<NodeName, Role>;

/// All mutable state that determines ownership. The owners of every partition are a function of this value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// The members and their roles.
    pub roles: Roles,
    /// The replica count of each namespace. A namespace that was added to the configuration files after the cluster was
    /// created may be absent, and then uses the count from those files.
    pub copies: BTreeMap<Namespace, u8>,
    /// The number of partitions. Each partition has its own list of owners.
    pub partitions: Partitions,
}

impl Placement {
    /// Returns whether the member has a role.
    pub fn has(&self, name: &NodeName) -> bool {
        self.roles.contains_key(name)
    }

    /// Returns whether both placements assign the same owners to all namespaces that both of them list.
    pub fn is_equivalent_to(&self, other: &Self) -> bool {
        let agrees = |(namespace, n): (&Namespace, &u8)| other.copies.get(namespace).is_none_or(|other| other == n);
        self.roles == other.roles && self.partitions == other.partitions && self.copies.iter().all(agrees)
    }

    /// Returns whether no member has a nonzero weight.
    pub(super) fn is_ownerless(&self) -> bool {
        self.roles.values().all(|role| role.weight == 0)
    }

    /// Validates a placement from an external source: it must have members with distinct seats and respect all limits.
    pub(super) fn is_sound(&self) -> bool {
        let roles = &self.roles;
        let seats: BTreeSet<&NodeName> = roles.values().map(|role| &role.seat).collect();
        let is_valid_role =
            |role: &Role| role.weight <= limits::WEIGHT_MAX && role.quic.len() <= limits::GOSSIP_ADDRESS_MAX;
        let is_valid_factor = |copies: &u8| (1..=limits::REPLICAS_MAX).contains(&usize::from(*copies));
        !roles.is_empty()
            && roles.len() <= limits::MEMBERS_MAX
            && seats.len() == roles.len()
            && roles.values().all(is_valid_role)
            && self.copies.len() <= limits::NAMESPACES_MAX
            && self.copies.values().all(is_valid_factor)
    }
}
