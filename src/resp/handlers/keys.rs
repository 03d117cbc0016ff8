//! Generic commands on keys of any type, and commands on a whole namespace.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use dynamomini_commands::args::{Args, ScanOptions, glob_matches, integer, is, literal_prefix, parse_cursor};
use dynamomini_commands::reply::{CommandError, CommandResult, Reply};
use dynamomini_commands::types::database::{RANDOMKEY_SAMPLE, SCAN_COUNT, check_flush_options, page_reply};
use dynamomini_commands::types::keys::{CopyOptions, SAME_KEY};
use dynamomini_model::types::Namespace;
use dynamomini_placement::quorum::Quorum;
use dynamomini_transport::Permission;
use dynamomini_wire::rpc::CountRequest;
use futures_util::future::join_all;
use rand::RngExt;

use crate::handlers::pages::{CollectedKeys, Pages, SAMPLE_MIN};
use crate::scope::{CommandScope, KeyWrite};
use crate::{atomic_request, handlers, limits, topology};

/// The maximum number of keys that one command deletes concurrently.
const CONCURRENT_DELETES: usize = 32;
/// The number of keys that `FLUSHDB` and `FLUSHALL` delete in one batch. The keys of a batch are deleted in sequence.
/// Each page of the scan is split into such batches, which run concurrently.
const FLUSH_BATCH_KEYS: usize = 128;
/// The number of keys from which `DBSIZE` may extrapolate. At this sample size, the error is usually below 1%.
const DBSIZE_SAMPLE: usize = 20_000;

pub(crate) async fn del(scope: CommandScope, args: Args) -> CommandResult {
    // A key that is listed twice is deleted once.
    let mut keys = args[1..].to_vec();
    keys.sort_unstable();
    keys.dedup();

    if let [key] = &keys[..]
        && !scope.writes_locally(key)
    {
        return scope.update(key, &args[..2]).await;
    }
    keys.iter().try_for_each(|key| scope.validate(key, &[Permission::Get, Permission::Delete]))?;

    let mut deleted = 0;
    for batch in keys.chunks(CONCURRENT_DELETES) {
        let mut errors = Vec::new();
        for outcome in join_all(batch.iter().map(|key| delete(&scope, key))).await {
            match outcome {
                Ok(existed) => deleted += usize::from(existed),
                Err(error) => errors.push(error),
            }
        }
        // If any key was deleted or may have been deleted, the error must report an uncertain outcome. Keys that come
        // after the failed key count too, because the deletes of a batch run concurrently.
        if let Some(error) = errors.into_iter().max_by_key(CommandError::is_uncertain) {
            return Err(error.uncertain_if(deleted > 0));
        }
    }
    Ok(Reply::count(deleted))
}

/// Deletes a key. Returns whether it existed.
async fn delete(scope: &CommandScope, key: &Bytes) -> Result<bool, CommandError> {
    if scope.writes_locally(key) {
        // Counting the key atomically would need the other sites. Delete it even if it seems absent, because the read
        // may use a smaller quorum than the write.
        let existed = scope.exists(key).await?;
        scope.write_all(vec![KeyWrite { key: key.clone(), value: None }]).await?;
        return Ok(existed);
    }

    let reply = scope.update(key, &[Bytes::from_static(b"del"), key.clone()]).await?;
    Ok(reply.encodes(&Reply::boolean(true)))
}

pub(crate) async fn copy(scope: CommandScope, args: Args) -> CommandResult {
    let from = &args[1];
    let to = &args[2];
    let CopyOptions { replaces, database } = CopyOptions::parse(&args)?;
    let mut target = scope.clone();
    if let Some(number) = database {
        Arc::make_mut(&mut target.state).database = scope.server.databases.parse_number(number)?;
    }

    if from == to && scope.namespace(from) == target.namespace(to) {
        return Err(SAME_KEY);
    }

    let is_atomic = |namespace| atomic_request::is_atomic(&scope.server, namespace);
    let are_both_atomic = is_atomic(scope.namespace(from)) && is_atomic(target.namespace(to));
    if !scope.server.settings.splits_commands && !are_both_atomic {
        return Err(handlers::reject_split(&scope, &args[0]));
    }

    let state = scope.read(from).await?;
    let expiry = state.expiry();
    let Some(value) = state.value.map(|value| value.read()) else { return Ok(Reply::boolean(false)) };
    atomic_request::check_type(&target, to, &value)?;

    if replaces {
        target.set(to, value, expiry).await?;
        Ok(Reply::boolean(true))
    } else {
        Ok(Reply::boolean(target.create(to, value, expiry).await?))
    }
}

