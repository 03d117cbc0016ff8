//! Decoders for Redis's compact encodings: ziplists, listpacks, intsets and LZF-compressed strings.
//!
//! Every decoder returns `None` on malformed input.

use bytes::Bytes;

/// A forward cursor over a byte buffer.
pub(super) struct Walk<'a> {
    from: &'a Bytes,
    at: usize,
}

impl<'a> Walk<'a> {
    pub(super) fn new(from: &'a Bytes, at: usize) -> Self {
        Self { from, at }
    }

    pub(super) fn take(&mut self, count: usize) -> Option<Bytes> {
        let end = self.at.checked_add(count).filter(|end| *end <= self.from.len())?;
        let taken = self.from.slice(self.at..end);
        self.at = end;
        Some(taken)
    }

    fn byte(&mut self) -> Option<u8> {
        let byte = *self.from.get(self.at)?;
        self.at += 1;
        Some(byte)
    }

    /// Reads a signed little-endian integer of `width` bytes.
    fn integer(&mut self, width: usize) -> Option<i64> {
        let mut bytes = [0; 8];
        bytes.get_mut(..width)?.copy_from_slice(&self.take(width)?);
        let unused = u32::try_from(64 - 8 * width).ok()?;
        Some(i64::from_le_bytes(bytes) << unused >> unused)
    }

    /// Reads an unsigned little-endian length of `width` bytes.
    fn length(&mut self, width: usize) -> Option<usize> {
        let bytes = self.take(width)?;
        Some(bytes.iter().rev().fold(0, |length, byte| length << 8 | usize::from(*byte)))
    }
}

fn text(number: i64) -> Bytes {
    number.to_string().into()
}

/// Decodes a ziplist, the encoding used up to Redis 6.
pub(super) fn ziplist(packed: &Bytes) -> Option<Vec<Bytes>> {
    let mut walk = Walk::new(packed, 10);
    let mut members = Vec::new();
    loop {
        // Skip the length of the previous entry, or stop at the end marker.
        match walk.byte()? {
            0xff => return (walk.at == packed.len()).then_some(members),
            0xfe => drop(walk.take(4)?),
            _ => {}
        }
        let head = walk.byte()?;
        members.push(match head >> 6 {
            0 => walk.take(usize::from(head & 0x3f))?,
            1 => {
                let length = usize::from(head & 0x3f) << 8 | usize::from(walk.byte()?);
                walk.take(length)?
            }
            2 => {
                let length = walk.take(4)?.iter().fold(0, |length, byte| length << 8 | usize::from(*byte));
                walk.take(length)?
            }
            _ => text(match head {
                0xc0 => walk.integer(2)?,
                0xd0 => walk.integer(4)?,
                0xe0 => walk.integer(8)?,
                0xf0 => walk.integer(3)?,
                0xfe => walk.integer(1)?,
                0xf1..=0xfd => i64::from(head & 0x0f) - 1,
                _ => return None,
            }),
        });
    }
}

/// Decodes a listpack, the encoding used since Redis 7.
pub(super) fn listpack(packed: &Bytes) -> Option<Vec<Bytes>> {
    let mut walk = Walk::new(packed, 6);
    let mut members = Vec::new();
    loop {
        let began = walk.at;
        let head = walk.byte()?;
        let short = |walk: &mut Walk<'_>, mask: u8| Some(usize::from(head & mask) << 8 | usize::from(walk.byte()?));
        members.push(match head {
            0xff => return (walk.at == packed.len()).then_some(members),
            0..=0x7f => text(head.into()),
            0x80..=0xbf => walk.take(usize::from(head & 0x3f))?,
            0xc0..=0xdf => {
                let number = i64::try_from(short(&mut walk, 0x1f)?).ok()?;
                text(if number < 1 << 12 { number } else { number - (1 << 13) })
            }
            0xe0..=0xef => {
                let length = short(&mut walk, 0x0f)?;
                walk.take(length)?
            }
            0xf0 => {
                let length = walk.length(4)?;
                walk.take(length)?
            }
            0xf1 => text(walk.integer(2)?),
            0xf2 => text(walk.integer(3)?),
            0xf3 => text(walk.integer(4)?),
            0xf4 => text(walk.integer(8)?),
            _ => return None,
        });
        // Skip the trailing entry length (seven bits per byte), which exists for reverse traversal.
        let length = walk.at - began;
        let width = [128, 16_383, 2_097_151, 268_435_455].iter().filter(|most| length >= **most).count() + 1;
        walk.take(width)?;
    }
}

/// Decodes an intset.
pub(super) fn integers(packed: &Bytes) -> Option<Vec<Bytes>> {
    let mut walk = Walk::new(packed, 0);
    let (width, count) = (walk.length(4)?, walk.length(4)?);
    let fits = [2, 4, 8].contains(&width) && packed.len() == 8 + width.checked_mul(count)?;
    fits.then(|| (0..count).map(|_| walk.integer(width).map(text)).collect())?
}

/// Decompresses an LZF string whose uncompressed size is `length`.
pub(super) fn unpack(packed: &[u8], length: usize) -> Option<Bytes> {
    // LZF never expands by more than this factor, so a bogus `length` cannot force a huge allocation.
    let mut plain: Vec<u8> = Vec::with_capacity(length.min(packed.len().saturating_mul(132)));
    let mut rest = packed.iter().copied();
    while let Some(head) = rest.next() {
        let head = usize::from(head);
        if head < 32 {
            let before = plain.len();
            plain.extend(rest.by_ref().take(head + 1));
            (plain.len() == before + head + 1).then_some(())?;
        } else {
            let more = if head >> 5 == 7 { usize::from(rest.next()?) } else { 0 };
            let back = (head & 0x1f) << 8 | usize::from(rest.next()?);
            let from = plain.len().checked_sub(back + 1)?;
            // Copy byte by byte, because a back-reference may overlap the bytes that it produces.
            (from..from + (head >> 5) + more + 2).for_each(|at| plain.push(plain[at]));
        }
        (plain.len() <= length).then_some(())?;
    }
    (plain.len() == length).then(|| plain.into())
}
