//! Commands on keys, whatever they hold, and on all keys of a namespace.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::future::join_all;
use rand::RngExt;

use crate::common::limits;
use crate::model::collection::Value;
use crate::model::types::Namespace;
use crate::net::Permission;
use crate::resp::commands::pages::Pages;
use crate::resp::parse::Words;
use crate::resp::reply::{Answer, Refusal, Reply};
use crate::resp::scope::{CommandScope, KeyWrite};
use crate::resp::update::{Parsed, Write, update};
use crate::resp::words::{ScanOptions, fits, integer, is, prefix};

/// Keys of one command that are deleted at the same time.
const AT_ONCE: usize = 32;
/// Keys that `DBSIZE` counts one by one, at least: with as many, an estimate is mostly within one percent.
const COUNTED: usize = 20_000;
/// Fewest keys, if there are as many, of which `RANDOMKEY` draws one.
const DRAWN_FROM: usize = 64;

pub(in crate::resp) async fn del(scope: CommandScope, words: Words) -> Answer {
    // A key that is named twice is deleted once.
    let mut keys = words[1..].to_vec();
    keys.sort_unstable();
    keys.dedup();

    if let [key] = &keys[..] {
        return scope.update(key, &words[..2]).await;
    }
    keys.iter().try_for_each(|key| scope.validate(key, &[Permission::Get, Permission::Delete]))?;

    let mut deleted = 0;
    for batch in keys.chunks(AT_ONCE) {
        let mut errors = Vec::new();
        for outcome in join_all(batch.iter().map(|key| delete(&scope, key))).await {
            match outcome {
                Ok(existed) => deleted += usize::from(existed),
                Err(refusal) => errors.push(refusal),
            }
        }
        // The error must account for the whole batch, including the keys after the first one that failed.
        if let Some(refusal) = errors.into_iter().max_by_key(Refusal::is_uncertain) {
            return Err(refusal.uncertain_if(deleted > 0));
        }
    }
    Ok(Reply::count(deleted))
}

/// Deletes a key. Returns whether it existed.
async fn delete(scope: &CommandScope, key: &Bytes) -> Result<bool, Refusal> {
    let reply = scope.update(key, &[Bytes::from_static(b"del"), key.clone()]).await?;
    Ok(reply.encodes(&Reply::yes(true)))
}

/// The part of `DEL` and `UNLINK` that runs for each key.
pub(in crate::resp) fn del_update(_: &[Bytes]) -> Parsed<'_> {
    update(|_, current| match current.value {
        Some(_) => Ok((Write::Delete, Reply::yes(true))),
        None => Ok((Write::Nothing, Reply::yes(false))),
    })
}

pub(in crate::resp) async fn exists(scope: CommandScope, words: Words) -> Answer {
    let held = scope.read_all(&words[1..]).await?;
    Ok(Reply::count(held.iter().filter(|held| held.value.is_some()).count()))
}

pub(in crate::resp) async fn kind(scope: CommandScope, words: Words) -> Answer {
    let held = scope.read(&words[1]).await?;
    Ok(Reply::Simple(held.value.map_or("none", |value| value.kind().name())))
}

pub(in crate::resp) async fn copy(scope: CommandScope, words: Words) -> Answer {
    let from = &words[1];
    let to = &words[2];
    let mut replaces = false;
    let mut target = scope.clone();
    let mut rest = &words[3..];

    loop {
        rest = match rest {
            [] => break,
            [word, rest @ ..] if is(word, "replace") => {
                replaces = true;
                rest
            }
            [word, number, rest @ ..] if is(word, "db") => {
                let database = usize::try_from(integer(number)?).ok();
                let database = database.filter(|database| *database < scope.server.settings.databases.len());
                let database = database.ok_or(Refusal::of("ERR DB index is out of range"))?;
                let mut standing = (*scope.standing).clone();
                standing.database = database;
                target.standing = standing.into();
                rest
            }
            _ => return Err(Refusal::SYNTAX),
        };
    }

    if from == to && scope.namespace(from) == target.namespace(to) {
        return Err(Refusal::of("ERR source and destination objects are the same"));
    }

    let held = scope.read(from).await?;
    let expiry = held.expiry();
    let Some(value) = held.value.map(|value| value.read()) else { return Ok(Reply::yes(false)) };

    if replaces {
        target.set(to, value, expiry).await?;
        Ok(Reply::yes(true))
    } else {
        Ok(Reply::yes(target.create(to, value, expiry).await?))
    }
}

