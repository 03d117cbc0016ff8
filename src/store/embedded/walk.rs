//! Going through the frames of a file from its beginning: those that follow each other, and behind damage those that
//! still can be found.

use std::io;

use crate::store::embedded::disk::DiskFile;
use crate::store::embedded::format;
use crate::store::embedded::format::ALIGNMENT;
use crate::store::embedded::format::DATA;
use crate::store::embedded::format::Entries;
use crate::store::embedded::format::FrameHead;
use crate::store::embedded::format::Gap;
use crate::store::embedded::format::HEAD;

/// Read at once.
const CHUNK: u64 = 256 * 1024;

/// Which frames of a file count.
#[derive(Debug, Clone, Copy)]
pub(super) struct Chain {
    /// The one before the file.
    pub(super) follows: u64,
    /// The last one, where the next file says it. In the newest file a frame may have been on its way when all ended.
    pub(super) last: Option<u64>,
}

/// What was found.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Walked {
    /// The last frame.
    pub(super) last: u64,
    /// Where frames are missing.
    pub(super) gaps: Vec<Gap>,
}

/// Calls `each` with place, head, and head and entries as bytes, of each frame, until it says that it has enough.
pub(super) fn walk(
    reader: &mut Reader<'_>,
    chain: Chain,
    mut each: impl FnMut(&mut Reader<'_>, u64, &FrameHead) -> io::Result<bool>,
) -> io::Result<Walked> {
    let mut at = DATA;
    let mut walked = Walked { last: chain.follows, gaps: Vec::new() };
    while chain.last != Some(walked.last) {
        let next = reader.frame(at)?.filter(|head| head.previous == walked.last && chain.has(head, walked.last));
        let head = match next {
            Some(head) => head,
            None => {
                let Some((found, head)) = reader.search(at + ALIGNMENT, chain, walked.last)? else { break };
                walked.gaps.push((walked.last, head.number()));
                at = found;
                head
            }
        };

        if !each(reader, at, &head)? {
            return Ok(walked);
        }
        walked.last = head.number();
        at += head.length();
    }

    if let Some(last) = chain.last.filter(|last| *last != walked.last) {
        walked.gaps.push((walked.last, last));
    }
    Ok(walked)
}

impl Chain {
    /// Whether a frame can be one behind `last`. What is left from an earlier use of the file has lower numbers.
    fn has(&self, head: &FrameHead, last: u64) -> bool {
        head.number() > last && self.last.is_none_or(|end| head.number() <= end)
    }
}

/// Reads a file in pieces that are larger than what is asked for.
pub(super) struct Reader<'a> {
    file: &'a dyn DiskFile,
    length: u64,
    /// Where the piece begins that is here now.
    from: u64,
    piece: Vec<u8>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(file: &'a dyn DiskFile) -> io::Result<Self> {
        Ok(Self { file, length: file.length()?, from: 0, piece: Vec::new() })
    }

    pub(super) fn length(&self) -> u64 {
        self.length
    }

    /// These bytes. `None` when the file ends before.
    pub(super) fn bytes(&mut self, at: u64, length: u64) -> io::Result<Option<&[u8]>> {
        let Some(end) = at.checked_add(length).filter(|end| *end <= self.length) else { return Ok(None) };
        if at < self.from || end > self.from + self.piece.len() as u64 {
            let piece = length.max(CHUNK).min(self.length - at);
            self.piece.resize(usize::try_from(piece).map_err(io::Error::other)?, 0);
            // Nothing is believed of a piece that failed.
            self.from = u64::MAX;
            self.file.read(at, &mut self.piece)?;
            self.from = at;
        }

        let begin = usize::try_from(at - self.from).map_err(io::Error::other)?;
        let end = usize::try_from(end - self.from).map_err(io::Error::other)?;
        Ok(self.piece.get(begin..end))
    }

    /// The whole frame at this place, if there is one whose head and entries are what they were.
    pub(super) fn frame(&mut self, at: u64) -> io::Result<Option<FrameHead>> {
        let head = self.bytes(at, HEAD as u64)?.and_then(FrameHead::decode);
        let Some(head) = head.filter(|head| at + head.length() <= self.length) else { return Ok(None) };
        let listed = self.bytes(at, HEAD as u64 + u64::from(head.entries))?;
        Ok(listed.is_some_and(format::is_whole).then_some(head))
    }

    /// Head and entries of the frame at this place.
    pub(super) fn listed(&mut self, at: u64, head: &FrameHead) -> io::Result<Vec<u8>> {
        Ok(self.bytes(at, HEAD as u64 + u64::from(head.entries))?.unwrap_or_default().to_vec())
    }

    /// The headers of its values, one behind the other. `None` when one of these values is not what it was: whoever
    /// reads that record says so.
    pub(super) fn headers(&mut self, at: u64, head: &FrameHead, listed: &[u8]) -> Option<Vec<u8>> {
        let mut headers = Vec::new();
        let mut entries = Entries::new(head);
        while let Some(entry) = entries.next(listed) {
            if entry.header_bytes() > 0 {
                let value = self.bytes(at + entry.offset, entry.length.into());
                let value =
                    value.inspect_err(|error| tracing::warn!(%error, "reading a record of the storage")).ok()??;
                (format::checksum(value) == entry.checksum).then_some(())?;
                headers.extend_from_slice(&value[..entry.header_bytes()]);
            }
        }
        Some(headers)
    }

    /// Looks behind a place that is no frame for the next one that counts. In the newest file that is one by which
    /// those before it were on disk: else it may lie behind others that a power cut took, and then it does not count
    /// either.
    fn search(&mut self, from: u64, chain: Chain, last: u64) -> io::Result<Option<(u64, FrameHead)>> {
        let mut at = from.next_multiple_of(ALIGNMENT);
        while let Some(head) = self.bytes(at, HEAD as u64)? {
            let likely = FrameHead::decode(head).is_some_and(|head| chain.has(&head, last));
            if likely
                && let Some(head) = self.frame(at)?
                && (chain.last.is_some() || head.durable > last)
            {
                return Ok(Some((at, head)));
            }
            at += ALIGNMENT;
        }
        Ok(None)
    }
}
