//! The key layout, the Lua scripts, and the encoding of commands and responses. This module does no I/O.
//!
//! Each bucket is a hash of records plus a sorted set of their keys. All scores are equal, so the set is in byte order.
//! The *meta hash* holds the sentinel, the write count and the record count. Every script checks the sentinel first.
//! Only commands of Redis 6.0 are used.

use std::collections::BTreeMap;

use bytes::Bytes;
use redis::{Cmd, Pipeline, Script, Value};

use crate::model::types::Bucket;
use crate::storage::{Mutation, ScanPage, ScanRange, StorageKey};

/// The check that is prepended to a script. It makes the script return `{1}` without doing anything if the sentinel is
/// not `ARGV[1]` or the write count is below `ARGV[2]`.
const GUARD: &str = r"
local meta = redis.call('HMGET', KEYS[1], 'id', 'seq')
if meta[1] ~= ARGV[1] or tonumber(meta[2] or '0') < tonumber(ARGV[2]) then return {1} end
";

/// Applies the mutations that start at `ARGV[3]`. A put takes three arguments: the index in `KEYS` of the bucket's
/// hash, a field and a value. A run of deletes in one bucket takes the negated index, the number of fields and the
/// fields. In `KEYS`, each hash is followed by its sorted set.
const WRITE: &str = r"
local count, i = 0, 3
while i <= #ARGV do
  local at = tonumber(ARGV[i])
  if at > 0 then
    if redis.call('HSET', KEYS[at], ARGV[i + 1], ARGV[i + 2]) == 1 then
      redis.call('ZADD', KEYS[at + 1], 0, ARGV[i + 1])
      count = count + 1
    end
    i = i + 3
  else
    local last = i + 1 + tonumber(ARGV[i + 1])
    count = count - redis.call('HDEL', KEYS[-at], unpack(ARGV, i + 2, last))
    redis.call('ZREM', KEYS[1 - at], unpack(ARGV, i + 2, last))
    i = last + 1
  end
end
if count ~= 0 then redis.call('HINCRBY', KEYS[1], 'keys', count) end
return {0, redis.call('HINCRBY', KEYS[1], 'seq', 1)}
";

/// Scans a bucket. `ARGV[3]` onwards are the record limit, the byte limit, the two fields of a [`Truncation`], and then
/// the lower and upper bound of each interval. The last element of the result is 1 if more records follow.
///
/// Redis cannot read a part of a hash's field. The byte limit therefore counts whole values, which bounds the time for
/// which the script blocks the server.
const SCAN: &str = r"
local remaining, size_max, length_max = tonumber(ARGV[3]), tonumber(ARGV[4]), tonumber(ARGV[5])
local omit_above = tonumber(ARGV[6])
local seq, items, size = tonumber(meta[2] or '0'), {}, 0
for at = 7, #ARGV, 2 do
  local names = redis.call('ZRANGEBYLEX', KEYS[3], ARGV[at], ARGV[at + 1], 'LIMIT', 0, remaining + 1)
  for _, name in ipairs(names) do
    if remaining == 0 or size >= size_max then return {0, seq, items, 1} end
    remaining = remaining - 1
    local value = ''
    if omit_above == 0 or redis.call('HSTRLEN', KEYS[2], name) <= omit_above then
      value = redis.call('HGET', KEYS[2], name)
    end
    if value then
      size = size + #name + #value
      if length_max > 0 and #value > length_max then value = string.sub(value, 1, length_max) end
      items[#items + 1] = name
      items[#items + 1] = value
    end
  end
end
return {0, seq, items, 0}
";

const DROP: &str = r"
local gone = redis.call('HLEN', KEYS[2])
redis.call('UNLINK', KEYS[2], KEYS[3])
if gone > 0 then redis.call('HINCRBY', KEYS[1], 'keys', -gone) end
return {0, redis.call('HINCRBY', KEYS[1], 'seq', 1), gone}
";

/// Replaces the sentinel with `ARGV[2]` if it currently equals `ARGV[1]`. An empty `ARGV[1]` means that the database
/// must have no sentinel. Also raises the write count above both its old value and `ARGV[3]`. The `HDEL` lets the script
/// run on a server that has reached its `maxmemory`, which Redis enforces only until a script's first write.
const CLAIM: &str = r"
if (redis.call('HGET', KEYS[1], 'id') or '') ~= ARGV[1] then return {1} end
local seq = math.max(tonumber(redis.call('HGET', KEYS[1], 'seq') or '0'), tonumber(ARGV[3])) + 1
redis.call('HDEL', KEYS[1], '')
redis.call('HSET', KEYS[1], 'id', ARGV[2], 'seq', string.format('%.0f', seq))
return {0, seq}
";

/// The maximum byte limit of a scan. Lua numbers are floating point, so the limit must be exactly representable.
const SCAN_BYTES_MAX: usize = 1 << 40;

/// The scripts and key names of one database.
#[derive(Debug)]
pub(super) struct Scripts {
    prefix: String,
    meta: String,
    pub(super) write: Script,
    pub(super) scan: Script,
    pub(super) drop: Script,
    pub(super) claim: Script,
}

/// The expected state of the database. A script does nothing if the actual state differs.
#[derive(Debug, Clone, Copy)]
pub(super) struct Guard<'a> {
    pub(super) sentinel: &'a str,
    /// The lowest acceptable write count.
    pub(super) min_commits: u64,
}

/// The parts of the values that a scan leaves out. Zero means no limit.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Truncation {
    /// The length to which values are truncated.
    pub(super) length_max: usize,
    /// The length above which a value is not read, and is returned as empty.
    pub(super) omit_above: usize,
}

