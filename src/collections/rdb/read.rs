//! A streaming parser for RDB files.

use std::fmt;

use bytes::Bytes;

use crate::rdb::input::{Chunks, Input};
use crate::rdb::packed::{intset, listpack, ziplist, zipmap};
use crate::rdb::{HEADER_LEN, MAGIC, RdbError, VALKEY_MAGIC, opcode, skip, stream, value_type};
use crate::stream::InvalidStream;
use crate::{Value, by_score};

/// The first format version that ends with a checksum.
const CHECKSUM_VERSION: u32 = 5;
/// The length of the hexadecimal marker that Redis appends to a dump when it streams the dump over a socket (diskless
/// replication). `redis-cli --rdb -` leaves this marker in its output.
const TRANSFER_MARKER_LEN: usize = 40;

/// A field of a hash whose fields can expire.
#[derive(Debug, Clone, PartialEq)]
pub struct ExpiringField {
    pub name: Bytes,
    pub value: Bytes,
    /// The expiry time, in milliseconds since the Unix epoch.
    pub expires_at: Option<u64>,
}

/// Returns the time at which Redis would delete a hash. That happens when the key expires or when all fields have
/// expired, whichever comes first.
pub fn hash_expiry(fields: &[ExpiringField], key_expiry: Option<u64>) -> Option<u64> {
    let last_field = fields.iter().try_fold(0, |latest, field| Some(field.expires_at?.max(latest)));
    [last_field, key_expiry].into_iter().flatten().min()
}

/// The value of a key in a dump.
#[derive(Debug, Clone, PartialEq)]
pub enum DumpValue {
    Value(Value),
    /// A hash in which some fields have an expiry time.
    ExpiringHash(Vec<ExpiringField>),
    /// A value of an unsupported type, with a description such as "an array".
    Unsupported(String),
    /// A stream that is inconsistent, or that has an entry or a name above the limits.
    InvalidStream(InvalidStream),
    /// A value that is certainly too large to be stored, and was therefore skipped.
    TooLarge,
}

/// A key in a dump.
#[derive(Debug, Clone, PartialEq)]
pub struct DumpKey {
    /// The number of the key's database.
    pub database: u64,
    pub key: Bytes,
    pub value: DumpValue,
    /// The expiry time, in milliseconds since the Unix epoch.
    pub expires_at: Option<u64>,
}

/// One item of a dump.
#[derive(Debug, Clone, PartialEq)]
pub enum Item {
    Key(DumpKey),
    /// The start of the keys of a database.
    Database(u64),
    /// Server state other than keys. The string describes the kind of state in the plural, such as "function
    /// libraries".
    Other(&'static str),
}

/// The format version of a dump, and the server that wrote the dump.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DumpVersion {
    /// Whether the dump has a Valkey header. Valkey assigns different meanings to some type bytes.
    is_valkey: bool,
    format: u32,
    /// The version of the server, if the dump records it.
    server: Option<String>,
}

impl DumpVersion {
    pub(super) fn new(is_valkey: bool, format: u32) -> Self {
        Self { is_valkey, format, server: None }
    }

    /// Parses the header at the start of a file. Returns `None` if the file is not a dump.
    pub fn from_header(start: &[u8]) -> Option<Self> {
        let header = start.get(..HEADER_LEN)?;
        let is_valkey = header.starts_with(VALKEY_MAGIC);
        let digits = header.strip_prefix(if is_valkey { &VALKEY_MAGIC[..] } else { MAGIC })?;
        let format = digits.iter().try_fold(0, |format, digit| Some(format * 10 + char::from(*digit).to_digit(10)?))?;
        Some(Self::new(is_valkey, format))
    }
}

impl fmt::Display for DumpVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RDB version {}", self.format)?;
        self.server.iter().try_for_each(|server| write!(f, ", written by {server}"))
    }
}

/// Reads the items of a dump.
pub struct Parser {
    input: Input,
    version: DumpVersion,
    database: u64,
    /// The expiry time of the next key.
    expires_at: Option<u64>,
    is_finished: bool,
}

