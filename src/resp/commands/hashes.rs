//! Commands on hashes.

use bytes::Bytes;

use crate::model::collection::{EncodedValue, Value, ValueKind};
use crate::resp::args::{ScanOptions, float, integer};
use crate::resp::commands::members::{Members, parse_sample_args, remove, sample_indices};
use crate::resp::commands::strings;
use crate::resp::parse::Args;
use crate::resp::reply::{CommandError, CommandResult, Reply};
use crate::resp::scope::CommandScope;
use crate::resp::update::{Parsed, Write, update};

type Field = (Bytes, Bytes);

fn fields(value: Option<EncodedValue>) -> Result<Vec<Field>, CommandError> {
    match value.map(|value| value.read()) {
        None => Ok(Vec::new()),
        Some(Value::Hash(fields)) => Ok(fields),
        Some(_) => Err(CommandError::WRONG_TYPE),
    }
}

fn name(field: &Field) -> &Bytes {
    &field.0
}

async fn read(scope: &CommandScope, key: &Bytes) -> Result<Vec<Field>, CommandError> {
    fields(scope.read(key).await?.value)
}

/// Reads the value of the field `args[2]` in the hash `args[1]`.
async fn field(scope: &CommandScope, args: &Args) -> Result<Option<Bytes>, CommandError> {
    let Some(hash) = scope.read_typed(&args[1], ValueKind::Hash).await? else { return Ok(None) };
    Ok(hash.member(&args[2]).map(|field| hash.part(field.value)))
}

fn value_of(fields: &[Field], name: &[u8]) -> Option<Bytes> {
    fields.iter().find(|(field, _)| field == name).map(|(_, value)| value.clone())
}

pub(in crate::resp) fn hset(args: &[Bytes]) -> Parsed<'_> {
    set(args, "hset", Reply::count)
}

pub(in crate::resp) fn hmset(args: &[Bytes]) -> Parsed<'_> {
    set(args, "hmset", |_| Reply::OK)
}

/// Sets fields. `reply` receives the number of fields that are new.
fn set<'a>(args: &'a [Bytes], command: &str, reply: fn(usize) -> Reply) -> Parsed<'a> {
    let pairs = &args[2..];
    if pairs.len() % 2 == 1 {
        return Err(CommandError::err(format!("wrong number of arguments for '{command}' command")));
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
        Ok((Write::Value(Value::Hash(fields.into_vec())), reply(added)))
    })
}

pub(in crate::resp) fn hsetnx(args: &[Bytes]) -> Parsed<'_> {
    update(move |_, current| {
        let mut fields = fields(current.value)?;
        if value_of(&fields, &args[2]).is_some() {
            return Ok((Write::Nothing, Reply::boolean(false)));
        }
        fields.push((args[2].clone(), args[3].clone()));
        Ok((Write::Value(Value::Hash(fields)), Reply::boolean(true)))
    })
}

pub(in crate::resp) async fn hget(scope: CommandScope, args: Args) -> CommandResult {
    Ok(Reply::bulk_or_null(field(&scope, &args).await?))
}

pub(in crate::resp) async fn hmget(scope: CommandScope, args: Args) -> CommandResult {
    let requested = &args[2..];
    let mut fields = Members::new(read(&scope, &args[1]).await?, requested.len(), name);
    Ok(Reply::Array(
        requested.iter().map(|field| Reply::bulk_or_null(fields.find(field).map(|(_, value)| value.clone()))).collect(),
    ))
}

pub(in crate::resp) async fn hgetall(scope: CommandScope, args: Args) -> CommandResult {
    let fields = read(&scope, &args[1]).await?;
    Ok(Reply::Map(fields.into_iter().map(|(field, value)| (Reply::Bulk(field), Reply::Bulk(value))).collect()))
}

pub(in crate::resp) async fn hkeys(scope: CommandScope, args: Args) -> CommandResult {
    Ok(Reply::bulk_array(read(&scope, &args[1]).await?.into_iter().map(|(field, _)| field)))
}

pub(in crate::resp) async fn hvals(scope: CommandScope, args: Args) -> CommandResult {
    Ok(Reply::bulk_array(read(&scope, &args[1]).await?.into_iter().map(|(_, value)| value)))
}

pub(in crate::resp) async fn hlen(scope: CommandScope, args: Args) -> CommandResult {
    Ok(Reply::count(scope.read_typed(&args[1], ValueKind::Hash).await?.map_or(0, |hash| hash.len())))
}

