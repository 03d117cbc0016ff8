//! Decodes the primitives of a dump (numbers, lengths and strings) from a sequence of chunks, in bounded memory.

use bytes::{Buf, Bytes};
use dynamomini_model::limits;

use crate::rdb::packed::{Decoder, decompress_lzf};
use crate::rdb::{CRC_64, Checksum, MEMBER_COST, RdbError};

/// The most memory that a member of a payload takes during decoding, apart from its bytes. Unlike an importer, a node must
/// account for the temporary copies too.
const PAYLOAD_MEMBER_COST: u64 = 128;

/// An iterator over the chunks of a dump. It yields an error if the input cannot be read.
pub type Chunks = Box<dyn Iterator<Item = Result<Bytes, RdbError>>>;

/// The first field of a string.
enum StringHeader {
    Length(u64),
    /// The number of a special encoding: an integer or LZF.
    Encoding(u8),
}

/// A dump that is being read.
///
/// Each key has a memory budget. Once a key has exceeded the budget, its strings are consumed without being stored, so
/// that the parser reaches the next key regardless of the value's size.
pub(super) struct Input {
    chunks: Chunks,
    current: Bytes,
    /// The checksum of the consumed bytes of a file.
    pub(super) crc: Checksum,
    /// Whether the input is a single value, so that there is no next key to reach.
    is_payload: bool,
    /// The remaining budget in bytes, or `None` once it was exceeded.
    budget: Option<u64>,
    /// The budget with which each key starts.
    pub(super) entry_limit: u64,
}

impl Input {
    pub(super) fn new(chunks: Chunks) -> Self {
        Self {
            chunks,
            current: Bytes::new(),
            crc: CRC_64.digest(),
            is_payload: false,
            budget: None,
            entry_limit: limits::RDB_ENTRY_MAX as u64,
        }
    }

    /// Creates the input for the value in a payload. Reading may fail once it has exceeded the budget.
    pub(super) fn of_payload(body: Bytes, budget: u64) -> Self {
        let empty = Self::new(Box::new(std::iter::empty()));
        Self { current: body, is_payload: true, budget: Some(budget), entry_limit: budget, ..empty }
    }

    /// Returns the charge for each string and each member of a collection, in addition to its bytes.
    fn member_cost(&self) -> u64 {
        if self.is_payload { PAYLOAD_MEMBER_COST } else { MEMBER_COST }
    }

    pub(super) fn reset_budget(&mut self) {
        self.budget = Some(self.entry_limit);
    }

    pub(super) fn is_over_budget(&self) -> bool {
        self.budget.is_none()
    }

    /// Returns the part of the budget that the current key has used.
    pub(super) fn charged(&self) -> u64 {
        self.entry_limit - self.budget.unwrap_or(0)
    }

    /// Charges a string or a member of this length, and returns whether it fits.
    pub(super) fn charge_member(&mut self, length: u64) -> bool {
        self.charge(length.saturating_add(self.member_cost()))
    }

    /// Deducts `bytes` from the budget, and returns whether they fit.
    fn charge(&mut self, bytes: u64) -> bool {
        self.budget = self.budget.and_then(|budget| budget.checked_sub(bytes));
        self.budget.is_some()
    }

    pub(super) fn is_at_end(&mut self) -> Result<bool, RdbError> {
        while self.current.is_empty() {
            let Some(chunk) = self.chunks.next() else { return Ok(true) };
            self.current = chunk?;
        }
        Ok(false)
    }

    /// Passes the next `count` bytes to `sink`, in one or more parts.
    fn consume(&mut self, mut count: u64, mut sink: impl FnMut(&[u8])) -> Result<(), RdbError> {
        while count > 0 {
            if self.is_at_end()? {
                return Err(RdbError::Truncated);
            }
            let length = self.current.len().min(usize::try_from(count).unwrap_or(usize::MAX));
            if !self.is_payload {
                self.crc.update(&self.current[..length]);
            }
            sink(&self.current[..length]);
            self.current.advance(length);
            count -= length as u64;
        }
        Ok(())
    }

    pub(super) fn skip(&mut self, count: u64) -> Result<(), RdbError> {
        self.consume(count, |_| {})
    }

    /// Reads `count` bytes into memory. The memory budget is not checked, so the caller must ensure that `count` is
    /// small.
    pub(super) fn bytes(&mut self, count: u64) -> Result<Bytes, RdbError> {
        let mut bytes = Vec::new();
        self.consume(count, |part| bytes.extend_from_slice(part))?;
        Ok(bytes.into())
    }

