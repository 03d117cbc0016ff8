//! An incremental parser for RDB files.

use bytes::Bytes;

use crate::backup::rdb::packed::{Cursor, decompress_lzf, intset, listpack, ziplist};
use crate::backup::rdb::{HEADER_LEN, MAGIC, VALKEY_MAGIC, opcode, value_type};
use crate::model::collection::{Value, by_score};

/// An error from parsing a dump.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RdbError {
    /// More input is needed. At the end of the file, this means that the dump is truncated.
    #[error("the dump is truncated")]
    Truncated,
    /// The input does not start with an RDB header.
    #[error("not a Redis dump")]
    NotADump,
    /// The dump is malformed.
    #[error("the dump is corrupt")]
    Corrupt,
    /// A value has an unknown type, from Redis before 2.6 or from an unsupported version.
    #[error("the dump contains a value of unknown type {0}; save it with a different version of Redis")]
    UnknownType(u8),
}

/// The value of a key in a dump.
#[derive(Debug, Clone, PartialEq)]
pub enum DumpValue {
    Value(Value),
    /// An unsupported value, with the name of its type.
    Unsupported(&'static str),
}

/// One item of a dump.
#[derive(Debug, Clone, PartialEq)]
pub enum Item {
    Key {
        /// The number of the key's database.
        database: u64,
        key: Bytes,
        /// The key's value.
        value: DumpValue,
        /// The expiry time, in milliseconds since the Unix epoch.
        expires_at: Option<u64>,
    },
    /// A header or metadata item that the caller can ignore.
    Metadata,
    /// The end marker, with the checksum of all preceding bytes. The checksum is 0 if Redis did not compute one.
    End(u64),
}

/// The state of the parser between items.
#[derive(Debug, Default)]
pub struct Parser {
    database: u64,
    expires_at: Option<u64>,
    has_header: bool,
    /// Whether the dump has a Valkey header. Valkey assigns different meanings to some type bytes.
    valkey: bool,
}

/// A cursor over the available input. Reading past its end returns [`RdbError::Truncated`].
struct Reader<'a> {
    cursor: Cursor<'a>,
    remaining: usize,
}

impl Parser {
    /// Parses the next item and returns it with the number of bytes consumed. After [`RdbError::Truncated`], call again with
    /// the same input extended by more bytes.
    ///
    /// # Errors
    /// Returns a [`RdbError`] if the input is incomplete, malformed or unsupported.
    pub fn next(&mut self, input: &Bytes) -> Result<(Item, usize), RdbError> {
        let mut reader = Reader { cursor: Cursor::new(input, 0), remaining: input.len() };
        let item = if self.has_header { self.item(&mut reader)? } else { self.header(&mut reader)? };
        Ok((item, input.len() - reader.remaining))
    }

    fn header(&mut self, reader: &mut Reader<'_>) -> Result<Item, RdbError> {
        let header = reader.bytes(HEADER_LEN)?;
        self.valkey = header.starts_with(VALKEY_MAGIC);
        let version = header.strip_prefix(if self.valkey { &VALKEY_MAGIC[..] } else { MAGIC });
        self.has_header = version.is_some_and(|version| version.iter().all(u8::is_ascii_digit));
        if self.has_header { Ok(Item::Metadata) } else { Err(RdbError::NotADump) }
    }

    fn item(&mut self, reader: &mut Reader<'_>) -> Result<Item, RdbError> {
        match reader.byte()? {
            opcode::END => return Ok(Item::End(reader.number(8)?)),
            opcode::SELECT_DB => self.database = reader.length()?,
            opcode::EXPIRES_MS => self.expires_at = Some(reader.number(8)?),
            opcode::EXPIRES => self.expires_at = Some(reader.number(4)?.saturating_mul(1_000)),
            opcode::RESIZE_DB => drop((reader.length()?, reader.length()?)),
            opcode::SLOT_INFO => drop((reader.length()?, reader.length()?, reader.length()?)),
            opcode::AUX => drop((reader.string()?, reader.string()?)),
            opcode::FUNCTION => drop(reader.string()?),
            opcode::IDLE => drop(reader.length()?),
            opcode::FREQUENCY => drop(reader.byte()?),
            opcode::MODULE => reader.module()?,
            type_byte => {
                let key = reader.string()?;
                let value = if self.valkey && type_byte > value_type::STREAM_3 {
                    reader.valkey_value(type_byte)?
                } else {
                    reader.value(type_byte)?
                };
                let expires_at = self.expires_at.take();
                return Ok(Item::Key { database: self.database, key, value, expires_at });
            }
        }
        Ok(Item::Metadata)
    }
}

