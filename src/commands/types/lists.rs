//! Commands on lists.

use bytes::Bytes;
use dynamomini_collections::{EncodedValue, Member, Position, ValueKind};

use crate::args::{index_range, integer, is, parse_count};
use crate::reply::{CommandError, CommandResult, Reply};
use crate::types::members::{End, name_reply, pop_from_end};
use crate::update::{KeyState, Keys, Parsed, UpdateContext, Write, update};

/// Resolves a list index, where a negative index counts from the end. Returns `None` if it is out of range.
pub(crate) fn resolve_index(index: i64, length: usize) -> Option<usize> {
    let length = i64::try_from(length).ok()?;
    let index = if index < 0 { index.checked_add(length)? } else { index };
    usize::try_from(index).ok().filter(|_| index < length)
}

pub(crate) fn lpush(args: &[Bytes]) -> Parsed<'_> {
    push(args, End::Left, true)
}

pub(crate) fn rpush(args: &[Bytes]) -> Parsed<'_> {
    push(args, End::Right, true)
}

pub(crate) fn lpushx(args: &[Bytes]) -> Parsed<'_> {
    push(args, End::Left, false)
}

pub(crate) fn rpushx(args: &[Bytes]) -> Parsed<'_> {
    push(args, End::Right, false)
}

fn push(args: &[Bytes], end: End, creates: bool) -> Parsed<'_> {
    update(move |_, current| {
        let list = current.collection(ValueKind::List)?;
        if list.is_empty() && !creates {
            return Ok((Write::Nothing, Reply::Integer(0)));
        }

        let (elements, mut edit) = (&args[2..], list.edit());
        let insert = |element| edit.insert(end.position(&list), Member::named(element));
        match end {
            End::Left => elements.iter().rev().map(|element| &element[..]).for_each(insert),
            End::Right => elements.iter().map(|element| &element[..]).for_each(insert),
        }
        Ok((Write::edit(edit), Reply::count(list.len() + elements.len())))
    })
}

pub(crate) fn lpop(args: &[Bytes]) -> Parsed<'_> {
    pop(args, End::Left, "lpop")
}

pub(crate) fn rpop(args: &[Bytes]) -> Parsed<'_> {
    pop(args, End::Right, "rpop")
}

fn pop<'a>(args: &'a [Bytes], end: End, name: &str) -> Parsed<'a> {
    let count = match &args[2..] {
        [] => None,
        [count] => Some(parse_count(count)?),
        _ => return Err(CommandError::wrong_arity(name)),
    };

    update(move |_, current| {
        let list = current.collection(ValueKind::List)?;
        let (edit, popped) = pop_from_end(&list, end, count.unwrap_or(1));
        let mut popped = popped.into_iter().map(|element| name_reply(&list, element));
        let reply = match count {
            None => popped.next().unwrap_or(Reply::Null),
            Some(_) if list.is_empty() => Reply::NullArray,
            Some(_) => Reply::Array(popped.collect()),
        };
        Ok((Write::edit(edit), reply))
    })
}

/// Returns the ends from which and to which `LMOVE` or `RPOPLPUSH` moves an element.
pub fn move_ends(args: &[Bytes]) -> Result<(End, End), CommandError> {
    let end = |arg: &Bytes| match () {
        () if is(arg, "left") => Ok(End::Left),
        () if is(arg, "right") => Ok(End::Right),
        () => Err(CommandError::SYNTAX),
    };
    if let [_, _, _, from, to] = args { Ok((end(from)?, end(to)?)) } else { Ok((End::Right, End::Left)) }
}

/// Runs `LMOVE` or `RPOPLPUSH`.
pub(crate) fn lmove(keys: &mut dyn Keys, args: &[Bytes]) -> CommandResult {
    let (from, to) = move_ends(args)?;
    let source = &args[1];
    let destination = &args[2];
    if source == destination {
        return keys.update(source, rotate(from, to)?);
    }

    // The destination is read first, so that both keys are loaded together.
    keys.read(destination)?;
    let Reply::Bulk(element) = keys.update(source, pop(&args[..2], from, "lmove")?)? else { return Ok(Reply::Null) };
    let push = if to == End::Left { lpush } else { rpush };
    keys.update(destination, push(&[args[0].clone(), destination.clone(), element.clone()])?)?;
    Ok(Reply::Bulk(element))
}

/// Moves an element within one list. A pop and a push would delete a list of one element, and lose its expiry.
fn rotate<'a>(from: End, to: End) -> Parsed<'a> {
    update(move |_, current| {
        let list = current.collection(ValueKind::List)?;
        let (mut edit, popped) = pop_from_end(&list, from, 1);
        let [element] = popped[..] else { return Ok((Write::Nothing, Reply::Null)) };
        edit.insert(to.position(&list), element);
        Ok((Write::edit(edit), name_reply(&list, element)))
    })
}

pub(crate) fn llen(_: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    Ok(Reply::count(current.collection(ValueKind::List)?.len()))
}

pub(crate) fn lrange(args: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    let (first, last) = (integer(&args[2])?, integer(&args[3])?);
    let list = current.collection(ValueKind::List)?;
    let range = index_range(first, last, list.len());
    Ok(Reply::Array(list.members_at(range).map(|element| name_reply(&list, element)).collect()))
}

pub(crate) fn lindex(args: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    let list = current.collection(ValueKind::List)?;
    if list.is_empty() {
        return Ok(Reply::Null);
    }
    let element = resolve_index(integer(&args[2])?, list.len()).and_then(|index| list.entry(index));
    Ok(element.map_or(Reply::Null, |element| name_reply(&list, element.member)))
}

