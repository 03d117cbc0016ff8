//! Commands on hashes.

use std::collections::BTreeMap;

use bytes::Bytes;
use dynamomini_collections::{EncodedValue, Member, ValueKind};

use crate::args::{float, integer};
use crate::reply::{CommandError, CommandResult, Reply};
use crate::types::members::{look_up, name_reply, parse_sample_args, remove, sample, scan};
use crate::types::strings;
use crate::update::{KeyState, Parsed, UpdateContext, UpdateResult, Write, update};

/// Returns the value of a field.
fn field(current: KeyState, name: &[u8]) -> Result<Option<Bytes>, CommandError> {
    let hash = current.collection(ValueKind::Hash)?;
    Ok(hash.member(name).map(|field| hash.part(field.value)))
}

fn value_reply(hash: &EncodedValue, field: Member<'_>) -> Reply {
    Reply::Bulk(hash.part(field.value))
}

pub(crate) fn hset(args: &[Bytes]) -> Parsed<'_> {
    set(args, "hset", Reply::count)
}

pub(crate) fn hmset(args: &[Bytes]) -> Parsed<'_> {
    set(args, "hmset", |_| Reply::OK)
}

/// Sets the given fields. `reply` builds the command's reply from the number of fields that did not exist before.
fn set<'a>(args: &'a [Bytes], command: &str, reply: fn(usize) -> Reply) -> Parsed<'a> {
    let pairs = &args[2..];
    if pairs.len() % 2 == 1 {
        return Err(CommandError::wrong_arity(command));
    }

    update(move |_, current| {
        let hash = current.collection(ValueKind::Hash)?;
        let found = hash.find_all(pairs.iter().step_by(2));
        // If a field is listed twice, its first occurrence determines its position in the hash, and its last occurrence
        // determines its value.
        let mut values: BTreeMap<&Bytes, &Bytes> = BTreeMap::new();
        values.extend(pairs.chunks(2).map(|pair| (&pair[0], &pair[1])));
        let added = values.len() - found.len();

        let mut edit = hash.edit();
        for name in pairs.iter().step_by(2) {
            let Some(value) = values.remove(name) else { continue };
            let span = found.get(&name[..]).map_or(hash.end()..hash.end(), |entry| entry.span.clone());
            edit.replace(span, Member::field(name, value));
        }
        Ok((Write::edit(edit), reply(added)))
    })
}

/// Updates one field. `compute` receives the field's old value and returns the new value and the reply. If the new
/// value is `None`, the field is left unchanged.
fn update_field(
    current: KeyState,
    name: &[u8],
    compute: impl FnOnce(Option<&[u8]>) -> Result<(Option<Bytes>, Reply), CommandError>,
) -> UpdateResult {
    let hash = current.collection(ValueKind::Hash)?;
    let old = hash.find(name);
    let (value, reply) = compute(old.as_ref().map(|entry| entry.member.value))?;

    let mut edit = hash.edit();
    if let Some(value) = &value {
        edit.replace(old.map_or(hash.end()..hash.end(), |entry| entry.span), Member::field(name, value));
    }
    Ok((Write::edit(edit), reply))
}

pub(crate) fn hsetnx(args: &[Bytes]) -> Parsed<'_> {
    update(move |_, current| {
        update_field(current, &args[2], |old| {
            Ok((old.is_none().then(|| args[3].clone()), Reply::boolean(old.is_none())))
        })
    })
}

pub(crate) fn hget(args: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    Ok(Reply::bulk_or_null(field(current, &args[2])?))
}

pub(crate) fn hmget(args: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    let hash = current.collection(ValueKind::Hash)?;
    Ok(look_up(&hash, &args[2..], |field| value_reply(&hash, field), &Reply::Null))
}

pub(crate) fn hgetall(_: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    let hash = current.collection(ValueKind::Hash)?;
    Ok(Reply::Map(hash.members().map(|field| (name_reply(&hash, field), value_reply(&hash, field))).collect()))
}

pub(crate) fn hkeys(_: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    let hash = current.collection(ValueKind::Hash)?;
    Ok(Reply::Array(hash.members().map(|field| name_reply(&hash, field)).collect()))
}

pub(crate) fn hvals(_: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    let hash = current.collection(ValueKind::Hash)?;
    Ok(Reply::Array(hash.members().map(|field| value_reply(&hash, field)).collect()))
}

pub(crate) fn hlen(_: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    Ok(Reply::count(current.collection(ValueKind::Hash)?.len()))
}

pub(crate) fn hexists(args: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    Ok(Reply::boolean(field(current, &args[2])?.is_some()))
}

pub(crate) fn hstrlen(args: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    Ok(Reply::count(field(current, &args[2])?.map_or(0, |value| value.len())))
}

pub(crate) fn hdel(args: &[Bytes]) -> Parsed<'_> {
    remove(ValueKind::Hash, &args[2..])
}

pub(crate) fn hincrby(args: &[Bytes]) -> Parsed<'_> {
    let increment = integer(&args[3])?;
    update(move |_, current| {
        update_field(current, &args[2], |old| {
            if old.is_some_and(|old| integer(old).is_err()) {
                return Err(CommandError::from_static("ERR hash value is not an integer"));
            }
            let sum = strings::sum(old, increment)?;
            Ok((Some(sum.to_string().into()), Reply::Integer(sum)))
        })
    })
}

pub(crate) fn hincrbyfloat(args: &[Bytes]) -> Parsed<'_> {
    if float(&args[3]).ok_or(CommandError::NOT_A_FLOAT)?.is_infinite() {
        return Err(CommandError::from_static("ERR value is NaN or Infinity"));
    }

    update(move |_, current| {
        update_field(current, &args[2], |old| {
            let sum = strings::float_sum(old, &args[3], CommandError::from_static("ERR hash value is not a float"))?;
            Ok((Some(sum.clone()), Reply::Bulk(sum)))
        })
    })
}

pub(crate) fn hrandfield(args: &[Bytes], context: UpdateContext, current: KeyState) -> CommandResult {
    let (count, with_values) = parse_sample_args(&args[2..], "withvalues")?;
    let hash = current.collection(ValueKind::Hash)?;
    let mut sampled = sample(&hash, context.rng(), count.unwrap_or(1))?.map(|entry| entry.member);
    Ok(match count {
        None => sampled.next().map_or(Reply::Null, |field| name_reply(&hash, field)),
        Some(_) if with_values => {
            Reply::Pairs(sampled.map(|field| (name_reply(&hash, field), value_reply(&hash, field))).collect())
        }
        Some(_) => Reply::Array(sampled.map(|field| name_reply(&hash, field)).collect()),
    })
}

pub(crate) fn hscan(args: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    let hash = current.collection(ValueKind::Hash)?;
    scan(&hash, args, |field| Some(hash.part(field.value)))
}
