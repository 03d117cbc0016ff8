//! Recovery: reads the log at startup, rebuilds the index, and determines whether anything was lost.
//!
//! Nothing is written here. Frames that may not have been synced stay in memory, and the next file starts with a copy of
//! them. An unreadable block (EIO) counts as corrupt bytes throughout.
//!
//! A file is *sealed* if a later file names its last frame. A frame is *known synced* if its file is sealed, if a later
//! frame says so, or if it is at or below the [sync watermark](super::watermark). A *loss* renews the storage epoch.
//!
//! | found | condition | decision |
//! |---|---|---|
//! | file head, one valid copy | number at least the newest file's `oldest` | read the file |
//! | | lower number | spare file |
//! | file head of zeros | | spare file |
//! | file head of a later format or another owner | | refuse to open |
//! | no valid file head | another file has one | leave the file alone; loss |
//! | | no file has one | refuse to open |
//! | the next frame | known synced | apply it; a corrupt value costs only its record |
//! | | not known synced, values intact | apply it, and copy it to the next file |
//! | | not known synced, a value corrupt | torn write: the log ends before it |
//! | | it records a clean shutdown | apply it; the log ends after it |
//! | other bytes | the next frame is not known synced | torn write or unused space: the log ends |
//! | | known synced, format 3 | resume at the next valid frame, if any; loss |
//! | | known synced, format 2 | the same, but see below |
//! | the end of the log | below the watermark | loss |
//!
//! In format 2 a value can pass as a frame, so a frame that was found by searching needs more evidence:
//!
//! | frame found in a format 2 file | decision |
//! |---|---|
//! | an earlier start resumed at it | resume |
//! | its epoch is neither the previous frame's nor the position file's | ignore it |
//! | the file is sealed, or the position file shows that the log reached it | resume; loss |
//! | otherwise | the log ends before it; loss |

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use rand::RngExt;
use rand::rngs::StdRng;

use crate::model::types::Partitions;
use crate::storage::embedded::disk::{Disk, DiskFile, EIO, read_salvaging};
use crate::storage::embedded::format::{Beginning, DATA, Entries, FileHead, FrameHead, Gap, Kind};
use crate::storage::embedded::index::{Beside, Index, Stored, Unsynced};
use crate::storage::embedded::log::{Cleaner, Log, Shared, Spare};
use crate::storage::embedded::walk::{Chain, Evidence, Reader, walk};
use crate::storage::embedded::watermark::Watermark;
use crate::storage::embedded::{format, keys, watermark};
use crate::storage::epoch::{BatchTrailer, SavedPosition};

/// File numbers to skip when a file head cannot be read. That file may be the newest one, and if it becomes readable
/// again, its number must not have been given to another file.
const SKIPPED_NUMBERS: u32 = 1024;

/// What the files hold.
pub(crate) struct Loaded {
    pub(crate) log: Log,
    pub(crate) shared: Shared,
    /// How far the storage had come; `None` when it is empty.
    pub(crate) trailer: Option<BatchTrailer>,
    /// Whether frames that were once on disk have been lost since the last start.
    pub(crate) has_lost_frames: bool,
    /// The sync watermark, or 0.
    pub(crate) synced: u64,
}

/// Why files were not read.
pub(crate) enum Refusal {
    /// The disk failed.
    Disk(String, io::Error),
    /// They are somebody else's.
    Foreign(String),
    /// They were written by a program that knows more.
    Later(u8),
    /// None of them is what it was.
    Damaged(String),
}

/// Whose files they should be, and how memory is to be used.
pub(crate) struct Wanted {
    pub(crate) owner: String,
    pub(crate) buckets: Partitions,
    pub(crate) cache_bytes: usize,
    pub(crate) file_min: u64,
    /// The content of the position file.
    pub(crate) saved: Option<SavedPosition>,
    /// The source of salts for new files.
    pub(crate) rng: StdRng,
}

/// A file of the log, as its beginning tells.
struct Known {
    name: String,
    file: Arc<dyn DiskFile>,
    head: FileHead,
}

