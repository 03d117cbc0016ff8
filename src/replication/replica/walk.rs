//! Going through what is stored, page by page, in the order of the keys: all records of a partition, or what is in a
//! bucket under keys that begin alike.
//!
//! A [`Walk`] knows where it is and where it ends. Work in the background has it rest after each page, for as long as
//! the pace says, which goes by what reading the page and working on it took. What becomes of errors is the caller's to
//! say: the walk may go on after one, with the same page.

use bytes::Bytes;
use tokio::time::Instant;

use crate::common::limits;
use crate::model::record;
use crate::model::types::{Bucket, PartitionId};
use crate::replication::replica::pace::Pace;
use crate::replication::replica::places::Places;
use crate::replication::stats::Meters;
use crate::storage::{Engine, ScanPage, StoreError};

/// What is gone through.
pub(super) enum Over<'a> {
    Partition(&'a Places, PartitionId),
    /// What is in a bucket under keys that begin like this.
    Bucket(Bucket, Bytes),
}

/// A way through records.
pub(crate) struct Walk<'a> {
    engine: &'a Engine,
    over: Over<'a>,
    /// Most records of a page, and about the most bytes.
    page: (usize, usize),
    /// The last key that was read.
    after: Option<Bytes>,
    has_ended: bool,
    pace: Option<(&'a Pace, &'a Meters)>,
    /// When the page was begun that was not rested for yet.
    began: Option<Instant>,
}

impl<'a> Walk<'a> {
    pub(super) fn new(engine: &'a Engine, over: Over<'a>, page: (usize, usize)) -> Self {
        Self { engine, over, page, after: None, has_ended: false, pace: None, began: None }
    }

    /// Goes through what nodes keep for themselves under keys that begin like this.
    pub(crate) fn system(engine: &'a Engine, prefix: &[u8], most: usize) -> Self {
        let over = Over::Bucket(Bucket::SYSTEM, Bytes::copy_from_slice(prefix));
        Self::new(engine, over, (most, limits::SCAN_PAGE_BYTES))
    }

    /// Begins behind this key.
    pub(crate) fn behind(mut self, after: Option<Bytes>) -> Self {
        self.after = after;
        self
    }

    /// Rests after each page.
    pub(crate) fn paced(mut self, pace: &'a Pace, meters: &'a Meters) -> Self {
        self.pace = Some((pace, meters));
        self
    }

    /// The next page, after the rest for the one before. `None` when there are no more.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<(Bytes, Bytes)>>, StoreError> {
        self.throttle().await;
        if self.has_ended {
            return Ok(None);
        }

        self.began = Some(Instant::now());
        let after = self.after.as_deref();
        let page = match &self.over {
            Over::Partition(places, partition) => {
                page(self.engine, places, *partition, &[], after, self.page, None).await?
            }
            Over::Bucket(bucket, prefix) => {
                let (most, bytes) = self.page;
                self.engine.scan(*bucket, prefix, after, most, bytes).await?
            }
        };

        let last = page.items.last().map(|(key, _)| key.clone());
        self.has_ended = !page.more || last.is_none();
        self.after = last.or(self.after.take());
        Ok(Some(page.items))
    }

    /// Rests for the last page: for those who break off after it.
    pub(crate) async fn throttle(&mut self) {
        if let (Some((pace, meters)), Some(began)) = (self.pace, self.began.take()) {
            pace.throttle(meters, began.elapsed()).await;
        }
    }

    /// The last key that was read; `None` when nothing is behind it.
    pub(crate) fn place(&self) -> Option<Bytes> {
        self.after.clone().filter(|_| !self.has_ended)
    }

    /// Leaves out everything up to this key.
    pub(crate) fn leap(&mut self, to: Bytes) {
        self.after = Some(to);
    }
}

/// Reads records of a partition as [`Engine::scan`](crate::storage::Engine::scan) does of a bucket: up to so many, and up
/// to about so many bytes. A page with more behind it is never empty.
///
/// The partition's bucket is read, and what belongs to other partitions in it is passed over. Before partitions are cut
/// for the first time a bucket is a partition. Afterwards, reading a part costs at most what reading the whole did.
pub(super) async fn page(
    engine: &Engine,
    places: &Places,
    partition: PartitionId,
    prefix: &[u8],
    after: Option<&[u8]>,
    (most, bytes): (usize, usize),
    live_at: Option<u64>,
) -> Result<ScanPage, StoreError> {
    let bucket = places.bucket_around(partition)?;
    if places.buckets().around(partition) == Some(partition) {
        return engine.scan_live_values(bucket, prefix, after, (most, bytes), live_at).await;
    }

    // Whoever wants only a few would have the storage asked again and again.
    let limit = most.max(limits::TREE_PAGE_MAX);
    let bytes = bytes.max(limits::TREE_PAGE_BYTES);
    let mut after = after.map(<[u8]>::to_vec);
    let mut damaged = 0;
    loop {
        let mut page = engine.scan_live_values(bucket, prefix, after.as_deref(), (limit, bytes), live_at).await?;
        damaged += page.damaged;
        page.damaged = damaged;
        let Some(last) = page.items.last().map(|(key, _): &(Bytes, Bytes)| key.to_vec()) else { return Ok(page) };
        page.items.retain(|(key, _)| record::position(places.hash(), key).is_some_and(|at| partition.holds(at)));

        if page.items.len() > most {
            page.items.truncate(most);
            page.more = true;
        }
        if !page.items.is_empty() || !page.more {
            return Ok(page);
        }
        after = Some(last);
    }
}