impl Parser {
    /// Reads the header of a dump.
    ///
    /// # Errors
    /// Fails if the input does not start with a header.
    pub fn new(chunks: Chunks) -> Result<Self, RdbError> {
        let mut input = Input::new(chunks);
        let version = DumpVersion::from_header(&input.bytes(HEADER_LEN as u64)?).ok_or(RdbError::NotADump)?;
        Ok(Self { input, version, database: 0, expires_at: None, is_finished: false })
    }

    /// Sets the memory for decoding one key, above which the key is [too large](DumpValue::TooLarge).
    pub fn set_entry_limit(&mut self, bytes: u64) {
        self.input.entry_limit = bytes;
    }

    /// Returns the next item, or `None` once the end of the dump and its checksum have been validated.
    ///
    /// # Errors
    /// Fails if the dump is truncated, malformed or unsupported.
    pub fn next_item(&mut self) -> Result<Option<Item>, RdbError> {
        while !self.is_finished {
            let input = &mut self.input;
            input.reset_budget();
            let other = |kind| Ok(Some(Item::Other(kind)));
            match input.byte()? {
                opcode::END => self.finish()?,
                opcode::SELECT_DB => {
                    self.database = input.length()?;
                    return Ok(Some(Item::Database(self.database)));
                }
                opcode::EXPIRES_MS => self.expires_at = Some(input.number(8)?),
                opcode::EXPIRES => self.expires_at = Some(input.number(4)? * 1_000),
                opcode::RESIZE_DB => input.skip_lengths(2)?,
                opcode::SLOT_INFO => input.skip_lengths(3)?,
                opcode::IDLE => input.skip_lengths(1)?,
                opcode::FREQUENCY => input.skip(1)?,
                opcode::AUX => self.read_aux_field()?,
                opcode::FUNCTION => return input.skip_string().and(other("function libraries")),
                opcode::MODULE => return skip::module(input).and(other("module data, such as search indexes")),
                opcode::VALKEY_SLOT_IMPORT if self.version.is_valkey => {
                    return skip::slot_import(input).and(other("unfinished slot migrations"));
                }
                opcode::KEY_METADATA => return skip::key_metadata(input).and(other("module metadata of keys")),
                type_byte => return self.read_key(type_byte).map(|key| Some(Item::Key(key))),
            }
        }
        Ok(None)
    }

    fn read_aux_field(&mut self) -> Result<(), RdbError> {
        let (name, value) = (self.input.string()?, self.input.string()?);
        let server = |product| format!("{product} {}", value[..value.len().min(32)].escape_ascii());
        match &name[..] {
            // These fields precede all keys, so an append-only file is rejected before any of its keys is imported.
            b"aof-preamble" | b"aof-base" if value != "0" => return Err(RdbError::AppendOnlyFile),
            b"valkey-ver" => self.version.server = Some(server("Valkey")),
            b"redis-ver" if self.version.server.is_none() => self.version.server = Some(server("Redis")),
            _ => {}
        }
        Ok(())
    }

    /// Validates the checksum, and checks that nothing follows it.
    fn finish(&mut self) -> Result<(), RdbError> {
        self.is_finished = true;
        let computed = self.input.crc.clone().finalize();
        // The checksum is 0 if Redis was configured not to compute one.
        if self.version.format >= CHECKSUM_VERSION && ![0, computed].contains(&self.input.number(8)?) {
            return Err(RdbError::ChecksumMismatch);
        }

        let mut rest = Vec::new();
        while rest.len() <= TRANSFER_MARKER_LEN && !self.input.is_at_end()? {
            rest.push(self.input.byte()?);
        }
        match rest.first() {
            None => Ok(()),
            Some(_) if rest.len() == TRANSFER_MARKER_LEN && rest.iter().all(u8::is_ascii_hexdigit) => Ok(()),
            // These bytes start a logged command or a timestamp annotation, so the dump is part of an append-only file.
            Some(b'*' | b'#') => Err(RdbError::AppendOnlyFile),
            Some(_) => Err(RdbError::TrailingData),
        }
    }

