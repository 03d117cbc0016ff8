//! Writes many keys in chunks, with a separate result for each key. Used by `import`, `set --batch` and `put --batch`.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_client::{BatchPut, BatchSet, CausalContext, Client, ClientError, PutOptions, SetOptions, Written};
use dynamomini_common::env::Env;
use dynamomini_common::limits;
use dynamomini_model::types::{ConflictPolicy, Invalid, parse_duration};
use futures_util::future::LocalBoxFuture;

use crate::paged::LargeCollection;

/// Returns the reason why a value cannot be written in one request.
pub(super) fn too_large() -> String {
    let (bytes, members) = (limits::VALUE_MAX, limits::COLLECTION_MEMBERS_MAX);
    format!(
        "exceeds the limit of {bytes} bytes or {members} members; import large collections into an atomic namespace"
    )
}

/// Parses a non-zero TTL.
pub fn parse_ttl(text: &str) -> Result<Duration, Invalid> {
    match parse_duration(text)? {
        Duration::ZERO => Err(Invalid::new("time to live", text, "more than 0; omit it for no expiry")),
        ttl => Ok(ttl),
    }
}

/// One key to write, from a JSON object or a Redis dump.
pub struct BatchEntry {
    /// The line on which the JSON object starts, or the key's position in the Redis dump. Both count from 1.
    pub number: u64,
    /// The key as text, for output. Empty if the key is unreadable.
    pub name: String,
    /// The writes, or the reason why the entry is invalid.
    pub(super) writes: Result<KeyWrites, String>,
    /// A description of how the writes differ from the input, such as dropped expiry times of hash fields.
    pub(super) warning: Option<String>,
    /// The value if `writes` is an error only because it is too large. An import into an atomic namespace can write it.
    pub(super) large: Option<LargeCollection>,
}

/// A source of entries.
pub trait EntrySource {
    /// Returns the next entry. `now_ms` is the current time, which is used to convert expiry times to TTLs. After the
    /// end of the input, the result is always `None`.
    ///
    /// # Errors
    /// Fails if the input cannot be read any further.
    fn next(&mut self, now_ms: u64) -> anyhow::Result<Option<BatchEntry>>;
}

/// The values to write to one key.
#[derive(Debug, Clone)]
pub(super) struct KeyWrites {
    pub(super) key: Bytes,
    pub(super) context: CausalContext,
    /// Usually one value. Empty if all values have expired since they were exported.
    pub(super) values: Vec<TimedValue>,
}

#[derive(Debug, Clone)]
pub(super) struct TimedValue {
    pub(super) value: Bytes,
    pub(super) ttl: Option<Duration>,
}

/// The kind of write to use for each entry.
pub enum WriteMode {
    /// Replace only the values that the entry's context covers.
    Put(PutOptions),
    /// Replace whatever the key holds.
    Set(SetOptions),
}

/// The result of each write of one entry.
type Outcomes = Vec<Result<Written, ClientError>>;