pub(in crate::resp) async fn keys(scope: CommandScope, words: Words) -> Answer {
    let pattern = &words[1];
    if prefix(pattern).len() == pattern.len() && (1..=limits::KEY_MAX).contains(&pattern.len()) {
        // It is the name of one key.
        let held = scope.read(pattern).await?;
        return Ok(Reply::all(held.value.map(|_| pattern.clone())));
    }

    let mut pages = Pages::of(&scope, prefix(pattern), None);
    let mut found = Vec::new();
    while let Some(page) = pages.next(limits::SCAN_PAGE_MAX).await? {
        found.extend(page.into_iter().filter(|key| fits(pattern, key)));
        if found.len() > limits::REDIS_LISTED_MAX {
            return Err(Refusal::err(format!("more than {} keys: use SCAN", limits::REDIS_LISTED_MAX)));
        }
    }
    Ok(Reply::all(found))
}

/// A cursor is the part of the hash space to go on with, so it is good at every node; a page ends with such a part.
pub(in crate::resp) async fn scan(scope: CommandScope, words: Words) -> Answer {
    let cursor = std::str::from_utf8(&words[1]).ok().and_then(|cursor| cursor.parse::<u64>().ok());
    let cursor = cursor.ok_or(Refusal::of("ERR invalid cursor"))?;
    let options = ScanOptions::read(&words[2..], true)?;

    let begins = options.pattern.as_ref().map_or(&[][..], |pattern| prefix(pattern));
    let bucket = u32::try_from(cursor).ok().filter(|bucket| *bucket < scope.server.local.buckets());
    let Some(bucket) = bucket else { return Ok(page_reply(0, Vec::new())) };

    let mut pages = Pages::of(&scope, begins, Some(bucket));
    let (keys, next) = pages.up_to_a_boundary(options.count.unwrap_or(10)).await?;
    let mut keys: Vec<Bytes> = keys.into_iter().filter(|key| options.fits(key)).collect();

    if let Some(kind) = &options.kind {
        let held = scope.read_all(&keys).await?;
        let mut is_kind =
            held.iter().map(|held| held.value.as_ref().is_some_and(|value| is(kind, value.kind().name())));
        keys.retain(|_| is_kind.next().unwrap_or(false));
    }
    Ok(page_reply(next.unwrap_or(0), keys))
}

/// A page of any scan.
pub(in crate::resp) fn page_reply(next: u32, found: Vec<Bytes>) -> Reply {
    Reply::Array(vec![Reply::word(&next.to_string()), Reply::all(found)])
}

/// Counts the keys. Of more than [`COUNTED`], those in the rest of the hash space are taken to be as dense.
pub(in crate::resp) async fn dbsize(scope: CommandScope, _: Words) -> Answer {
    let (counted, next) = Pages::of(&scope, &[], None).up_to_a_boundary(COUNTED).await?;
    let parts = scope.server.local.buckets();
    let seen = next.unwrap_or(0);
    Ok(Reply::count(if seen == 0 { counted.len() } else { whole(counted.len(), seen, parts) }))
}

/// How many there are in all parts, if there are so many in those that were seen.
fn whole(found: usize, seen: u32, parts: u32) -> usize {
    let whole = found as u128 * u128::from(parts) / u128::from(seen.max(1));
    usize::try_from(whole).unwrap_or(usize::MAX)
}

/// One of the keys in a part of the hash space that is drawn, or where it has few, in those behind it.
pub(in crate::resp) async fn randomkey(scope: CommandScope, _: Words) -> Answer {
    let mut rng = scope.server.env.rng("randomkey");
    let start = rng.random_range(0..scope.server.local.buckets());

    // From there to the end, then from the beginning.
    for from in [start, 0] {
        let mut next = Some(from);
        while let Some(from) = next {
            let (keys, rest) = Pages::of(&scope, &[], Some(from)).up_to_a_boundary(DRAWN_FROM).await?;
            if !keys.is_empty() {
                return Ok(Reply::Bulk(keys[rng.random_range(0..keys.len())].clone()));
            }
            next = rest;
        }
    }
    Ok(Reply::Null)
}