    fn read_key(&mut self, type_byte: u8) -> Result<DumpKey, RdbError> {
        // Check the type before reading the key, because the bytes after an unknown type byte may not be a key.
        check_type(type_byte, &self.version)?;
        let key = self.input.string()?;
        let value = read_value(&mut self.input, type_byte, &self.version)?;
        Ok(DumpKey { database: self.database, key, value, expires_at: self.expires_at.take() })
    }
}

/// Rejects the newer type bytes that the server which wrote the dump does not define. Type bytes up to `STREAM_3` mean the
/// same in Redis and Valkey.
pub(super) fn check_type(type_byte: u8, version: &DumpVersion) -> Result<(), RdbError> {
    let own_types = match version.is_valkey {
        true => value_type::VALKEY_HASH_EXPIRING..=value_type::VALKEY_HASH_EXPIRING,
        false => value_type::HASH_EXPIRING..=value_type::ARRAY,
    };
    if type_byte > value_type::STREAM_3 && !own_types.contains(&type_byte) {
        return Err(RdbError::UnknownType(type_byte, version.to_string()));
    }
    Ok(())
}

/// Reads a value whose type byte has passed [`check_type`].
pub(super) fn read_value(input: &mut Input, type_byte: u8, version: &DumpVersion) -> Result<DumpValue, RdbError> {
    let unknown = || RdbError::UnknownType(type_byte, version.to_string());
    let value = match type_byte {
        value_type::VALKEY_HASH_EXPIRING | value_type::HASH_EXPIRING | value_type::HASH_LISTPACK_EXPIRING => {
            DumpValue::ExpiringHash(expiring_hash(input, type_byte)?)
        }
        value_type::STREAM
        | value_type::STREAM_2
        | value_type::STREAM_3
        | value_type::STREAM_4
        | value_type::STREAM_5 => match stream::read(input, type_byte)? {
            _ if input.is_over_budget() => DumpValue::TooLarge,
            stream => {
                stream.and_then(|stream| stream.to_value()).map_or_else(DumpValue::InvalidStream, DumpValue::Value)
            }
        },
        value_type::ARRAY => skip::array(input).map(|()| DumpValue::Unsupported("an array".into()))?,
        value_type::MODULE => DumpValue::Unsupported(format!("of the module type {}", skip::module(input)?)),
        _ => DumpValue::Value(value(input, type_byte)?.ok_or_else(unknown)?),
    };
    Ok(if input.is_over_budget() { DumpValue::TooLarge } else { value })
}

/// Reads a string or a collection. Returns `None` if the type is neither.
fn value(input: &mut Input, type_byte: u8) -> Result<Option<Value>, RdbError> {
    Ok(Some(match type_byte {
        value_type::STRING => Value::String(input.string()?),
        value_type::LIST => Value::List(input.list(Input::string)?),
        value_type::SET => Value::Set(input.list(Input::string)?),
        value_type::HASH => Value::Hash(input.list(|input| Ok((input.string()?, input.string()?)))?),
        value_type::SORTED_SET => sorted(input.list(|input| {
            let member = input.string()?;
            Ok((f64::from_bits(input.number(8)?), member))
        })?)?,
        value_type::SORTED_SET_OLD => sorted(input.list(|input| {
            let member = input.string()?;
            Ok((text_score(input)?, member))
        })?)?,
        value_type::LIST_ZIPLIST => Value::List(input.packed(ziplist)?),
        value_type::LIST_QUICKLIST => list_of_nodes(input.list(|input| input.packed(ziplist))?),
        value_type::LIST_QUICKLIST_2 => list_of_nodes(input.list(quicklist_node)?),
        value_type::SET_INTSET => Value::Set(input.packed(intset)?),
        value_type::SET_LISTPACK => Value::Set(input.packed(listpack)?),
        value_type::HASH_ZIPMAP => Value::Hash(pairs(&input.packed(zipmap)?)?),
        value_type::HASH_ZIPLIST => Value::Hash(pairs(&input.packed(ziplist)?)?),
        value_type::HASH_LISTPACK => Value::Hash(pairs(&input.packed(listpack)?)?),
        value_type::SORTED_SET_ZIPLIST => scored(&input.packed(ziplist)?)?,
        value_type::SORTED_SET_LISTPACK => scored(&input.packed(listpack)?)?,
        _ => return Ok(None),
    }))
}

