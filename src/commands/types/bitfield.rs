//! `BITFIELD`, which treats a string as an array of big-endian integers of any width.

use bytes::{Bytes, BytesMut};
use dynamomini_collections::Value;

use crate::args::{integer, is};
use crate::reply::{CommandError, CommandResult, Reply};
use crate::types::bits::check_offset;
use crate::types::strings::string;
use crate::update::{KeyState, Parsed, UpdateContext, Write, update};

/// An integer within a string. Arithmetic uses `i128`, so that adding two 64-bit values cannot overflow.
#[derive(Debug, Clone, Copy)]
struct Field {
    is_signed: bool,
    /// The number of bits: up to 64 if the field is signed, and otherwise up to 63.
    width: usize,
    /// The offset of the most significant bit.
    offset: usize,
}

/// The treatment of a value that does not fit into its field.
#[derive(Debug, Clone, Copy)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

#[derive(Debug, Clone, Copy)]
enum Operation {
    Get,
    Set(i64, Overflow),
    Increment(i64, Overflow),
}

impl Field {
    /// Parses a type such as `i16`, and an offset in bits or, after `#`, in multiples of the width.
    fn parse(kind: &[u8], offset: &[u8]) -> Result<Self, CommandError> {
        const BAD_TYPE: CommandError = CommandError::from_static(
            "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.",
        );
        let number = |digits: &[u8]| integer(digits).ok().and_then(|number| usize::try_from(number).ok());
        let (is_signed, width) = match kind {
            [b'i', digits @ ..] => (true, number(digits).filter(|width| (1..=64).contains(width))),
            [b'u', digits @ ..] => (false, number(digits).filter(|width| (1..=63).contains(width))),
            _ => (false, None),
        };
        let width = width.ok_or(BAD_TYPE)?;

        let offset = match offset {
            [b'#', index @ ..] => number(index).and_then(|index| index.checked_mul(width)),
            bits => number(bits),
        };
        let offset = check_offset(offset)?;
        Ok(Self { is_signed, width, offset })
    }

    /// Returns the smallest value of the field.
    fn min(self) -> i128 {
        if self.is_signed { -(1 << (self.width - 1)) } else { 0 }
    }

    /// Wraps a value around into the range of the field, as integer overflow does.
    fn wrap(self, value: i128) -> i128 {
        (value - self.min()).rem_euclid(1 << self.width) + self.min()
    }

    /// Reads the field. Bits beyond the end of the string are 0.
    fn read(self, bytes: &[u8]) -> i128 {
        let is_set = |bit: usize| bytes.get(bit / 8).is_some_and(|byte| byte & 0x80 >> (bit % 8) != 0);
        self.wrap((self.offset..self.offset + self.width).fold(0, |value, bit| value << 1 | i128::from(is_set(bit))))
    }

    /// Writes a value to the field. `bytes` must be long enough to contain the whole field. Returns the stored value,
    /// or `None` if the value does not fit and the mode is `Overflow::Fail`.
    fn write(self, bytes: &mut [u8], value: i128, overflow: Overflow) -> Option<i128> {
        let stored = match overflow {
            Overflow::Wrap => self.wrap(value),
            Overflow::Saturate => value.clamp(self.min(), self.min() + (1 << self.width) - 1),
            Overflow::Fail => Some(value).filter(|value| self.wrap(*value) == *value)?,
        };
        for (shift, bit) in (self.offset..self.offset + self.width).rev().enumerate() {
            let (byte, mask) = (&mut bytes[bit / 8], 0x80 >> (bit % 8));
            *byte = if stored >> shift & 1 == 1 { *byte | mask } else { *byte & !mask };
        }
        Some(stored)
    }

    /// Applies an operation. Returns the field's old value for `SET`, and its resulting value for `GET` and `INCRBY`.
    /// Returns `None` if the write overflows in `FAIL` mode.
    fn apply(self, operation: Operation, bytes: &mut [u8]) -> Option<i128> {
        let old = self.read(bytes);
        match operation {
            Operation::Get => Some(old),
            // As in Redis, a negative value that is written to an unsigned field is reinterpreted as a `u64`.
            Operation::Set(value, overflow) if !self.is_signed => {
                self.write(bytes, value.cast_unsigned().into(), overflow).map(|_| old)
            }
            Operation::Set(value, overflow) => self.write(bytes, value.into(), overflow).map(|_| old),
            Operation::Increment(step, overflow) => self.write(bytes, old + i128::from(step), overflow),
        }
    }
}

