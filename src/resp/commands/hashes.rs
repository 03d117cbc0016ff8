//! Commands on hashes.

use bytes::Bytes;

use crate::collection::Kind;
use crate::collection::Stored;
use crate::collection::Value;
use crate::resp::ask::CommandScope;
use crate::resp::ask::Held;
use crate::resp::ask::Write;
use crate::resp::commands::members::Members;
use crate::resp::commands::members::draw;
use crate::resp::commands::members::remove;
use crate::resp::commands::members::wanted;
use crate::resp::commands::strings;
use crate::resp::parse::Words;
use crate::resp::reply::Answer;
use crate::resp::reply::Refusal;
use crate::resp::reply::Reply;
use crate::resp::words::ScanOptions;
use crate::resp::words::float;
use crate::resp::words::integer;

type Field = (Bytes, Bytes);

fn fields(value: Option<Stored>) -> Result<Vec<Field>, Refusal> {
    match value.map(|value| value.read()) {
        None => Ok(Vec::new()),
        Some(Value::Hash(fields)) => Ok(fields),
        Some(_) => Err(Refusal::WRONG_TYPE),
    }
}

fn name(field: &Field) -> &Bytes {
    &field.0
}

async fn read(ask: &CommandScope, key: &Bytes) -> Result<Vec<Field>, Refusal> {
    fields(ask.read(key).await?.value)
}

/// What one field holds.
async fn field(ask: &CommandScope, words: &Words) -> Result<Option<Bytes>, Refusal> {
    let Some(all) = ask.find(&words[1], Kind::Hash).await? else { return Ok(None) };
    Ok(all.member(&words[2]).map(|field| all.part(field.value)))
}

fn value_of(fields: &[Field], name: &[u8]) -> Option<Bytes> {
    fields.iter().find(|(field, _)| field == name).map(|(_, value)| value.clone())
}

pub(in crate::resp) async fn hset(ask: CommandScope, words: Words) -> Answer {
    Ok(Reply::count(set(&ask, &words, "hset").await?))
}

pub(in crate::resp) async fn hmset(ask: CommandScope, words: Words) -> Answer {
    set(&ask, &words, "hmset").await.map(|_| Reply::OK)
}

/// Sets fields. Returns how many were not there.
async fn set(ask: &CommandScope, words: &Words, command: &str) -> Result<usize, Refusal> {
    let pairs = &words[2..];
    if pairs.len() % 2 == 1 {
        return Err(Refusal::err(format!("wrong number of arguments for '{command}' command")));
    }

    let added = ask.change(&words[1], |held: Held| {
        let mut fields = Members::new(fields(held.value)?, pairs.len() / 2, name);
        let mut added = 0;
        for pair in pairs.chunks(2) {
            match fields.find(&pair[0]) {
                Some((_, value)) => *value = pair[1].clone(),
                None => {
                    fields.push((pair[0].clone(), pair[1].clone()));
                    added += 1;
                }
            }
        }
        Ok((Write::Value(Value::Hash(fields.into_all())), added))
    });
    added.await
}

pub(in crate::resp) async fn hsetnx(ask: CommandScope, words: Words) -> Answer {
    let answer = ask.change(&words[1], |held: Held| {
        let mut fields = fields(held.value)?;
        if value_of(&fields, &words[2]).is_some() {
            return Ok((Write::Nothing, Reply::yes(false)));
        }
        fields.push((words[2].clone(), words[3].clone()));
        Ok((Write::Value(Value::Hash(fields)), Reply::yes(true)))
    });
    answer.await
}

pub(in crate::resp) async fn hget(ask: CommandScope, words: Words) -> Answer {
    Ok(Reply::maybe(field(&ask, &words).await?))
}

pub(in crate::resp) async fn hmget(ask: CommandScope, words: Words) -> Answer {
    let wanted = &words[2..];
    let mut fields = Members::new(read(&ask, &words[1]).await?, wanted.len(), name);
    Ok(Reply::Array(
        wanted.iter().map(|field| Reply::maybe(fields.find(field).map(|(_, value)| value.clone()))).collect(),
    ))
}

pub(in crate::resp) async fn hgetall(ask: CommandScope, words: Words) -> Answer {
    let fields = read(&ask, &words[1]).await?;
    Ok(Reply::Map(fields.into_iter().map(|(field, value)| (Reply::Bulk(field), Reply::Bulk(value))).collect()))
}

pub(in crate::resp) async fn hkeys(ask: CommandScope, words: Words) -> Answer {
    Ok(Reply::all(read(&ask, &words[1]).await?.into_iter().map(|(field, _)| field)))
}

