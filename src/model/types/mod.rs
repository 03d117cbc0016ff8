//! Basic types shared by all layers: nodes, namespaces, partitions, consistency levels and policies.
//!
//! Names and partition counts are validated on construction. This module performs no I/O.

mod partition;
mod quota;
mod rate_limit;
mod site;
mod size;

use std::borrow::Borrow;
use std::fmt;
use std::marker::PhantomData;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

pub use partition::{Bucket, PartitionId, Partitions};
pub use quota::{EvictionPolicy, NamespaceUsage, Quota};
pub use rate_limit::RateLimit;
use serde::de::Visitor;
use serde::{Deserialize, Deserializer, Serialize};
#[doc(hidden)]
pub use site::site_qualified;
pub use size::parse_size;

use crate::limits;

/// The error for an invalid name or number. Its message states which values are allowed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{what} {given:?} is not valid: {allowed}")]
pub struct Invalid {
    what: &'static str,
    given: String,
    allowed: String,
}

impl Invalid {
    /// Creates an error from the kind of value, the rejected input and a description of the allowed values.
    pub fn new(what: &'static str, given: impl Into<String>, allowed: impl Into<String>) -> Self {
        Self { what, given: given.into(), allowed: allowed.into() }
    }
}

/// Parses a duration such as `30s`, `1.5h` or `1d 12h`.
///
/// # Errors
/// Fails if a unit is missing or unknown, or if the duration is not a whole number of milliseconds that fits in a `u64`.
#[doc(hidden)]
pub fn parse_duration(text: &str) -> Result<Duration, Invalid> {
    let is_whole_millis =
        |span: &Duration| span.subsec_nanos().is_multiple_of(1_000_000) && u64::try_from(span.as_millis()).is_ok();
    sum_of_parts(text).filter(is_whole_millis).ok_or_else(|| {
        Invalid::new("duration", text, "use a number with a unit (ms, s, m, h, d or w), such as 30s or 7d")
    })
}

/// Adds up the parts of a duration, because humantime 2.4 panics if their sum is exactly 2^64 seconds.
fn sum_of_parts(text: &str) -> Option<Duration> {
    let mut sum = Duration::ZERO;
    let mut rest = text;
    loop {
        // Zero needs a unit too, because a bare 0 often stands for "never".
        let unit = rest.find(char::is_alphabetic)?;
        let end = rest[unit..].find(|c: char| c.is_ascii_digit()).map_or(rest.len(), |length| unit + length);
        sum = sum.checked_add(humantime::parse_duration(&rest[..end]).ok()?)?;
        rest = &rest[end..];
        if rest.is_empty() {
            return Some(sum);
        }
    }
}

/// Deserializes a string by parsing it, without first copying it to a `String`.
struct ParsingVisitor<T>(PhantomData<T>);

impl<T: FromStr<Err = Invalid>> Visitor<'_> for ParsingVisitor<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string")
    }

    fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<T, E> {
        text.parse().map_err(E::custom)
    }
}

