//! The settings of a namespace that can change at run time.

use std::fmt;
use std::time::Duration;

use dynamomini_common::meter::quantity;
use dynamomini_model::types::{ConflictPolicy, Consistency, EvictionPolicy, NamespacePolicy, Quota, RateLimit};
use serde::{Deserialize, Serialize};

use crate::catalog::error::CatalogError;

/// The settings to apply to a namespace. When an existing namespace is altered, a setting that is `None` keeps its
/// current value. When a namespace is created, such a setting is copied from the namespace that serves as the template.
///
/// The replication factor is not one of these settings, because changing it moves data.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NamespaceSettings {
    /// The default number of replicas that must respond to a read.
    pub r: Option<Consistency>,
    /// The default number of replicas that must store a write before it is acknowledged.
    pub w: Option<Consistency>,
    /// The handling of concurrent writes.
    pub conflict: Option<ConflictPolicy>,
    /// The TTL of writes that do not set their own. [`NamespaceSettings::NO_TTL`] removes the default TTL.
    pub ttl: Option<Duration>,
    /// Whether a fallback node may take the place of an unresponsive owner.
    pub sloppy: Option<bool>,
    /// The requests per second that each node accepts. [`NamespaceSettings::UNLIMITED`] removes the limit.
    pub requests_per_second: Option<u64>,
    /// The bytes per second that each node accepts. [`NamespaceSettings::UNLIMITED`] removes the limit.
    pub bytes_per_second: Option<u64>,
    /// The maximum number of keys. [`NamespaceSettings::UNLIMITED`] removes the limit. It is never copied from a template.
    #[serde(skip)]
    pub max_keys: Option<u64>,
    /// The maximum total size of the keys and values. [`NamespaceSettings::UNLIMITED`] removes the limit. It is never
    /// copied from a template.
    #[serde(skip)]
    pub max_bytes: Option<u64>,
    /// The keys that may be deleted to make room. It is never copied from a template.
    #[serde(skip)]
    pub eviction: Option<EvictionPolicy>,
    /// Whether commands, transactions and scripts are atomic across keys. An existing namespace becomes atomic through
    /// an ownership change, and cannot become ordinary again.
    #[serde(skip)]
    pub atomic: Option<bool>,
    /// Whether keys with the same hash tag, as in `order:{ann}:0042`, have the same owners. It is fixed when the
    /// namespace is created, and is never copied from a template. The default is `true`.
    #[serde(skip)]
    pub groups: Option<bool>,
    /// Whether the change may lose data. This is not a setting of the namespace, and applies only to this change.
    ///
    /// - A namespace may become atomic or last-write-wins although some keys have siblings. Those keys then keep only
    ///   their latest value.
    /// - A new namespace may take the name of a dropped one although several members have not confirmed the drop. The
    ///   writes that those members acknowledge are deleted once they learn of it.
    #[serde(skip)]
    pub force: bool,
}

impl NamespaceSettings {
    /// The special value of `ttl` that removes the default TTL, so that values expire only if the write sets a TTL.
    pub const NO_TTL: Duration = Duration::MAX;
    /// The special value of a rate limit or a quota that removes the limit.
    pub const UNLIMITED: u64 = u64::MAX;

    /// Returns `quota` with these settings applied.
    pub(super) fn applied_to_quota(&self, quota: Quota) -> Result<Quota, CatalogError> {
        if [self.max_keys, self.max_bytes].contains(&Some(0)) {
            return Err(CatalogError::Invalid("a quota of 0 would reject every write".to_owned()));
        }
        let limit = |new: Option<u64>, old| new.or(old).filter(|limit| *limit != Self::UNLIMITED);
        let max_keys = limit(self.max_keys, quota.max_keys);
        let max_bytes = limit(self.max_bytes, quota.max_bytes);
        Ok(Quota::new(max_keys, max_bytes, self.eviction.unwrap_or(quota.eviction)))
    }

    /// Returns `limit` with these settings applied.
    pub(super) fn applied_to_limit(&self, limit: RateLimit) -> Result<RateLimit, CatalogError> {
        if [self.requests_per_second, self.bytes_per_second].contains(&Some(0)) {
            return Err(CatalogError::Invalid("a rate limit of 0 would reject every request".to_owned()));
        }
        let rate = |new: Option<u64>, old| new.or(old).filter(|rate| *rate != Self::UNLIMITED);
        Ok(RateLimit {
            requests: rate(self.requests_per_second, limit.requests),
            bytes: rate(self.bytes_per_second, limit.bytes),
        })
    }

    /// Returns `policy` with these settings applied.
    #[doc(hidden)]
    pub fn applied_to(&self, policy: &NamespacePolicy) -> Result<NamespacePolicy, CatalogError> {
        if self.ttl.is_some_and(|ttl| ttl < Duration::from_millis(1)) {
            let text = "a TTL of 0 would expire every key immediately; use `never`, or a longer duration";
            return Err(CatalogError::Invalid(text.to_owned()));
        }

        let n = policy.n;
        for (letter, level) in [('R', self.r), ('W', self.w)] {
            if let Some(level) = level.filter(|level| level.needed(n).is_err()) {
                let text = format!("{letter} = {level} is not possible with N = {n}; use 1 to {n}, one, quorum or all");
                return Err(CatalogError::Invalid(text));
            }
        }

        Ok(NamespacePolicy {
            n,
            r: self.r.unwrap_or(policy.r),
            w: self.w.unwrap_or(policy.w),
            conflict: self.conflict.unwrap_or(policy.conflict),
            ttl: self.ttl.or(policy.ttl).filter(|ttl| *ttl != Self::NO_TTL),
            sloppy: self.sloppy.unwrap_or(policy.sloppy),
        })
    }
}

/// Lists the settings that are given, each as ` NAME=VALUE`.
impl fmt::Display for NamespaceSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ttl = |ttl| if ttl == Self::NO_TTL { "never".to_owned() } else { quantity::span(ttl) };
        let rate = |rate: u64| if rate == Self::UNLIMITED { "unlimited".to_owned() } else { rate.to_string() };
        let values = [
            ("r", self.r.map(|r| r.to_string())),
            ("w", self.w.map(|w| w.to_string())),
            ("conflict", self.conflict.map(|conflict| conflict.to_string())),
            ("ttl", self.ttl.map(ttl)),
            ("sloppy", self.sloppy.map(|sloppy| sloppy.to_string())),
            ("requests_per_second", self.requests_per_second.map(rate)),
            ("bytes_per_second", self.bytes_per_second.map(rate)),
            ("max_keys", self.max_keys.map(rate)),
            ("max_bytes", self.max_bytes.map(rate)),
            ("eviction", self.eviction.map(|eviction| eviction.to_string())),
            ("atomic", self.atomic.map(|atomic| atomic.to_string())),
            ("groups", self.groups.map(|groups| groups.to_string())),
            ("force", self.force.then(|| true.to_string())),
        ];
        values.iter().try_for_each(|(name, value)| value.iter().try_for_each(|value| write!(f, " {name}={value}")))
    }
}
