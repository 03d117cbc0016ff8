//! Skips the parts of a dump that cannot be imported. These parts have no length prefix, so they must be parsed.

use crate::rdb::RdbError;
use crate::rdb::input::Input;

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