/// Defines a validated name type that is cheap to clone.
macro_rules! name {
    ($(#[$doc:meta])* $name:ident, $what:literal, $check:ident, $allowed:expr) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
        #[serde(transparent)]
        pub struct $name(Arc<str>);

        impl $name {
            /// Validates `text` and creates a name from it.
            ///
            /// # Errors
            /// Returns [`Invalid`] if `text` is not a valid name.
            pub fn new(text: impl AsRef<str>) -> Result<Self, Invalid> {
                let text = text.as_ref();
                if $check(text) {
                    Ok(Self(Arc::from(text)))
                } else {
                    Err(Invalid::new($what, text, $allowed))
                }
            }

            /// Returns the name as a string slice.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl FromStr for $name {
            type Err = Invalid;
            fn from_str(text: &str) -> Result<Self, Invalid> {
                Self::new(text)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                from.deserialize_str(ParsingVisitor(PhantomData))
            }
        }
    };
}

fn is_label(text: &str, max_len: usize) -> bool {
    !text.is_empty()
        && text.len() <= max_len
        && text.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-' || b == b'_')
}

fn is_node_name(text: &str) -> bool {
    // A node's name is a DNS label, so that any CA can put it into a certificate.
    is_label(text, limits::NODE_NAME_MAX) && !text.contains('_') && !text.starts_with('-') && !text.ends_with('-')
}

fn is_namespace(text: &str) -> bool {
    is_label(text, limits::NAMESPACE_NAME_MAX)
}

fn is_site(text: &str) -> bool {
    is_label(text, limits::SITE_NAME_MAX)
}

fn is_zone(text: &str) -> bool {
    let is_valid = match text.split_once('/') {
        // The default site has no prefix, so that each zone has only one spelling.
        Some((site, zone)) => is_site(site) && site != Site::DEFAULT && is_label(zone, limits::ZONE_NAME_MAX),
        None => is_label(text, limits::ZONE_NAME_MAX),
    };
    is_valid && text.len() <= limits::ZONE_NAME_MAX
}

fn is_cluster_name(text: &str) -> bool {
    is_label(text, limits::CLUSTER_NAME_MAX)
}

name!(
    /// The name of a node: a DNS label, unique in its cluster.
    NodeName,
    "node name",
    is_node_name,
    "use 1 to 63 characters from a-z, 0-9 and '-', not beginning or ending with '-'"
);
name!(
    /// The name of a namespace. A namespace sets N, R, W, the conflict policy and the default TTL of its keys.
    Namespace,
    "namespace",
    is_namespace,
    "use 1 to 64 characters from a-z, 0-9, '-' and '_'"
);
name!(
    /// The name of a site, such as a data center. Each site holds its own copies of the data.
    Site,
    "site",
    is_site,
    "use 1 to 32 characters from a-z, 0-9, '-' and '_'"
);
name!(
    /// The failure zone of a node, such as a rack. The copies in a site are spread across its zones. A zone outside the
    /// default site is written `SITE/ZONE`.
    Zone,
    "zone",
    is_zone,
    "use 1 to 64 characters from a-z, 0-9, '-' and '_'"
);
name!(
    /// The name of a cluster, fixed at its creation. Nodes and clients of another cluster are rejected. The name is
    /// also the seed of the hash function for key placement.
    ClusterName,
    "cluster name",
    is_cluster_name,
    "use 1 to 64 characters from a-z, 0-9, '-' and '_'"
);

impl Namespace {
    /// The name of the default namespace.
    pub const DEFAULT: &'static str = "default";

    /// The start of the names that [`Namespace::of_redis_database`] returns.
    #[doc(hidden)]
    pub const REDIS_DATABASE_PREFIX: &'static str = "redis-db";

    /// Returns the namespace to use for Redis database `number` when the `redis.databases` setting has no entry for
    /// that database.
    #[doc(hidden)]
    pub fn of_redis_database(number: u64) -> Self {
        Self(Arc::from(format!("{}{number}", Self::REDIS_DATABASE_PREFIX)))
    }
}

impl Borrow<str> for Namespace {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl Default for Namespace {
    fn default() -> Self {
        Self(Arc::from(Self::DEFAULT))
    }
}

/// The internal ID of a node: the hash of its name (see [`crate::hash::ClusterHash::node_id`]).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct NodeId(pub u64);

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The generation of a node's store. It changes whenever the store may have lost writes, so that no dot is ever issued
/// twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Epoch(pub u64);

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

/// The ID that a client assigns to a request. It is passed to every node involved so that their logs can be correlated,
/// and has no effect on the result.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct TraceId(pub u64);

impl TraceId {
    /// The trace ID of background work, which no client is waiting for.
    pub const NONE: Self = Self(0);
}

impl fmt::Display for TraceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Prints the ID in hexadecimal, as the logs do. Users see this format too: when `main` returns an error, Rust prints
/// the error with `Debug`.
impl fmt::Debug for TraceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TraceId({self})")
    }
}

/// The number of replicas that must take part in a read or write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Consistency {
    /// One replica.
    One,
    /// More than half of the N replicas.
    Quorum,
    /// All N replicas.
    All,
    /// An explicit number of replicas. The two highest numbers are reserved for [`Consistency::LOCAL_QUORUM`] and
    /// [`Consistency::EACH_QUORUM`].
    Count(u8),
}

// The per-site levels are constants instead of variants, because programs match this enum exhaustively.
impl Consistency {
    /// More than half of the replicas in the coordinator's site.
    pub const LOCAL_QUORUM: Self = Self::Count(u8::MAX);
    /// More than half of the replicas in each site.
    pub const EACH_QUORUM: Self = Self::Count(u8::MAX - 1);