/// Returns a predicate that selects the keys that this node lists and counts. In cluster mode a client combines the
/// replies of all nodes, so each node covers only its own slots.
async fn key_filter(scope: &CommandScope) -> impl Fn(&Bytes) -> bool + use<> {
    let slots = scope.server.scanned_slots().await;
    move |key| slots.as_ref().is_none_or(|slots| slots.contains(&topology::slot(key)))
}

/// Runs `KEYS`, `DBSIZE` or `RANDOMKEY` as one transaction, if the namespace is atomic and this node lists all slots.
async fn list_atomically(scope: &CommandScope, prefix: &[u8], args: &[Bytes]) -> Option<CommandResult> {
    if scope.server.settings.mode == topology::Mode::Cluster {
        return None;
    }
    atomic_request::run_on_all_keys(scope, scope.namespace(prefix), args).await
}

pub(crate) async fn keys(scope: CommandScope, args: Args) -> CommandResult {
    let pattern = &args[1];
    let is_listed = key_filter(&scope).await;
    if literal_prefix(pattern).len() == pattern.len() && (1..=limits::KEY_MAX).contains(&pattern.len()) {
        // The pattern has no wildcards, so read the key instead of scanning.
        let found = scope.exists(pattern).await?.then(|| pattern.clone());
        return Ok(Reply::bulk_array(found.filter(&is_listed)));
    }

    if let Some(result) = list_atomically(&scope, literal_prefix(pattern), &args).await {
        return result;
    }
    let mut pages = Pages::with_prefix(&scope, literal_prefix(pattern), None);
    let mut found = CollectedKeys::new(&scope);
    while let Some(page) = pages.next(limits::SCAN_PAGE_MAX).await? {
        for key in page.iter().filter(|key| is_listed(key) && glob_matches(pattern, key)) {
            // Copy the key, because a slice would keep the whole page in memory.
            found.push(Bytes::copy_from_slice(key));
        }
        if found.keys.len() > limits::REDIS_LISTED_MAX {
            return Err(CommandError::err(format!("more than {} keys: use SCAN", limits::REDIS_LISTED_MAX)));
        }
        if found.bytes > limits::REDIS_REPLY_MAX {
            return Err(CommandError::err(format!("more than {} bytes of keys: use SCAN", limits::REDIS_REPLY_MAX)));
        }
        found.charge()?;
    }
    Ok(Reply::bulk_array(found.keys))
}

/// Runs `SCAN`. Every page ends at the end of a bucket, and the cursor is the number of the next bucket. A cursor is
/// therefore valid on every node.
pub(crate) async fn scan(scope: CommandScope, args: Args) -> CommandResult {
    let cursor = parse_cursor(&args[1])?;
    let options = ScanOptions::parse(&args[2..], true)?;

    let key_prefix = options.pattern.as_ref().map_or(&[][..], |pattern| literal_prefix(pattern));
    let bucket = u32::try_from(cursor).ok().filter(|bucket| *bucket < scope.server.local.buckets());
    let Some(bucket) = bucket else { return Ok(page_reply(0, Vec::new())) };

    let mut pages = Pages::with_prefix(&scope, key_prefix, Some(bucket)).single_step();
    let (keys, next) = pages.read_to_bucket_boundary(options.count.unwrap_or(SCAN_COUNT)).await?;
    let is_listed = key_filter(&scope).await;
    let mut keys: Vec<Bytes> = keys.into_iter().filter(|key| is_listed(key) && options.matches(key)).collect();

    if let Some(kind) = &options.kind {
        // A key with siblings is listed under the type of each. An error would keep the scan from ever completing.
        let all_kinds = scope.read_kinds(&keys).await?;
        let mut is_kind = all_kinds.iter().map(|kinds| kinds.iter().any(|found| is(kind, found.name())));
        keys.retain(|_| is_kind.next().unwrap_or(false));
    }
    Ok(page_reply(next.map_or(0, u64::from), keys))
}

