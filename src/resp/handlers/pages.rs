//! Pages through the keys of a namespace in hash bucket order.

use bytes::Bytes;
use dynamomini_commands::reply::CommandError;
use dynamomini_common::limits;
use dynamomini_model::types::{Bucket, Namespace};
use dynamomini_transport::Permission;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::rpc::{ScanCursor, ScanRequest};
use tokio::time::Instant;

use crate::budget::Reservation;
use crate::scope::CommandScope;

/// The number of keys that a page requests beyond those that are wanted, which makes a further request less likely.
const READ_AHEAD: usize = 4;

/// The number of keys below which a sample is too small to be cut short by a slow scan.
pub(super) const SAMPLE_MIN: usize = 1_000;
/// The number of request timeouts after which even a small sample is cut short.
const SAMPLE_TIMEOUTS_MAX: u32 = 4;

/// The approximate memory of a collected key beyond its length.
const KEY_OVERHEAD: usize = 64;

/// The keys that a scan has collected for its reply. They are charged to the connection's memory budget.
pub(super) struct CollectedKeys {
    pub(super) keys: Vec<Bytes>,
    /// The total length of the keys.
    pub(super) bytes: usize,
    memory: Reservation,
}

impl CollectedKeys {
    pub(super) fn new(scope: &CommandScope) -> Self {
        Self { keys: Vec::new(), bytes: 0, memory: scope.budget.reservation() }
    }

    pub(super) fn push(&mut self, key: Bytes) {
        self.bytes += key.len();
        self.keys.push(key);
    }

    /// Charges the keys that were added since the last call. Fails if the node has no memory for them.
    pub(super) fn charge(&mut self) -> Result<(), CommandError> {
        self.memory.set(self.bytes + self.keys.len() * KEY_OVERHEAD)
    }
}

/// A scan over the keys with a prefix.
pub(super) struct Pages<'a> {
    scope: &'a CommandScope,
    namespace: Namespace,
    prefix: Blob,
    /// The cursor of the next page, or `None` at the end.
    next: Option<ScanCursor>,
    started: Instant,
    /// Whether to stop after a page that has fewer keys than requested. A page is cut short when the scan has skipped
    /// many deleted or expired keys.
    is_single_step: bool,
    /// Whether the scan serves only to produce a reply, so that it can stop when the client has disconnected.
    is_for_reply: bool,
}

impl<'a> Pages<'a> {
    /// Starts a scan of the keys with `prefix`, at bucket `from` or at the beginning.
    pub(super) fn with_prefix(scope: &'a CommandScope, prefix: &[u8], from: Option<u32>) -> Self {
        // If the prefix is mapped to a namespace, all of its keys are in that namespace.
        let namespace = scope.namespace(prefix).clone();
        // A prefix that is longer than any valid key matches nothing.
        let next =
            (prefix.len() <= limits::KEY_MAX).then(|| ScanCursor { bucket: Bucket(from.unwrap_or(0)), after: None });
        Self {
            scope,
            namespace,
            prefix: Blob::copy(prefix),
            next,
            started: Instant::now(),
            is_single_step: false,
            is_for_reply: true,
        }
    }

    /// Starts a scan of all keys in a namespace, which continues even if the client disconnects.
    pub(super) fn all(scope: &'a CommandScope, namespace: &Namespace) -> Self {
        Self { namespace: namespace.clone(), is_for_reply: false, ..Self::with_prefix(scope, &[], None) }
    }

    /// Makes [`Self::read_to_bucket_boundary`] stop after roughly one page, even if it has found fewer keys than
    /// requested.
    pub(super) fn single_step(self) -> Self {
        Self { is_single_step: true, ..self }
    }

    /// Returns the next page, which may be empty, or `None` at the end.
    pub(super) async fn next(&mut self, limit: usize) -> Result<Option<Vec<Bytes>>, CommandError> {
        let Some(cursor) = self.next.take() else { return Ok(None) };
        if self.is_for_reply {
            self.scope.budget.check_scan_time(self.scope.started.elapsed())?;
        }
        if self.scope.server.is_unused(&self.namespace) {
            // Some tools scan every database. Such a scan should not create the namespace of a database that was never
            // used.
            return self.scope.authorize(Permission::Scan, &self.namespace, &self.prefix).map(|()| None);
        }

        let request = ScanRequest {
            namespace: self.namespace.clone(),
            prefix: self.prefix.clone(),
            cursor: Some(cursor),
            limit: u32::try_from(limit.min(limits::SCAN_PAGE_MAX)).unwrap_or(u32::MAX),
            r: self.scope.state.r,
            keys_only: true,
        };

        let scope = self.scope;
        let principal = scope.principal()?;
        let page = scope.list(|deadline| scope.server.local.scan(principal, request.clone(), deadline)).await?;
        self.next = page.next;
        Ok(Some(page.items.into_iter().map(|(key, _)| key.0).collect()))
    }

    /// Checks whether a scan that has collected this many keys should stop at the end of the current bucket.
    fn is_overdue(&self, keys: usize) -> bool {
        let timeout = self.scope.server.settings.timeout;
        let is_enough = self.is_single_step || keys >= SAMPLE_MIN;
        self.started.elapsed() > if is_enough { timeout / 2 } else { timeout * SAMPLE_TIMEOUTS_MAX }
    }

    /// Reads at least `min_keys` keys, and then continues to the end of the current bucket. If the scan is slow, stops
    /// at the end of an earlier bucket, with fewer keys. Returns the keys and the number of the next bucket, which is
    /// `None` if the scan is complete.
    pub(super) async fn read_to_bucket_boundary(
        &mut self,
        min_keys: usize,
    ) -> Result<(Vec<Bytes>, Option<u32>), CommandError> {
        let local = &self.scope.server.local;
        let mut found = CollectedKeys::new(self.scope);
        // The last bucket to read. It is set once enough keys were collected or the scan is overdue.
        let mut stop_bucket = None;

        // The bucket of the last key collected, or the starting bucket while no key has been collected.
        let mut current = self.next.as_ref().map_or(Bucket(0), |cursor| cursor.bucket);

        loop {
            found.charge()?;
            // A page usually continues to the end of the bucket in which it reaches its limit.
            let limit = min_keys.saturating_sub(found.keys.len()).saturating_add(READ_AHEAD).min(limits::SCAN_PAGE_MAX);
            let Some(page) = self.next(limit).await? else { break };
            let is_short = page.len() < limit;
            let is_overdue = self.is_overdue(found.keys.len() + page.len());
            for key in page {
                let bucket = local.bucket(&self.namespace, &key);
                if stop_bucket.is_some_and(|stop_bucket| stop_bucket != bucket) {
                    return Ok((found.keys, Some(bucket.0)));
                }
                found.push(key);
                current = bucket;
                if found.keys.len() >= min_keys {
                    stop_bucket = Some(bucket);
                }
            }

            if is_overdue && !found.keys.is_empty() {
                stop_bucket.get_or_insert(current);
            }

            // If the cursor has moved to a later bucket, no key of that bucket has been collected yet. It is safe to
            // stop here, because the next call starts that bucket from its beginning.
            if let Some(ScanCursor { bucket, .. }) = &self.next
                && *bucket > current
                && (stop_bucket.is_some() || (self.is_single_step && is_short) || is_overdue)
            {
                return Ok((found.keys, Some(bucket.0)));
            }
        }
        Ok((found.keys, None))
    }
}