impl Reader<'_> {
    fn bytes(&mut self, count: usize) -> Result<Bytes, RdbError> {
        self.remaining = self.remaining.checked_sub(count).ok_or(RdbError::Truncated)?;
        self.cursor.take(count).ok_or(RdbError::Truncated)
    }

    fn byte(&mut self) -> Result<u8, RdbError> {
        Ok(self.bytes(1)?[0])
    }

    /// Reads an unsigned little-endian integer of `width` bytes.
    fn number(&mut self, width: usize) -> Result<u64, RdbError> {
        Ok(self.bytes(width)?.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte)))
    }

    /// Reads a length. An inner `Err` is not a failure: it holds the special encoding of the string that follows.
    fn length_or_encoding(&mut self) -> Result<Result<u64, u8>, RdbError> {
        let first = self.byte()?;
        let big_endian = |bytes: Bytes| bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte));
        Ok(match (first >> 6, first & 0x3f) {
            (0, rest) => Ok(rest.into()),
            (1, rest) => Ok(u64::from(rest) << 8 | u64::from(self.byte()?)),
            (2, 0) => Ok(big_endian(self.bytes(4)?)),
            (2, 1) => Ok(big_endian(self.bytes(8)?)),
            (3, kind) => Err(kind),
            _ => return Err(RdbError::Corrupt),
        })
    }

    fn length(&mut self) -> Result<u64, RdbError> {
        self.length_or_encoding()?.map_err(|_| RdbError::Corrupt)
    }

    fn count(&mut self) -> Result<usize, RdbError> {
        usize::try_from(self.length()?).map_err(|_| RdbError::Corrupt)
    }

    fn string(&mut self) -> Result<Bytes, RdbError> {
        let signed = |number: u64, width: u32| ((number << (64 - width)) as i64 >> (64 - width)).to_string().into();
        match self.length_or_encoding()? {
            Ok(length) => self.bytes(usize::try_from(length).map_err(|_| RdbError::Corrupt)?),
            Err(0) => Ok(signed(self.number(1)?, 8)),
            Err(1) => Ok(signed(self.number(2)?, 16)),
            Err(2) => Ok(signed(self.number(4)?, 32)),
            Err(3) => {
                let (packed, plain) = (self.count()?, self.count()?);
                decompress_lzf(&self.bytes(packed)?, plain).ok_or(RdbError::Corrupt)
            }
            Err(_) => Err(RdbError::Corrupt),
        }
    }

    /// Reads a count followed by that many elements.
    fn read_list<T>(&mut self, mut element: impl FnMut(&mut Self) -> Result<T, RdbError>) -> Result<Vec<T>, RdbError> {
        let count = self.count()?;
        // The count is untrusted, so do not preallocate.
        let mut elements = Vec::new();
        for _ in 0..count {
            elements.push(element(self)?);
        }
        Ok(elements)
    }

    fn packed(&mut self, decode: fn(&Bytes) -> Option<Vec<Bytes>>) -> Result<Vec<Bytes>, RdbError> {
        decode(&self.string()?).ok_or(RdbError::Corrupt)
    }

    fn value(&mut self, type_byte: u8) -> Result<DumpValue, RdbError> {
        Ok(DumpValue::Value(match type_byte {
            value_type::STRING => Value::String(self.string()?),
            value_type::LIST => Value::List(self.read_list(Self::string)?),
            value_type::SET => Value::Set(self.read_list(Self::string)?),
            value_type::HASH => Value::Hash(self.read_list(|reader| Ok((reader.string()?, reader.string()?)))?),
            value_type::SORTED_SET => sorted(self.read_list(|reader| {
                let member = reader.string()?;
                Ok((f64::from_bits(reader.number(8)?), member))
            })?),
            value_type::SORTED_SET_OLD => sorted(self.read_list(|reader| {
                let member = reader.string()?;
                Ok((reader.text_score()?, member))
            })?),
            value_type::LIST_ZIPLIST => Value::List(self.packed(ziplist)?),
            value_type::LIST_QUICKLIST => Value::List(self.read_list(|reader| reader.packed(ziplist))?.concat()),
            value_type::LIST_QUICKLIST_2 => Value::List(self.read_list(Self::quicklist_node)?.concat()),
            value_type::SET_INTSET => Value::Set(self.packed(intset)?),
            value_type::SET_LISTPACK => Value::Set(self.packed(listpack)?),
            value_type::HASH_ZIPLIST => Value::Hash(pairs(self.packed(ziplist)?)?),
            value_type::HASH_LISTPACK => Value::Hash(pairs(self.packed(listpack)?)?),
            value_type::SORTED_SET_ZIPLIST => scored(self.packed(ziplist)?)?,
            value_type::SORTED_SET_LISTPACK => scored(self.packed(listpack)?)?,
            // Per-field expiry is not supported. All fields are kept and their expiry times are discarded.
            value_type::HASH_EXPIRING => {
                self.bytes(8)?;
                Value::Hash(self.read_list(|reader| {
                    reader.length()?;
                    Ok((reader.string()?, reader.string()?))
                })?)
            }
            value_type::HASH_LISTPACK_EXPIRING => {
                self.bytes(8)?;
                let members = self.packed(listpack)?;
                let field = |triple: &[Bytes]| (triple[0].clone(), triple[1].clone());
                Value::Hash(members.chunks_exact(3).map(field).collect())
            }
            value_type::STREAM | value_type::STREAM_2 | value_type::STREAM_3 => {
                self.stream(type_byte)?;
                return Ok(DumpValue::Unsupported("stream"));
            }
            value_type::MODULE => {
                self.module()?;
                return Ok(DumpValue::Unsupported("module value"));
            }
            type_byte => return Err(RdbError::UnknownType(type_byte)),
        }))
    }

    /// Reads a value of a Valkey-specific type.
    fn valkey_value(&mut self, type_byte: u8) -> Result<DumpValue, RdbError> {
        if type_byte != value_type::VALKEY_HASH_EXPIRING {
            return Err(RdbError::UnknownType(type_byte));
        }
        let field = |reader: &mut Self| {
            let pair = (reader.string()?, reader.string()?);
            reader.bytes(8)?;
            Ok(pair)
        };
        Ok(DumpValue::Value(Value::Hash(self.read_list(field)?)))
    }

    /// Reads a quicklist node, which is either a single element or a listpack.
    fn quicklist_node(&mut self) -> Result<Vec<Bytes>, RdbError> {
        match self.length()? {
            1 => Ok(vec![self.string()?]),
            2 => self.packed(listpack),
            _ => Err(RdbError::Corrupt),
        }
    }

    /// Reads a score in the old encoding: length-prefixed text, with special lengths for NaN and the infinities.
    fn text_score(&mut self) -> Result<f64, RdbError> {
        match self.byte()? {
            253 => Err(RdbError::Corrupt),
            254 => Ok(f64::INFINITY),
            255 => Ok(f64::NEG_INFINITY),
            length => score(&self.bytes(length.into())?),
        }
    }

    /// Skips module data: a module ID, then typed fields up to an end marker.
    fn module(&mut self) -> Result<(), RdbError> {
        self.length()?;
        loop {
            match self.length()? {
                0 => return Ok(()),
                1 | 2 => drop(self.length()?),
                3 => drop(self.bytes(4)?),
                4 => drop(self.bytes(8)?),
                5 => drop(self.string()?),
                _ => return Err(RdbError::Corrupt),
            }
        }
    }

    /// Skips a stream: its entries, its metadata, and its consumer groups with their pending entries.
    fn stream(&mut self, type_byte: u8) -> Result<(), RdbError> {
        let numbers = |reader: &mut Self, count: usize| (0..count).try_for_each(|_| reader.length().map(drop));
        self.read_list(|reader| {
            reader.string()?;
            reader.string().map(drop)
        })?;
        numbers(self, if type_byte == value_type::STREAM { 3 } else { 8 })?;
        self.read_list(|reader| {
            reader.string()?;
            numbers(reader, if type_byte == value_type::STREAM { 2 } else { 3 })?;
            reader.read_list(|reader| {
                reader.bytes(16 + 8)?;
                reader.length()
            })?;
            reader.read_list(|reader| {
                reader.string()?;
                reader.bytes(if type_byte == value_type::STREAM_3 { 16 } else { 8 })?;
                reader.read_list(|reader| reader.bytes(16))
            })
        })?;
        Ok(())
    }
}

fn score(text: &[u8]) -> Result<f64, RdbError> {
    let number = std::str::from_utf8(text).ok().and_then(|text| text.parse().ok());
    number.filter(|number: &f64| !number.is_nan()).ok_or(RdbError::Corrupt)
}

fn sorted(mut members: Vec<(f64, Bytes)>) -> Value {
    members.retain(|(score, _)| !score.is_nan());
    members.sort_by(by_score);
    Value::SortedSet(members)
}

fn pairs(members: Vec<Bytes>) -> Result<Vec<(Bytes, Bytes)>, RdbError> {
    let pair = |entry: &[Bytes]| (entry[0].clone(), entry[1].clone());
    if members.len().is_multiple_of(2) {
        Ok(members.chunks_exact(2).map(pair).collect())
    } else {
        Err(RdbError::Corrupt)
    }
}

fn scored(members: Vec<Bytes>) -> Result<Value, RdbError> {
    let scored = pairs(members)?.into_iter().map(|(member, text)| Ok((score(&text)?, member)));
    Ok(sorted(scored.collect::<Result<_, RdbError>>()?))
}
