//! Finds the duplicates among the siblings that a session has read from separate owners.
//!
//! An owner that is cut off may hold a duplicate of a retried write. The duplicate has its own dot, so it looks like a
//! concurrent write. Only its request ID tells the difference, and only the owners that stored a later write know
//! whether it has been replaced. A coordinator asks them in the same way (see `docs/design/requests.md`).
//!
//! In a last-write-wins namespace, a session does not recognize duplicates. It can return the duplicate on an owner
//! that is cut off, as a read with R = 1 can.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_model::types::NodeName;
use dynamomini_model::version::{Dot, RequestId};
use dynamomini_transport::transfer::TransferTime;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::direct::{DuplicatesReply, DuplicatesRequest};
use dynamomini_wire::rpc::{Reply, Request, Traced};
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::direct::ask_owner;
use crate::{Client, Found, Sibling};

/// The owners' knowledge of the writes behind some siblings.
pub(super) struct Duplicates {
    /// The request ID of each sibling that some owner holds.
    requests: BTreeMap<Dot, RequestId>,
    /// The writes that some owner has replaced.
    replaced: Vec<RequestId>,
    /// The current values of those owners. An owner may have stored the replacing write only after its first response,
    /// and a result with neither version would hide an acknowledged write.
    pub(super) replacements: Vec<Found>,
}

impl Duplicates {
    /// Asks the owners about `siblings`, in two round trips of at most `timeout` each. An owner that does not respond
    /// contributes nothing.
    pub(super) async fn find(
        client: &Client,
        key: &Bytes,
        siblings: &[Sibling],
        owners: &[NodeName],
        timeout: Duration,
    ) -> Self {
        let ask = async |owner: &NodeName, requests: Vec<RequestId>| -> Option<DuplicatesReply> {
            let owner = client.routes().table()?.target_by_name(owner)?.clone();
            let request = DuplicatesRequest { namespace: client.namespace.clone(), key: Blob(key.clone()), requests };
            let request = Traced { trace: client.next_trace_id(), layout: None, request: Request::Duplicates(request) };
            match ask_owner(&owner, request, Instant::now() + timeout, TransferTime::Counted).await? {
                Reply::Duplicates(reply) => Some(reply),
                _ => None,
            }
        };

        // 1. A read does not return the request ID of each sibling, so fetch the IDs from the owners.
        let held = join_all(owners.iter().map(|owner| ask(owner, Vec::new()))).await;
        let mut requests: BTreeMap<Dot, RequestId> =
            held.iter().flatten().flat_map(|reply| &reply.versions).copied().collect();
        requests.retain(|dot, _| siblings.iter().any(|sibling| sibling.dot == *dot));

        // 2. Ask each owner whether it has replaced the writes that it does not hold.
        let check = async |(owner, held): (&NodeName, Option<DuplicatesReply>)| {
            let held = held?.versions;
            let is_missing = |request: &RequestId| held.iter().all(|(_, held)| held != request);
            let missing: Vec<RequestId> = requests.values().copied().filter(is_missing).collect();
            if missing.is_empty() { None } else { ask(owner, missing).await }
        };
        let (mut replaced, mut replacements) = (Vec::new(), Vec::new());
        for reply in join_all(owners.iter().zip(held).map(check)).await.into_iter().flatten() {
            if let Some(read) = reply.read {
                replaced.extend(reply.replaced);
                replacements.push(read.into());
            }
        }
        Self { requests, replaced, replacements }
    }

    /// Removes the replaced writes. Of several versions of one write, keeps the one that a coordinator would return.
    pub(super) fn remove_from(&self, siblings: &mut Vec<Sibling>) {
        let rank = |sibling: &Sibling| (sibling.expires_at.unwrap_or(u64::MAX), sibling.dot);
        let all = siblings.clone();
        siblings.retain(|sibling| {
            let Some(request) = self.requests.get(&sibling.dot) else { return true };
            let is_preferred =
                |other: &Sibling| self.requests.get(&other.dot) == Some(request) && rank(other) < rank(sibling);
            !self.replaced.contains(request) && !all.iter().any(is_preferred)
        });
        coverage::reached_if(siblings.len() < all.len(), Branch::SessionDuplicateRemoved);
    }
}