/// Counts the keys. If that would mean listing more than [`DBSIZE_SAMPLE`] keys, the total is extrapolated from the share
/// of the hash space that was counted.
///
/// Replicas do not count keys by hash slot. In cluster mode, a node therefore reports its share of the total. It lists a
/// small namespace instead, because tools skip the scan of a node that reports no keys.
pub(crate) async fn dbsize(scope: CommandScope, args: Args) -> CommandResult {
    if let Some(result) = list_atomically(&scope, &[], &args).await {
        return result;
    }
    let namespace = scope.namespace(&[]);
    let must_be_exact =
        scope.server.settings.mode != topology::Mode::Cluster && atomic_request::is_atomic(&scope.server, namespace);
    let still_counting = || CommandError::prefixed("LOADING", "the owners are still counting the keys; try again");
    if !scope.server.is_unused(namespace) {
        let exact_up_to = if must_be_exact { u64::MAX } else { DBSIZE_SAMPLE as u64 };
        let request = CountRequest { namespace: namespace.clone(), r: scope.state.r, exact_up_to };
        let principal = scope.principal()?;
        let count = scope.list(|deadline| scope.server.local.count(principal, request.clone(), deadline)).await?;
        let found = usize::try_from(count.keys).unwrap_or(usize::MAX);
        let slots = scope.server.scanned_slots().await;
        // If the time ran out with too small a sample, continue with a scan, whose pages have their own deadlines.
        if found >= SAMPLE_MIN || count.is_exact() && (slots.is_none() || found == 0) {
            if must_be_exact && !count.is_exact() {
                return Err(still_counting());
            }
            let total = extrapolate(found, count.counted, count.partitions);
            return Ok(Reply::count(slots.map_or(total, |slots| share(total, &slots))));
        }
    }

    let (keys, next) = Pages::with_prefix(&scope, &[], None).read_to_bucket_boundary(DBSIZE_SAMPLE).await?;
    let buckets = scope.server.local.buckets();
    let scanned_buckets = next.unwrap_or(0);
    if must_be_exact && scanned_buckets != 0 {
        return Err(still_counting());
    }
    let is_listed = key_filter(&scope).await;
    let found = keys.into_iter().filter(is_listed).count();
    Ok(Reply::count(if scanned_buckets == 0 { found } else { extrapolate(found, scanned_buckets, buckets) }))
}

/// Estimates the total number of keys, given the number `found` in some of the equal `parts` of the hash space.
fn extrapolate(found: usize, counted_parts: u32, parts: u32) -> usize {
    let total = found as u128 * u128::from(parts) / u128::from(counted_parts.max(1));
    usize::try_from(total).unwrap_or(usize::MAX)
}

/// Returns the part of `total` that falls to a range of slots. The parts of all ranges add up to the total exactly.
fn share(total: usize, slots: &Range<u16>) -> usize {
    let below = |slot: u16| extrapolate(total, topology::SLOTS.into(), slot.into());
    below(slots.end) - below(slots.start)
}

/// Picks a random key from a random bucket, or from the following buckets if that bucket has few keys.
pub(crate) async fn randomkey(scope: CommandScope, args: Args) -> CommandResult {
    // After a `FLUSHDB`, only the sequencer can find the new keys without reading past all of the deleted ones.
    if let Some(result) = list_atomically(&scope, &[], &args).await {
        return result;
    }
    let mut rng = scope.server.env.rng("randomkey");
    let start = rng.random_range(0..scope.server.local.buckets());

    // Scan from the random bucket to the end, and then wrap around.
    for from in [start, 0] {
        let mut next = Some(from);
        while let Some(from) = next {
            let (keys, next_bucket) =
                Pages::with_prefix(&scope, &[], Some(from)).read_to_bucket_boundary(RANDOMKEY_SAMPLE).await?;
            if !keys.is_empty() {
                return Ok(Reply::Bulk(keys[rng.random_range(0..keys.len())].clone()));
            }
            next = next_bucket;
        }
    }
    Ok(Reply::Null)
}