/// Reads what is on this disk.
pub(crate) fn load(disk: Arc<dyn Disk>, wanted: Wanted) -> Result<Loaded, Refusal> {
    let failed = |name: &str| {
        let name = name.to_owned();
        move |error| Refusal::Disk(name, error)
    };

    let Wanted { owner, buckets, cache_bytes, file_min, saved, mut rng } = wanted;
    let Files { known, spares, name, gaps, skipped } = look(&*disk, &owner)?;
    let newest = known.values().next_back().map(|known| known.head.clone());
    let evidence = Evidence {
        synced: watermark::read(&*disk),
        saved_epoch: saved.as_ref().map(|saved| saved.position.epoch),
        saved_frame: saved.filter(|saved| saved.clean || saved.synced).map_or(0, |saved| saved.position.commits),
        gaps: newest.as_ref().map_or(&[], |newest| &newest.gaps),
    };

    let mut index = Index::new(buckets, cache_bytes);
    let mut loading = Loading { index: &mut index, trailer: None, gaps, has_unverified_tail: false };
    let mut follows = known.values().map(|known| known.head.follows).skip(1);
    for (number, Known { name, file, head }) in &known {
        let chain = Chain { framing: head.framing, follows: head.follows, last: follows.next(), evidence };
        loading.index.files.insert(*number, Stored::new(name.clone(), file.clone(), head));
        loading.file(&*disk, *number, name, &**file, chain).map_err(failed(name))?;
    }

    let Loading { trailer, gaps, has_unverified_tail, .. } = loading;
    let last = trailer.map_or(0, |trailer| trailer.position.commits);
    let has_lost_tail = has_unverified_tail || last < evidence.synced;
    if has_lost_tail {
        tracing::warn!(last_frame = last, "the end of the log is corrupt or missing; acknowledged writes may be lost");
    }
    let has_lost_frames = has_lost_tail || gaps.iter().any(|gap| !evidence.gaps.contains(gap));
    let unsynced = index.unsynced.first().and_then(|unsynced| FrameHead::decode(&unsynced.frame));

    let log = Log {
        disk,
        owner,
        file_min,
        current: None,
        number: newest.as_ref().map_or(0, |newest| newest.number) + skipped,
        last,
        durable: unsynced.map_or(last, |first| first.previous),
        cleaned: newest.as_ref().map_or(0, |newest| newest.oldest.saturating_sub(1)),
        gaps,
        spares,
        name,
        cleaner: Cleaner::default(),
        watermark: Watermark::default(),
        next_salt: rng.random(),
        rng,
    };
    Ok(Loaded { log, shared: Shared::new(index), trailer, has_lost_frames, synced: evidence.synced })
}

/// What the beginnings of the files tell.
struct Files {
    /// Those that count.
    known: BTreeMap<u32, Known>,
    /// Those that may be used again.
    spares: Vec<Spare>,
    /// The highest number in a name.
    name: u32,
    /// What is missing as a whole.
    gaps: Vec<Gap>,
    /// File numbers after the newest known one that must not be used.
    skipped: u32,
}

