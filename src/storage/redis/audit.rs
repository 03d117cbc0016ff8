//! Detects that the server has evicted records, or that another client has deleted some.
//!
//! The sentinel reveals only the loss of the whole database or of its latest writes. An eviction removes single Redis keys.
//! Each handshake therefore compares the sizes of the buckets with each other and with the record count.
//!
//! Within a session, every scan and every read that misses a record checks the server's count of evicted keys. If that count
//! has changed since the audit, the session ends and the result is discarded.

use dynamomini_model::types::Bucket;
use redis::Value;
use redis::aio::MultiplexedConnection;

use crate::redis::call::run;
use crate::redis::failure::Failure;
use crate::redis::scripts::{self, Guard, Reply, Scripts};

/// The reason for a new epoch after a failed audit.
pub(super) const RECORDS_MISSING: &str = "Redis has evicted records, or another client has deleted some";

/// The inconsistencies of a database.
#[derive(Debug)]
pub(super) struct Damage {
    /// The buckets whose hash and sorted set differ in size.
    buckets: Vec<Bucket>,
}

/// Returns the damage, or `None` if the database is consistent.
pub(super) async fn audit(
    connection: &mut MultiplexedConnection,
    scripts: &Scripts,
) -> Result<Option<Damage>, Failure> {
    let Value::Array(numbers) = run(connection, scripts, &scripts.audit()).await? else {
        return Err(Failure::malformed());
    };
    let Some((is_count_right, buckets)) = numbers.split_first() else { return Err(Failure::malformed()) };
    let read_bucket = |number| Some(Bucket(scripts::read_number(number)?.try_into().ok()?));
    let buckets: Vec<Bucket> = buckets.iter().map(read_bucket).collect::<Option<_>>().ok_or_else(Failure::malformed)?;
    Ok((*is_count_right != Value::Int(1) || !buckets.is_empty()).then_some(Damage { buckets }))
}

impl Damage {
    /// Makes the remaining records consistent. The database must already be in a new epoch.
    ///
    /// The system records are dropped, as in a flush. They describe the lost records too, and would make those look as if
    /// they had been garbage collected. They go first, and the record count is corrected last, so that the next audit
    /// finds an interrupted repair.
    pub(super) async fn repair(
        &self,
        connection: &mut MultiplexedConnection,
        scripts: &Scripts,
        sentinel: &str,
    ) -> Result<(), Failure> {
        let guard = Guard { sentinel, min_commits: 0 };
        let mut commands = vec![scripts.drop_bucket(guard, Bucket::SYSTEM)];
        commands.extend(self.buckets.iter().map(|bucket| scripts.reindex(guard, *bucket)));
        commands.push(scripts.recount(guard));
        for command in commands {
            match scripts::read_reply(run(connection, scripts, &command).await?, |_| Some(())) {
                Some(Reply::Done(..)) => {}
                Some(Reply::Stale) => return Err(Failure::lost_claim()),
                None => return Err(Failure::malformed()),
            }
        }
        Ok(())
    }
}