pub(crate) fn lset(args: &[Bytes]) -> Parsed<'_> {
    update(move |_, current| {
        let list = current.collection(ValueKind::List)?;
        if list.is_empty() {
            return Err(CommandError::NO_SUCH_KEY);
        }

        let entry = resolve_index(integer(&args[2])?, list.len()).and_then(|index| list.entry(index));
        let mut edit = list.edit();
        edit.replace(entry.ok_or(CommandError::OUT_OF_RANGE)?.span, Member::named(&args[3]));
        Ok((Write::edit(edit), Reply::OK))
    })
}

pub(crate) fn lrem(args: &[Bytes]) -> Parsed<'_> {
    let count = integer(&args[2])?;
    update(move |_, current| {
        let list = current.collection(ValueKind::List)?;
        let limit = if count == 0 { usize::MAX } else { usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX) };
        let indices =
            matching_indices(&list, &args[3], if count < 0 { End::Right } else { End::Left }, usize::MAX, limit);
        let spans = list.spans_of(indices);

        let (removed, mut edit) = (Reply::count(spans.len()), list.edit());
        spans.into_iter().for_each(|span| edit.remove(span));
        Ok((Write::edit(edit), removed))
    })
}

pub(crate) fn ltrim(args: &[Bytes]) -> Parsed<'_> {
    let (first, last) = (integer(&args[2])?, integer(&args[3])?);
    update(move |_, current| {
        let list = current.collection(ValueKind::List)?;
        let kept = list.span(index_range(first, last, list.len()));
        let mut edit = list.edit();
        edit.remove(Position::default()..kept.start);
        edit.remove(kept.end..list.end());
        // As in Redis, the list counts as written even if it keeps all of its elements.
        let trimmed = if edit.is_empty() { list.clone() } else { edit.apply() };
        Ok((Write::Collection(trimmed), Reply::OK))
    })
}

pub(crate) fn linsert(args: &[Bytes]) -> Parsed<'_> {
    let is_before = match () {
        () if is(&args[2], "before") => true,
        () if is(&args[2], "after") => false,
        () => return Err(CommandError::SYNTAX),
    };

    update(move |_, current| {
        let list = current.collection(ValueKind::List)?;
        let [pivot] = matching_indices(&list, &args[3], End::Left, usize::MAX, 1)[..] else {
            return Ok((Write::Nothing, Reply::Integer(if list.is_empty() { 0 } else { -1 })));
        };
        let mut edit = list.edit();
        edit.insert(list.position(pivot + usize::from(!is_before)), Member::named(&args[4]));
        Ok((Write::edit(edit), Reply::count(list.len() + 1)))
    })
}

/// Returns the indices of the first `limit` elements that equal `wanted`, among the `max_len` elements at one end.
fn matching_indices(list: &EncodedValue, wanted: &[u8], from: End, max_len: usize, limit: usize) -> Vec<usize> {
    let len = list.len();
    let max_len = max_len.min(len);
    let mut searched = 0;
    let mut found = Vec::new();
    while searched < max_len && found.len() < limit {
        // The command runs again after each step that needs further pages. The steps grow geometrically, so that all
        // runs together cost a multiple of the last one.
        let step = if list.is_paged() { (limit - found.len()).max(3 * searched) } else { len };
        let until = searched + step.min(max_len - searched);
        let indices = if from == End::Left { searched..until } else { len - until..len - searched };
        let Some(elements) = list.try_members_at(indices.clone()) else { return Vec::new() };

        let before = found.len();
        found.extend(indices.zip(elements).filter(|(_, element)| element.name == wanted).map(|(index, _)| index));
        if from == End::Right {
            found[before..].reverse();
        }
        searched = until;
    }
    found.truncate(limit);
    found
}

/// The options of `LPOS`.
struct LposOptions {
    rank: i64,
    count: Option<usize>,
    max_len: usize,
}

impl LposOptions {
    fn parse(mut args: &[Bytes]) -> Result<Self, CommandError> {
        let mut options = Self { rank: 1, count: None, max_len: usize::MAX };
        let number = |arg: &Bytes, option: &str| {
            let number = integer(arg).ok().and_then(|number| usize::try_from(number).ok());
            number.ok_or_else(|| CommandError::err(format!("{option} can't be negative")))
        };

        while let [name, value, rest @ ..] = args {
            match () {
                () if is(name, "rank") => {
                    options.rank = integer(value)?;
                    if options.rank == 0 {
                        return Err(CommandError::from_static(
                            "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative to start from the end of the list",
                        ));
                    }
                }
                () if is(name, "count") => options.count = Some(number(value, "COUNT")?),
                () if is(name, "maxlen") => {
                    options.max_len =
                        Some(number(value, "MAXLEN")?).filter(|max_len| *max_len > 0).unwrap_or(usize::MAX)
                }
                () => return Err(CommandError::SYNTAX),
            }
            args = rest;
        }
        if args.is_empty() { Ok(options) } else { Err(CommandError::SYNTAX) }
    }
}

pub(crate) fn lpos(args: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    let LposOptions { rank, count, max_len } = LposOptions::parse(&args[3..])?;
    let list = current.collection(ValueKind::List)?;

    // `i64::MIN` has no absolute value, and Redis skips no matches for it.
    let skipped = rank.checked_abs().and_then(|rank| usize::try_from(rank - 1).ok()).unwrap_or(0);
    let limit = match count {
        None => 1,
        Some(0) => usize::MAX,
        Some(count) => count,
    };

    let from = if rank > 0 { End::Left } else { End::Right };
    let mut indices = matching_indices(&list, &args[2], from, max_len, skipped.saturating_add(limit));
    indices.drain(..skipped.min(indices.len()));

    Ok(match count {
        None => indices.first().map_or(Reply::Null, |index| Reply::count(*index)),
        Some(_) => Reply::Array(indices.into_iter().map(Reply::count).collect()),
    })
}
