//! Bit operations on strings. Bit 0 is the most significant bit of the first byte.

use std::ops::Range;

use bytes::{Bytes, BytesMut};

use crate::common::limits;
use crate::model::collection::Value;
use crate::resp::args::{integer, is};
use crate::resp::commands::strings::{byte_range, string};
use crate::resp::reply::{CommandError, CommandResult, Reply};
use crate::resp::update::{KeyState, Parsed, UpdateContext, Write, update};

/// Parses a bit offset into a byte index and a bit mask.
fn parse_bit_offset(arg: &Bytes) -> Result<(usize, u8), CommandError> {
    let offset = integer(arg).ok().and_then(|offset| usize::try_from(offset).ok());
    let offset = offset.filter(|offset| offset / 8 < limits::VALUE_MAX);
    let offset = offset.ok_or(CommandError::from_static("ERR bit offset is not an integer or out of range"))?;
    Ok((offset / 8, 0x80 >> (offset % 8)))
}

pub(in crate::resp) fn getbit(args: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    let (index, mask) = parse_bit_offset(&args[2])?;
    let bytes = string(current.value)?.unwrap_or_default();
    Ok(Reply::boolean(bytes.get(index).is_some_and(|byte| byte & mask != 0)))
}

pub(in crate::resp) fn setbit(args: &[Bytes]) -> Parsed<'_> {
    let (index, mask) = parse_bit_offset(&args[2])?;
    let set = match &args[3][..] {
        b"0" => false,
        b"1" => true,
        _ => return Err(CommandError::from_static("ERR bit is not an integer or out of range")),
    };

    update(move |_, current| {
        let old = string(current.value)?.unwrap_or_default();
        let mut new = BytesMut::zeroed(old.len().max(index + 1));
        new[..old.len()].copy_from_slice(&old);
        let was_set = new[index] & mask != 0;
        new[index] = if set { new[index] | mask } else { new[index] & !mask };
        Ok((Write::Value(Value::String(new.freeze())), Reply::boolean(was_set)))
    })
}

pub(in crate::resp) fn bitcount(args: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    let Some(bytes) = string(current.value)? else { return Ok(Reply::Integer(0)) };
    let (ends, by_bit) = match &args[2..] {
        [] => ((0, -1), false),
        [first, last] => ((integer(first)?, integer(last)?), false),
        [first, last, unit] if is(unit, "byte") || is(unit, "bit") => {
            ((integer(first)?, integer(last)?), is(unit, "bit"))
        }
        _ => return Err(CommandError::SYNTAX),
    };

    let unit = if by_bit { 1 } else { 8 };
    let bits = byte_range(ends.0, ends.1, bytes.len() * 8 / unit);
    Ok(Reply::count(count_set_bits(&bytes, bits.start * unit..bits.end * unit)))
}

/// Counts the set bits in a range of bit offsets.
fn count_set_bits(bytes: &[u8], bits: Range<usize>) -> usize {
    let ones = |byte: u8| usize::try_from(byte.count_ones()).unwrap_or(0);
    let total: usize = bytes[bits.start / 8..bits.end.div_ceil(8)].iter().map(|byte| ones(*byte)).sum();
    // Subtract the bits of the first and last bytes that lie outside the range.
    let before =
        if bits.start.is_multiple_of(8) { 0 } else { ones(bytes[bits.start / 8] & !(0xff >> (bits.start % 8))) };
    let after = if bits.end.is_multiple_of(8) { 0 } else { ones(bytes[bits.end / 8] & (0xff >> (bits.end % 8))) };
    total - before - after
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bit_count_matches_naive_count() {
        let bytes = [0b1010_0001, 0xff, 0b1000_0000];
        let naive = |part: Range<usize>| part.filter(|bit| bytes[bit / 8] & 0x80 >> (bit % 8) != 0).count();
        for start in 0..=24 {
            for end in start..=24 {
                assert_eq!(count_set_bits(&bytes, start..end), naive(start..end), "{start}..{end}");
            }
        }
    }
}
