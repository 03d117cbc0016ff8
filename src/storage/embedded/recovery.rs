//! Recovery: reads the log at startup, rebuilds the index, and determines whether anything was lost.
//!
//! Nothing is written here. Frames that may not have been synced stay in memory, and the next file starts with a copy
//! of them. An unreadable block (EIO) counts as corrupt bytes throughout. The caller discards such a result until the
//! error has lasted for minutes.
//!
//! A file is *sealed* if the head of a later file records the number of its last frame. A frame is *known synced* if
//! its file is sealed, if a later frame records that it was synced, or if its number is at or below the [sync
//! sync mark](super::sync mark). A *loss* renews the storage epoch and creates the [loss marker](super::loss).
//!
//! | found | condition | decision |
//! |---|---|---|
//! | file head, one valid copy | number at least the newest file's `oldest` | read the file |
//! | | lower number | spare file |
//! | file head of zeros | | spare file |
//! | file head of a later format or another owner | | refuse to open |
//! | no valid file head | another file has one | leave the file alone; loss |
//! | | no file has one | refuse to open |
//! | the next frame | known synced | apply it; if a value is corrupt, only that record is lost |
//! | | not known synced, values intact | apply it, and copy it to the next file |
//! | | not known synced, a value corrupt | torn write: the log ends before it |
//! | | it records a clean shutdown | apply it; the log ends after it |
//! | other bytes | the next frame is not known synced | torn write or unused space: the log ends |
//! | | known synced, format 3 | resume at the next valid frame, if any; loss |
//! | | known synced, format 2 | as for format 3, subject to the next table |
//! | the end of the log | below the sync mark | loss |
//!
//! In format 2, bytes inside a value can look like a valid frame. A frame that is found by searching past corrupt bytes
//! therefore needs more evidence:
//!
//! | frame found in a format 2 file | decision |
//! |---|---|
//! | an earlier recovery already resumed at this frame | resume |
//! | its epoch is neither the previous frame's nor the position file's | ignore it |
//! | the file is sealed, or the position file shows that the log reached this frame number | resume; loss |
//! | any other frame | the log ends before it; loss |

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_model::types::Partitions;
use rand::RngExt;
use rand::rngs::StdRng;

use crate::embedded::budget::{Overflow, RecoveryBudget};
use crate::embedded::disk::{Disk, DiskFile, is_reachable, read_salvaging};
use crate::embedded::format::{
    EntryCursor, EntryKind, FIRST_FRAME_OFFSET, FileHead, FileStart, FrameHead, Framing, Gap,
};
use crate::embedded::index::{Index, LogFile, Payload, UnsyncedFrame};
use crate::embedded::log::{Cleaner, Log, SharedIndex, SpareFile};
use crate::embedded::loss::LossCause;
use crate::embedded::sync_mark::SyncMark;
use crate::embedded::walk::{Evidence, ExpectedFrames, Reader, walk};
use crate::embedded::{format, key_file, loss, sync_mark};
use crate::epoch::{BatchTrailer, SavedPosition};
use crate::error::EIO;
use crate::limits;
use crate::memory_limit::MemoryProbe;

/// The count of file numbers to skip when a file's head cannot be read. That file may be the newest one, so its number
/// may be higher than all known numbers. The file may also become readable again later. Skipping ensures that no new
/// file has taken its number by then.
const SKIPPED_NUMBERS: u32 = 1024;

/// The state that recovery has rebuilt from the log.
pub(crate) struct Recovered {
    pub(crate) log: Log,
    pub(crate) shared: SharedIndex,
    /// The trailer of the last frame, or `None` if the log is empty.
    pub(crate) trailer: Option<BatchTrailer>,
    /// Whether frames that were once on disk have been lost since the last start.
    pub(crate) has_lost_frames: bool,
    /// The cause of that loss.
    pub(crate) loss_cause: Option<LossCause>,
    /// Whether the [deletion marker](super::loss) exists.
    pub(crate) has_deletion_marker: bool,
    /// The sync mark, or 0.
    pub(crate) sync_mark: u64,
    /// Whether any block of a log file was unreadable.
    has_unreadable_blocks: bool,
}

impl Recovered {
    /// Checks whether unreadable blocks may have hidden frames. After a crash, a hidden frame at the end of the log can
    /// look like a torn write instead of a loss.
    pub(crate) fn may_have_unreadable_frames(&self) -> bool {
        self.has_unreadable_blocks && (self.has_lost_frames || !self.trailer.is_some_and(|last| last.clean))
    }

