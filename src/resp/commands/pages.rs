//! The keys of a namespace, page by page, in the order of the parts of the hash space.

use bytes::Bytes;
use tokio::time::Instant;

use crate::common::limits;
use crate::model::types::{Bucket, Namespace};
use crate::resp::reply::Refusal;
use crate::resp::scope::CommandScope;
use crate::wire::blob::Blob;
use crate::wire::rpc::{ScanCursor, ScanRequest};

/// Fewest keys of a page: asking for less costs as much.
const PAGE: usize = 100;

/// A walk over the keys that begin with some bytes.
pub(super) struct Pages<'a> {
    scope: &'a CommandScope,
    namespace: Namespace,
    begins: Blob,
    /// Where to go on; `None` at the end.
    next: Option<ScanCursor>,
    began: Instant,
}

impl<'a> Pages<'a> {
    /// All of them, or those from a part on.
    pub(super) fn of(scope: &'a CommandScope, begins: &[u8], from: Option<u32>) -> Self {
        // A prefix that has a namespace of its own has all its keys there.
        let namespace = scope.namespace(begins).clone();
        // No key is as long as some prefixes are.
        let next =
            (begins.len() <= limits::KEY_MAX).then(|| ScanCursor { bucket: Bucket(from.unwrap_or(0)), after: None });
        Self { scope, namespace, begins: Blob::copy(begins), next, began: Instant::now() }
    }

    /// All keys of a namespace.
    pub(super) fn all(scope: &'a CommandScope, namespace: &Namespace) -> Self {
        Self { namespace: namespace.clone(), ..Self::of(scope, &[], None) }
    }

    /// The next page, which may be empty. `None` at the end.
    pub(super) async fn next(&mut self, limit: usize) -> Result<Option<Vec<Bytes>>, Refusal> {
        let Some(cursor) = self.next.take() else { return Ok(None) };
        let request = ScanRequest {
            namespace: self.namespace.clone(),
            prefix: self.begins.clone(),
            cursor: Some(cursor),
            limit: u32::try_from(limit.min(limits::SCAN_PAGE_MAX)).unwrap_or(u32::MAX),
            r: self.scope.standing.r,
            keys_only: true,
        };

        // Each page has a time of its own: all of them may take long.
        let deadline = Instant::now() + self.scope.server.settings.patience;
        let page = self.scope.server.local.scan(self.scope.party()?, request, deadline).await;
        let page = page.map_err(|error| Refusal::from_read(&error))?;
        self.next = page.next;
        Ok(Some(page.items.into_iter().map(|(key, _)| key.0).collect()))
    }

    /// Some keys at least, up to the end of a part, and the part to go on with; fewer when it takes long.
    pub(super) async fn up_to_a_boundary(&mut self, least: usize) -> Result<(Vec<Bytes>, Option<u32>), Refusal> {
        let local = &self.scope.server.local;
        let patience = self.scope.server.settings.patience;
        let mut keys: Vec<Bytes> = Vec::new();
        // The part with which to end, once there are enough or it takes long.
        let mut last = None;

        // A part with more than that is read in ever larger pages.
        while let Some(page) = self.next(least.max(PAGE).max(keys.len())).await? {
            for key in page {
                let bucket = local.bucket(&self.namespace, &key);
                if last.is_some_and(|last| last != bucket) {
                    return Ok((keys, Some(bucket.0)));
                }
                keys.push(key);
                if keys.len() >= least || self.began.elapsed() > patience / 2 {
                    last = Some(bucket);
                }
            }

            if let Some(ScanCursor { bucket, after: None }) = &self.next
                && (last.is_some() || self.began.elapsed() > patience / 2)
            {
                return Ok((keys, Some(bucket.0)));
            }
        }
        Ok((keys, None))
    }
}