/// The response of a guarded script.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Reply<T> {
    /// The script ran. The number is the write count afterwards.
    Done(u64, T),
    /// The guard failed, and the script had no effect.
    Stale,
}

impl Scripts {
    pub(super) fn new(prefix: &str) -> Self {
        let guarded = |body: &str| Script::new(&format!("{GUARD}{body}"));
        Self {
            prefix: prefix.to_owned(),
            meta: format!("{prefix}meta"),
            write: guarded(WRITE),
            scan: guarded(SCAN),
            drop: guarded(DROP),
            claim: Script::new(CLAIM),
        }
    }

    pub(super) fn write(&self, guard: Guard<'_>, batch: &[Mutation]) -> Cmd {
        // `KEYS[1]` is the meta hash, followed by two keys for each bucket.
        let mut key_indexes = BTreeMap::new();
        let mut buckets = Vec::new();
        for mutation in batch {
            let bucket = mutation.storage_key().bucket;
            key_indexes.entry(bucket).or_insert_with(|| {
                buckets.push(bucket);
                buckets.len() * 2
            });
        }

        let mut cmd = evalsha(&self.write, 1 + 2 * buckets.len());
        cmd.arg(&self.meta);
        for bucket in buckets {
            cmd.arg(self.hash_key(bucket)).arg(self.sorted_set_key(bucket));
        }
        cmd.arg(guard.sentinel).arg(guard.min_commits);

        // Each call from a script to the server is expensive, so consecutive deletes in a bucket share their calls.
        let is_same_run = |one: &Mutation, next: &Mutation| match (one, next) {
            (Mutation::Delete { slot: one }, Mutation::Delete { slot: next }) => one.bucket == next.bucket,
            _ => false,
        };
        for run in batch.chunk_by(is_same_run) {
            let key_index = key_indexes.get(&run[0].storage_key().bucket).copied().unwrap_or_default();
            if let [Mutation::Put { slot: storage_key, value }] = run {
                cmd.arg(key_index).arg(&storage_key.key[..]).arg(&value[..]);
            } else {
                cmd.arg(format!("-{key_index}")).arg(run.len());
                for delete in run {
                    cmd.arg(&delete.storage_key().key[..]);
                }
            }
        }
        cmd
    }

