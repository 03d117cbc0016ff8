//! Commands on hashes.

use bytes::Bytes;

use crate::model::collection::{EncodedValue, Value, ValueKind};
use crate::resp::commands::members::{Members, draw, remove, wanted};
use crate::resp::commands::strings;
use crate::resp::parse::Words;
use crate::resp::reply::{Answer, Refusal, Reply};
use crate::resp::scope::CommandScope;
use crate::resp::update::{Parsed, Write, update};
use crate::resp::words::{ScanOptions, float, integer};

type Field = (Bytes, Bytes);

fn fields(value: Option<EncodedValue>) -> Result<Vec<Field>, Refusal> {
    match value.map(|value| value.read()) {
        None => Ok(Vec::new()),
        Some(Value::Hash(fields)) => Ok(fields),
        Some(_) => Err(Refusal::WRONG_TYPE),
    }
}

fn name(field: &Field) -> &Bytes {
    &field.0
}

async fn read(scope: &CommandScope, key: &Bytes) -> Result<Vec<Field>, Refusal> {
    fields(scope.read(key).await?.value)
}

/// What one field holds.
async fn field(scope: &CommandScope, words: &Words) -> Result<Option<Bytes>, Refusal> {
    let Some(all) = scope.find(&words[1], ValueKind::Hash).await? else { return Ok(None) };
    Ok(all.member(&words[2]).map(|field| all.part(field.value)))
}

fn value_of(fields: &[Field], name: &[u8]) -> Option<Bytes> {
    fields.iter().find(|(field, _)| field == name).map(|(_, value)| value.clone())
}

pub(in crate::resp) fn hset(words: &[Bytes]) -> Parsed<'_> {
    set(words, "hset", Reply::count)
}

pub(in crate::resp) fn hmset(words: &[Bytes]) -> Parsed<'_> {
    set(words, "hmset", |_| Reply::OK)
}

/// Sets fields. `reply` receives the number of fields that are new.
fn set<'a>(words: &'a [Bytes], command: &str, reply: fn(usize) -> Reply) -> Parsed<'a> {
    let pairs = &words[2..];
    if pairs.len() % 2 == 1 {
        return Err(Refusal::err(format!("wrong number of arguments for '{command}' command")));
    }

    update(move |_, current| {
        let mut fields = Members::new(fields(current.value)?, pairs.len() / 2, name);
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
        Ok((Write::Value(Value::Hash(fields.into_all())), reply(added)))
    })
}

pub(in crate::resp) fn hsetnx(words: &[Bytes]) -> Parsed<'_> {
    update(move |_, current| {
        let mut fields = fields(current.value)?;
        if value_of(&fields, &words[2]).is_some() {
            return Ok((Write::Nothing, Reply::yes(false)));
        }
        fields.push((words[2].clone(), words[3].clone()));
        Ok((Write::Value(Value::Hash(fields)), Reply::yes(true)))
    })
}

pub(in crate::resp) async fn hget(scope: CommandScope, words: Words) -> Answer {
    Ok(Reply::maybe(field(&scope, &words).await?))
}

pub(in crate::resp) async fn hmget(scope: CommandScope, words: Words) -> Answer {
    let wanted = &words[2..];
    let mut fields = Members::new(read(&scope, &words[1]).await?, wanted.len(), name);
    Ok(Reply::Array(
        wanted.iter().map(|field| Reply::maybe(fields.find(field).map(|(_, value)| value.clone()))).collect(),
    ))
}

pub(in crate::resp) async fn hgetall(scope: CommandScope, words: Words) -> Answer {
    let fields = read(&scope, &words[1]).await?;
    Ok(Reply::Map(fields.into_iter().map(|(field, value)| (Reply::Bulk(field), Reply::Bulk(value))).collect()))
}

pub(in crate::resp) async fn hkeys(scope: CommandScope, words: Words) -> Answer {
    Ok(Reply::all(read(&scope, &words[1]).await?.into_iter().map(|(field, _)| field)))
}

pub(in crate::resp) async fn hvals(scope: CommandScope, words: Words) -> Answer {
    Ok(Reply::all(read(&scope, &words[1]).await?.into_iter().map(|(_, value)| value)))
}

pub(in crate::resp) async fn hlen(scope: CommandScope, words: Words) -> Answer {
    Ok(Reply::count(scope.find(&words[1], ValueKind::Hash).await?.map_or(0, |all| all.len())))
}

pub(in crate::resp) async fn hexists(scope: CommandScope, words: Words) -> Answer {
    Ok(Reply::yes(field(&scope, &words).await?.is_some()))
}

pub(in crate::resp) async fn hstrlen(scope: CommandScope, words: Words) -> Answer {
    Ok(Reply::count(field(&scope, &words).await?.map_or(0, |value| value.len())))
}

pub(in crate::resp) fn hdel(words: &[Bytes]) -> Parsed<'_> {
    update(move |_, current| {
        let mut fields = fields(current.value)?;
        let removed = remove(&mut fields, &words[2..], name);
        let write = if removed > 0 { Write::Value(Value::Hash(fields)) } else { Write::Nothing };
        Ok((write, Reply::count(removed)))
    })
}

pub(in crate::resp) fn hincrby(words: &[Bytes]) -> Parsed<'_> {
    let by = integer(&words[3])?;
    update(move |_, current| {
        let fields = fields(current.value)?;
        let old = value_of(&fields, &words[2]);
        let sum = match old.as_deref().map(integer) {
            Some(Err(_)) => return Err(Refusal::of("ERR hash value is not an integer")),
            _ => strings::sum(old.as_deref(), by)?,
        };
        Ok((with(fields, &words[2], sum.to_string().into()), Reply::Integer(sum)))
    })
}

pub(in crate::resp) fn hincrbyfloat(words: &[Bytes]) -> Parsed<'_> {
    if float(&words[3]).ok_or(Refusal::NOT_A_FLOAT)?.is_infinite() {
        return Err(Refusal::of("ERR value is NaN or Infinity"));
    }

    update(move |_, current| {
        let fields = fields(current.value)?;
        let old = value_of(&fields, &words[2]);
        let sum = strings::float_sum(old.as_deref(), &words[3], Refusal::of("ERR hash value is not a float"))?;
        Ok((with(fields, &words[2], sum.clone()), Reply::Bulk(sum)))
    })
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

pub(in crate::resp) async fn hrandfield(scope: CommandScope, words: Words) -> Answer {
    let (count, with_values) = wanted(&words[2..], "withvalues")?;
    let fields = read(&scope, &words[1]).await?;
    let drawn = draw(scope.server.env.rng("draw"), fields.len(), count.unwrap_or(1))?;
    let Some(_) = count else { return Ok(Reply::maybe(drawn.first().map(|at| fields[*at].0.clone()))) };

    if with_values {
        let pair = |at: &usize| (Reply::Bulk(fields[*at].0.clone()), Reply::Bulk(fields[*at].1.clone()));
        return Ok(Reply::Pairs(drawn.iter().map(pair).collect()));
    }
    Ok(Reply::all(drawn.iter().map(|at| fields[*at].0.clone())))
}

/// A collection is one value, so a page holds all of it.
pub(in crate::resp) async fn hscan(scope: CommandScope, words: Words) -> Answer {
    let fields = read(&scope, &words[1]).await?;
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
