//! The keys of a file that is full, in a file beside it: heads and entries of its frames without their values, each
//! with its place. A start reads these instead of the whole log. They are a help, no more: one that is missing, old or
//! damaged is passed over.

use std::io;

use crate::store::embedded::disk::Disk;
use crate::store::embedded::disk::DiskFile;
use crate::store::embedded::format;
use crate::store::embedded::format::FrameHead;
use crate::store::embedded::format::HEAD;
use crate::store::embedded::walk::Chain;
use crate::store::embedded::walk::Reader;
use crate::store::embedded::walk::walk;

const PLACE: u64 = PLACE_BYTES as u64;
const PLACE_BYTES: usize = 8;
/// Written at once.
const PIECE: usize = 1024 * 1024;

/// The name of the file with the keys of a log file.
pub(super) fn name(log: &str) -> String {
    format!("{}.keys", log.trim_end_matches(".log"))
}

/// Writes the keys of a file. Whether they arrive is not waited for.
pub(super) fn write(disk: &dyn Disk, log: &str, file: &dyn DiskFile, chain: Chain) -> io::Result<()> {
    let keys = disk.create(&name(log))?;
    let mut piece = Vec::new();
    let mut written = 0;

    walk(&mut Reader::new(file)?, chain, |reader, at, head| {
        piece.extend_from_slice(&at.to_le_bytes());
        piece.extend_from_slice(reader.bytes(at, HEAD as u64 + u64::from(head.entries))?.unwrap_or_default());
        if piece.len() >= PIECE {
            keys.write(written, &piece)?;
            written += piece.len() as u64;
            piece.clear();
        }
        Ok(true)
    })?;
    keys.write(written, &piece)
}

/// Calls `each` with place, head, and head and entries as bytes, of each frame of a file, if its keys are all there.
/// Returns whether they are.
pub(super) fn read(
    disk: &dyn Disk,
    log: &str,
    chain: Chain,
    mut each: impl FnMut(u64, &FrameHead, &[u8]),
) -> io::Result<bool> {
    let keys = disk.open(&name(log))?;
    let mut reader = Reader::new(&*keys)?;

    let mut at = 0;
    let mut last = chain.follows;
    while Some(last) != chain.last {
        let whole = frame(&mut reader, at)?.filter(|head| head.previous == last && head.number() > last);
        let Some(head) = whole else { return Ok(false) };
        last = head.number();
        at += PLACE + HEAD as u64 + u64::from(head.entries);
    }

    let end = at;
    at = 0;
    while at < end {
        let Some((place, head)) = place(&mut reader, at)? else { return Ok(false) };
        let length = HEAD as u64 + u64::from(head.entries);
        each(place, &head, reader.bytes(at + PLACE, length)?.unwrap_or_default());
        at += PLACE + length;
    }
    Ok(true)
}

fn place(reader: &mut Reader<'_>, at: u64) -> io::Result<Option<(u64, FrameHead)>> {
    let Some(bytes) = reader.bytes(at, PLACE + HEAD as u64)? else { return Ok(None) };
    let place = bytes.first_chunk().map(|place| u64::from_le_bytes(*place));
    Ok(place.zip(FrameHead::decode(&bytes[PLACE_BYTES..])))
}

/// The same, if it is what was written.
fn frame(reader: &mut Reader<'_>, at: u64) -> io::Result<Option<FrameHead>> {
    let Some((_, head)) = place(reader, at)? else { return Ok(None) };
    let listed = reader.bytes(at + PLACE, HEAD as u64 + u64::from(head.entries))?;
    Ok(listed.is_some_and(format::is_whole).then_some(head))
}