    pub(super) fn scan(&self, guard: Guard<'_>, range: &ScanRange, truncation: Truncation) -> Cmd {
        let mut cmd = evalsha(&self.scan, 3);
        cmd.arg(&self.meta).arg(self.hash_key(range.bucket)).arg(self.sorted_set_key(range.bucket));
        cmd.arg(guard.sentinel).arg(guard.min_commits);
        cmd.arg(range.limit).arg(range.bytes.clamp(1, SCAN_BYTES_MAX));
        cmd.arg(truncation.length_max).arg(truncation.omit_above);
        for interval in &range.intervals {
            let lower = [b"[", &interval.start[..]].concat();
            let upper = interval.end.as_ref().map_or(b"+".to_vec(), |end| [b"(", &end[..]].concat());
            cmd.arg(lower).arg(upper);
        }
        cmd
    }

    pub(super) fn drop_bucket(&self, guard: Guard<'_>, bucket: Bucket) -> Cmd {
        let mut cmd = evalsha(&self.drop, 3);
        cmd.arg(&self.meta).arg(self.hash_key(bucket)).arg(self.sorted_set_key(bucket));
        cmd.arg(guard.sentinel).arg(guard.min_commits);
        cmd
    }

    pub(super) fn claim(&self, found: &[u8], new: &str, min_commits: u64) -> Cmd {
        let mut cmd = evalsha(&self.claim, 1);
        cmd.arg(&self.meta).arg(found).arg(new).arg(min_commits);
        cmd
    }

    /// Reads the records and then the sentinel. If the sentinel still matches, the session was valid during all the
    /// reads.
    pub(super) fn get_many<'a>(&self, storage_keys: impl Iterator<Item = &'a StorageKey>) -> Pipeline {
        let mut pipeline = redis::pipe();
        for storage_key in storage_keys {
            pipeline.cmd("HGET").arg(self.hash_key(storage_key.bucket)).arg(&storage_key.key[..]);
        }
        pipeline.add_command(self.meta());
        pipeline
    }

    /// Counts the records of a bucket.
    pub(super) fn count(&self, bucket: Bucket) -> Cmd {
        let mut cmd = redis::cmd("HLEN");
        cmd.arg(self.hash_key(bucket));
        cmd
    }

    /// Overwrites an existing record.
    pub(super) fn replace(&self, storage_key: &StorageKey, value: &[u8]) -> Cmd {
        let mut cmd = Cmd::with_capacity(4, self.prefix.len() + storage_key.key.len() + value.len() + 16);
        cmd.arg("HSET").arg(self.hash_key(storage_key.bucket)).arg(&storage_key.key[..]).arg(value);
        cmd
    }

    /// Builds a pipeline that runs `commands` atomically, provided that the meta hash has not changed since this
    /// connection last sent `WATCH` for it. The pipeline then watches the meta hash again and reads it.
    pub(super) fn transaction(&self, commands: Vec<Cmd>) -> Pipeline {
        let mut pipeline = Pipeline::with_capacity(commands.len() + 5);
        pipeline.cmd("MULTI");
        let writes = !commands.is_empty();
        for command in commands {
            pipeline.add_command(command);
        }
        if writes {
            pipeline.cmd("HINCRBY").arg(&self.meta).arg("seq").arg(1);
        }

        pipeline.cmd("EXEC").cmd("WATCH").arg(&self.meta);
        pipeline.add_command(self.meta());
        pipeline
    }

    /// Reads the sentinel, the write count and the record count.
    pub(super) fn meta(&self) -> Cmd {
        let mut cmd = redis::cmd("HMGET");
        cmd.arg(&self.meta).arg("id").arg("seq").arg("keys");
        cmd
    }

    /// Loads all scripts.
    pub(super) fn load(&self) -> Pipeline {
        let mut pipeline = redis::pipe();
        let bodies = [(WRITE, true), (SCAN, true), (DROP, true), (CLAIM, false)];
        for (body, guarded) in bodies {
            let text = format!("{}{body}", if guarded { GUARD } else { "" });
            pipeline.cmd("SCRIPT").arg("LOAD").arg(text).ignore();
        }
        pipeline
    }

    fn hash_key(&self, bucket: Bucket) -> String {
        format!("{}h:{bucket}", self.prefix)
    }

    fn sorted_set_key(&self, bucket: Bucket) -> String {
        format!("{}z:{bucket}", self.prefix)
    }
}