impl WriteMode {
    /// Writes a chunk, and returns the results of each entry in order.
    async fn write(&self, client: &Client, entries: &[&KeyWrites]) -> Vec<Outcomes> {
        let put = |entry: &KeyWrites, context: CausalContext, value: &TimedValue| {
            let (key, value, ttl) = (entry.key.clone(), Some(value.value.clone()), value.ttl);
            BatchPut { key, value, context, ttl, condition: None }
        };
        match self {
            Self::Put(options) => {
                let puts = entries.iter().flat_map(|key_writes| {
                    key_writes.values.iter().map(|sibling| put(key_writes, key_writes.context.clone(), sibling))
                });
                let mut outcomes = client.multi_put(puts.collect(), options.clone()).await.into_iter();
                entries.iter().map(|key_writes| outcomes.by_ref().take(key_writes.values.len()).collect()).collect()
            }
            Self::Set(options) => {
                // Set the first value, and then add the remaining values as siblings. If a key occurs several times in
                // the chunk, its last entry wins.
                let last: BTreeMap<&Bytes, usize> =
                    entries.iter().enumerate().map(|(index, key_writes)| (&key_writes.key, index)).collect();
                let firsts = entries.iter().filter_map(|key_writes| {
                    let first = key_writes.values.first()?;
                    Some(BatchSet::new(key_writes.key.clone(), first.value.clone()).ttl(first.ttl))
                });
                let mut firsts = client.multi_set_with(firsts, options.clone()).await.into_iter();
                let mut outcomes: Vec<Outcomes> = entries
                    .iter()
                    .map(|key_writes| firsts.by_ref().take(key_writes.values.len().min(1)).collect())
                    .collect();

                let mut indexes = Vec::new();
                let mut puts = Vec::new();
                for (index, key_writes) in
                    entries.iter().enumerate().filter(|(index, key_writes)| last.get(&key_writes.key) == Some(index))
                {
                    for value in key_writes.values.iter().skip(1).filter(|_| outcomes[index].iter().all(Result::is_ok))
                    {
                        indexes.push(index);
                        puts.push(put(key_writes, CausalContext::default(), value));
                    }
                }
                let sibling_outcomes = client.multi_put(puts, options.clone().into()).await;
                indexes.into_iter().zip(sibling_outcomes).for_each(|(index, outcome)| outcomes[index].push(outcome));
                outcomes
            }
        }
    }
}

/// Writes a chunk, and returns one result per entry. For a successful entry, the result describes the entry's last
/// write, or is `None` if all the entry's values had expired and nothing was written. For a failed entry, the result is
/// an error message.
pub fn write_chunk<'a>(
    client: &'a Client,
    mode: &'a WriteMode,
    chunk: &'a [BatchEntry],
) -> LocalBoxFuture<'a, Vec<Result<Option<Written>, String>>> {
    Box::pin(async move {
        let conflict = client.view().policy(client.namespace()).map(|policy| policy.conflict);
        let loses_siblings =
            |writes: &KeyWrites| writes.values.len() > 1 && conflict == Some(ConflictPolicy::LastWriteWins);
        let valid = chunk.iter().filter_map(|entry| entry.writes.as_ref().ok());
        let writes: Vec<&KeyWrites> = valid.filter(|writes| !loses_siblings(writes)).collect();
        let mut outcomes = mode.write(client, &writes).await.into_iter();
        let outcome = |entry: &BatchEntry| match &entry.writes {
            Err(reason) => Err(reason.clone()),
            Ok(writes) if loses_siblings(writes) => Err(format!(
                "has {} siblings, but the namespace keeps one value per key; merge them in the input",
                writes.values.len()
            )),
            Ok(_) => reduce_outcomes(outcomes.next().unwrap_or_default()),
        };
        chunk.iter().map(outcome).collect()
    })
}

/// Reads as many entries as fit into one batch request.
pub fn next_chunk(env: &Env, source: &mut dyn EntrySource) -> anyhow::Result<Vec<BatchEntry>> {
    let mut chunk = Vec::new();
    let mut bytes = 0;
    while chunk.len() < limits::BATCH_KEYS_MAX && bytes < limits::BATCH_BYTES_MAX {
        let Some(entry) = source.next(env.wall_ms())? else { break };
        if let Ok(writes) = &entry.writes {
            bytes += writes.values.iter().map(|sibling| writes.key.len() + sibling.value.len()).sum::<usize>();
        }
        bytes += entry.name.len() + entry.writes.as_ref().err().map_or(0, String::len);
        // A large collection ends the chunk, because it is written after the other entries.
        bytes += entry.large.as_ref().map_or(0, |_| limits::BATCH_BYTES_MAX);
        chunk.push(entry);
    }
    Ok(chunk)
}

/// Returns the first error among an entry's results. If all writes succeeded, returns the result of the last write.
fn reduce_outcomes(outcomes: Outcomes) -> Result<Option<Written>, String> {
    let written = outcomes.into_iter().collect::<Result<Vec<Written>, _>>();
    written.map(|mut written| written.pop()).map_err(|error| error.to_string())
}
