//! Commands on keys, whatever they hold, and on all keys of a namespace.

use std::collections::BTreeSet;

use bytes::Bytes;
use rand::RngExt;

use crate::collection::Value;
use crate::env::join_all;
use crate::limits;
use crate::resp::ask::CommandScope;
use crate::resp::ask::Held;
use crate::resp::ask::Write;
use crate::resp::commands::pages::Pages;
use crate::resp::parse::Words;
use crate::resp::reply::Answer;
use crate::resp::reply::Refusal;
use crate::resp::reply::Reply;
use crate::resp::words::ScanOptions;
use crate::resp::words::fits;
use crate::resp::words::integer;
use crate::resp::words::is;
use crate::resp::words::prefix;
use crate::types::Namespace;

/// Keys of one command that are deleted at the same time.
const AT_ONCE: usize = 32;
/// Keys that `DBSIZE` counts one by one, at least: with as many, an estimate is mostly within one percent.
const COUNTED: usize = 20_000;
/// Fewest keys, if there are as many, of which `RANDOMKEY` draws one.
const DRAWN_FROM: usize = 64;

pub(in crate::resp) async fn del(ask: CommandScope, words: Words) -> Answer {
    // A key that is named twice is deleted once.
    let mut keys = words[1..].to_vec();
    keys.sort_unstable();
    keys.dedup();

    let mut deleted = 0;
    for some in keys.chunks(AT_ONCE) {
        for outcome in join_all(some.iter().map(|key| delete(&ask, key))).await {
            deleted += usize::from(outcome?);
        }
    }
    Ok(Reply::count(deleted))
}

/// Deletes a key. Returns whether it was there.
async fn delete(ask: &CommandScope, key: &Bytes) -> Result<bool, Refusal> {
    let answer = ask.change(key, |held: Held| match held.value {
        Some(_) => Ok((Write::Delete, true)),
        None => Ok((Write::Nothing, false)),
    });
    answer.await
}

pub(in crate::resp) async fn exists(ask: CommandScope, words: Words) -> Answer {
    let held = ask.read_all(&words[1..]).await?;
    Ok(Reply::count(held.iter().filter(|held| held.value.is_some()).count()))
}

pub(in crate::resp) async fn kind(ask: CommandScope, words: Words) -> Answer {
    let held = ask.read(&words[1]).await?;
    Ok(Reply::Simple(held.value.map_or("none", |value| value.kind().name())))
}

pub(in crate::resp) async fn copy(ask: CommandScope, words: Words) -> Answer {
    let from = &words[1];
    let to = &words[2];
    let mut replaces = false;
    let mut target = ask.clone();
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
                let database = database.filter(|database| *database < ask.server.settings.databases.len());
                let database = database.ok_or(Refusal::of("ERR DB index is out of range"))?;
                let mut standing = (*ask.standing).clone();
                standing.database = database;
                target.standing = standing.into();
                rest
            }
            _ => return Err(Refusal::SYNTAX),
        };
    }

    if from == to && ask.namespace(from) == target.namespace(to) {
        return Err(Refusal::of("ERR source and destination objects are the same"));
    }

    let held = ask.read(from).await?;
    let life = held.life();
    let Some(value) = held.value.map(|value| value.read()) else { return Ok(Reply::yes(false)) };

    if replaces {
        target.change(to, |_| Ok((Write::Lasting(value.clone(), life), Reply::yes(true)))).await
    } else {
        Ok(Reply::yes(target.create(to, value, life).await?))
    }
}