fn parse_operations(mut args: &[Bytes]) -> Result<Vec<(Field, Operation)>, CommandError> {
    let mut operations = Vec::new();
    let mut overflow = Overflow::Wrap;
    loop {
        args = match args {
            [] => return Ok(operations),
            [name, kind, offset, rest @ ..] if is(name, "get") => {
                operations.push((Field::parse(kind, offset)?, Operation::Get));
                rest
            }
            [name, kind, offset, value, rest @ ..] if is(name, "set") => {
                operations.push((Field::parse(kind, offset)?, Operation::Set(integer(value)?, overflow)));
                rest
            }
            [name, kind, offset, step, rest @ ..] if is(name, "incrby") => {
                operations.push((Field::parse(kind, offset)?, Operation::Increment(integer(step)?, overflow)));
                rest
            }
            [name, mode, rest @ ..] if is(name, "overflow") => {
                overflow = match () {
                    () if is(mode, "wrap") => Overflow::Wrap,
                    () if is(mode, "sat") => Overflow::Saturate,
                    () if is(mode, "fail") => Overflow::Fail,
                    () => return Err(CommandError::from_static("ERR Invalid OVERFLOW type specified")),
                };
                rest
            }
            _ => return Err(CommandError::SYNTAX),
        };
    }
}

/// Returns how long the string must be to hold every written field. Returns `None` if all operations are reads.
fn written_length(operations: &[(Field, Operation)]) -> Option<usize> {
    let writes = operations.iter().filter(|(_, operation)| !matches!(operation, Operation::Get));
    writes.map(|(field, _)| (field.offset + field.width).div_ceil(8)).max()
}

fn to_reply(value: Option<i128>) -> Reply {
    value.and_then(|value| i64::try_from(value).ok()).map_or(Reply::Null, Reply::Integer)
}

fn read_fields(operations: &[(Field, Operation)], bytes: &[u8]) -> Reply {
    Reply::Array(operations.iter().map(|(field, _)| to_reply(Some(field.read(bytes)))).collect())
}

pub(crate) fn bitfield(args: &[Bytes]) -> Parsed<'_> {
    let operations = parse_operations(&args[2..])?;
    update(move |_, current| {
        let old = string(current.value)?.unwrap_or_default();
        let Some(length) = written_length(&operations) else {
            return Ok((Write::Nothing, read_fields(&operations, &old)));
        };

        // As in Redis, the string grows even if every write fails.
        let mut new = BytesMut::zeroed(old.len().max(length));
        new[..old.len()].copy_from_slice(&old);
        let mut is_changed = new.len() > old.len();
        let mut replies = Vec::with_capacity(operations.len());
        for (field, operation) in &operations {
            let before = field.read(&new);
            replies.push(to_reply(field.apply(*operation, &mut new)));
            is_changed |= field.read(&new) != before;
        }
        let write = if is_changed { Write::Value(Value::String(new.freeze())) } else { Write::Nothing };
        Ok((write, Reply::Array(replies)))
    })
}

pub(crate) fn bitfield_ro(args: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    let operations = parse_operations(&args[2..])?;
    if written_length(&operations).is_some() {
        return Err(CommandError::from_static("ERR BITFIELD_RO only supports the GET subcommand"));
    }
    Ok(read_fields(&operations, &string(current.value)?.unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overflow_is_handled_at_every_width() {
        for (sign, width) in (1..=64).map(|width| ('i', width)).chain((1..=63).map(|width| ('u', width))) {
            let field = Field::parse(format!("{sign}{width}").as_bytes(), b"3").unwrap();
            let (min, max) = (field.min(), field.min() + (1 << width) - 1);
            let mut bytes = [0xff; 9];
            assert_eq!(field.write(&mut bytes, max + 5, Overflow::Saturate), Some(max));
            assert_eq!(field.apply(Operation::Increment(1, Overflow::Fail), &mut bytes), None);
            assert_eq!(field.apply(Operation::Increment(1, Overflow::Wrap), &mut bytes), Some(min));
            assert_eq!(field.apply(Operation::Increment(i64::MIN, Overflow::Saturate), &mut bytes), Some(min));
            assert_eq!(field.apply(Operation::Set(-1, Overflow::Wrap), &mut bytes), Some(min));
            assert_eq!(bytes, [0xff; 9], "{sign}{width} changed bits outside the field");
        }
    }
}