/// Looks at the beginning of each file.
fn look(disk: &dyn Disk, owner: &str) -> Result<Files, Refusal> {
    let names = disk.names().map_err(|error| Refusal::Disk(String::new(), error))?;
    let mut known = BTreeMap::new();
    let mut spares = Vec::new();
    let mut highest = 0;
    let mut gaps = Vec::new();
    let mut unreadable = None;

    for name in names {
        let Some(number) = name.strip_suffix(".log").and_then(|number| number.parse::<u32>().ok()) else { continue };
        highest = highest.max(number);

        let failed = |error| Refusal::Disk(name.clone(), error);
        let file = disk.open(&name).map_err(failed)?;
        let length = file.length().map_err(failed)?;
        let capacity = file.allocated().map_err(failed)?;
        let mut block = vec![0; usize::try_from(length.min(DATA)).unwrap_or(0)];
        let has_bad_blocks = read_salvaging(&*file, 0, &mut block).map_err(failed)? > 0;
        let beginning = match Beginning::decode(&block) {
            Beginning::Unused | Beginning::Damaged if has_bad_blocks => {
                unreadable = Some(name.clone());
                Beginning::Damaged
            }
            beginning => beginning,
        };

        match beginning {
            Beginning::Head(head) if head.owner != owner => return Err(Refusal::Foreign(head.owner)),
            Beginning::Head(head) => drop(known.insert(head.number, Known { name, file, head })),
            Beginning::Later(version) => return Err(Refusal::Later(version)),
            Beginning::Unused => spares.push(Spare { name, file, capacity, prepared: true }),
            Beginning::Damaged => {
                tracing::warn!(name, "the beginning of a file of the storage is damaged: it is left as it is");
                // Nobody knows whether it counted. By its name it is known at the next start.
                gaps.push((u64::from(number), u64::MAX));
            }
        }
    }

    if known.is_empty() && !gaps.is_empty() {
        // If nothing at all can be read, the device is more likely at fault than the files.
        return Err(match unreadable {
            Some(name) => Refusal::Disk(name, io::Error::from_raw_os_error(EIO)),
            None => Refusal::Damaged("the beginnings of its files are damaged".to_owned()),
        });
    }

    // The newest file says which others still count.
    let oldest = known.values().next_back().map_or(0, |newest| newest.head.oldest);
    let count = known.split_off(&oldest);
    gaps.extend(count.values().next().filter(|first| first.head.number != oldest).map(|first| (0, first.head.follows)));

    for Known { name, file, .. } in known.into_values() {
        let capacity = file.allocated().map_err(|error| Refusal::Disk(name.clone(), error))?;
        spares.push(Spare { name, file, capacity, prepared: true });
    }
    let skipped = if unreadable.is_some() { SKIPPED_NUMBERS } else { 0 };
    Ok(Files { known: count, spares, name: highest, gaps, skipped })
}

struct Loading<'a> {
    index: &'a mut Index,
    trailer: Option<BatchTrailer>,
    gaps: Vec<Gap>,
    has_unverified_tail: bool,
}

impl Loading<'_> {
    /// Reads one file.
    fn file(
        &mut self,
        disk: &dyn Disk,
        number: u32,
        name: &str,
        file: &dyn DiskFile,
        chain: Chain<'_>,
    ) -> io::Result<()> {
        let listed = chain.last.is_some()
            && key_file::read(disk, name, chain, |at, head, listed, headers| {
                self.index.learn(number, at, head, listed, Beside::Headers(headers));
                self.trailer = Some(head.trailer);
            })
            .unwrap_or(false);

        if listed {
            if let Some(stored) = self.index.files.get_mut(&number) {
                stored.listed = true;
            }
            return Ok(());
        }

        let mut reader = Reader::salvaging(file)?;
        // All frames that a later file follows were synced before that one was begun; in the newest, frames tell it of
        // those before them.
        let mut durable = chain.last.unwrap_or(chain.follows.max(chain.evidence.synced));
        if chain.last.is_none() {
            walk(&mut reader, chain, |_, _, head| {
                durable = durable.max(head.durable);
                Ok(true)
            })?;
        }

        let walked = walk(&mut reader, chain, |reader, at, head| {
            if head.number() > durable {
                let Some(frame) = reader.bytes(at, head.length())?.filter(|frame| has_arrived(head, frame)) else {
                    return Ok(false);
                };
                let frame = Bytes::copy_from_slice(frame);
                self.index.learn(number, at, head, &frame, Beside::Values { is_checked: false });
                self.index.unsynced.push(Unsynced { file: number, at, frame });
            } else {
                let listed = reader.listed(at, head)?;
                let headers = reader.headers(at, head, &listed).unwrap_or_default();
                self.index.learn(number, at, head, &listed, Beside::Headers(&headers));
            }
            self.trailer = Some(head.trailer);
            Ok(true)
        })?;

        self.gaps.extend(walked.gaps);
        self.has_unverified_tail |= walked.has_unverified_tail;
        Ok(())
    }
}

/// Whether all values of a frame are there: the end of what was written may have arrived in part.
fn has_arrived(head: &FrameHead, frame: &[u8]) -> bool {
    let mut entries = Entries::new(head);
    while let Some(entry) = entries.next(&frame[..format::HEAD + head.entries as usize]) {
        if entry.kind == Kind::Value && entry.value(frame).map(format::checksum) != Some(entry.checksum) {
            return false;
        }
    }
    true
}
