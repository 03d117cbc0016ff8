//! Reading the log at the start: which files count, what they hold, and what is missing.
//!
//! Nothing is written. What was not surely on disk when all ended is kept in memory, too, for the next file to begin
//! with.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;

use crate::store::embedded::disk::Disk;
use crate::store::embedded::disk::DiskFile;
use crate::store::embedded::format;
use crate::store::embedded::format::Beginning;
use crate::store::embedded::format::DATA;
use crate::store::embedded::format::Entries;
use crate::store::embedded::format::FileHead;
use crate::store::embedded::format::FrameHead;
use crate::store::embedded::format::Gap;
use crate::store::embedded::format::Kind;
use crate::store::embedded::index::Beside;
use crate::store::embedded::index::Index;
use crate::store::embedded::index::Stored;
use crate::store::embedded::index::Unsynced;
use crate::store::embedded::keys;
use crate::store::embedded::log::Cleaner;
use crate::store::embedded::log::Log;
use crate::store::embedded::log::Shared;
use crate::store::embedded::log::Spare;
use crate::store::embedded::walk::Chain;
use crate::store::embedded::walk::Reader;
use crate::store::embedded::walk::walk;
use crate::store::epoch::BatchTrailer;
use crate::types::Partitions;

/// What the files hold.
pub(crate) struct Loaded {
    pub(crate) log: Log,
    pub(crate) shared: Shared,
    /// How far the storage had come; `None` when it is empty.
    pub(crate) trailer: Option<BatchTrailer>,
    /// Places in which something is missing since the last start.
    pub(crate) lost: usize,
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

    let Wanted { owner, buckets, cache_bytes, file_min } = wanted;
    let Files { known, spares, name, gaps } = look(&*disk, &owner)?;
    let newest = known.values().next_back().map(|known| known.head.clone());
    let mut index = Index::new(buckets, cache_bytes);
    let mut loading = Loading { index: &mut index, trailer: None, gaps };

    let mut follows = known.values().map(|known| known.head.follows).skip(1).map(Some).chain([None]);
    for (number, Known { name, file, head }) in &known {
        let chain = Chain { follows: head.follows, last: follows.next().flatten() };
        loading.index.files.insert(*number, Stored::new(name.clone(), file.clone(), head.follows));
        loading.file(&*disk, *number, name, &**file, chain).map_err(failed(name))?;
    }

    let Loading { trailer, gaps, .. } = loading;
    let before = newest.as_ref().map_or(&[][..], |newest| &newest.gaps);
    let lost = gaps.iter().filter(|gap| !before.contains(gap)).count();
    let last = trailer.map_or(0, |trailer| trailer.position.commits);
    let unsynced = index.unsynced.first().and_then(|unsynced| FrameHead::decode(&unsynced.frame));

    let log = Log {
        disk,
        owner,
        file_min,
        current: None,
        number: newest.as_ref().map_or(0, |newest| newest.number),
        last,
        durable: unsynced.map_or(last, |first| first.previous),
        cleaned: newest.as_ref().map_or(0, |newest| newest.oldest.saturating_sub(1)),
        gaps,
        spares,
        name,
        cleaner: Cleaner::default(),
    };
    Ok(Loaded { log, shared: Shared::new(index), trailer, lost })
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
}

/// Looks at the beginning of each file.
fn look(disk: &dyn Disk, owner: &str) -> Result<Files, Refusal> {
    let names = disk.names().map_err(|error| Refusal::Disk(String::new(), error))?;
    let mut known = BTreeMap::new();
    let mut spares = Vec::new();
    let mut highest = 0;
    let mut gaps = Vec::new();

    for name in names {
        let Some(number) = name.strip_suffix(".log").and_then(|number| number.parse::<u32>().ok()) else { continue };
        highest = highest.max(number);

        let failed = |error| Refusal::Disk(name.clone(), error);
        let file = disk.open(&name).map_err(failed)?;
        let capacity = file.length().map_err(failed)?;
        let mut block = vec![0; usize::try_from(capacity.min(DATA)).unwrap_or(0)];
        file.read(0, &mut block).map_err(failed)?;

        match Beginning::decode(&block) {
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
        return Err(Refusal::Damaged("the beginnings of its files are damaged".to_owned()));
    }

    // The newest file says which others still count.
    let oldest = known.values().next_back().map_or(0, |newest| newest.head.oldest);
    let count = known.split_off(&oldest);
    gaps.extend(count.values().next().filter(|first| first.head.number != oldest).map(|first| (0, first.head.follows)));

    for Known { name, file, .. } in known.into_values() {
        let capacity = file.length().map_err(|error| Refusal::Disk(name.clone(), error))?;
        spares.push(Spare { name, file, capacity, prepared: true });
    }
    Ok(Files { known: count, spares, name: highest, gaps })
}

struct Loading<'a> {
    index: &'a mut Index,
    trailer: Option<BatchTrailer>,
    gaps: Vec<Gap>,
}

impl Loading<'_> {
    /// Reads one file.
    fn file(&mut self, disk: &dyn Disk, number: u32, name: &str, file: &dyn DiskFile, chain: Chain) -> io::Result<()> {
        let listed = chain.last.is_some()
            && keys::read(disk, name, chain, |at, head, listed, headers| {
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

        let mut reader = Reader::new(file)?;
        // All frames that a later file follows were synced before that one was begun; in the newest, frames tell it of
        // those before them.
        let mut durable = chain.last.unwrap_or(chain.follows);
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