pub(in crate::resp) async fn flushdb(scope: CommandScope, words: Words) -> Answer {
    flush(&scope, &words, [scope.server.database(scope.standing.database)].into()).await
}

pub(in crate::resp) async fn flushall(scope: CommandScope, words: Words) -> Answer {
    let settings = &scope.server.settings;
    let all = settings.databases.iter().chain(settings.prefixes.iter().map(|(_, of)| of)).collect();
    flush(&scope, &words, all).await
}

/// Deletes all keys of namespaces, one after the other: keys that are written meanwhile may stay.
async fn flush(scope: &CommandScope, words: &Words, namespaces: BTreeSet<&Namespace>) -> Answer {
    if !matches!(&words[1..], [] | [_]) || words.get(1).is_some_and(|word| !is(word, "sync") && !is(word, "async")) {
        return Err(Refusal::SYNTAX);
    }

    for namespace in &namespaces {
        scope.authorize(Permission::Scan, namespace, &[])?;
        scope.authorize(Permission::Delete, namespace, &[])?;
    }

    let mut any_deleted = false;
    for namespace in namespaces {
        let mut pages = Pages::all(scope, namespace);
        while let Some(page) =
            pages.next(limits::SCAN_PAGE_MAX).await.map_err(|error| error.uncertain_if(any_deleted))?
        {
            let has_keys = !page.is_empty();
            let deletes = page.into_iter().map(|key| KeyWrite { key, value: None }).collect();
            scope.write_in(namespace, deletes).await.map_err(|error| error.uncertain_if(any_deleted))?;
            any_deleted |= has_keys;
        }
    }
    Ok(Reply::OK)
}

pub(in crate::resp) async fn object(scope: CommandScope, words: Words) -> Answer {
    let [_, what, key] = &words[..] else {
        return Err(Refusal::of("ERR Unknown subcommand or wrong number of arguments for 'object'. Try OBJECT HELP."));
    };
    let Some(value) = scope.read(key).await?.value else { return Ok(Reply::Null) };

    match () {
        () if is(what, "encoding") => Ok(Reply::word(encoding(&value.read()))),
        () if is(what, "refcount") => Ok(Reply::Integer(1)),
        () if is(what, "idletime") => Ok(Reply::Integer(0)),
        () => Err(Refusal::of("ERR only OBJECT ENCODING, REFCOUNT and IDLETIME are known here")),
    }
}

/// What a key takes in the storage of one of its owners, roughly.
pub(in crate::resp) async fn memory(scope: CommandScope, words: Words) -> Answer {
    /// Bytes of a record beside its key and value.
    const RECORD: usize = 64;
    match &words[1..] {
        [what, key, ..] if is(what, "usage") => {
            let held = scope.read(key).await?;
            Ok(held.value.as_ref().map_or(Reply::Null, |_| Reply::count(RECORD + key.len() + held.stored.len())))
        }
        _ => Err(Refusal::of("ERR only MEMORY USAGE is known here: what a node takes is in its metrics")),
    }
}

/// What Redis would keep such a value in: here all collections have one form.
fn encoding(value: &Value) -> &'static str {
    match value {
        Value::String(bytes) if integer(bytes).is_ok() => "int",
        Value::String(bytes) if bytes.len() <= 44 => "embstr",
        Value::String(_) => "raw",
        _ => "listpack",
    }
}

/// Every write that was answered is at W owners already.
pub(in crate::resp) async fn wait(scope: CommandScope, words: Words) -> Answer {
    if integer(&words[1])? < 0 || integer(&words[2])? < 0 {
        return Err(Refusal::of("ERR timeout is negative"));
    }
    let view = scope.server.local.view();
    let policy = view.policy(scope.server.database(scope.standing.database));
    let held = policy.and_then(|policy| scope.standing.w.unwrap_or(policy.w).needed(policy.n).ok());
    Ok(Reply::Integer(i64::from(held.unwrap_or(1).saturating_sub(1))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_not_counted_is_taken_to_be_as_dense() {
        assert_eq!(whole(20_010, 20, 1024), 1_024_512);
        assert_eq!(whole(20_010, 1024, 1024), 20_010);
    }
}
