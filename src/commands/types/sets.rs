//! Commands on sets.

use std::collections::BTreeSet;

use bytes::Bytes;
use dynamomini_collections::{Member, Value, ValueKind};

use crate::args::{integer, limit, parse_count};
use crate::reply::{CommandError, CommandResult, Reply};
use crate::types::members::{
    SetOperation, look_up, name_reply, parse_sample_args, read_operands, remove, sample, scan,
};
use crate::update::{KeyState, Keys, Parsed, UpdateContext, Write, update};

pub(crate) fn sadd(args: &[Bytes]) -> Parsed<'_> {
    update(move |_, current| {
        let set = current.collection(ValueKind::Set)?;
        let found = set.find_all(args[2..].iter());
        let (mut edit, mut added) = (set.edit(), BTreeSet::new());
        for name in &args[2..] {
            if !found.contains_key(&name[..]) && added.insert(name) {
                edit.insert(set.end(), Member::named(name));
            }
        }
        Ok((Write::edit(edit), Reply::count(added.len())))
    })
}

pub(crate) fn srem(args: &[Bytes]) -> Parsed<'_> {
    remove(ValueKind::Set, &args[2..])
}

pub(crate) fn smove(keys: &mut dyn Keys, args: &[Bytes]) -> CommandResult {
    let [name, from, to, member] = args else { return Err(CommandError::wrong_arity("smove")) };
    let source = keys.read(from)?;
    let destination = keys.read(to)?;
    if source.value.is_none() {
        return Ok(Reply::boolean(false));
    }

    destination.collection(ValueKind::Set)?;
    let is_member = source.collection(ValueKind::Set)?.member(member).is_some();
    if is_member && from != to {
        keys.update(from, remove(ValueKind::Set, &args[3..])?)?;
        keys.update(to, sadd(&[name.clone(), to.clone(), member.clone()])?)?;
    }
    Ok(Reply::boolean(is_member))
}

pub(crate) fn smembers(_: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    let set = current.collection(ValueKind::Set)?;
    Ok(Reply::Set(set.members().map(|member| name_reply(&set, member)).collect()))
}

pub(crate) fn scard(_: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    Ok(Reply::count(current.collection(ValueKind::Set)?.len()))
}

pub(crate) fn sismember(args: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    Ok(Reply::boolean(current.collection(ValueKind::Set)?.member(&args[2]).is_some()))
}

pub(crate) fn smismember(args: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    let set = current.collection(ValueKind::Set)?;
    Ok(look_up(&set, &args[2..], |_| Reply::boolean(true), &Reply::boolean(false)))
}

pub(crate) fn spop(args: &[Bytes]) -> Parsed<'_> {
    let count = match &args[2..] {
        [] => None,
        [count] => Some(parse_count(count)?),
        _ => return Err(CommandError::SYNTAX),
    };

    update(move |context, current| {
        let set = current.collection(ValueKind::Set)?;
        let sampled: Vec<_> =
            sample(&set, context.rng(), i64::try_from(count.unwrap_or(1)).unwrap_or(i64::MAX))?.collect();
        let mut edit = set.edit();
        sampled.iter().for_each(|entry| edit.remove(entry.span.clone()));

        let mut popped = sampled.iter().map(|entry| name_reply(&set, entry.member));
        let reply = if count.is_some() { Reply::Set(popped.collect()) } else { popped.next().unwrap_or(Reply::Null) };
        Ok((Write::edit(edit), reply))
    })
}

pub(crate) fn srandmember(args: &[Bytes], context: UpdateContext, current: KeyState) -> CommandResult {
    if args.len() > 3 {
        return Err(CommandError::SYNTAX);
    }
    let (count, _) = parse_sample_args(&args[2..], "")?;
    let set = current.collection(ValueKind::Set)?;
    let sampled = sample(&set, context.rng(), count.unwrap_or(1))?;
    let mut names = sampled.map(|entry| name_reply(&set, entry.member));
    Ok(if count.is_some() { Reply::Array(names.collect()) } else { names.next().unwrap_or(Reply::Null) })
}

pub(crate) fn sscan(args: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    scan(&current.collection(ValueKind::Set)?, args, |_| None)
}

pub(crate) fn sinter(_: &[Bytes], states: Vec<KeyState>) -> CommandResult {
    Ok(Reply::Set(join(states, SetOperation::Inter)?.into_iter().map(Reply::Bulk).collect()))
}

pub(crate) fn sunion(_: &[Bytes], states: Vec<KeyState>) -> CommandResult {
    Ok(Reply::Set(join(states, SetOperation::Union)?.into_iter().map(Reply::Bulk).collect()))
}

pub(crate) fn sdiff(_: &[Bytes], states: Vec<KeyState>) -> CommandResult {
    Ok(Reply::Set(join(states, SetOperation::Diff)?.into_iter().map(Reply::Bulk).collect()))
}

pub(crate) fn sinterstore(_: &[Bytes], states: Vec<KeyState>) -> Result<Value, CommandError> {
    join(states, SetOperation::Inter).map(Value::Set)
}

pub(crate) fn sunionstore(_: &[Bytes], states: Vec<KeyState>) -> Result<Value, CommandError> {
    join(states, SetOperation::Union).map(Value::Set)
}

pub(crate) fn sdiffstore(_: &[Bytes], states: Vec<KeyState>) -> Result<Value, CommandError> {
    join(states, SetOperation::Diff).map(Value::Set)
}

pub(crate) fn sintercard(args: &[Bytes], states: Vec<KeyState>) -> CommandResult {
    let count = usize::try_from(integer(&args[1]).unwrap_or(0)).ok().filter(|count| *count > 0);
    let count = count.ok_or(CommandError::from_static("ERR numkeys should be greater than 0"))?;
    if args.len() < 2 + count {
        return Err(CommandError::from_static("ERR Number of keys can't be greater than number of args"));
    }
    let limit = limit(&args[2 + count..])?;
    let size = join(states, SetOperation::Inter)?.len();
    Ok(Reply::count(size.min(limit)))
}

/// Applies a set operation.
fn join(states: Vec<KeyState>, operation: SetOperation) -> Result<Vec<Bytes>, CommandError> {
    let operands = states.into_iter().map(|state| state.collection(ValueKind::Set)).collect::<Result<Vec<_>, _>>()?;
    let mut sets = read_operands(&operands, operation, |set, member| set.part(member.name))?.into_iter();
    let mut joined = sets.next().unwrap_or_default();
    match operation {
        SetOperation::Union => {
            let mut seen = BTreeSet::new();
            joined = joined.into_iter().chain(sets.flatten()).filter(|member| seen.insert(member.clone())).collect();
        }
        SetOperation::Inter => {
            for set in sets {
                let set: BTreeSet<Bytes> = set.into_iter().collect();
                joined.retain(|member| set.contains(member));
            }
        }
        SetOperation::Diff => {
            let removed: BTreeSet<Bytes> = sets.flatten().collect();
            joined.retain(|member| !removed.contains(member));
        }
    }
    Ok(joined)
}
