//! The key layout, the Lua scripts, and the encoding of commands and responses. This module does no I/O.
//!
//! Each bucket is a hash of records plus a sorted set of their keys. All scores are equal, so the set is in byte order.
//! The *meta hash* holds the sentinel, the write count and the record count. Every script checks the sentinel first.
//! Only commands of Redis 6.0 are used.
//!
//! A bucket's *header hash* holds the [headers](super::headers) of its large records. The scripts derive its name from
//! that of the bucket's hash, so that it costs a small write nothing.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use dynamomini_model::key_range::KeyRange;
use dynamomini_model::record;
use dynamomini_model::types::{Bucket, Partitions};
use redis::{Cmd, Pipeline, Script, Value};

use crate::{KeyListing, Mutation, ScanPage, ScanRange, StorageKey};

/// The size up to which a record is stored without a separate header. This is part of the stored format.
const SMALL_RECORD_MAX: usize = 4096;
/// The suffix that turns the name of a bucket's hash into the name of its header hash.
const HEADERS_SUFFIX: &str = ":headers";

/// The check that is prepended to a script. It makes the script return `{1}` without doing anything if the sentinel is
/// not `ARGV[1]` or the write count is below `ARGV[2]`.
const GUARD: &str = r"
local meta = redis.call('HMGET', KEYS[1], 'id', 'seq')
if meta[1] ~= ARGV[1] or tonumber(meta[2] or '0') < tonumber(ARGV[2]) then return {1} end
";

/// Applies the mutations that start at `ARGV[3]`. A put takes three arguments: the index in `KEYS` of the bucket's
/// hash, a field and a value. A large value is followed by its header. A run of deletes in one bucket takes the negated
/// index, the number of fields and the fields. In `KEYS`, each hash is followed by its sorted set.
const WRITE: &str = r"
local count, i = 0, 3
while i <= #ARGV do
  local at = tonumber(ARGV[i])
  if at > 0 then
    if redis.call('HSET', KEYS[at], ARGV[i + 1], ARGV[i + 2]) == 1 then
      redis.call('ZADD', KEYS[at + 1], 0, ARGV[i + 1])
      count = count + 1
    end
    if #ARGV[i + 2] > small_max then
      redis.call('HSET', KEYS[at] .. headers_suffix, ARGV[i + 1], ARGV[i + 3])
      i = i + 1
    end
    i = i + 3
  else
    local last = i + 1 + tonumber(ARGV[i + 1])
    count = count - redis.call('HDEL', KEYS[-at], unpack(ARGV, i + 2, last))
    redis.call('ZREM', KEYS[1 - at], unpack(ARGV, i + 2, last))
    redis.call('HDEL', KEYS[-at] .. headers_suffix, unpack(ARGV, i + 2, last))
    i = last + 1
  end
end
if count ~= 0 then redis.call('HINCRBY', KEYS[1], 'keys', count) end
return {0, redis.call('HINCRBY', KEYS[1], 'seq', 1)}
";