pub(in crate::resp) async fn hexists(scope: CommandScope, args: Args) -> CommandResult {
    Ok(Reply::boolean(field(&scope, &args).await?.is_some()))
}

pub(in crate::resp) async fn hstrlen(scope: CommandScope, args: Args) -> CommandResult {
    Ok(Reply::count(field(&scope, &args).await?.map_or(0, |value| value.len())))
}

pub(in crate::resp) fn hdel(args: &[Bytes]) -> Parsed<'_> {
    update(move |_, current| {
        let mut fields = fields(current.value)?;
        let removed = remove(&mut fields, &args[2..], name);
        let write = if removed > 0 { Write::Value(Value::Hash(fields)) } else { Write::Nothing };
        Ok((write, Reply::count(removed)))
    })
}

pub(in crate::resp) fn hincrby(args: &[Bytes]) -> Parsed<'_> {
    let increment = integer(&args[3])?;
    update(move |_, current| {
        let fields = fields(current.value)?;
        let old = value_of(&fields, &args[2]);
        let sum = match old.as_deref().map(integer) {
            Some(Err(_)) => return Err(CommandError::from_static("ERR hash value is not an integer")),
            _ => strings::sum(old.as_deref(), increment)?,
        };
        Ok((with_field(fields, &args[2], sum.to_string().into()), Reply::Integer(sum)))
    })
}

pub(in crate::resp) fn hincrbyfloat(args: &[Bytes]) -> Parsed<'_> {
    if float(&args[3]).ok_or(CommandError::NOT_A_FLOAT)?.is_infinite() {
        return Err(CommandError::from_static("ERR value is NaN or Infinity"));
    }

    update(move |_, current| {
        let fields = fields(current.value)?;
        let old = value_of(&fields, &args[2]);
        let sum =
            strings::float_sum(old.as_deref(), &args[3], CommandError::from_static("ERR hash value is not a float"))?;
        Ok((with_field(fields, &args[2], sum.clone()), Reply::Bulk(sum)))
    })
}

/// Returns a write of `fields` in which `field` is set to `value`.
fn with_field(fields: Vec<Field>, field: &Bytes, value: Bytes) -> Write {
    let mut fields = Members::new(fields, 1, name);
    match fields.find(field) {
        Some((_, old)) => *old = value,
        None => fields.push((field.clone(), value)),
    }
    Write::Value(Value::Hash(fields.into_vec()))
}

pub(in crate::resp) async fn hrandfield(scope: CommandScope, args: Args) -> CommandResult {
    let (count, with_values) = parse_sample_args(&args[2..], "withvalues")?;
    let fields = read(&scope, &args[1]).await?;
    let sampled = sample_indices(scope.server.env.rng("draw"), fields.len(), count.unwrap_or(1))?;
    let Some(_) = count else { return Ok(Reply::bulk_or_null(sampled.first().map(|index| fields[*index].0.clone()))) };

    if with_values {
        let pair = |index: &usize| (Reply::Bulk(fields[*index].0.clone()), Reply::Bulk(fields[*index].1.clone()));
        return Ok(Reply::Pairs(sampled.iter().map(pair).collect()));
    }
    Ok(Reply::bulk_array(sampled.iter().map(|index| fields[*index].0.clone())))
}

/// Runs `HSCAN`. A collection is stored as one value, so the first page contains all of it.
pub(in crate::resp) async fn hscan(scope: CommandScope, args: Args) -> CommandResult {
    let fields = read(&scope, &args[1]).await?;
    let options = scan_options(&args, !fields.is_empty())?;
    let fields = fields.into_iter().filter(|(field, _)| options.matches(field));
    Ok(single_page(fields.flat_map(|(field, value)| [field, value])))
}

/// Parses the options of a collection scan. Like Redis, this ignores the options if the key does not exist.
pub(super) fn scan_options(args: &Args, exists: bool) -> Result<ScanOptions, CommandError> {
    let cursor = std::str::from_utf8(&args[2]).ok().and_then(|cursor| cursor.parse::<u64>().ok());
    cursor.ok_or(CommandError::from_static("ERR invalid cursor"))?;
    if exists { ScanOptions::parse(&args[3..], false) } else { Ok(ScanOptions::default()) }
}

/// Builds the reply to a collection scan: a single page with cursor 0.
pub(super) fn single_page(items: impl Iterator<Item = Bytes>) -> Reply {
    Reply::Array(vec![Reply::bulk_str("0"), Reply::bulk_array(items)])
}
