//! Commands on sets.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::model::collection::{EncodedValue, Value, ValueKind};
use crate::resp::commands::hashes::{scan_options, whole};
use crate::resp::commands::members::{Members, draw, remove, wanted};
use crate::resp::parse::Words;
use crate::resp::reply::{Answer, Refusal, Reply};
use crate::resp::scope::CommandScope;
use crate::resp::update::{Parsed, Write, update};
use crate::resp::words::{amount, integer, limit};
use crate::wire::command::Expiry;

fn members(value: Option<EncodedValue>) -> Result<Vec<Bytes>, Refusal> {
    match value.map(|value| value.read()) {
        None => Ok(Vec::new()),
        Some(Value::Set(members)) => Ok(members),
        Some(_) => Err(Refusal::WRONG_TYPE),
    }
}

fn name(member: &Bytes) -> &Bytes {
    member
}

async fn read(scope: &CommandScope, key: &Bytes) -> Result<Vec<Bytes>, Refusal> {
    members(scope.read(key).await?.value)
}

pub(in crate::resp) fn sadd(words: &[Bytes]) -> Parsed<'_> {
    update(move |_, current| {
        let mut members = Members::new(members(current.value)?, words.len() - 2, name);
        let mut added = 0;
        for member in &words[2..] {
            if members.find(member).is_none() {
                members.push(member.clone());
                added += 1;
            }
        }

        let write = if added > 0 { Write::Value(Value::Set(members.into_all())) } else { Write::Nothing };
        Ok((write, Reply::count(added)))
    })
}

pub(in crate::resp) fn srem(words: &[Bytes]) -> Parsed<'_> {
    update(move |_, current| {
        let mut members = members(current.value)?;
        let removed = remove(&mut members, &words[2..], name);
        let write = if removed > 0 { Write::Value(Value::Set(members)) } else { Write::Nothing };
        Ok((write, Reply::count(removed)))
    })
}

pub(in crate::resp) async fn smembers(scope: CommandScope, words: Words) -> Answer {
    Ok(Reply::Set(read(&scope, &words[1]).await?.into_iter().map(Reply::Bulk).collect()))
}

pub(in crate::resp) async fn scard(scope: CommandScope, words: Words) -> Answer {
    Ok(Reply::count(scope.find(&words[1], ValueKind::Set).await?.map_or(0, |all| all.len())))
}

pub(in crate::resp) async fn sismember(scope: CommandScope, words: Words) -> Answer {
    let all = scope.find(&words[1], ValueKind::Set).await?;
    Ok(Reply::yes(all.is_some_and(|all| all.member(&words[2]).is_some())))
}

pub(in crate::resp) async fn smismember(scope: CommandScope, words: Words) -> Answer {
    let mut members = Members::new(read(&scope, &words[1]).await?, words.len() - 2, name);
    Ok(Reply::Array(words[2..].iter().map(|member| Reply::yes(members.find(member).is_some())).collect()))
}

pub(in crate::resp) fn spop(words: &[Bytes]) -> Parsed<'_> {
    let count = match &words[2..] {
        [] => None,
        [count] => Some(amount(count)?),
        _ => return Err(Refusal::SYNTAX),
    };

    update(move |context, current| {
        let mut members = members(current.value)?;
        let drawn = draw(context.rng(), members.len(), i64::try_from(count.unwrap_or(1)).unwrap_or(i64::MAX))?;
        let popped: Vec<Bytes> = drawn.iter().map(|at| members[*at].clone()).collect();
        remove(&mut members, &popped, name);

        let write = if popped.is_empty() { Write::Nothing } else { Write::Value(Value::Set(members)) };
        let answer = match count {
            None => Reply::maybe(popped.into_iter().next()),
            Some(_) => Reply::Set(popped.into_iter().map(Reply::Bulk).collect()),
        };
        Ok((write, answer))
    })
}