pub(in crate::resp) async fn hvals(ask: CommandScope, words: Words) -> Answer {
    Ok(Reply::all(read(&ask, &words[1]).await?.into_iter().map(|(_, value)| value)))
}

pub(in crate::resp) async fn hlen(ask: CommandScope, words: Words) -> Answer {
    Ok(Reply::count(ask.find(&words[1], Kind::Hash).await?.map_or(0, |all| all.len())))
}

pub(in crate::resp) async fn hexists(ask: CommandScope, words: Words) -> Answer {
    Ok(Reply::yes(field(&ask, &words).await?.is_some()))
}

pub(in crate::resp) async fn hstrlen(ask: CommandScope, words: Words) -> Answer {
    Ok(Reply::count(field(&ask, &words).await?.map_or(0, |value| value.len())))
}

pub(in crate::resp) async fn hdel(ask: CommandScope, words: Words) -> Answer {
    let answer = ask.change(&words[1], |held: Held| {
        let mut fields = fields(held.value)?;
        let removed = remove(&mut fields, &words[2..], name);
        let write = if removed > 0 { Write::Value(Value::Hash(fields)) } else { Write::Nothing };
        Ok((write, Reply::count(removed)))
    });
    answer.await
}

pub(in crate::resp) async fn hincrby(ask: CommandScope, words: Words) -> Answer {
    let by = integer(&words[3])?;
    let answer = ask.change(&words[1], |held: Held| {
        let fields = fields(held.value)?;
        let old = value_of(&fields, &words[2]);
        let sum = match old.as_deref().map(integer) {
            Some(Err(_)) => return Err(Refusal::of("ERR hash value is not an integer")),
            _ => strings::sum(old.as_deref(), by)?,
        };
        Ok((with(fields, &words[2], sum.to_string().into()), Reply::Integer(sum)))
    });
    answer.await
}

pub(in crate::resp) async fn hincrbyfloat(ask: CommandScope, words: Words) -> Answer {
    if float(&words[3]).ok_or(Refusal::NOT_A_FLOAT)?.is_infinite() {
        return Err(Refusal::of("ERR value is NaN or Infinity"));
    }

    let answer = ask.change(&words[1], |held: Held| {
        let fields = fields(held.value)?;
        let old = value_of(&fields, &words[2]);
        let sum = strings::float_sum(old.as_deref(), &words[3], Refusal::of("ERR hash value is not a float"))?;
        Ok((with(fields, &words[2], sum.clone()), Reply::Bulk(sum)))
    });
    answer.await
}

/// These fields, one of which has this value.
fn with(fields: Vec<Field>, field: &Bytes, value: Bytes) -> Write {
    let mut fields = Members::new(fields, 1, name);
    match fields.find(field) {
        Some((_, old)) => *old = value,
        None => fields.push((field.clone(), value)),
    }
    Write::Value(Value::Hash(fields.into_all()))
}

pub(in crate::resp) async fn hrandfield(ask: CommandScope, words: Words) -> Answer {
    let (count, with_values) = wanted(&words[2..], "withvalues")?;
    let fields = read(&ask, &words[1]).await?;
    let drawn = draw(&ask, fields.len(), count.unwrap_or(1))?;
    let Some(_) = count else { return Ok(Reply::maybe(drawn.first().map(|at| fields[*at].0.clone()))) };

    if with_values {
        let pair = |at: &usize| (Reply::Bulk(fields[*at].0.clone()), Reply::Bulk(fields[*at].1.clone()));
        return Ok(Reply::Pairs(drawn.iter().map(pair).collect()));
    }
    Ok(Reply::all(drawn.iter().map(|at| fields[*at].0.clone())))
}

/// A collection is one value, so a page holds all of it.
pub(in crate::resp) async fn hscan(ask: CommandScope, words: Words) -> Answer {
    let fields = read(&ask, &words[1]).await?;
    let options = scan_options(&words, !fields.is_empty())?;
    let fields = fields.into_iter().filter(|(field, _)| options.fits(field));
    Ok(whole(fields.flat_map(|(field, value)| [field, value])))
}

/// The options of a scan of a collection. Where there is none, Redis does not look at them.
pub(super) fn scan_options(words: &Words, is_there: bool) -> Result<ScanOptions, Refusal> {
    let cursor = std::str::from_utf8(&words[2]).ok().and_then(|cursor| cursor.parse::<u64>().ok());
    cursor.ok_or(Refusal::of("ERR invalid cursor"))?;
    if is_there { ScanOptions::read(&words[3..], false) } else { Ok(ScanOptions::default()) }
}

/// The one page of a scan of a collection.
pub(super) fn whole(found: impl Iterator<Item = Bytes>) -> Reply {
    Reply::Array(vec![Reply::word("0"), Reply::all(found)])
}