pub(crate) async fn flushdb(scope: CommandScope, args: Args) -> CommandResult {
    flush(&scope, &args, [scope.server.database(scope.state.database)].into()).await
}

pub(crate) async fn flushall(scope: CommandScope, args: Args) -> CommandResult {
    let routed = scope.server.settings.prefixes.iter().map(|(_, namespace)| namespace);
    let namespaces = scope.server.databases.all().iter().chain(routed);
    // Skip the databases that have never been used, so that the client needs no grants for them.
    let namespaces = namespaces.filter(|namespace| !scope.server.is_unused(namespace)).collect();
    flush(&scope, &args, namespaces).await
}

async fn flush(scope: &CommandScope, args: &Args, namespaces: BTreeSet<&Namespace>) -> CommandResult {
    check_flush_options(args)?;

    let names: Vec<&str> = namespaces.iter().map(|namespace| namespace.as_str()).collect();
    let command = String::from_utf8_lossy(&args[0]).to_uppercase();
    let action = format!("{command}: delete all keys of {}", names.join(", "));
    let result = delete_all(scope, namespaces).await;
    scope.audit(&action, &result);
    result
}

/// Deletes all keys of the namespaces, page by page. Keys that are written concurrently may survive. An atomic
/// namespace is emptied in one transaction instead.
async fn delete_all(scope: &CommandScope, namespaces: BTreeSet<&Namespace>) -> CommandResult {
    for namespace in &namespaces {
        scope.authorize(Permission::Scan, namespace, &[])?;
        scope.authorize(Permission::Delete, namespace, &[])?;
    }

    let mut any_deleted = false;
    for namespace in namespaces {
        if let Some(result) = atomic_request::run_on_all_keys(scope, namespace, &["flushdb".into()]).await {
            result.map_err(|error| error.uncertain_if(any_deleted))?;
            any_deleted = true;
            continue;
        }
        let mut pages = Pages::all(scope, namespace);
        while let Some(page) =
            pages.next(limits::SCAN_PAGE_MAX).await.map_err(|error| error.uncertain_if(any_deleted))?
        {
            let delete = |keys: &[Bytes]| {
                scope.write_in(namespace, keys.iter().map(|key| KeyWrite { key: key.clone(), value: None }).collect())
            };
            let batches: Vec<_> = page.chunks(FLUSH_BATCH_KEYS).map(delete).collect();
            let outcomes = join_all(batches).await;
            any_deleted |= outcomes.iter().any(Result::is_ok);
            if let Some(error) = outcomes.into_iter().filter_map(Result::err).max_by_key(CommandError::is_uncertain) {
                return Err(error.uncertain_if(any_deleted));
            }
        }
        scope.server.local.wait_for_usage(namespace).await;
    }
    Ok(Reply::OK)
}

/// Runs `WAIT`, which returns immediately because every acknowledged write is already on W replicas.
pub(crate) async fn wait(scope: CommandScope, args: Args) -> CommandResult {
    if integer(&args[1])? < 0 || integer(&args[2])? < 0 {
        return Err(CommandError::from_static("ERR timeout is negative"));
    }
    let replicas = scope.write_quorum(scope.server.database(scope.state.database)).map(Quorum::size);
    Ok(Reply::Integer(i64::from(replicas.unwrap_or(1).saturating_sub(1))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dbsize_extrapolates_linearly() {
        assert_eq!(extrapolate(20_010, 20, 1024), 1_024_512);
        assert_eq!(extrapolate(20_010, 1024, 1024), 20_010);
    }
}