    pub(super) fn byte(&mut self) -> Result<u8, RdbError> {
        let mut byte = 0;
        self.consume(1, |part| byte = part[0])?;
        Ok(byte)
    }

    /// Reads an unsigned little-endian integer of `width` bytes, at most 8.
    pub(super) fn number(&mut self, width: u64) -> Result<u64, RdbError> {
        (0..width).try_fold(0, |number, index| Ok(number | u64::from(self.byte()?) << (8 * index)))
    }

    fn string_header(&mut self) -> Result<StringHeader, RdbError> {
        let first = self.byte()?;
        Ok(match (first >> 6, first & 0x3f) {
            (0, rest) => StringHeader::Length(rest.into()),
            (1, rest) => StringHeader::Length(u64::from(rest) << 8 | u64::from(self.byte()?)),
            // Unlike all other numbers, long lengths are big-endian.
            (2, 0) => StringHeader::Length(self.number(4)?.swap_bytes() >> 32),
            (2, 1) => StringHeader::Length(self.number(8)?.swap_bytes()),
            (3, encoding) => StringHeader::Encoding(encoding),
            _ => return Err(RdbError::Corrupt),
        })
    }

    pub(super) fn length(&mut self) -> Result<u64, RdbError> {
        match self.string_header()? {
            StringHeader::Length(length) => Ok(length),
            StringHeader::Encoding(_) => Err(RdbError::Corrupt),
        }
    }

    pub(super) fn skip_lengths(&mut self, count: usize) -> Result<(), RdbError> {
        (0..count).try_for_each(|_| self.length().map(drop))
    }

    /// Reads a string. The result is empty if the string exceeds the budget.
    pub(super) fn string(&mut self) -> Result<Bytes, RdbError> {
        match self.string_header()? {
            StringHeader::Length(length) if self.charge_member(length) => self.bytes(length),
            StringHeader::Length(length) => self.skip(length).map(|()| Bytes::new()),
            StringHeader::Encoding(encoding @ 0..=2) => {
                self.charge_member(0);
                let width = 1 << encoding;
                let unused_bits = 64 - 8 * width;
                Ok(((self.number(width)? << unused_bits).cast_signed() >> unused_bits).to_string().into())
            }
            StringHeader::Encoding(3) => {
                let (compressed_len, length) = (self.length()?, self.length()?);
                if !self.charge_member(compressed_len.max(length)) {
                    return self.skip(compressed_len).map(|()| Bytes::new());
                }
                let length = usize::try_from(length).map_err(|_| RdbError::Corrupt)?;
                decompress_lzf(&self.bytes(compressed_len)?, length).ok_or(RdbError::Corrupt)
            }
            StringHeader::Encoding(_) => Err(RdbError::Corrupt),
        }
    }

    pub(super) fn skip_string(&mut self) -> Result<(), RdbError> {
        let budget = self.budget.take();
        self.string()?;
        self.budget = budget;
        Ok(())
    }

    /// Reads an element count from the dump, and then calls `element` once per element.
    pub(super) fn repeat(
        &mut self,
        mut element: impl FnMut(&mut Self) -> Result<(), RdbError>,
    ) -> Result<(), RdbError> {
        for _ in 0..self.length()? {
            if self.is_payload && self.is_over_budget() {
                return Err(RdbError::OverBudget);
            }
            element(self)?;
        }
        Ok(())
    }

    /// Reads a count followed by that many elements. The result is incomplete if the elements exceed the budget.
    pub(super) fn list<T>(
        &mut self,
        mut element: impl FnMut(&mut Self) -> Result<T, RdbError>,
    ) -> Result<Vec<T>, RdbError> {
        // The count is untrusted, so do not preallocate.
        let mut elements = Vec::new();
        self.repeat(|input| {
            let element = element(input)?;
            elements.extend((!input.is_over_budget()).then_some(element));
            Ok(())
        })?;
        Ok(elements)
    }

    /// Reads a string in a compact encoding. The result is empty if its members exceed the budget.
    pub(super) fn packed(&mut self, decode: Decoder) -> Result<Vec<Bytes>, RdbError> {
        let packed = self.string()?;
        let Some(budget) = self.budget else { return Ok(Vec::new()) };
        // If the decoder stops early, it has returned one member more than the budget allows.
        let members_max = usize::try_from(budget / self.member_cost() + 1).unwrap_or(usize::MAX);
        let members = decode(&packed, members_max).ok_or(RdbError::Corrupt)?;
        Ok(if self.charge(members.len() as u64 * self.member_cost()) { members } else { Vec::new() })
    }
}
