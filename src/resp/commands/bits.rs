//! Commands on the bits of strings, counted from the highest of the first byte.

use std::ops::Range;

use bytes::{Bytes, BytesMut};

use crate::common::limits;
use crate::model::collection::Value;
use crate::resp::commands::strings::{part, string};
use crate::resp::parse::Words;
use crate::resp::reply::{Answer, Refusal, Reply};
use crate::resp::scope::CommandScope;
use crate::resp::update::{Parsed, Write, update};
use crate::resp::words::{integer, is};

/// A bit's byte, and the byte with only this bit.
fn place(word: &Bytes) -> Result<(usize, u8), Refusal> {
    let offset = integer(word).ok().and_then(|offset| usize::try_from(offset).ok());
    let offset = offset.filter(|offset| offset / 8 < limits::VALUE_MAX);
    let offset = offset.ok_or(Refusal::of("ERR bit offset is not an integer or out of range"))?;
    Ok((offset / 8, 0x80 >> (offset % 8)))
}

pub(in crate::resp) async fn getbit(scope: CommandScope, words: Words) -> Answer {
    let (at, bit) = place(&words[2])?;
    let bytes = string(scope.read(&words[1]).await?.value)?.unwrap_or_default();
    Ok(Reply::yes(bytes.get(at).is_some_and(|byte| byte & bit != 0)))
}

pub(in crate::resp) fn setbit(words: &[Bytes]) -> Parsed<'_> {
    let (at, bit) = place(&words[2])?;
    let set = match &words[3][..] {
        b"0" => false,
        b"1" => true,
        _ => return Err(Refusal::of("ERR bit is not an integer or out of range")),
    };

    update(move |_, current| {
        let old = string(current.value)?.unwrap_or_default();
        let mut new = BytesMut::zeroed(old.len().max(at + 1));
        new[..old.len()].copy_from_slice(&old);
        let was = new[at] & bit != 0;
        new[at] = if set { new[at] | bit } else { new[at] & !bit };
        Ok((Write::Value(Value::String(new.freeze())), Reply::yes(was)))
    })
}

pub(in crate::resp) async fn bitcount(scope: CommandScope, words: Words) -> Answer {
    let Some(bytes) = string(scope.read(&words[1]).await?.value)? else { return Ok(Reply::Integer(0)) };
    let (ends, by_bit) = match &words[2..] {
        [] => ((0, -1), false),
        [first, last] => ((integer(first)?, integer(last)?), false),
        [first, last, unit] if is(unit, "byte") || is(unit, "bit") => {
            ((integer(first)?, integer(last)?), is(unit, "bit"))
        }
        _ => return Err(Refusal::SYNTAX),
    };

    let unit = if by_bit { 1 } else { 8 };
    let bits = part(ends.0, ends.1, bytes.len() * 8 / unit);
    Ok(Reply::count(count(&bytes, bits.start * unit..bits.end * unit)))
}

/// How many bits of a part are set.
fn count(bytes: &[u8], bits: Range<usize>) -> usize {
    let ones = |byte: u8| usize::try_from(byte.count_ones()).unwrap_or(0);
    let whole: usize = bytes[bits.start / 8..bits.end.div_ceil(8)].iter().map(|byte| ones(*byte)).sum();
    // Of the first byte and the last one, what lies outside is taken off.
    let before =
        if bits.start.is_multiple_of(8) { 0 } else { ones(bytes[bits.start / 8] & !(0xff >> (bits.start % 8))) };
    let after = if bits.end.is_multiple_of(8) { 0 } else { ones(bytes[bits.end / 8] & (0xff >> (bits.end % 8))) };
    whole - before - after
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bits_are_counted_within_their_part() {
        let bytes = [0b1010_0001, 0xff, 0b1000_0000];
        let slowly = |part: Range<usize>| part.filter(|bit| bytes[bit / 8] & 0x80 >> (bit % 8) != 0).count();
        for start in 0..=24 {
            for end in start..=24 {
                assert_eq!(count(&bytes, start..end), slowly(start..end), "{start}..{end}");
            }
        }
    }
}
