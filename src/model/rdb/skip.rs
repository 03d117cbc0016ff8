//! Skips the parts of a dump that cannot be imported. These parts have no length prefix, so they must be parsed.

use crate::model::rdb::input::Input;
use crate::model::rdb::{RdbError, value_type};

/// The size of a stream entry's ID, in bytes.
const STREAM_ID_LEN: u64 = 16;

/// Skips a module's value or auxiliary data, and returns the name of the module's type, such as `ReJSON-RL`.
pub(super) fn module(input: &mut Input) -> Result<String, RdbError> {
    const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    // The ID holds nine characters of six bits each, followed by ten bits of version.
    let id = input.length()?;
    let character = |index: u32| char::from(ALPHABET[usize::from((id >> (58 - 6 * index)).to_le_bytes()[0] & 0x3f)]);
    module_fields(input)?;
    Ok((0..9).map(character).collect())
}

/// Skips typed module fields up to their end marker.
fn module_fields(input: &mut Input) -> Result<(), RdbError> {
    loop {
        match input.length()? {
            0 => return Ok(()),
            1 | 2 => input.skip_lengths(1)?,
            3 => input.skip(4)?,
            4 => input.skip(8)?,
            5 => input.skip_string()?,
            _ => return Err(RdbError::Corrupt),
        }
    }
}

/// Skips the metadata that modules have attached to a key: for each class, its four-byte ID and its fields.
pub(super) fn key_metadata(input: &mut Input) -> Result<(), RdbError> {
    input.repeat(|input| input.skip(4).and_then(|()| module_fields(input)))
}

/// Skips the state of a Valkey slot migration: the job's name and its slot ranges.
pub(super) fn slot_import(input: &mut Input) -> Result<(), RdbError> {
    input.skip_string()?;
    input.repeat(|input| input.skip_lengths(2))
}

/// Skips a sparse array: its size, its optional insert position, and its tagged elements.
pub(super) fn array(input: &mut Input) -> Result<(), RdbError> {
    let count = input.length()?;
    if input.length()? != 0 {
        input.skip_lengths(1)?;
    }
    (0..count).try_for_each(|_| {
        let (_index, tag) = (input.length()?, input.length()?);
        match tag {
            0 | 3 => input.skip_string(),
            1 | 2 => input.skip(8),
            _ => Err(RdbError::Corrupt),
        }
    })
}

/// Skips a stream. Each newer stream type has a higher type byte, and adds fields to the previous type.
pub(super) fn stream(input: &mut Input, type_byte: u8) -> Result<(), RdbError> {
    // Skip the entries, and then the stream's length and metadata, such as its last entry ID.
    input.repeat(|input| input.skip_string().and_then(|()| input.skip_string()))?;
    input.skip_lengths(if type_byte >= value_type::STREAM_2 { 8 } else { 3 })?;
    input.repeat(|input| consumer_group(input, type_byte))?;

    if type_byte >= value_type::STREAM_4 {
        // The deduplication state: two settings, the recent messages of each producer, and two counters.
        input.skip_lengths(2)?;
        input.repeat(|input| {
            input.skip_string()?;
            input.repeat(|input| input.skip_string().and_then(|()| input.skip_lengths(2)))
        })?;
        input.skip_lengths(2)?;
    }
    Ok(())
}

fn consumer_group(input: &mut Input, type_byte: u8) -> Result<(), RdbError> {
    let skip_ids = |input: &mut Input| input.repeat(|input| input.skip(STREAM_ID_LEN));
    // The name and the read position.
    input.skip_string()?;
    input.skip_lengths(if type_byte >= value_type::STREAM_2 { 3 } else { 2 })?;
    // The pending entries, each with its delivery time and count.
    input.repeat(|input| input.skip(STREAM_ID_LEN + 8).and_then(|()| input.skip_lengths(1)))?;
    // The consumers, each with its name, timestamps and pending entries.
    input.repeat(|input| {
        input.skip_string()?;
        input.skip(if type_byte >= value_type::STREAM_3 { 16 } else { 8 })?;
        skip_ids(input)
    })?;
    // The entries that were released with `XNACK`.
    if type_byte >= value_type::STREAM_5 { skip_ids(input) } else { Ok(()) }
}
