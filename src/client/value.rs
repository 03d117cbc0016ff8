//! Results and options of reads and writes, including siblings and causal contexts.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use dynamomini_model::types::{Condition, Consistency, Invalid};
use dynamomini_model::version::{Dot, Stamp};
use dynamomini_wire::rpc::{KeyContext, KeyRead, PutAck, SiblingInfo};

/// The versions of one key that a client has seen. A write that carries the context replaces exactly those versions.
/// The context is opaque; use `Display` and `FromStr` to store it or pass it on the command line.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct CausalContext(pub(crate) KeyContext);

impl CausalContext {
    /// Returns an empty context for the key at this ring position. The tests of the command line use it.
    #[doc(hidden)]
    pub fn at_position(position: u64) -> Self {
        Self(KeyContext { position, ..KeyContext::default() })
    }

    /// Returns the version vector, for the command line to display.
    #[doc(hidden)]
    pub fn version_vector(&self) -> &dynamomini_model::version::Context {
        &self.0.context
    }
}

impl CausalContext {
    /// Returns whether the context covers no version. A write with an empty context is concurrent with all existing
    /// versions.
    ///
    /// A read that finds nothing returns an empty context, which is still a context: a delete that carries it removes
    /// nothing. Only `CausalContext::default()` stands for no context at all.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether this is the default, which no read or write has returned. Unlike the context of a read that
    /// found nothing, it does not have the position of a key.
    pub(crate) fn is_unset(&self) -> bool {
        *self == Self::default()
    }

    /// Returns whether this context has seen or replaced every version in `other`. Two reads of the same key are
    /// monotonic if the context of the later read covers the context of the earlier read. The result is meaningless if
    /// the namespace was dropped in between.
    pub fn covers(&self, other: &Self) -> bool {
        self.0.context.is_at_least(&other.0.context)
    }
}

impl fmt::Display for CausalContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = postcard::to_stdvec(&self.0).map_err(|_| fmt::Error)?;
        f.write_str(&URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl FromStr for CausalContext {
    type Err = Invalid;
    fn from_str(text: &str) -> Result<Self, Invalid> {
        let bytes = URL_SAFE_NO_PAD.decode(text).ok();
        let context = bytes.and_then(|bytes| postcard::from_bytes::<KeyContext>(&bytes).ok());
        let context = context.filter(KeyContext::is_valid);
        context.map(Self).ok_or_else(|| Invalid::new("causal context", text, "a context returned by a get or put"))
    }
}

/// One of the concurrent values of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sibling {
    /// The value. Always empty in a scan or watch with `keys_only` set.
    pub value: Bytes,
    /// The expiry time in milliseconds since the Unix epoch, if any.
    pub expires_at: Option<u64>,
    /// The dot that identifies the write.
    pub dot: Dot,
    /// The timestamp that the coordinator assigned to the write.
    pub stamp: Stamp,
}

impl From<SiblingInfo> for Sibling {
    fn from(info: SiblingInfo) -> Self {
        Self { value: info.value.0, expires_at: info.expires_at, dot: info.dot, stamp: info.stamp }
    }
}

/// The result of a read.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Found {
    /// The concurrent values. Usually there is one, and there are none if the key does not exist.
    pub siblings: Vec<Sibling>,
    /// The causal context to pass to the next write. A deleted key also has a context.
    pub context: CausalContext,
}

impl Found {
    /// Returns the value, or `None` if the key does not exist.
    ///
    /// ```no_run
    /// # async fn example(client: dynamomini::client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// if let Some(greeting) = client.get("greeting").await?.value()? {
    ///     println!("{}", String::from_utf8_lossy(&greeting));
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns [`Several`] if the key has more than one value.
    pub fn value(&self) -> Result<Option<Bytes>, Several> {
        match &self.siblings[..] {
            [] => Ok(None),
            [sibling] => Ok(Some(sibling.value.clone())),
            siblings => Err(Several { values: siblings.len() }),
        }
    }

    /// Returns the value if there is exactly one. Unlike [`Found::value`], this returns `None` both for a missing key
    /// and for a key with several siblings.
    pub fn single(&self) -> Option<&Bytes> {
        match &self.siblings[..] {
            [sibling] => Some(&sibling.value),
            _ => None,
        }
    }

    /// Returns whether the key has at least one value.
    pub fn exists(&self) -> bool {
        !self.siblings.is_empty()
    }
}

impl From<KeyRead> for Found {
    fn from(read: KeyRead) -> Self {
        let siblings = read.siblings.into_iter().map(Sibling::from).collect();
        Self { siblings, context: CausalContext(read.context) }
    }
}

/// The error returned when a single value was requested but concurrent writes left several. Inspect the
/// [siblings](Found::siblings), or use a [resolver](crate::Typed::with_resolver) to merge them.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the key has {values} concurrent values; overwrite it, or read it with a resolver")]
#[non_exhaustive]
pub struct Several {
    /// The number of siblings.
    pub values: usize,
}

/// The result of an acknowledged write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Written {
    /// The causal context for the writer's next write. The context normally covers this write, but might not if the key
    /// had concurrent versions that the writer had not seen. In that case, a later write with this context may become a
    /// sibling of this write instead of replacing it. The siblings remain until a client reads and replaces them all.
    pub context: CausalContext,
    /// The dot that identifies the write.
    pub dot: Dot,
    /// The number of replicas that had stored the write when it was acknowledged.
    pub acks: u8,
}

