//! A cluster's lineage: a random ID, kept in each node's storage, that identifies the cluster regardless of its name.
//!
//! A backup records the lineage, so that a later backup can build on it, and so that a restore can tell whether the
//! records are returning to the cluster that they came from.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use rand::RngExt;

use crate::client::{Client, ClientError};
use crate::common::env::Env;
use crate::wire::backup::{BackupReply, BackupRequest};

/// Returns the lineage IDs of the cluster's nodes in hexadecimal, after assigning one to each node that has none.
pub(super) async fn get_or_assign(env: &Env, client: &Client) -> anyhow::Result<Vec<String>> {
    let view = client.view();
    let request_all = async |proposed: Option<u128>| {
        let members = view.info().members.iter();
        join_all(members.map(|member| client.backup_at(&member.name, BackupRequest::Lineage(proposed)))).await
    };

    let existing = ids(&request_all(None).await);
    let proposed = existing.first().copied().unwrap_or_else(|| env.rng("backup").random());
    let responses = request_all(Some(proposed)).await;
    let assigned = ids(&responses);
    if assigned.is_empty()
        && let Some(error) = responses.into_iter().find_map(Result::err)
    {
        return Err(error.into());
    }
    Ok(assigned.into_iter().map(|id| format!("{id:032x}")).collect())
}

fn ids(responses: &[Result<BackupReply, ClientError>]) -> BTreeSet<u128> {
    let id = |response: &Result<BackupReply, ClientError>| match response {
        Ok(BackupReply::Lineage(id)) => *id,
        _ => None,
    };
    responses.iter().filter_map(id).collect()
}