pub(in crate::resp) async fn keys(ask: CommandScope, words: Words) -> Answer {
    let pattern = &words[1];
    if prefix(pattern).len() == pattern.len() && (1..=limits::KEY_MAX).contains(&pattern.len()) {
        // It is the name of one key.
        let held = ask.read(pattern).await?;
        return Ok(Reply::all(held.value.map(|_| pattern.clone())));
    }

    let mut pages = Pages::of(&ask, prefix(pattern), None);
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
pub(in crate::resp) async fn scan(ask: CommandScope, words: Words) -> Answer {
    let cursor = std::str::from_utf8(&words[1]).ok().and_then(|cursor| cursor.parse::<u64>().ok());
    let cursor = cursor.ok_or(Refusal::of("ERR invalid cursor"))?;
    let options = ScanOptions::read(&words[2..], true)?;

    let begins = options.pattern.as_ref().map_or(&[][..], |pattern| prefix(pattern));
    let bucket = u32::try_from(cursor).ok().filter(|bucket| *bucket < ask.server.local.buckets());
    let Some(bucket) = bucket else { return Ok(page_reply(0, Vec::new())) };

    let mut pages = Pages::of(&ask, begins, Some(bucket));
    let (keys, next) = pages.up_to_a_boundary(options.count.unwrap_or(10)).await?;
    let mut keys: Vec<Bytes> = keys.into_iter().filter(|key| options.fits(key)).collect();

    if let Some(kind) = &options.kind {
        let held = ask.read_all(&keys).await?;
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
pub(in crate::resp) async fn dbsize(ask: CommandScope, _: Words) -> Answer {
    let (counted, next) = Pages::of(&ask, &[], None).up_to_a_boundary(COUNTED).await?;
    let parts = ask.server.local.buckets();
    let seen = next.unwrap_or(0);
    Ok(Reply::count(if seen == 0 { counted.len() } else { whole(counted.len(), seen, parts) }))
}

/// How many there are in all parts, if there are so many in those that were seen.
fn whole(found: usize, seen: u32, parts: u32) -> usize {
    let whole = found as u128 * u128::from(parts) / u128::from(seen.max(1));
    usize::try_from(whole).unwrap_or(usize::MAX)
}

/// One of the keys in a part of the hash space that is drawn, or where it has few, in those behind it.
pub(in crate::resp) async fn randomkey(ask: CommandScope, _: Words) -> Answer {
    let mut rng = ask.server.env.rng("randomkey");
    let start = rng.random_range(0..ask.server.local.buckets());

    // From there to the end, then from the beginning.
    for from in [start, 0] {
        let mut next = Some(from);
        while let Some(from) = next {
            let (keys, rest) = Pages::of(&ask, &[], Some(from)).up_to_a_boundary(DRAWN_FROM).await?;
            if !keys.is_empty() {
                return Ok(Reply::Bulk(keys[rng.random_range(0..keys.len())].clone()));
            }
            next = rest;
        }
    }
    Ok(Reply::Null)
}

pub(in crate::resp) async fn flushdb(ask: CommandScope, words: Words) -> Answer {
    flush(&ask, &words, [ask.server.database(ask.standing.database)].into()).await
}

pub(in crate::resp) async fn flushall(ask: CommandScope, words: Words) -> Answer {
    let settings = &ask.server.settings;
    let all = settings.databases.iter().chain(settings.prefixes.iter().map(|(_, of)| of)).collect();
    flush(&ask, &words, all).await
}

/// Deletes all keys of namespaces, one after the other: keys that are written meanwhile may stay.
async fn flush(ask: &CommandScope, words: &Words, namespaces: BTreeSet<&Namespace>) -> Answer {
    if !matches!(&words[1..], [] | [_]) || words.get(1).is_some_and(|word| !is(word, "sync") && !is(word, "async")) {
        return Err(Refusal::SYNTAX);
    }

    for namespace in namespaces {
        let mut pages = Pages::all(ask, namespace);
        while let Some(page) = pages.next(limits::SCAN_PAGE_MAX).await? {
            ask.replace_in(namespace, page.into_iter().map(|key| (key, None)).collect()).await?;
        }
    }
    Ok(Reply::OK)
}

pub(in crate::resp) async fn object(ask: CommandScope, words: Words) -> Answer {
    let [_, what, key] = &words[..] else {
        return Err(Refusal::of("ERR Unknown subcommand or wrong number of arguments for 'object'. Try OBJECT HELP."));
    };
    let Some(value) = ask.read(key).await?.value else { return Ok(Reply::Null) };

    match () {
        () if is(what, "encoding") => Ok(Reply::word(encoding(&value.read()))),
        () if is(what, "refcount") => Ok(Reply::Integer(1)),
        () if is(what, "idletime") => Ok(Reply::Integer(0)),
        () => Err(Refusal::of("ERR only OBJECT ENCODING, REFCOUNT and IDLETIME are known here")),
    }
}

/// What a key takes in the storage of one of its owners, roughly.
pub(in crate::resp) async fn memory(ask: CommandScope, words: Words) -> Answer {
    /// Bytes of a record beside its key and value.
    const RECORD: usize = 64;
    match &words[1..] {
        [what, key, ..] if is(what, "usage") => {
            let held = ask.read(key).await?;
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
pub(in crate::resp) async fn wait(ask: CommandScope, words: Words) -> Answer {
    if integer(&words[1])? < 0 || integer(&words[2])? < 0 {
        return Err(Refusal::of("ERR timeout is negative"));
    }
    let view = ask.server.local.view();
    let policy = view.policy(ask.server.database(ask.standing.database));
    let held = policy.and_then(|policy| ask.standing.w.unwrap_or(policy.w).needed(policy.n).ok());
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