    /// Returns whether this is [`Self::LOCAL_QUORUM`] or [`Self::EACH_QUORUM`].
    pub fn is_per_site(self) -> bool {
        matches!(self, Self::LOCAL_QUORUM | Self::EACH_QUORUM)
    }

    /// Returns the number of replicas required out of `n`. For the per-site levels, `n` is the number in one site.
    ///
    /// # Errors
    /// Fails if an explicit count is zero or greater than `n`.
    pub fn needed(self, n: u8) -> Result<u8, Invalid> {
        match self {
            Self::One => Ok(1),
            Self::Quorum | Self::LOCAL_QUORUM | Self::EACH_QUORUM => Ok(n / 2 + 1),
            Self::All => Ok(n),
            Self::Count(count) if count >= 1 && count <= n => Ok(count),
            Self::Count(count) => {
                Err(Invalid::new("replica count", count.to_string(), format!("1 to {n}, the N of the namespace")))
            }
        }
    }

    /// Caps an explicit count at `n`. Any other level is returned unchanged.
    #[must_use]
    pub fn within(self, n: u8) -> Self {
        match self {
            Self::Count(count) if !self.is_per_site() => Self::Count(count.min(n)),
            level => level,
        }
    }
}

impl FromStr for Consistency {
    type Err = Invalid;
    fn from_str(text: &str) -> Result<Self, Invalid> {
        match text {
            "one" => Ok(Self::One),
            "quorum" => Ok(Self::Quorum),
            "all" => Ok(Self::All),
            "local-quorum" => Ok(Self::LOCAL_QUORUM),
            "each-quorum" => Ok(Self::EACH_QUORUM),
            number => match number.parse::<u8>() {
                Ok(count) if count > 0 && usize::from(count) <= limits::REPLICAS_MAX => Ok(Self::Count(count)),
                _ => Err(Invalid::new(
                    "consistency",
                    text,
                    format!(
                        "one, quorum, local-quorum, each-quorum, all, or a number from 1 to {}",
                        limits::REPLICAS_MAX
                    ),
                )),
            },
        }
    }
}

impl fmt::Display for Consistency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::One => f.write_str("one"),
            Self::Quorum => f.write_str("quorum"),
            Self::All => f.write_str("all"),
            Self::LOCAL_QUORUM => f.write_str("local-quorum"),
            Self::EACH_QUORUM => f.write_str("each-quorum"),
            Self::Count(count) => write!(f, "{count}"),
        }
    }
}

/// The precondition of a conditional write. Conditional writes of a key are linearizable, and need a majority of the
/// key's owners.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    /// The key has no value.
    IfAbsent,
    /// The key is unchanged since the client read it: the request's causal context covers every write to the key.
    IfCurrent,
}

/// The handling of concurrent writes to a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ConflictPolicy {
    /// Concurrent writes are kept as siblings. A put replaces only the versions that its causal context covers.
    #[default]
    Siblings,
    /// Reads return the write with the latest hybrid logical timestamp, and every put overwrites the key.
    LastWriteWins,
}

impl FromStr for ConflictPolicy {
    type Err = Invalid;
    fn from_str(text: &str) -> Result<Self, Invalid> {
        match text {
            "siblings" => Ok(Self::Siblings),
            "last-write-wins" => Ok(Self::LastWriteWins),
            _ => Err(Invalid::new("conflict policy", text, "siblings or last-write-wins")),
        }
    }
}

impl fmt::Display for ConflictPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Siblings => "siblings",
            Self::LastWriteWins => "last-write-wins",
        })
    }
}

/// The replication factor of a namespace before and after an ownership change. The two numbers differ only while the
/// factor is being changed. If two namespaces have equal `Copies`, each partition has the same owners in both
/// namespaces, before and after the change.
///
/// In a cluster with several sites, the numbers apply to each site. If a namespace has different factors in different
/// sites, a number from 128 upwards identifies that combination of factors.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Copies {
    /// The replication factor in the current placement.
    pub now: u8,
    /// The replication factor in the next placement.
    pub next: u8,
}

impl Copies {
    /// Returns the value for a replication factor that is not changing.
    pub const fn settled(n: u8) -> Self {
        Self { now: n, next: n }
    }

    /// Returns whether the replication factor is being changed.
    pub fn is_changing(self) -> bool {
        self.now != self.next
    }
}