    /// Checks whether the device still reads any log file. If not, the blocks that were read came from the page cache.
    pub(crate) fn is_device_reachable(&self) -> bool {
        let files: Vec<_> = self.shared.read().files.values().map(|log_file| log_file.file.clone()).collect();
        files.iter().any(|file| is_reachable(&**file))
    }
}

/// The reason why recovery failed.
pub(crate) enum RecoveryError {
    /// An I/O error on the named file.
    Io(String, io::Error),
    /// The files belong to another node or cluster. Contains the store identity that was found in them.
    Foreign(String),
    /// The files have a newer format version.
    NewerFormat(u8),
    /// No file has a valid head.
    Corrupt(String),
    /// The index does not fit in memory.
    OutOfMemory(Overflow),
}

/// The expected owner of the log, and the settings for the recovered store.
pub(crate) struct RecoveryOptions {
    pub(crate) owner: String,
    pub(crate) buckets: Partitions,
    pub(crate) cache_bytes: usize,
    pub(crate) file_min: u64,
    /// The content of the position file.
    pub(crate) saved: Option<SavedPosition>,
    /// The source of salts for new files.
    pub(crate) rng: StdRng,
    pub(crate) memory_probe: Option<MemoryProbe>,
    pub(crate) wall_ms: u64,
}

/// A log file with a valid head.
struct OpenedFile {
    name: String,
    file: Arc<dyn DiskFile>,
    head: FileHead,
}

/// Rebuilds the index and the writer's state from the files on `disk`.
pub(crate) fn recover(disk: Arc<dyn Disk>, options: RecoveryOptions) -> Result<Recovered, RecoveryError> {
    let failed = |name: &str| {
        let name = name.to_owned();
        move |error| RecoveryError::Io(name, error)
    };

    let RecoveryOptions { owner, buckets, cache_bytes, file_min, saved, mut rng, memory_probe, wall_ms } = options;
    let Inventory { live, spares, name_counter, gaps, skipped, has_deletion_marker } = read_file_heads(&*disk, &owner)?;
    let newest = live.values().next_back().map(|live| live.head.clone());
    let evidence = Evidence {
        sync_mark: sync_mark::read(&*disk),
        saved_epoch: saved.as_ref().map(|saved| saved.position.epoch),
        saved_frame: saved.filter(|saved| saved.clean || saved.synced).map_or(0, |saved| saved.position.commits),
        gaps: newest.as_ref().map_or(&[], |newest| &newest.gaps),
    };

    let mut index = Index::new(buckets, cache_bytes);
    let budget = RecoveryBudget::new(memory_probe, wall_ms);
    let mut replay = Replay {
        index: &mut index,
        budget,
        trailer: None,
        gaps,
        has_unverified_tail: false,
        has_unreadable_blocks: skipped > 0,
    };
    let mut follows = live.values().map(|live| live.head.follows).skip(1);
    for (number, OpenedFile { name, file, head }) in &live {
        let chain = ExpectedFrames { framing: head.framing, follows: head.follows, last: follows.next(), evidence };
        replay.index.files.insert(*number, LogFile::new(name.clone(), file.clone(), head));
        replay.apply_file(&*disk, *number, name, &**file, chain).map_err(failed(name))?;
    }

    let Replay { trailer, gaps, has_unverified_tail, has_unreadable_blocks, budget, .. } = replay;
    budget.finish().map_err(RecoveryError::OutOfMemory)?;
    let last_frame = trailer.map_or(0, |trailer| trailer.position.commits);
    let has_lost_tail = has_unverified_tail || last_frame < evidence.sync_mark;
    if has_lost_tail {
        tracing::warn!(last_frame, "the end of the log is corrupt or missing; acknowledged writes may be lost");
    }
    let has_lost_frames = has_lost_tail || gaps.iter().any(|gap| !evidence.gaps.contains(gap));
    coverage::reached_if(has_lost_frames, Branch::LogFramesLost);
    let is_tail_deleted = live.is_empty() || has_deletion_marker;
    let is_corrupt = has_unverified_tail
        || has_unreadable_blocks
        || has_lost_tail && !is_tail_deleted
        || gaps.iter().any(|gap| !evidence.gaps.contains(gap) && !ends_with_missing_file(*gap, &live));
    let loss_cause =
        has_lost_frames.then_some(if is_corrupt { LossCause::Corruption } else { LossCause::MissingFiles });
    let unsynced = index.unsynced.first().and_then(|unsynced| FrameHead::decode(&unsynced.frame));

    let is_regular = gaps.is_empty() && live.values().all(|live| live.head.framing != Framing::Unsalted);
    let mut log = Log {
        disk,
        owner,
        file_min,
        file_max: limits::STORE_FILE_MAX.max(file_min),
        current: None,
        file_number: newest.as_ref().map_or(0, |newest| newest.number) + skipped,
        last_frame,
        durable_frame: unsynced.map_or(last_frame, |first| first.previous),
        cleaned: BTreeSet::new(),
        in_order_through: 0,
        is_cleaning: false,
        compaction_end: None,
        gaps,
        spares,
        name_counter,
        cleaner: Cleaner::default(),
        opening: None,
        survivors: None,
        adoption: None,
        copied: Vec::new(),
        mixed_through: 0,
        unconfirmed_heads: live.values().map(|live| live.head.clone()).collect(),
        sync_mark: SyncMark::default(),
        must_mark_loss: has_lost_frames,
        next_salt: rng.random(),
        rng,
    };
    if !is_regular {
        log.require_order();
    }
    Ok(Recovered {
        log,
        shared: SharedIndex::new(index),
        trailer,
        has_lost_frames,
        loss_cause,
        has_deletion_marker,
        sync_mark: evidence.sync_mark,
        has_unreadable_blocks,
    })
}

