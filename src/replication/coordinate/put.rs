//! A put at its coordinator. Each key becomes an [`Entry`].
//!
//! Overwrites and conditional writes go to [`consensus`](crate::replication::coordinate::consensus). Other writes enter the [`Table`]:
//! this node assigns the dot and stores the version, sends it to the other owners, and acknowledges at W.

use std::sync::Arc;

use tokio::sync::oneshot;

use crate::replication::coordinate::coordination::{Answer, Coordination, Outcomes, Put};
use crate::replication::coordinate::entry::{Entry, Step};
use crate::replication::coordinate::scope::{OwnedScope, RequestScope, Stages};
use crate::replication::coordinate::table::{Entering, Table};
use crate::replication::replica::stopped_midway;

/// Writes each item, for whoever waits for it in a task.
pub(crate) async fn put(table: &Arc<Table>, put: Put, scope: RequestScope<'_>) -> Outcomes {
    let (sender, answered) = oneshot::channel();
    let answer = move |outcomes, stages: &Stages| drop(sender.send((outcomes, stages.clone())));
    begin_put(table, put, scope.to_owned(), Box::new(answer));

    let (outcomes, stages) = answered.await.map_err(|_| stopped_midway())?;
    scope.stages.add(&stages);
    outcomes
}

/// Begins to write each item, and waits for nothing.
pub(crate) fn begin_put(table: &Arc<Table>, put: Put, scope: OwnedScope, answer: Answer) {
    let Some((request, items)) = Coordination::begin(&table.coordinator, put, scope, answer) else { return };

    let mut table = Entering::new(table);
    for (at, item) in items.into_iter().enumerate() {
        match Entry::new(&request, at, &item) {
            Ok(entry) if entry.needs_consensus(&item) => entry.propose(item),
            Ok(mut entry) if entry.is_plain(&item) => {
                let mint = entry.version(item);
                table.add(entry, mint);
            }
            Ok(entry) => entry.go_on_alone(Step::Prepare(Box::new(item))),
            Err(error) => request.note(at, Err(error)),
        }
    }
    table.close();
    request.release();
}
