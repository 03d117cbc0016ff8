//! Reads a page of an ordered range. The latest changes may be only in the register, so the records are not enough.
//!
//! Each replica reads its register before its records. If a majority has the same register, that one is chosen, and is no
//! older than any acknowledged write. A change that it lacks had reached the records of a majority before it was proposed,
//! so the same replicas return that change. The page then takes one round trip, and does not involve the sequencer.
//!
//! Otherwise, the sequencer stores the register's changes as records first, and the page is read again.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_coordinator::range::{RangeRead, RangeRecords};
use dynamomini_coordinator::scope::RequestScope;
use dynamomini_model::version::Siblings;
use dynamomini_placement::view::ClusterView;
use dynamomini_wire::atomic::Entry;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::range::{RangeReply, RangeRequest};
use futures_util::future::BoxFuture;

use crate::sessions::AtomicNamespaces;
use crate::storage::state_of;

impl AtomicNamespaces {
    /// Reads a page that shows every write that was acknowledged before the call.
    pub fn range<'a>(
        self: &'a Arc<Self>,
        view: &'a ClusterView,
        request: &'a RangeRequest,
        scope: RequestScope<'a>,
    ) -> BoxFuture<'a, Result<RangeReply, ServeError>> {
        Box::pin(async move {
            let read = RangeRead::new(self.coordinator(), view, request, scope)?;
            // During an ownership change, a register is chosen only once the new owners have it too.
            let mut page =
                if view.layout().next.is_none() { read.records(true).await? } else { RangeRecords::default() };
            let flush_number = if let Some(register) = page.register.take() {
                coverage::reached_if(!register.changes.is_empty(), Branch::RangeReadFromRegister);
                add_changes(&read, &mut page, register.changes);
                register.flush_number
            } else {
                coverage::reached(Branch::RangeReadAfterFlush);
                let flushed = self.find_flushed(&request.namespace, scope.deadline).await?;
                page = read.records(false).await?;
                flushed.number
            };

            if let Some(number) = flush_number {
                page.records.retain(|(_, state)| state.change_number() >= number);
            }
            Ok(read.reply(page))
        })
    }
}

/// Merges the register's changes into the part of the range that a page covers.
fn add_changes(read: &RangeRead<'_>, page: &mut RangeRecords, mut changes: Vec<(Blob, Entry)>) {
    changes.retain(|(key, _)| page.resume.as_ref().is_none_or(|last| read.order(key, last).is_le()));
    if changes.is_empty() {
        return;
    }
    let mut records: BTreeMap<Bytes, Siblings> = page.records.drain(..).collect();
    for (Blob(key), entry) in changes {
        records.entry(key).or_default().merge(&state_of(&entry));
    }
    page.records.extend(records);
    page.records.sort_by(|(one, _), (other, _)| read.order(one, other));
}