/// Scans a bucket. `ARGV[3]` onwards are the record limit, the byte limit, 1 if headers suffice, the expected count of
/// evicted keys, and then the lower and upper bound of each interval. Another count has the same effect as a failed guard.
///
/// The result has the keys, each followed by its header or by nil, then the records that go in place of the nils, and
/// then 1 if more records follow. Headers that [`CLAIM`] has yet to drop are ignored.
const SCAN: &str = r"
if (string.match(redis.call('INFO', 'stats'), '\nevicted_keys:(%d+)') or '0') ~= ARGV[6] then return {1} end
local remaining, size_max = tonumber(ARGV[3]), tonumber(ARGV[4])
local accepts_headers = ARGV[5] == '1' and redis.call('HGET', KEYS[1], 'headers_id') == ARGV[1] .. small_max
local items, unread, size, more = {}, {}, 0, 0
for at = 7, #ARGV, 2 do
  for _, name in ipairs(redis.call('ZRANGEBYLEX', KEYS[3], ARGV[at], ARGV[at + 1], 'LIMIT', 0, remaining + 1)) do
    if remaining == 0 or size >= size_max then
      more = 1
      break
    end
    remaining = remaining - 1
    local length = redis.call('HSTRLEN', KEYS[2], name)
    local header = accepts_headers and length > small_max and redis.call('HGET', KEYS[2] .. headers_suffix, name)
    if header and header ~= '' then
      length = #header
    else
      header = false
      unread[#unread + 1] = name
    end
    size = size + #name + length
    items[#items + 1] = name
    items[#items + 1] = header
  end
end
local records = #unread > 0 and redis.call('HMGET', KEYS[2], unpack(unread)) or {}
return {0, tonumber(meta[2] or '0'), items, records, more}
";

/// Lists keys. `ARGV[3]` is the expected count of evicted keys, as for [`SCAN`]. Each further key in `KEYS` is a sorted set,
/// and has four arguments: the command, its two bounds and the number of keys. The result has one list for each set.
const LIST: &str = r"
if (string.match(redis.call('INFO', 'stats'), '\nevicted_keys:(%d+)') or '0') ~= ARGV[3] then return {1} end
local result = {0, tonumber(meta[2] or '0')}
for i = 2, #KEYS do
  local at = 4 * i - 4
  result[i + 1] = redis.call(ARGV[at], KEYS[i], ARGV[at + 1], ARGV[at + 2], 'LIMIT', 0, ARGV[at + 3])
end
return result
";

/// Stores the missing headers of a bucket. `ARGV[3]` onwards are pairs of a field and its header. If a record has been
/// replaced since it was read, it is either small or already has its own header.
const ADD_HEADERS: &str = r"
for i = 3, #ARGV, 2 do
  if redis.call('HSTRLEN', KEYS[2], ARGV[i]) > small_max then
    redis.call('HSETNX', KEYS[2] .. headers_suffix, ARGV[i], ARGV[i + 1])
  end
end
return {0, tonumber(meta[2] or '0')}
";

const DROP: &str = r"
local gone = redis.call('HLEN', KEYS[2])
redis.call('UNLINK', KEYS[2], KEYS[3], KEYS[2] .. headers_suffix)
if gone > 0 then redis.call('HINCRBY', KEYS[1], 'keys', -gone) end
return {0, redis.call('HINCRBY', KEYS[1], 'seq', 1), gone}
";

/// Replaces the sentinel with `ARGV[2]` if it currently equals `ARGV[1]`. An empty `ARGV[1]` means that the database
/// must have no sentinel. Also raises the write count above both its old value and `ARGV[3]`. The `HDEL` lets the script
/// run on a server that has reached its `maxmemory`, which Redis enforces only until a script's first write.
///
/// The field `headers_id` is a copy of the sentinel, followed by [`SMALL_RECORD_MAX`]. Without that suffix, the header hashes
/// cover all records above 1 KiB, and are valid too. With any other value, a release that does not maintain them has used
/// the database, so they are dropped. `ARGV[4]` is the common prefix of their names, and `ARGV[5]` their number.
const CLAIM: &str = r"
if (redis.call('HGET', KEYS[1], 'id') or '') ~= ARGV[1] then return {1} end
local seq = math.max(tonumber(redis.call('HGET', KEYS[1], 'seq') or '0'), tonumber(ARGV[3])) + 1
redis.call('HDEL', KEYS[1], '')
local headers_id = redis.call('HGET', KEYS[1], 'headers_id')
if headers_id ~= ARGV[1] .. small_max and headers_id ~= ARGV[1] then
  for bucket = 0, tonumber(ARGV[5]) - 1 do redis.call('UNLINK', ARGV[4] .. bucket .. headers_suffix) end
end
redis.call('HSET', KEYS[1], 'id', ARGV[2], 'headers_id', ARGV[2] .. small_max, 'seq', string.format('%.0f', seq))
return {0, seq}
";

/// Compares the sizes of the buckets. `ARGV[1]` is the key prefix, and the other arguments are the buckets. Returns 1 if the
/// record count is right and otherwise 0, followed by the buckets whose hash and sorted set differ in size.
const AUDIT: &str = r"
local result, total = {0}, 0
for i = 2, #ARGV do
  local records = redis.call('HLEN', ARGV[1] .. 'h:' .. ARGV[i])
  if records ~= redis.call('ZCARD', ARGV[1] .. 'z:' .. ARGV[i]) then result[#result + 1] = ARGV[i] end
  total = total + records
end
if total == tonumber(redis.call('HGET', KEYS[1], 'keys') or '0') then result[1] = 1 end
return result
";

/// Rebuilds the sorted set of a bucket from its hash, and drops its headers.
const REINDEX: &str = r"
redis.call('UNLINK', KEYS[3], KEYS[2] .. headers_suffix)
for _, name in ipairs(redis.call('HKEYS', KEYS[2])) do redis.call('ZADD', KEYS[3], 0, name) end
return {0, tonumber(meta[2] or '0')}
";

/// Corrects the record count. `ARGV[3]` onwards are like the arguments of [`AUDIT`]. [`CLAIM`] explains the `HDEL`.
const RECOUNT: &str = r"
local total = 0
for i = 4, #ARGV do total = total + redis.call('HLEN', ARGV[3] .. 'h:' .. ARGV[i]) end
redis.call('HDEL', KEYS[1], '')
redis.call('HSET', KEYS[1], 'keys', string.format('%.0f', total))
return {0, tonumber(meta[2] or '0')}
";

/// The maximum byte limit of a scan. Lua numbers are floating point, so the limit must be exactly representable.
const SCAN_BYTES_MAX: usize = 1 << 40;

/// The scripts and key names of one database.
#[derive(Debug)]
pub(super) struct Scripts {
    prefix: String,
    meta: String,
    buckets: Partitions,
    pub(super) write: Script,
    pub(super) scan: Script,
    list: Script,
    add_headers: Script,
    pub(super) drop: Script,
    pub(super) claim: Script,
    audit: Script,
    reindex: Script,
    recount: Script,
}

/// The expected state of the database. A script does nothing if the actual state differs.
#[derive(Debug, Clone, Copy)]
pub(super) struct Guard<'a> {
    pub(super) sentinel: &'a str,
    /// The lowest acceptable write count.
    pub(super) min_commits: u64,
}

/// The records that a transaction stores.
#[derive(Debug, Default)]
pub(super) struct Puts<'a> {
    pub(super) records: Vec<(&'a StorageKey, &'a Bytes)>,
    /// Those of their keys that do not exist yet.
    pub(super) new_keys: BTreeSet<&'a StorageKey>,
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
    pub(super) fn new(prefix: &str, buckets: Partitions) -> Self {
        Self {
            prefix: prefix.to_owned(),
            meta: format!("{prefix}meta"),
            buckets,
            write: Script::new(&source(GUARD, WRITE)),
            scan: Script::new(&source(GUARD, SCAN)),
            list: Script::new(&source(GUARD, LIST)),
            add_headers: Script::new(&source(GUARD, ADD_HEADERS)),
            drop: Script::new(&source(GUARD, DROP)),
            claim: Script::new(&source("", CLAIM)),
            audit: Script::new(&source("", AUDIT)),
            reindex: Script::new(&source(GUARD, REINDEX)),
            recount: Script::new(&source(GUARD, RECOUNT)),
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
                if let Some(header) = stored_header(storage_key.bucket, value) {
                    cmd.arg(header);
                }
            } else {
                cmd.arg(format!("-{key_index}")).arg(run.len());
                for delete in run {
                    cmd.arg(&delete.storage_key().key[..]);
                }
            }
        }
        cmd
    }

    /// Reads a page, unless the server's count of evicted keys differs from `evicted`.
    pub(super) fn scan(&self, guard: Guard<'_>, evicted: u64, range: &ScanRange) -> Cmd {
        let mut cmd = evalsha(&self.scan, 3);
        cmd.arg(&self.meta).arg(self.hash_key(range.bucket)).arg(self.sorted_set_key(range.bucket));
        cmd.arg(guard.sentinel).arg(guard.min_commits);
        cmd.arg(range.limit).arg(range.bytes.clamp(1, SCAN_BYTES_MAX));
        cmd.arg(u32::from(range.filter.accepts_all_headers())).arg(evicted);
        for interval in &range.intervals {
            cmd.arg(lower_bound(interval)).arg(upper_bound(interval));
        }
        cmd
    }

    /// Lists keys, unless the server's count of evicted keys differs from `evicted`.
    pub(super) fn list(&self, guard: Guard<'_>, evicted: u64, listings: &[KeyListing]) -> Cmd {
        let mut cmd = evalsha(&self.list, 1 + listings.len());
        cmd.arg(&self.meta);
        for listing in listings {
            cmd.arg(self.sorted_set_key(listing.bucket));
        }
        cmd.arg(guard.sentinel).arg(guard.min_commits).arg(evicted);
        for KeyListing { keys, reverse, count, .. } in listings {
            if *reverse {
                cmd.arg("ZREVRANGEBYLEX").arg(upper_bound(keys)).arg(lower_bound(keys));
            } else {
                cmd.arg("ZRANGEBYLEX").arg(lower_bound(keys)).arg(upper_bound(keys));
            }
            cmd.arg(count);
        }
        cmd
    }

    /// Stores the headers of those records that still lack them. `headers` has pairs of a key and a header.
    pub(super) fn add_headers(&self, guard: Guard<'_>, bucket: Bucket, headers: &[(Bytes, Bytes)]) -> Cmd {
        let mut cmd = evalsha(&self.add_headers, 2);
        cmd.arg(&self.meta).arg(self.hash_key(bucket)).arg(guard.sentinel).arg(guard.min_commits);
        for (key, header) in headers {
            cmd.arg(&key[..]).arg(&header[..]);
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
        cmd.arg(format!("{}h:", self.prefix)).arg(self.buckets.count());
        cmd
    }

    pub(super) fn audit(&self) -> Cmd {
        let mut cmd = evalsha(&self.audit, 1);
        cmd.arg(&self.meta).arg(&self.prefix).arg(self.all_buckets());
        cmd
    }

    pub(super) fn reindex(&self, guard: Guard<'_>, bucket: Bucket) -> Cmd {
        let mut cmd = evalsha(&self.reindex, 3);
        cmd.arg(&self.meta).arg(self.hash_key(bucket)).arg(self.sorted_set_key(bucket));
        cmd.arg(guard.sentinel).arg(guard.min_commits);
        cmd
    }

    pub(super) fn recount(&self, guard: Guard<'_>) -> Cmd {
        let mut cmd = evalsha(&self.recount, 1);
        cmd.arg(&self.meta).arg(guard.sentinel).arg(guard.min_commits).arg(&self.prefix).arg(self.all_buckets());
        cmd
    }

    fn all_buckets(&self) -> Vec<String> {
        self.buckets.buckets().chain([Bucket::SYSTEM]).map(|bucket| bucket.to_string()).collect()
    }

    /// Reads the records and then the sentinel. If the sentinel still matches, the session was valid during all the
    /// reads.
    pub(super) fn get_many<'a>(&self, storage_keys: impl Iterator<Item = &'a StorageKey>) -> Pipeline {
        let mut pipeline = redis::pipe();
        for storage_key in storage_keys {
            pipeline.add_command(command([b"HGET", self.hash_key(storage_key.bucket).as_bytes(), &storage_key.key]));
        }
        pipeline.add_command(self.meta());
        pipeline
    }

    /// Reads the sizes of records.
    pub(super) fn sizes(&self, storage_keys: &[StorageKey]) -> Pipeline {
        let mut pipeline = Pipeline::with_capacity(storage_keys.len());
        for storage_key in storage_keys {
            pipeline.cmd("HSTRLEN").arg(self.hash_key(storage_key.bucket)).arg(&storage_key.key[..]);
        }
        pipeline
    }

    /// Counts the records of a bucket.
    pub(super) fn count(&self, bucket: Bucket) -> Cmd {
        let mut cmd = redis::cmd("HLEN");
        cmd.arg(self.hash_key(bucket));
        cmd
    }

    /// Builds a pipeline that stores records atomically, provided that the meta hash has not changed since this connection
    /// last sent `WATCH` for it. The pipeline then watches the meta hash again and reads it.
    pub(super) fn transaction(&self, Puts { records, new_keys }: &Puts<'_>) -> Pipeline {
        let mut pipeline = Pipeline::with_capacity(records.len() + new_keys.len() + 6);
        pipeline.cmd("MULTI");
        for (storage_key, value) in records {
            pipeline.add_command(command([
                b"HSET",
                self.hash_key(storage_key.bucket).as_bytes(),
                &storage_key.key,
                value,
            ]));
        }
        for (storage_key, value) in records {
            if let Some(header) = stored_header(storage_key.bucket, value) {
                let headers = self.hash_key(storage_key.bucket) + HEADERS_SUFFIX;
                pipeline.add_command(command([b"HSET", headers.as_bytes(), &storage_key.key, header]));
            }
        }
        for storage_key in new_keys {
            let sorted_set = self.sorted_set_key(storage_key.bucket);
            pipeline.add_command(command([b"ZADD", sorted_set.as_bytes(), b"0", &storage_key.key]));
        }
        if !new_keys.is_empty() {
            pipeline.cmd("HINCRBY").arg(&self.meta).arg("keys").arg(new_keys.len());
        }
        if !records.is_empty() {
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
        let guarded = [WRITE, SCAN, LIST, ADD_HEADERS, DROP, REINDEX, RECOUNT].map(|body| source(GUARD, body));
        for source in guarded.into_iter().chain([CLAIM, AUDIT].map(|body| source("", body))) {
            pipeline.cmd("SCRIPT").arg("LOAD").arg(source).ignore();
        }
        pipeline
    }

    pub(super) fn hash_key(&self, bucket: Bucket) -> String {
        format!("{}h:{bucket}", self.prefix)
    }

    fn sorted_set_key(&self, bucket: Bucket) -> String {
        format!("{}z:{bucket}", self.prefix)
    }
}

/// Returns the header to store beside a record, or `None` if the record is small. The header is empty if the value is not
/// a valid record, which makes scans read the value.
pub(super) fn stored_header(bucket: Bucket, value: &[u8]) -> Option<&[u8]> {
    if value.len() <= SMALL_RECORD_MAX {
        return None;
    }
    let header = record::without_large_values(value).or_else(|| record::without_values(value));
    Some(header.filter(|_| bucket != Bucket::SYSTEM).unwrap_or_default())
}

fn lower_bound(keys: &KeyRange) -> Vec<u8> {
    [b"[", &keys.start[..]].concat()
}

fn upper_bound(keys: &KeyRange) -> Vec<u8> {
    keys.end.as_ref().map_or(b"+".to_vec(), |end| [b"(", &end[..]].concat())
}

/// Returns the complete text of a script, which starts with the shared constants.
fn source(guard: &str, body: &str) -> String {
    format!("local small_max, headers_suffix = {SMALL_RECORD_MAX}, '{HEADERS_SUFFIX}'{guard}{body}")
}

/// Builds a command without growing its buffers.
fn command<const N: usize>(arguments: [&[u8]; N]) -> Cmd {
    let mut cmd = Cmd::with_capacity(N, arguments.iter().map(|argument| argument.len()).sum());
    for argument in arguments {
        cmd.arg(argument);
    }
    cmd
}

fn evalsha(script: &Script, keys: usize) -> Cmd {
    let mut cmd = redis::cmd("EVALSHA");
    cmd.arg(script.get_hash()).arg(keys);
    cmd
}

/// Reads the statistics that include the count of evicted keys.
pub(super) fn stats() -> Cmd {
    let mut cmd = redis::cmd("INFO");
    cmd.arg("stats");
    cmd
}

/// Extracts the count of evicted keys from the response to [`stats`]. Returns `None` if the response is malformed.
pub(super) fn read_evicted(stats: &Value) -> Option<u64> {
    let Value::BulkString(text) = stats else { return None };
    match std::str::from_utf8(text).ok()?.split_once("\nevicted_keys:") {
        Some((_, rest)) => rest.lines().next()?.parse().ok(),
        None => Some(0),
    }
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
    let [Value::Array(items), Value::Array(records), Value::Int(more)] = <[Value; 3]>::try_from(parts).ok()? else {
        return None;
    };
    let mut items = items.into_iter();
    let mut records = records.into_iter();
    let mut page = ScanPage { items: Vec::with_capacity(items.len() / 2), more: more == 1, ..ScanPage::default() };
    while let Some(key) = items.next() {
        let value = match read_bytes(items.next()?)? {
            Some(header) => Some(header),
            None => read_bytes(records.next()?)?,
        };
        // Another Redis client may have removed the record, and left its key in the sorted set.
        if let Some(value) = value {
            page.items.push((read_bytes(key)??, value));
        }
    }
    Some(page)
}

/// Parses the elements of the response to [`Scripts::list`].
pub(super) fn read_lists(parts: Vec<Value>) -> Option<Vec<Vec<Bytes>>> {
    let read_list = |part| {
        let Value::Array(keys) = part else { return None };
        keys.into_iter().map(|key| read_bytes(key)?).collect()
    };
    parts.into_iter().map(read_list).collect()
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
