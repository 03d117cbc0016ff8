//! Decoders for Redis's compact encodings: ziplists, listpacks, intsets, zipmaps and LZF-compressed strings.

use bytes::Bytes;

/// A function that decodes at most the given number of members. It returns `None` on malformed input.
pub(super) type Decoder = fn(&Bytes, usize) -> Option<Vec<Bytes>>;

/// A forward cursor over a byte buffer.
struct Cursor<'a> {
    buffer: &'a Bytes,
    position: usize,
}

impl<'a> Cursor<'a> {
    fn new(buffer: &'a Bytes, position: usize) -> Self {
        Self { buffer, position }
    }

    fn take(&mut self, count: usize) -> Option<Bytes> {
        let end = self.position.checked_add(count).filter(|end| *end <= self.buffer.len())?;
        let taken = self.buffer.slice(self.position..end);
        self.position = end;
        Some(taken)
    }

    fn byte(&mut self) -> Option<u8> {
        let byte = *self.buffer.get(self.position)?;
        self.position += 1;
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
pub(super) fn ziplist(packed: &Bytes, members_max: usize) -> Option<Vec<Bytes>> {
    let mut cursor = Cursor::new(packed, 10);
    let mut members = Vec::new();
    for _ in 0..members_max {
        // Skip the length of the previous entry, or stop at the end marker.
        match cursor.byte()? {
            0xff => return (cursor.position == packed.len()).then_some(members),
            0xfe => drop(cursor.take(4)?),
            _ => {}
        }
        let head = cursor.byte()?;
        members.push(match head >> 6 {
            0 => cursor.take(usize::from(head & 0x3f))?,
            1 => {
                let length = usize::from(head & 0x3f) << 8 | usize::from(cursor.byte()?);
                cursor.take(length)?
            }
            2 => {
                let length = cursor.take(4)?.iter().fold(0, |length, byte| length << 8 | usize::from(*byte));
                cursor.take(length)?
            }
            _ => text(match head {
                0xc0 => cursor.integer(2)?,
                0xd0 => cursor.integer(4)?,
                0xe0 => cursor.integer(8)?,
                0xf0 => cursor.integer(3)?,
                0xfe => cursor.integer(1)?,
                0xf1..=0xfd => i64::from(head & 0x0f) - 1,
                _ => return None,
            }),
        });
    }
    Some(members)
}

/// Decodes a listpack, the encoding used since Redis 7.
pub(super) fn listpack(packed: &Bytes, members_max: usize) -> Option<Vec<Bytes>> {
    let mut cursor = Cursor::new(packed, 6);
    let mut members = Vec::new();
    for _ in 0..members_max {
        let start = cursor.position;
        let head = cursor.byte()?;
        let short =
            |cursor: &mut Cursor<'_>, mask: u8| Some(usize::from(head & mask) << 8 | usize::from(cursor.byte()?));
        members.push(match head {
            0xff => return (cursor.position == packed.len()).then_some(members),
            0..=0x7f => text(head.into()),
            0x80..=0xbf => cursor.take(usize::from(head & 0x3f))?,
            0xc0..=0xdf => {
                let number = i64::try_from(short(&mut cursor, 0x1f)?).ok()?;
                text(if number < 1 << 12 { number } else { number - (1 << 13) })
            }
            0xe0..=0xef => {
                let length = short(&mut cursor, 0x0f)?;
                cursor.take(length)?
            }
            0xf0 => {
                let length = cursor.length(4)?;
                cursor.take(length)?
            }
            0xf1 => text(cursor.integer(2)?),
            0xf2 => text(cursor.integer(3)?),
            0xf3 => text(cursor.integer(4)?),
            0xf4 => text(cursor.integer(8)?),
            _ => return None,
        });
        // Skip the trailing entry length (seven bits per byte), which exists for reverse traversal.
        let length = cursor.position - start;
        let width = (1..5).take_while(|digits| length >> (7 * digits) > 0).count() + 1;
        // Older servers pad the lengths 2^14 - 1, 2^21 - 1 and 2^28 - 1 with a leading zero byte.
        let padding = usize::from(packed.get(cursor.position) == Some(&0));
        cursor.take(padding + width)?;
    }
    Some(members)
}

/// Decodes a zipmap, the encoding of small hashes before Redis 2.6.
pub(super) fn zipmap(packed: &Bytes, members_max: usize) -> Option<Vec<Bytes>> {
    let mut cursor = Cursor::new(packed, 1);
    let mut members = Vec::new();
    for index in 0..members_max {
        let length = match cursor.byte()? {
            0xff => return (cursor.position == packed.len()).then_some(members),
            0xfe => cursor.length(4)?,
            length => length.into(),
        };
        // Fields and values alternate, and only values are followed by unused space.
        let unused = if index % 2 == 1 { cursor.byte()? } else { 0 };
        members.push(cursor.take(length)?);
        cursor.take(unused.into())?;
    }
    Some(members)
}

/// Decodes an intset.
pub(super) fn intset(packed: &Bytes, members_max: usize) -> Option<Vec<Bytes>> {
    let mut cursor = Cursor::new(packed, 0);
    let (width, count) = (cursor.length(4)?, cursor.length(4)?);
    let fits = [2, 4, 8].contains(&width) && packed.len() == 8 + width.checked_mul(count)?;
    fits.then(|| (0..members_max).take(count).map(|_| cursor.integer(width).map(text)).collect())?
}

/// Decompresses an LZF string whose uncompressed size is `length`.
pub(super) fn decompress_lzf(packed: &[u8], length: usize) -> Option<Bytes> {
    // The output is never more than 132 times as large as the input. Limit the capacity accordingly, so that a bogus
    // `length` cannot force a huge allocation.
    let mut output: Vec<u8> = Vec::with_capacity(length.min(packed.len().saturating_mul(132)));
    let mut rest = packed.iter().copied();
    while let Some(head) = rest.next() {
        let head = usize::from(head);
        if head < 32 {
            let before = output.len();
            output.extend(rest.by_ref().take(head + 1));
            (output.len() == before + head + 1).then_some(())?;
        } else {
            let extra = if head >> 5 == 7 { usize::from(rest.next()?) } else { 0 };
            let back = (head & 0x1f) << 8 | usize::from(rest.next()?);
            let start = output.len().checked_sub(back + 1)?;
            // A back-reference may overlap the bytes that it produces, and then repeats the bytes from `start` on.
            let end = output.len() + (head >> 5) + extra + 2;
            while output.len() < end {
                let count = (output.len() - start).min(end - output.len());
                output.extend_from_within(start..start + count);
            }
        }
        (output.len() <= length).then_some(())?;
    }
    (output.len() == length).then(|| output.into())
}