impl From<PutAck> for Written {
    fn from(ack: PutAck) -> Self {
        Self { context: CausalContext(ack.context), dot: ack.dot, acks: ack.acks }
    }
}

/// Options for a write with a causal context or a condition. Unset options default to the settings of the client or the
/// namespace.
#[derive(Debug, Clone, Default)]
pub struct PutOptions {
    /// The context of an earlier read or write. The write replaces the versions that the context covers.
    pub context: CausalContext,
    /// The TTL of the value, counted from the call.
    pub ttl: Option<Duration>,
    /// A precondition. If it does not hold, the write fails with [`ClientError::Condition`]. A conditional write needs
    /// a majority of the key's owners regardless of W, and fallback nodes do not count.
    ///
    /// [`ClientError::Condition`]: crate::ClientError::Condition
    pub condition: Option<Condition>,
    /// The number of replicas that must store the write before it is acknowledged.
    pub w: Option<Consistency>,
    /// Whether fallback nodes may count towards W. They never do for a write that replaces all values.
    pub sloppy: Option<bool>,
    /// The timeout of the operation, including retries.
    pub timeout: Option<Duration>,
}

impl PutOptions {
    /// Returns options for a write that replaces the versions covered by `context`.
    pub fn after(context: &CausalContext) -> Self {
        Self { context: context.clone(), ..Self::default() }
    }

    /// Returns options for a write that succeeds only if the key has no value.
    pub fn if_absent() -> Self {
        Self { condition: Some(Condition::IfAbsent), ..Self::default() }
    }

    /// Returns options for a write that replaces the versions covered by `context`, and succeeds only if the key has
    /// not been written since `context` was obtained.
    pub fn if_current(context: &CausalContext) -> Self {
        Self { condition: Some(Condition::IfCurrent), ..Self::after(context) }
    }

    /// Sets the TTL of the value, counted from the call.
    #[must_use]
    pub fn ttl(mut self, ttl: impl Into<Option<Duration>>) -> Self {
        self.ttl = ttl.into();
        self
    }

    /// Sets the number of replicas that must store the write before it is acknowledged.
    #[must_use]
    pub fn w(mut self, w: impl Into<Option<Consistency>>) -> Self {
        self.w = w.into();
        self
    }

    /// Sets whether fallback nodes may count towards W.
    #[must_use]
    pub fn sloppy(mut self, sloppy: impl Into<Option<bool>>) -> Self {
        self.sloppy = sloppy.into();
        self
    }

    /// Sets the timeout of the operation, including retries.
    #[must_use]
    pub fn timeout(mut self, timeout: impl Into<Option<Duration>>) -> Self {
        self.timeout = timeout.into();
        self
    }
}

/// Options for a read. Unset options default to the settings of the client or the namespace.
#[derive(Debug, Clone, Default)]
pub struct GetOptions {
    /// The number of replicas that must respond.
    pub r: Option<Consistency>,
    /// The timeout of the operation, including retries.
    pub timeout: Option<Duration>,
    /// Whether the read fails without R owners, even if the handle has [sloppy reads](crate::Client::with_sloppy_reads).
    /// With R below a majority, a strict read also repairs the replicas that it has read before it returns. For other
    /// reads, this option changes nothing, because a read of a majority is always linearizable.
    pub strict: bool,
}

impl GetOptions {
    /// Sets the number of replicas that must respond.
    #[must_use]
    pub fn r(mut self, r: impl Into<Option<Consistency>>) -> Self {
        self.r = r.into();
        self
    }

    /// Sets the timeout of the operation, including retries.
    #[must_use]
    pub fn timeout(mut self, timeout: impl Into<Option<Duration>>) -> Self {
        self.timeout = timeout.into();
        self
    }

    /// Sets whether the read is [strict](field@Self::strict).
    #[must_use]
    pub fn strict(mut self, strict: bool) -> Self {
        self.strict = strict;
        self
    }
}

#[cfg(test)]
mod tests {
    use dynamomini_model::types::{Epoch, NodeId};
    use dynamomini_model::version::{Actor, Context};

    use super::*;

    #[test]
    fn value_distinguishes_none_one_and_many() {
        let sibling = |value: &'static str| Sibling {
            value: Bytes::from_static(value.as_bytes()),
            expires_at: None,
            dot: Dot { actor: Actor { node: NodeId(7), epoch: Epoch(8) }, counter: 1 },
            stamp: Stamp::default(),
        };
        let found = |siblings| Found { siblings, context: CausalContext::default() };
        assert_eq!(found(vec![]).value(), Ok(None));
        assert_eq!(found(vec![sibling("a")]).value(), Ok(Some(Bytes::from_static(b"a"))));
        assert_eq!(found(vec![sibling("a"), sibling("b")]).value(), Err(Several { values: 2 }));
    }

    #[test]
    fn context_round_trips_as_text() {
        let actor = Actor { node: NodeId(7), epoch: Epoch(8) };
        let context = Context::from_entries(vec![(actor, 3)]).unwrap();
        let context = CausalContext(KeyContext { position: 9, context, request_ids: Vec::new() });
        assert_eq!(context.to_string().parse(), Ok(context));
        assert!("junk".parse::<CausalContext>().is_err());
    }
}
