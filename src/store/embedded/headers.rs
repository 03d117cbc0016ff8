//! The headers of records in memory, within their room. With its header at hand, a record is overwritten without being
//! read: that has its digest, its context and its dots.
//!
//! Who comes first keeps the room. Nothing is pushed out, since keys that are written often are in the cache anyway.

/// What an allocator takes beside the bytes, about.
const OVERHEAD: usize = 8;

/// The header of one record, if it is kept.
#[derive(Clone, Default)]
pub(super) struct Header(Box<[u8]>);

impl Header {
    pub(super) fn get(&self) -> Option<&[u8]> {
        (!self.0.is_empty()).then_some(&self.0)
    }
}

/// The room that all headers share.
pub(super) struct Headers {
    bytes: usize,
    bytes_max: usize,
    was_full: bool,
}

impl Headers {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { bytes: 0, bytes_max, was_full: false }
    }

    /// All are gone.
    pub(super) fn clear(&mut self) {
        self.bytes = 0;
    }

    /// How much they take.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Keeps these bytes in place of the header before; nothing, where there are none or there is no room for them.
    pub(super) fn set(&mut self, header: &mut Header, bytes: &[u8]) {
        if header.0.len() == bytes.len() {
            return header.0.copy_from_slice(bytes);
        }

        self.bytes -= size(&header.0);
        let fits = self.bytes + size(bytes) <= self.bytes_max;
        header.0 = if fits { bytes.into() } else { Box::default() };
        self.bytes += size(&header.0);

        if !fits && !std::mem::replace(&mut self.was_full, true) {
            tracing::info!("headers of records fill half of storage.cache_mib: writes read the other records first");
        }
    }
}

fn size(header: &[u8]) -> usize {
    if header.is_empty() { 0 } else { header.len() + OVERHEAD }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_without_room_leaves_no_older_one_behind_and_gives_its_room_back() {
        let mut headers = Headers::new(100);
        let [mut first, mut second] = [Header::default(), Header::default()];
        headers.set(&mut first, &[1; 48]);
        headers.set(&mut second, &[2; 48]);
        assert_eq!((first.get(), second.get()), (Some(&[1; 48][..]), None));

        headers.set(&mut first, &[3; 96]);
        headers.set(&mut second, &[4; 48]);
        assert_eq!((first.get(), second.get()), (None, Some(&[4; 48][..])));

        headers.set(&mut second, &[]);
        assert_eq!((second.get(), headers.bytes()), (None, 0));
    }
}
