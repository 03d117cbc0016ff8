//! Bit operations on strings. Bit 0 is the most significant bit of the first byte.

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use dynamomini_collections::Value;

use crate::args::{index_range, integer, is};
use crate::limits;
use crate::reply::{CommandError, CommandResult, Reply};
use crate::types::strings::{byte_range, string};
use crate::update::{KeyState, Parsed, UpdateContext, Write, update};

const BAD_OFFSET: CommandError = CommandError::from_static("ERR bit offset is not an integer or out of range");
/// The number of bits that a string can have in Redis.
const REDIS_BITS_MAX: u64 = 1 << 32;

/// Checks a bit offset, which is `None` if the argument is not a natural number.
pub(super) fn check_offset(offset: Option<usize>) -> Result<usize, CommandError> {
    match offset {
        Some(offset) if offset / 8 < limits::VALUE_MAX => Ok(offset),
        Some(offset) if (offset as u64) < REDIS_BITS_MAX => Err(CommandError::err(format!(
            "bit offset is not an integer or out of range: a bitmap is limited to {} bits; divide it among several keys",
            8 * limits::VALUE_MAX
        ))),
        _ => Err(BAD_OFFSET),
    }
}

/// Parses a bit offset into a byte index and a bit mask.
fn parse_bit_offset(arg: &Bytes) -> Result<(usize, u8), CommandError> {
    let offset = check_offset(integer(arg).ok().and_then(|offset| usize::try_from(offset).ok()))?;
    Ok((offset / 8, 0x80 >> (offset % 8)))
}

pub(crate) fn getbit(args: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    let (index, mask) = parse_bit_offset(&args[2])?;
    let bytes = string(current.value)?.unwrap_or_default();
    Ok(Reply::boolean(bytes.get(index).is_some_and(|byte| byte & mask != 0)))
}

pub(crate) fn setbit(args: &[Bytes]) -> Parsed<'_> {
    let (index, mask) = parse_bit_offset(&args[2])?;
    let set = match &args[3][..] {
        b"0" => false,
        b"1" => true,
        _ => return Err(CommandError::from_static("ERR bit is not an integer or out of range")),
    };

    update(move |_, current| {
        let old = string(current.value)?.unwrap_or_default();
        if old.get(index).is_some_and(|byte| (byte & mask != 0) == set) {
            return Ok((Write::Nothing, Reply::boolean(set)));
        }
        let mut new = BytesMut::zeroed(old.len().max(index + 1));
        new[..old.len()].copy_from_slice(&old);
        let was_set = new[index] & mask != 0;
        new[index] = if set { new[index] | mask } else { new[index] & !mask };
        Ok((Write::Value(Value::String(new.freeze())), Reply::boolean(was_set)))
    })
}

pub(crate) fn bitcount(args: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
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

pub(crate) fn bitpos(args: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    let wanted = match integer(&args[2])? {
        0 => false,
        1 => true,
        _ => return Err(CommandError::from_static("ERR The bit argument must be 1 or 0.")),
    };
    let Some(bytes) = string(current.value)? else { return Ok(Reply::Integer(if wanted { -1 } else { 0 })) };

    let (first, last, unit) = match &args[3..] {
        [] => (0, None, 8),
        [first] => (integer(first)?, None, 8),
        [first, last] => (integer(first)?, Some(integer(last)?), 8),
        [first, last, unit] if is(unit, "byte") || is(unit, "bit") => {
            (integer(first)?, Some(integer(last)?), if is(unit, "bit") { 1 } else { 8 })
        }
        _ => return Err(CommandError::SYNTAX),
    };

    // As in Redis, a negative end index that points before the start of the string is clamped to 0.
    let length = bytes.len() * 8 / unit;
    let earliest_end = -i64::try_from(length).unwrap_or(i64::MAX);
    let range = index_range(first, last.unwrap_or(-1).max(earliest_end), length);
    let bits = range.start * unit..range.end * unit;

    // If the client searches for a 0 bit and gave no end index, the string is treated as if zeros followed it.
    let padding = (!wanted && last.is_none() && !bits.is_empty()).then_some(bits.end);
    Ok(find_bit(&bytes, bits, wanted).or(padding).map_or(Reply::Integer(-1), Reply::count))
}

/// Returns the first offset in `bits` whose bit has the wanted value.
fn find_bit(bytes: &[u8], bits: Range<usize>, wanted: bool) -> Option<usize> {
    let unwanted_byte = if wanted { 0 } else { 0xff };
    let candidates = (bits.start / 8..bits.end.div_ceil(8)).filter(|index| bytes[*index] != unwanted_byte);
    let is_wanted = |bit: &usize| bits.contains(bit) && (bytes[bit / 8] & 0x80 >> (bit % 8) != 0) == wanted;
    candidates.flat_map(|index| index * 8..index * 8 + 8).find(is_wanted)
}

/// Runs `BITOP`. A string that is shorter than the longest one counts as padded with zeros.
pub(crate) fn bitop(args: &[Bytes], states: Vec<KeyState>) -> Result<Value, CommandError> {
    let operation = match &args[1] {
        name if is(name, "and") => BitOperation::And,
        name if is(name, "or") => BitOperation::Or,
        name if is(name, "xor") => BitOperation::Xor,
        name if !is(name, "not") => return Err(CommandError::SYNTAX),
        _ if states.len() == 1 => BitOperation::Not,
        _ => return Err(CommandError::from_static("ERR BITOP NOT must be called with a single source key.")),
    };
    let mut operands = Vec::with_capacity(states.len());
    for state in states {
        operands.push(string(state.value)?.unwrap_or_default());
    }

    let length = operands.iter().map(Bytes::len).max().unwrap_or(0);
    let mut result = vec![0_u8; length];
    if operation == BitOperation::And {
        let shortest = operands.iter().map(Bytes::len).min().unwrap_or(0);
        result[..shortest].fill(0xff);
    }
    for operand in &operands {
        let pairs = result.iter_mut().zip(&operand[..]);
        match operation {
            BitOperation::And => pairs.for_each(|(byte, other)| *byte &= *other),
            BitOperation::Or => pairs.for_each(|(byte, other)| *byte |= *other),
            BitOperation::Xor => pairs.for_each(|(byte, other)| *byte ^= *other),
            BitOperation::Not => pairs.for_each(|(byte, other)| *byte = !*other),
        }
    }
    Ok(Value::String(result.into()))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BitOperation {
    And,
    Or,
    Xor,
    Not,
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
