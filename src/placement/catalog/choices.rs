//! The choices of an operator that a layout does not show, such as a risk that was accepted on purpose.

use std::collections::BTreeMap;

use dynamomini_model::types::Namespace;
use serde::{Deserialize, Serialize};

use crate::cluster_info::ClusterInfo;
use crate::layout::{Change, Layout};
use crate::limits;
use crate::redis_mapping::RedisMapping;

/// The choices of an operator. Each risk names the state that it applies to, so it ends with that state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Choices {
    /// The replication factors below the default that were set explicitly.
    copies: BTreeMap<Namespace, u8>,
    /// The conversions that may discard siblings, each with the version in which its ownership change began.
    forced_conversions: BTreeMap<Namespace, u64>,
    /// The mapping that replaces the one with which the cluster was founded.
    pub redis_mapping: Option<RedisMapping>,
}

impl Choices {
    /// Returns the choices after an operator has requested a change, whose result is `layout`.
    #[must_use]
    pub fn after(&self, change: &Change, is_forced: bool, layout: &Layout) -> Self {
        let mut choices = self.clone();
        if let Change::Copies { namespace, n } = change {
            match namespace.split_site() {
                (namespace, None) => choices.choose_copies(&namespace, *n),
                (namespace, Some(site)) if site.is_anchor() && is_forced => choices.force(&namespace, layout),
                (_, Some(_)) => {}
            }
        }
        choices
    }

    /// Checks whether the conversion of a namespace in `layout` may discard siblings.
    pub(crate) fn is_forced(&self, namespace: &Namespace, layout: &Layout) -> bool {
        layout.next.as_ref().is_some_and(|next| self.forced_conversions.get(namespace) == Some(&next.since))
    }

    /// Returns the namespaces of `cluster` that aim for fewer copies than the default, although no operator is known
    /// to have chosen that. `founding` is the layout from the node's configuration.
    pub fn unchosen_copies(&self, cluster: &ClusterInfo, founding: &Layout) -> Vec<Namespace> {
        // A configuration from `init` or `dev` of 0.5.0 has the number of founding members as its factor. Any lower factor
        // was written by an operator.
        let founders = founding.current.sites().into_values().max().unwrap_or(0);
        let configured = &founding.current.copies;

        let mut unchosen = Vec::new();
        for (name, policy) in &cluster.namespaces {
            let copies = cluster.layout.last_placement().site_copies(name, policy.n);
            let n = copies.default;
            let is_configured = configured.get(name).or(configured.get(&Namespace::default())) == Some(&n);
            let is_chosen =
                self.has_copies(name, n) || !copies.overrides.is_empty() || is_configured && usize::from(n) < founders;
            if n < limits::REPLICAS_DEFAULT && !is_chosen {
                unchosen.push(name.clone());
            }
        }
        unchosen
    }

    pub(super) fn has_copies(&self, namespace: &Namespace, n: u8) -> bool {
        self.copies.get(namespace) == Some(&n)
    }

    pub(super) fn choose_copies(&mut self, namespace: &Namespace, n: u8) {
        if n < limits::REPLICAS_DEFAULT {
            self.copies.insert(namespace.clone(), n);
        }
    }

    pub(super) fn force(&mut self, namespace: &Namespace, layout: &Layout) {
        if let Some(next) = layout.next.as_ref().filter(|_| layout.is_converting(namespace)) {
            self.forced_conversions.retain(|_, since| *since == next.since);
            self.forced_conversions.insert(namespace.clone(), next.since);
        }
    }

    pub(super) fn remove(&mut self, namespace: &Namespace) {
        self.copies.remove(namespace);
        self.forced_conversions.remove(namespace);
    }
}
