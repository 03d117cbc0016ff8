//! The keys of a file that is full, in a file beside it. A start reads these instead of the whole log. They are a help,
//! no more: one that is missing, old or damaged is passed over.
//!
//! For each frame there is its place (8 bytes), its head and its entries. If any of its values has a header, there
//! follow a checksum (8 bytes) and the headers; zeros for both where a value was damaged.

use std::io;

use crate::storage::embedded::disk::{Disk, DiskFile};
use crate::storage::embedded::format;
use crate::storage::embedded::format::{Entries, FrameHead, Framing, HEAD};
use crate::storage::embedded::walk::{Chain, Reader, walk};

const PLACE: u64 = 8;
const CHECKSUM_BYTES: usize = 8;
/// Written at once.
const PIECE: usize = 128 * 1024;

/// The name of the file with the keys of a log file.
pub(super) fn name(log: &str) -> String {
    format!("{}.keys", log.trim_end_matches(".log"))
}

/// Writes the keys of a file. Whether they arrive is not waited for.
pub(super) fn write(disk: &dyn Disk, log: &str, file: &dyn DiskFile, chain: Chain<'_>) -> io::Result<()> {
    let keys = disk.create(&name(log))?;
    // One that grows step by step takes fresh pages of the system's for each file.
    let mut piece = Vec::with_capacity(2 * PIECE);
    let mut written = 0;

    walk(&mut Reader::salvaging(file)?, chain, |reader, at, head| {
        let listed = reader.listed(at, head)?;
        piece.extend_from_slice(&at.to_le_bytes());
        piece.extend_from_slice(&listed);
        match reader.headers(at, head, &listed).filter(|headers| !headers.is_empty()) {
            Some(headers) => {
                piece.extend_from_slice(&format::checksum(&headers).to_le_bytes());
                piece.extend_from_slice(&headers);
            }
            None => piece.resize(piece.len() + behind(head, &listed), 0),
        }

        if piece.len() >= PIECE {
            keys.write(written, &piece)?;
            written += piece.len() as u64;
            piece.clear();
        }
        Ok(true)
    })?;
    keys.write(written, &piece)
}

/// Calls `each` with place, head, head and entries as bytes, and the headers of each frame of a file, if its keys are
/// all there. Returns whether they are.
pub(super) fn read(
    disk: &dyn Disk,
    log: &str,
    chain: Chain<'_>,
    mut each: impl FnMut(u64, &FrameHead, &[u8], &[u8]),
) -> io::Result<bool> {
    let keys = disk.open(&name(log))?;
    let mut reader = Reader::strict(&*keys)?;

    let mut frames = Vec::new();
    let mut at = 0;
    // The stored offsets are not needed: where no frame is missing, each one starts at the end of the one before.
    let mut place = chain.framing.first_frame();
    let mut last = chain.follows;
    while Some(last) != chain.last {
        let whole = frame(&mut reader, at, chain.framing, place)?
            .filter(|(head, _)| head.previous == last && head.number() > last);
        let Some((head, length)) = whole.filter(|(_, length)| at + PLACE + length <= reader.length()) else {
            return Ok(false);
        };
        last = head.number();
        frames.push((place, head, length));
        place += head.length();
        at += PLACE + length;
    }

    at = 0;
    for (place, head, length) in frames {
        let frame = reader.bytes(at + PLACE, length)?.unwrap_or_default();
        let Some((listed, behind)) = frame.split_at_checked(HEAD + head.entries as usize) else { return Ok(false) };
        let is_whole =
            |(sum, headers): &(&[u8; CHECKSUM_BYTES], &[u8])| format::checksum(headers).to_le_bytes() == **sum;
        each(place, &head, listed, behind.split_first_chunk().filter(is_whole).map_or(&[], |(_, headers)| headers));
        at += PLACE + length;
    }
    Ok(true)
}

/// Verifies the copy, stored at `at`, of the frame that lies at `place` in the log file. Returns the frame's head and
/// the length of the copy.
fn frame(reader: &mut Reader<'_>, at: u64, framing: Framing, place: u64) -> io::Result<Option<(FrameHead, u64)>> {
    let head = reader.bytes(at + PLACE, HEAD as u64)?.and_then(|bytes| framing.frame_head(bytes));
    let Some(head) = head else { return Ok(None) };
    let listed = reader.bytes(at + PLACE, HEAD as u64 + u64::from(head.entries))?;
    Ok(listed
        .filter(|listed| framing.verify(place, listed))
        .map(|listed| (head, (listed.len() + behind(&head, listed)) as u64)))
}

/// Bytes behind the entries of a frame.
fn behind(head: &FrameHead, listed: &[u8]) -> usize {
    let mut entries = Entries::new(head);
    let headers: usize = std::iter::from_fn(|| entries.next(listed)).map(|entry| entry.header_bytes()).sum();
    if headers == 0 { 0 } else { CHECKSUM_BYTES + headers }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::types::{Bucket, Epoch};
    use crate::storage::embedded::disk::Folder;
    use crate::storage::embedded::format::{Content, DATA, Entry, HeaderLength};
    use crate::storage::embedded::walk::Evidence;
    use crate::storage::epoch::{BatchTrailer, StoragePosition};
    use crate::storage::position_file::PositionFile;

    /// Later versions believe the headers that they find in these files.
    #[test]
    fn the_bytes_are_these() {
        let position = StoragePosition { epoch: Epoch(1), opens: 2, commits: 4 };
        let (content, header) = (Content::Value(b"0123456789abcdef and more"), HeaderLength::of(16));
        let entries = [Entry { bucket: Bucket(7), key: b"key", content, header }];
        let mut frame =
            format::frame(&BatchTrailer { position, clean: false, synced: true }, 3, 3, entries.into_iter());
        let framing = Framing::Salted([7; 16]);
        framing.seal(&mut frame, DATA);

        let dir = tempfile::tempdir().unwrap();
        let disk = Folder::open(dir.path().join("log"), PositionFile::at(dir.path().join("memo"))).unwrap();
        let file = disk.create("1.log").unwrap();
        file.write(DATA, &frame).unwrap();
        write(&disk, "1.log", &*file, Chain { framing, follows: 3, last: Some(4), evidence: Evidence::default() })
            .unwrap();

        let (place, listed) = (b"\0\x20\0\0\0\0\0\0", &frame[..HEAD + format::ENTRY + 3]);
        let expected = [place, listed, &format::checksum(b"0123456789abcdef").to_le_bytes(), b"0123456789abcdef"];
        assert_eq!(std::fs::read(dir.path().join("log/1.keys")).unwrap(), expected.concat());
    }
}