impl fmt::Display for Copies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.is_changing() {
            true => write!(f, "{} to {}", self.now, self.next),
            false => write!(f, "{}", self.now),
        }
    }
}

/// The replication, conflict and expiry settings of a namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamespacePolicy {
    /// The replication factor: the number of copies of each key. A configuration gives the target for each site, and a
    /// cluster view reports the copies that exist in all sites together.
    pub n: u8,
    /// The default number of replicas that must respond to a read.
    pub r: Consistency,
    /// The default number of replicas that must store a write before it is acknowledged.
    pub w: Consistency,
    /// The handling of concurrent writes.
    pub conflict: ConflictPolicy,
    /// The TTL of writes that do not set their own.
    pub ttl: Option<Duration>,
    /// Whether a healthy node that is not an owner of the key may act as a fallback node for an unresponsive owner.
    /// It counts towards a quorum only for writes that keep siblings, and for reads that merge them.
    pub sloppy: bool,
}

impl NamespacePolicy {
    /// Returns the policy that is in effect in an atomic namespace. Only the replica count and the TTL still apply.
    #[doc(hidden)]
    pub fn as_atomic(&self) -> Self {
        let (r, w) = (Consistency::Quorum, Consistency::Quorum);
        Self { r, w, conflict: ConflictPolicy::LastWriteWins, sloppy: false, ..self.clone() }
    }

    /// Returns this policy with the replication factor `n`. Explicit counts for R and W are capped at `n`.
    #[must_use]
    pub fn with_copies(&self, n: u8) -> Self {
        Self { n, r: self.r.within(n), w: self.w.within(n), ..self.clone() }
    }

    /// Validates N, R and W.
    ///
    /// # Errors
    /// Fails if N is out of range, or if R or W is zero or greater than N.
    pub fn check(&self) -> Result<(), Invalid> {
        if self.n == 0 || usize::from(self.n) > limits::REPLICAS_MAX {
            return Err(Invalid::new("n", self.n.to_string(), format!("1 to {}", limits::REPLICAS_MAX)));
        }
        self.r.needed(self.n)?;
        self.w.needed(self.n)?;
        Ok(())
    }
}

impl Default for NamespacePolicy {
    fn default() -> Self {
        Self {
            n: limits::REPLICAS_DEFAULT,
            r: Consistency::Quorum,
            w: Consistency::Quorum,
            conflict: ConflictPolicy::Siblings,
            ttl: None,
            sloppy: true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_validated() {
        assert!(NodeName::new("n1").is_ok());
        for bad in ["", "N1", "a.b", "-a", "a-", "a_b", &"x".repeat(64)] {
            assert!(NodeName::new(bad).is_err(), "{bad:?} was accepted");
        }
        assert_eq!(
            Namespace::new("a/b").unwrap_err().to_string(),
            "namespace \"a/b\" is not valid: use 1 to 64 characters from a-z, 0-9, '-' and '_'"
        );
    }

    #[test]
    fn durations_need_a_unit() {
        let minute = 60_000;
        let day = 24 * 60 * minute;
        for (text, millis) in [
            ("0s", 0),
            ("1500ms", 1_500),
            ("30s", 30_000),
            ("5m", 5 * minute),
            ("12 h", 720 * minute),
            ("7d", 7 * day),
            ("2w", 14 * day),
            ("1.5h", 90 * minute),
            ("1day 30m", day + 30 * minute),
        ] {
            assert_eq!(parse_duration(text).unwrap(), Duration::from_millis(millis), "{text}");
        }
        for bad in [
            "30",
            "0",
            "s",
            "",
            "-1s",
            "30 ages",
            "500us",
            "99999999999w",
            "99999999999999999w",
            "18446744073709551615s1000ms",
        ] {
            assert!(parse_duration(bad).is_err(), "{bad:?} was accepted");
        }
    }

    #[test]
    fn consistency_counts_replicas() {
        assert_eq!(Consistency::Quorum.needed(3), Ok(2));
        assert_eq!(Consistency::Quorum.needed(4), Ok(3));
        assert_eq!(Consistency::All.needed(5), Ok(5));
        assert!(Consistency::Count(4).needed(3).is_err());
        assert_eq!("2".parse(), Ok(Consistency::Count(2)));
        assert!("most".parse::<Consistency>().is_err());
    }
}
