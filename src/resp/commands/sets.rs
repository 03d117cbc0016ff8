//! Commands on sets.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::model::collection::{EncodedValue, Value, ValueKind};
use crate::resp::args::{integer, limit, parse_count};
use crate::resp::commands::hashes::{scan_options, single_page};
use crate::resp::commands::members::{Members, parse_sample_args, remove, sample_indices};
use crate::resp::parse::Args;
use crate::resp::reply::{CommandError, CommandResult, Reply};
use crate::resp::scope::CommandScope;
use crate::resp::update::{Parsed, Write, update};
use crate::wire::command::Expiry;

fn members(value: Option<EncodedValue>) -> Result<Vec<Bytes>, CommandError> {
    match value.map(|value| value.read()) {
        None => Ok(Vec::new()),
        Some(Value::Set(members)) => Ok(members),
        Some(_) => Err(CommandError::WRONG_TYPE),
    }
}

fn name(member: &Bytes) -> &Bytes {
    member
}

async fn read(scope: &CommandScope, key: &Bytes) -> Result<Vec<Bytes>, CommandError> {
    members(scope.read(key).await?.value)
}

pub(in crate::resp) fn sadd(args: &[Bytes]) -> Parsed<'_> {
    update(move |_, current| {
        let mut members = Members::new(members(current.value)?, args.len() - 2, name);
        let mut added = 0;
        for member in &args[2..] {
            if members.find(member).is_none() {
                members.push(member.clone());
                added += 1;
            }
        }

        let write = if added > 0 { Write::Value(Value::Set(members.into_vec())) } else { Write::Nothing };
        Ok((write, Reply::count(added)))
    })
}

pub(in crate::resp) fn srem(args: &[Bytes]) -> Parsed<'_> {
    update(move |_, current| {
        let mut members = members(current.value)?;
        let removed = remove(&mut members, &args[2..], name);
        let write = if removed > 0 { Write::Value(Value::Set(members)) } else { Write::Nothing };
        Ok((write, Reply::count(removed)))
    })
}

pub(in crate::resp) async fn smembers(scope: CommandScope, args: Args) -> CommandResult {
    Ok(Reply::Set(read(&scope, &args[1]).await?.into_iter().map(Reply::Bulk).collect()))
}

pub(in crate::resp) async fn scard(scope: CommandScope, args: Args) -> CommandResult {
    Ok(Reply::count(scope.read_typed(&args[1], ValueKind::Set).await?.map_or(0, |set| set.len())))
}

pub(in crate::resp) async fn sismember(scope: CommandScope, args: Args) -> CommandResult {
    let set = scope.read_typed(&args[1], ValueKind::Set).await?;
    Ok(Reply::boolean(set.is_some_and(|set| set.member(&args[2]).is_some())))
}

pub(in crate::resp) async fn smismember(scope: CommandScope, args: Args) -> CommandResult {
    let mut members = Members::new(read(&scope, &args[1]).await?, args.len() - 2, name);
    Ok(Reply::Array(args[2..].iter().map(|member| Reply::boolean(members.find(member).is_some())).collect()))
}

pub(in crate::resp) fn spop(args: &[Bytes]) -> Parsed<'_> {
    let count = match &args[2..] {
        [] => None,
        [count] => Some(parse_count(count)?),
        _ => return Err(CommandError::SYNTAX),
    };

    update(move |context, current| {
        let mut members = members(current.value)?;
        let sampled =
            sample_indices(context.rng(), members.len(), i64::try_from(count.unwrap_or(1)).unwrap_or(i64::MAX))?;
        let popped: Vec<Bytes> = sampled.iter().map(|index| members[*index].clone()).collect();
        remove(&mut members, &popped, name);

        let write = if popped.is_empty() { Write::Nothing } else { Write::Value(Value::Set(members)) };
        let reply = match count {
            None => Reply::bulk_or_null(popped.into_iter().next()),
            Some(_) => Reply::Set(popped.into_iter().map(Reply::Bulk).collect()),
        };
        Ok((write, reply))
    })
}