/// Reads a hash with per-field expiry times.
fn expiring_hash(input: &mut Input, type_byte: u8) -> Result<Vec<ExpiringField>, RdbError> {
    if type_byte == value_type::VALKEY_HASH_EXPIRING {
        // The expiry time follows each field's name and value. A time of -1 means that the field does not expire.
        return input.list(|input| {
            let (name, value, time) = (input.string()?, input.string()?, input.number(8)?);
            Ok(ExpiringField { name, value, expires_at: (time != u64::MAX).then_some(time) })
        });
    }
    // In both Redis encodings, 0 means no expiry.
    let earliest = input.number(8)?;
    if type_byte == value_type::HASH_EXPIRING {
        // The expiry time precedes each field. It is stored as the offset from the hash's earliest expiry time, plus 1.
        return input.list(|input| {
            let expires_at = input.length()?.checked_sub(1).map(|offset| earliest.saturating_add(offset));
            Ok(ExpiringField { name: input.string()?, value: input.string()?, expires_at })
        });
    }
    let members = input.packed(listpack)?;
    let field = |[name, value, time]: &[Bytes; 3]| {
        let expires_at = Some(parse::<u64>(time)?).filter(|time| *time != 0);
        Ok(ExpiringField { name: name.clone(), value: value.clone(), expires_at })
    };
    groups::<3>(&members)?.iter().map(field).collect()
}

/// Reads a quicklist node, which is either a single element or a listpack.
fn quicklist_node(input: &mut Input) -> Result<Vec<Bytes>, RdbError> {
    match input.length()? {
        1 => Ok(vec![input.string()?]),
        2 => input.packed(listpack),
        _ => Err(RdbError::Corrupt),
    }
}

fn list_of_nodes(nodes: Vec<Vec<Bytes>>) -> Value {
    Value::List(nodes.into_iter().flatten().collect())
}

/// Reads a score in the old encoding: length-prefixed text, with special lengths for NaN and the infinities.
fn text_score(input: &mut Input) -> Result<f64, RdbError> {
    match input.byte()? {
        253 => Ok(f64::NAN),
        254 => Ok(f64::INFINITY),
        255 => Ok(f64::NEG_INFINITY),
        length => parse(&input.bytes(length.into())?),
    }
}

fn parse<T: std::str::FromStr>(text: &[u8]) -> Result<T, RdbError> {
    std::str::from_utf8(text).ok().and_then(|text| text.parse().ok()).ok_or(RdbError::Corrupt)
}

fn sorted(mut members: Vec<(f64, Bytes)>) -> Result<Value, RdbError> {
    if members.iter().any(|(score, _)| score.is_nan()) {
        return Err(RdbError::Corrupt);
    }
    members.sort_by(by_score);
    Ok(Value::SortedSet(members))
}

/// Splits the members of a compact encoding into groups of `N`.
fn groups<const N: usize>(members: &[Bytes]) -> Result<&[[Bytes; N]], RdbError> {
    match members.as_chunks() {
        (groups, []) => Ok(groups),
        _ => Err(RdbError::Corrupt),
    }
}

fn pairs(members: &[Bytes]) -> Result<Vec<(Bytes, Bytes)>, RdbError> {
    Ok(groups::<2>(members)?.iter().map(|[first, second]| (first.clone(), second.clone())).collect())
}

fn scored(members: &[Bytes]) -> Result<Value, RdbError> {
    let scored = pairs(members)?.into_iter().map(|(member, text)| Ok((parse(&text)?, member)));
    sorted(scored.collect::<Result<_, RdbError>>()?)
}