pub(in crate::resp) async fn srandmember(scope: CommandScope, words: Words) -> Answer {
    if words.len() > 3 {
        return Err(Refusal::SYNTAX);
    }
    let (count, _) = wanted(&words[2..], "")?;
    let members = read(&scope, &words[1]).await?;
    let drawn = draw(scope.server.env.rng("draw"), members.len(), count.unwrap_or(1))?;
    let mut drawn = drawn.into_iter().map(|at| members[at].clone());
    Ok(if count.is_some() { Reply::all(drawn) } else { Reply::maybe(drawn.next()) })
}

pub(in crate::resp) async fn sscan(scope: CommandScope, words: Words) -> Answer {
    let members = read(&scope, &words[1]).await?;
    let options = scan_options(&words, !members.is_empty())?;
    Ok(whole(members.into_iter().filter(|member| options.fits(member))))
}

/// How several sets become one.
#[derive(Debug, Clone, Copy)]
enum Join {
    Inter,
    Union,
    Diff,
}

pub(in crate::resp) async fn sinter(scope: CommandScope, words: Words) -> Answer {
    Ok(Reply::Set(join(&scope, &words[1..], Join::Inter).await?.into_iter().map(Reply::Bulk).collect()))
}

pub(in crate::resp) async fn sunion(scope: CommandScope, words: Words) -> Answer {
    Ok(Reply::Set(join(&scope, &words[1..], Join::Union).await?.into_iter().map(Reply::Bulk).collect()))
}

pub(in crate::resp) async fn sdiff(scope: CommandScope, words: Words) -> Answer {
    Ok(Reply::Set(join(&scope, &words[1..], Join::Diff).await?.into_iter().map(Reply::Bulk).collect()))
}

pub(in crate::resp) async fn sinterstore(scope: CommandScope, words: Words) -> Answer {
    store(&scope, &words, Join::Inter).await
}

pub(in crate::resp) async fn sunionstore(scope: CommandScope, words: Words) -> Answer {
    store(&scope, &words, Join::Union).await
}

pub(in crate::resp) async fn sdiffstore(scope: CommandScope, words: Words) -> Answer {
    store(&scope, &words, Join::Diff).await
}

async fn store(scope: &CommandScope, words: &Words, how: Join) -> Answer {
    let joined = join(scope, &words[2..], how).await?;
    let count = Reply::count(joined.len());
    scope.set(&words[1], Value::Set(joined), Expiry::NamespaceDefault).await?;
    Ok(count)
}

pub(in crate::resp) async fn sintercard(scope: CommandScope, words: Words) -> Answer {
    let count = usize::try_from(integer(&words[1]).unwrap_or(0)).ok().filter(|count| *count > 0);
    let count = count.ok_or(Refusal::of("ERR numkeys should be greater than 0"))?;
    if words.len() < 2 + count {
        return Err(Refusal::of("ERR Number of keys can't be greater than number of args"));
    }
    let limit = limit(&words[2 + count..])?;
    let found = join(&scope, &words[2..2 + count], Join::Inter).await?.len();
    Ok(Reply::count(found.min(limit)))
}

/// Each set is as it was when it was read: they are not read as one.
async fn join(scope: &CommandScope, keys: &[Bytes], how: Join) -> Result<Vec<Bytes>, Refusal> {
    let sets = scope.read_all(keys).await?.into_iter().map(|held| members(held.value));
    let mut sets = sets.collect::<Result<Vec<_>, _>>()?.into_iter();
    let mut joined = sets.next().unwrap_or_default();

    for set in sets {
        match how {
            Join::Union => {
                let mut all = Members::new(joined, set.len(), name);
                for member in set {
                    if all.find(&member).is_none() {
                        all.push(member);
                    }
                }
                joined = all.into_all();
            }
            Join::Inter | Join::Diff => {
                let set: BTreeSet<Bytes> = set.into_iter().collect();
                joined.retain(|member| set.contains(member) == matches!(how, Join::Inter));
            }
        }
    }
    Ok(joined)
}