pub(in crate::resp) async fn srandmember(scope: CommandScope, args: Args) -> CommandResult {
    if args.len() > 3 {
        return Err(CommandError::SYNTAX);
    }
    let (count, _) = parse_sample_args(&args[2..], "")?;
    let members = read(&scope, &args[1]).await?;
    let sampled = sample_indices(scope.server.env.rng("draw"), members.len(), count.unwrap_or(1))?;
    let mut sampled = sampled.into_iter().map(|index| members[index].clone());
    Ok(if count.is_some() { Reply::bulk_array(sampled) } else { Reply::bulk_or_null(sampled.next()) })
}

pub(in crate::resp) async fn sscan(scope: CommandScope, args: Args) -> CommandResult {
    let members = read(&scope, &args[1]).await?;
    let options = scan_options(&args, !members.is_empty())?;
    Ok(single_page(members.into_iter().filter(|member| options.matches(member))))
}

/// A set operation on plain sets.
#[derive(Debug, Clone, Copy)]
enum PlainSetOperation {
    Inter,
    Union,
    Diff,
}

pub(in crate::resp) async fn sinter(scope: CommandScope, args: Args) -> CommandResult {
    Ok(Reply::Set(join(&scope, &args[1..], PlainSetOperation::Inter).await?.into_iter().map(Reply::Bulk).collect()))
}

pub(in crate::resp) async fn sunion(scope: CommandScope, args: Args) -> CommandResult {
    Ok(Reply::Set(join(&scope, &args[1..], PlainSetOperation::Union).await?.into_iter().map(Reply::Bulk).collect()))
}

pub(in crate::resp) async fn sdiff(scope: CommandScope, args: Args) -> CommandResult {
    Ok(Reply::Set(join(&scope, &args[1..], PlainSetOperation::Diff).await?.into_iter().map(Reply::Bulk).collect()))
}

pub(in crate::resp) async fn sinterstore(scope: CommandScope, args: Args) -> CommandResult {
    store(&scope, &args, PlainSetOperation::Inter).await
}

pub(in crate::resp) async fn sunionstore(scope: CommandScope, args: Args) -> CommandResult {
    store(&scope, &args, PlainSetOperation::Union).await
}

pub(in crate::resp) async fn sdiffstore(scope: CommandScope, args: Args) -> CommandResult {
    store(&scope, &args, PlainSetOperation::Diff).await
}

async fn store(scope: &CommandScope, args: &Args, operation: PlainSetOperation) -> CommandResult {
    let joined = join(scope, &args[2..], operation).await?;
    let count = Reply::count(joined.len());
    scope.set(&args[1], Value::Set(joined), Expiry::NamespaceDefault).await?;
    Ok(count)
}

pub(in crate::resp) async fn sintercard(scope: CommandScope, args: Args) -> CommandResult {
    let count = usize::try_from(integer(&args[1]).unwrap_or(0)).ok().filter(|count| *count > 0);
    let count = count.ok_or(CommandError::from_static("ERR numkeys should be greater than 0"))?;
    if args.len() < 2 + count {
        return Err(CommandError::from_static("ERR Number of keys can't be greater than number of args"));
    }
    let limit = limit(&args[2 + count..])?;
    let size = join(&scope, &args[2..2 + count], PlainSetOperation::Inter).await?.len();
    Ok(Reply::count(size.min(limit)))
}

/// Applies a set operation. The keys are not read atomically.
async fn join(scope: &CommandScope, keys: &[Bytes], operation: PlainSetOperation) -> Result<Vec<Bytes>, CommandError> {
    let sets = scope.read_all(keys).await?.into_iter().map(|state| members(state.value));
    let mut sets = sets.collect::<Result<Vec<_>, _>>()?.into_iter();
    let mut joined = sets.next().unwrap_or_default();

    for set in sets {
        match operation {
            PlainSetOperation::Union => {
                let mut merged = Members::new(joined, set.len(), name);
                for member in set {
                    if merged.find(&member).is_none() {
                        merged.push(member);
                    }
                }
                joined = merged.into_vec();
            }
            PlainSetOperation::Inter | PlainSetOperation::Diff => {
                let set: BTreeSet<Bytes> = set.into_iter().collect();
                joined.retain(|member| set.contains(member) == matches!(operation, PlainSetOperation::Inter));
            }
        }
    }
    Ok(joined)
}
