//! Overwrites without consensus: those with W below a majority, with a sloppy quorum, or among owners of an older
//! release. They supersede all that a quorum of the replicas holds, and are eventually consistent.
//!
//! The coordinator supersedes what it holds itself and sends the record to the others as with any write. Each says in
//! its answer which earlier versions it holds that the record does not know. Mostly there are none, and the write has
//! cost what every write costs. Otherwise the coordinator has missed something: it adds that to what the record has
//! seen, and writes it once more. Once only, since what appears after that was written at the same time, and stays
//! beside it.
//!
//! Of two such writes at the same time only the later, by their stamps, replaces the other: if both did, the key would
//! be left without a value. For that, no write may have an earlier stamp than what it replaces. So a coordinator that
//! may be behind, by its clock or by what it holds, first takes in what the other owners have. Where it has not met the
//! member whose clock is ahead, both values stay.
//!
//! A copy that comes late must not replace what was written since it was done elsewhere. Requests say when they were
//! sent (`net::transit`), and one that was long on its way replaces only what was there by then (`replica::Extent`).
//!
//! To name a write anew, with a later stamp, is no way out. If its request kept its name, two such writes could each
//! say that the other's was replaced, and none would be left. If it got a new one, a late copy could do the same, and
//! nobody would know that name for that of a write which was replaced long ago.

use std::sync::Arc;

use crate::common::limits;
use crate::model::record;
use crate::model::types::{Namespace, NodeId};
use crate::model::version::Context;
use crate::replication::base::Base;
use crate::replication::coordinate::scope::RequestScope;
use crate::replication::coordinate::{Coordinator, get};
use crate::replication::replica::places::Place;
use crate::replication::replica::{Apply, Minted};
use crate::wire::rpc::{GetRequest, PutItem, ServeError};

/// Stores a minted version anew, as one that has seen what it missed, too.
pub(super) async fn supersede(
    base: &Base,
    place: &Place,
    minted: &Minted,
    unseen: &Context,
) -> Result<Minted, ServeError> {
    let state = base.replica.decode(&place.storage_key.key, &minted.record)?.superseding(unseen);
    if state.context().len() > limits::CONTEXT_ACTORS_MAX {
        return Err(ServeError::Limit("the key's causal context is beyond its limits".to_owned()));
    }

    let record = record::encode(base.places.hash(), &place.storage_key.key, &state);
    let apply =
        Apply { storage_key: place.storage_key.clone(), record: record.clone(), hints: Vec::new(), unsynced: false };
    base.replica.apply(apply).await?;
    Ok(Minted { record, ..minted.clone() })
}

/// Whether some owner speaks the first protocol only, and so cannot say what it holds.
pub(super) fn is_among_old_nodes(base: &Base, owners: &[NodeId]) -> bool {
    owners.iter().any(|owner| base.peer(*owner).uses_first_protocol())
}

/// Reads the key first, so that owners which speak the first protocol only can take part: the write then names what it
/// replaces. Where it cannot be read, the write stays as it is, and replaces what the coordinator holds.
pub(super) async fn read_first(
    coordinator: &Arc<Coordinator>,
    namespace: &Namespace,
    item: &mut PutItem,
    scope: RequestScope<'_>,
) {
    let request = GetRequest { namespace: namespace.clone(), keys: vec![item.key.clone()], r: None, strict: false };
    let read = get::get(coordinator, request, get::Reader::Native, scope).await.map(|mut found| found.pop());
    if let Ok(Some(Ok(found))) = read {
        item.context.position = found.context.position;
        item.context.context.merge(&found.context.context);
        found.context.wrote.into_iter().for_each(|write| item.context.record_write(write));
    }
}