fn evalsha(script: &Script, keys: usize) -> Cmd {
    let mut cmd = redis::cmd("EVALSHA");
    cmd.arg(script.get_hash()).arg(keys);
    cmd
}

/// The content of the meta hash.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Meta {
    pub(super) sentinel: Option<Vec<u8>>,
    pub(super) commits: u64,
    pub(super) keys: u64,
}

/// Parses the response to [`Scripts::meta`]. Returns `None` if it is malformed.
pub(super) fn read_meta(value: Value) -> Option<Meta> {
    let Value::Array(fields) = value else { return None };
    let [id, commits, keys] = <[Value; 3]>::try_from(fields).ok()?;
    let sentinel = match id {
        Value::BulkString(text) => Some(text),
        Value::Nil => None,
        _ => return None,
    };
    Some(Meta { sentinel, commits: read_number(&commits)?, keys: read_number(&keys)? })
}

/// Parses the response to [`Scripts::transaction`]. Returns a list with one flag per command, and the content of the
/// meta hash. A flag is true if its command added a new field. The list of flags is `None` if the transaction was
/// aborted.
pub(super) fn read_transaction(mut responses: Vec<Value>) -> Option<(Option<Vec<bool>>, Meta)> {
    let meta = read_meta(responses.pop()?)?;
    let _watched = responses.pop()?;
    match responses.pop()? {
        Value::Array(results) => Some((Some(results.iter().map(|result| *result == Value::Int(1)).collect()), meta)),
        Value::Nil => Some((None, meta)),
        _ => None,
    }
}

/// Parses the response of a guarded script. `parse_result` parses the script-specific elements.
pub(super) fn read_reply<T>(value: Value, parse_result: impl FnOnce(Vec<Value>) -> Option<T>) -> Option<Reply<T>> {
    let Value::Array(mut parts) = value else { return None };
    match parts.first()? {
        Value::Int(1) => Some(Reply::Stale),
        Value::Int(0) => {
            let commits = read_number(parts.get(1)?)?;
            Some(Reply::Done(commits, parse_result(parts.split_off(2))?))
        }
        _ => None,
    }
}

/// Parses the elements of a scan response.
pub(super) fn read_page(parts: Vec<Value>) -> Option<ScanPage> {
    let [Value::Array(items), Value::Int(more)] = <[Value; 2]>::try_from(parts).ok()? else { return None };
    let mut items = items.into_iter();
    let mut page = ScanPage { items: Vec::with_capacity(items.len() / 2), more: more == 1, ..ScanPage::default() };
    while let Some(key) = items.next() {
        page.items.push((read_bytes(key)??, read_bytes(items.next()?)??));
    }
    Some(page)
}

/// Parses an optional value. The outer `None` means that the response is malformed.
pub(super) fn read_bytes(value: Value) -> Option<Option<Bytes>> {
    match value {
        Value::BulkString(bytes) => Some(Some(Bytes::from(bytes))),
        Value::Nil => Some(None),
        _ => None,
    }
}

/// Parses an integer or a decimal string. A missing value counts as 0.
pub(super) fn read_number(value: &Value) -> Option<u64> {
    match value {
        Value::Nil => Some(0),
        Value::Int(number) => u64::try_from(*number).ok(),
        Value::BulkString(text) => std::str::from_utf8(text).ok()?.parse().ok(),
        _ => None,
    }
}
