//! Encodes the primitives of a dump: lengths, strings and listpacks.

use bytes::BufMut;

/// The size of a listpack's header, which holds its size and the number of its elements.
const LISTPACK_HEADER_LEN: usize = 6;

pub(super) fn put_length(out: &mut Vec<u8>, length: u64) {
    match (u8::try_from(length), u32::try_from(length)) {
        (Ok(short @ 0..=0x3f), _) => out.put_u8(short),
        (_, Ok(long)) => {
            out.put_u8(0x80);
            out.put_u32(long);
        }
        (_, Err(_)) => {
            out.put_u8(0x81);
            out.put_u64(length);
        }
    }
}

pub(super) fn put_string(out: &mut Vec<u8>, text: &[u8]) {
    put_length(out, text.len() as u64);
    out.put_slice(text);
}

/// A listpack that is being written. It must stay below 256 MiB.
#[derive(Default)]
pub(super) struct Listpack {
    elements: Vec<u8>,
    len: usize,
}

impl Listpack {
    /// Returns the number of elements.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn count(&mut self, count: usize) {
        self.integer((count as u64).cast_signed());
    }

    pub(super) fn integer(&mut self, number: i64) {
        let bytes = number.to_le_bytes();
        match number {
            0..=0x7f => self.push(&bytes[..1], &[]),
            -0x8000..=0x7fff => self.push(&[0xf1], &bytes[..2]),
            _ => self.push(&[0xf4], &bytes),
        }
    }

    pub(super) fn string(&mut self, text: &[u8]) {
        let length = (text.len() as u64).to_le_bytes();
        match text.len() {
            0..=0x3f => self.push(&[0x80 | length[0]], text),
            0x40..=0xfff => self.push(&[0xe0 | length[1], length[0]], text),
            _ => self.push(&[0xf0, length[0], length[1], length[2], length[3]], text),
        }
    }

    fn push(&mut self, head: &[u8], data: &[u8]) {
        self.len += 1;
        self.elements.put_slice(head);
        self.elements.put_slice(data);

        // The element's size follows it, with seven bits per byte. The bounds are those of Redis 7.0, which takes one
        // byte more than necessary for the sizes 2^14 - 1 and 2^21 - 1.
        let size = head.len() + data.len();
        let width = 1 + [0x80, 0x3fff, 0x1f_ffff].into_iter().filter(|bound| size >= *bound).count();
        for digit in (0..width).rev() {
            let bits = (size >> (7 * digit)).to_le_bytes()[0] & 0x7f;
            self.elements.put_u8(if digit + 1 == width { bits } else { bits | 0x80 });
        }
    }

    pub(super) fn finish(self) -> Vec<u8> {
        let size = (LISTPACK_HEADER_LEN + self.elements.len() + 1) as u64;
        // The highest count means that the elements must be counted.
        let count = u16::try_from(self.len).unwrap_or(u16::MAX);
        [&size.to_le_bytes()[..4], &count.to_le_bytes(), &self.elements, &[0xff]].concat()
    }
}