/// Checks whether a gap ends where a file begins whose predecessor is missing.
fn ends_with_missing_file((_, end): Gap, live: &BTreeMap<u32, OpenedFile>) -> bool {
    let has_predecessor = |number: u32| number.checked_sub(1).is_some_and(|previous| live.contains_key(&previous));
    live.iter().any(|(number, file)| file.head.follows == end && !has_predecessor(*number))
}

/// The log files, classified by their heads.
pub(super) struct Inventory {
    /// The files that are part of the log, by file number.
    live: BTreeMap<u32, OpenedFile>,
    /// The files that can be reused.
    spares: Vec<SpareFile>,
    /// The highest number that occurs in a file name.
    name_counter: u32,
    /// The gaps caused by missing or unreadable files.
    gaps: Vec<Gap>,
    /// The count of file numbers to skip after the newest known file. See `SKIPPED_NUMBERS`.
    skipped: u32,
    has_deletion_marker: bool,
}

/// Reads the head of each file and classifies the files.
pub(super) fn read_file_heads(disk: &dyn Disk, owner: &str) -> Result<Inventory, RecoveryError> {
    let names = disk.names().map_err(|error| RecoveryError::Io(String::new(), error))?;
    let has_deletion_marker = names.iter().any(|name| name == loss::DELETED_FILE_NAME);
    let mut live = BTreeMap::new();
    let mut spares = Vec::new();
    let mut highest = 0;
    let mut gaps = Vec::new();
    let mut unreadable = None;

    for name in names {
        let Some(number) = name.strip_suffix(".log").and_then(|number| number.parse::<u32>().ok()) else { continue };
        highest = highest.max(number);

        let failed = |error| RecoveryError::Io(name.clone(), error);
        let file = disk.open(&name).map_err(failed)?;
        let length = file.length().map_err(failed)?;
        let capacity = file.allocated().map_err(failed)?;
        let mut block = vec![0; usize::try_from(length.min(FIRST_FRAME_OFFSET)).unwrap_or(0)];
        let has_bad_blocks = read_salvaging(&*file, 0, &mut block).map_err(failed)? > 0;
        let start = match FileStart::decode(&block) {
            FileStart::Unused | FileStart::Corrupt if has_bad_blocks => {
                unreadable = Some(name.clone());
                FileStart::Corrupt
            }
            start => start,
        };

        match start {
            FileStart::Head(head) if head.owner != owner => return Err(RecoveryError::Foreign(head.owner)),
            FileStart::Head(head) => drop(live.insert(head.number, OpenedFile { name, file, head })),
            FileStart::NewerFormat(version) => return Err(RecoveryError::NewerFormat(version)),
            FileStart::Unused => spares.push(SpareFile { name, file, capacity, is_preallocated: true, initialized: 0 }),
            FileStart::Corrupt => {
                tracing::warn!(name, "the header of a log file is corrupt; skipping the file");
                // The file may have been part of the log. Record a gap, so that the next start does not report the same
                // loss again. The number in the file's name identifies the gap.
                gaps.push((u64::from(number), u64::MAX));
            }
        }
    }

    if live.is_empty() && !gaps.is_empty() {
        // If nothing at all can be read, the device is more likely at fault than the files.
        return Err(match unreadable {
            Some(name) => RecoveryError::Io(name, io::Error::from_raw_os_error(EIO)),
            None => RecoveryError::Corrupt("the headers of all log files are corrupt".to_owned()),
        });
    }

    // The newest head determines which older files are still part of the log.
    let oldest = live.values().next_back().map_or(0, |newest| newest.head.oldest);
    let in_log = live.split_off(&oldest);
    gaps.extend(
        in_log.values().next().filter(|first| first.head.number != oldest).map(|first| (0, first.head.follows)),
    );

    for OpenedFile { name, file, .. } in live.into_values() {
        let capacity = file.allocated().map_err(|error| RecoveryError::Io(name.clone(), error))?;
        spares.push(SpareFile { name, file, capacity, is_preallocated: true, initialized: 0 });
    }
    let skipped = if unreadable.is_some() { SKIPPED_NUMBERS } else { 0 };
    Ok(Inventory { live: in_log, spares, name_counter: highest, gaps, skipped, has_deletion_marker })
}

struct Replay<'a> {
    index: &'a mut Index,
    budget: RecoveryBudget,
    trailer: Option<BatchTrailer>,
    gaps: Vec<Gap>,
    has_unverified_tail: bool,
    has_unreadable_blocks: bool,
}

impl Replay<'_> {
    /// Applies the frames of one file to the index, using its key file if that is valid.
    fn apply_file(
        &mut self,
        disk: &dyn Disk,
        number: u32,
        name: &str,
        file: &dyn DiskFile,
        chain: ExpectedFrames<'_>,
    ) -> io::Result<()> {
        if chain.last.is_some() {
            let read = key_file::read(disk, name, file, chain, |offset, head, metadata, headers| {
                self.index.apply_frame(number, offset, head, metadata, Payload::Headers(headers));
                self.trailer = Some(head.trailer);
                self.budget.check(self.index);
            });
            if let (Ok(Some(key_file)), Some(log_file)) = (read, self.index.files.get_mut(&number)) {
                log_file.key_file = Some(key_file);
                return Ok(());
            }
        }

        let mut reader = Reader::salvaging(file)?;
        // Find the number of the last frame that is known to have been synced. A sealed file was synced completely
        // before its successor was started. For the newest file, an extra pass is needed. Each frame records how far
        // the log had been synced when that frame was written, and the pass finds the highest of these frame numbers.
        let mut durable = chain.last.unwrap_or(chain.follows.max(chain.evidence.sync_mark));
        if chain.last.is_none() {
            walk(&mut reader, chain, |_, _, head| {
                durable = durable.max(head.durable);
                Ok(true)
            })?;
        }

        let walked = walk(&mut reader, chain, |reader, offset, head| {
            if head.number() > durable {
                let Some(frame) = reader.bytes(offset, head.length())?.filter(|frame| has_intact_values(head, frame))
                else {
                    coverage::reached(Branch::LogTornFrame);
                    return Ok(false);
                };
                let frame = Bytes::copy_from_slice(frame);
                self.index.apply_frame(number, offset, head, &frame, Payload::Values { is_checked: false });
                self.index.unsynced.push(UnsyncedFrame { file: number, offset, frame });
            } else {
                let metadata = reader.metadata(offset, head)?;
                let headers = reader.headers(offset, head, &metadata).unwrap_or_default();
                self.index.apply_frame(number, offset, head, &metadata, Payload::Headers(&headers));
            }
            self.trailer = Some(head.trailer);
            self.budget.check(self.index);
            Ok(true)
        })?;

        self.gaps.extend(walked.gaps);
        self.has_unverified_tail |= walked.has_unverified_tail;
        self.has_unreadable_blocks |= reader.has_unreadable_blocks;
        Ok(())
    }
}

/// Checks the values of a frame. A torn write may have stored the frame's head and entries but not all values.
fn has_intact_values(head: &FrameHead, frame: &[u8]) -> bool {
    let mut entries = EntryCursor::new(head);
    while let Some(entry) = entries.next(&frame[..format::FRAME_HEAD_LEN + head.entries_len as usize]) {
        if entry.kind == EntryKind::Value && entry.value(frame).map(format::checksum) != Some(entry.checksum) {
            return false;
        }
    }
    true
}
