//! Storages of earlier versions, which kept them in a database of fjall's: taken over at the first start.
//!
//! The records are copied into a log of their own, read back and compared; only then is the log put in its place and
//! the database removed. Whatever interrupts this, the next start begins it again or ends it. Where the database was, a
//! small one stays, by whose owner an earlier version sees that the storage is not for it any more.
//!
//! | there is | what happened | what is done |
//! |---|---|---|
//! | `log` | all | what is left of the rest is removed |
//! | `db.taken` | the copy is whole | it gets its place |
//! | `db` | nothing yet | the records are copied |
//! | nothing | the storage is new | |

mod database;
mod journal;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use bytes::Bytes;
use tracing::Dispatch;

use crate::common::env::Env;
use crate::common::limits;
use crate::model::hash::ClusterHash;
use crate::model::record;
use crate::model::types::{Bucket, Epoch};
use crate::storage::embedded::disk::Folder;
use crate::storage::embedded::format::{Content, Entry, HeaderLength, UNSALTED_OWNER_SUFFIX};
use crate::storage::embedded::index::Found;
use crate::storage::embedded::recovery::{Loaded, Refusal, Wanted, load};
use crate::storage::embedded::log::Need;
use crate::storage::embedded::open::{SALT_STREAM, name};
use crate::storage::embedded::migration::database::{Fault, Old, Record};
use crate::storage::epoch::{BatchTrailer, StoragePosition};
use crate::storage::position_file::PositionFile;
use crate::storage::{OpenError, StoreIdentity, Terms, Warning};

/// A file in the old database that says that some of it could not be read.
const DAMAGED: &str = "damaged";

/// Sees to it that the storage in this directory, if there is one, is a log. Nobody else has it open.
pub(super) fn take_over(directory: &Path, identity: &StoreIdentity, env: &Env) -> Result<Option<Warning>, OpenError> {
    Takeover { directory, identity, env }.run()
}

struct Takeover<'a> {
    directory: &'a Path,
    identity: &'a StoreIdentity,
    env: &'a Env,
}

impl Takeover<'_> {
    fn run(&self) -> Result<Option<Warning>, OpenError> {
        let exists = |name: &str| self.at(name).try_exists().map_err(|error| self.failed(name, error));
        let done = exists("log")?;
        let copied = exists("db.taken")?;

        let mut warning = None;
        if !done && !copied {
            self.discard("log.new")?;
            if exists("db")? {
                warning = self.copy_all()?;
            }
        }

        if !done && exists("log.new")? {
            self.leave_sign()?;
            self.rename("log.new", "log")?;
        }
        if !exists("db")? {
            self.leave_sign()?;
        }

        // Damaged as it is, it may be all that there is of something.
        if !self.at("db.taken").join(DAMAGED).exists() {
            self.discard("db.taken")?;
        }
        Ok(warning)
    }

    /// Copies the records of the old database, and compares them.
    fn copy_all(&self) -> Result<Option<Warning>, OpenError> {
        let old = Old::open(&self.at("db")).map_err(|fault| self.unreadable(fault))?;
        let Some(old) = old else {
            self.discard("db")?;
            return Ok(None);
        };

        let found = old.identity().map_err(|fault| self.unreadable(fault))?;
        if found.as_deref() == Some(&self.sign()) {
            return Ok(None);
        }
        let expected = format!("{}, storage format 1", self.identity);
        if let Some(found) = found.filter(|found| *found != expected) {
            return Err(OpenError::Foreign { what: name(self.directory), found, expected });
        }

        let trailer = old.trailer().map_err(|fault| self.unreadable(fault))?;
        tracing::info!(directory = %self.directory.display(), "taking over the storage of an earlier version");
        let copied = self.copy(&old, trailer).and_then(|copied| self.compare(&old).map(|()| copied));

        let (copied, lost) = match copied {
            Ok(copied) => copied,
            Err(error) => {
                // The earlier version may need that room.
                self.discard("log.new")?;
                return Err(self.not_copied(&error));
            }
        };

        tracing::info!(records = copied, "the storage of an earlier version was copied");
        if lost == 0 && old.intact {
            return Ok(None);
        }

        fs::write(self.at("db").join(DAMAGED), "").map_err(|error| self.failed("db", error))?;
        let finding =
            "the storage of an earlier version had damaged places, and what could be read of it was taken over";
        let remedy = "what is missing comes back from the other replicas; the old files are kept in db.taken: remove \
                      them when nobody needs them";
        Ok(Some(Warning::new(finding, remedy)))
    }

    /// Writes all records into a new log, and at last the old seal. Returns how many there are, and how many places
    /// could not be read.
    fn copy(&self, old: &Old, trailer: Option<BatchTrailer>) -> io::Result<(u64, u64)> {
        let Loaded { mut log, shared, .. } = self.load_copy()?;
        let none = StoragePosition { epoch: Epoch(0), opens: 0, commits: 0 };
        let mut last = trailer.unwrap_or(BatchTrailer { position: none, clean: false, synced: false });

        let hash = ClusterHash::new(&self.identity.cluster);
        let mut records = old.records();
        let mut number = 0;
        let mut copied = 0;
        let mut lost = 0;

        loop {
            let mut batch: Vec<Record> = Vec::new();
            let mut bytes = 0;
            while batch.len() < limits::STORE_CALL_MAX && bytes < limits::SCAN_PAGE_BYTES {
                match records.next() {
                    Some(Ok(record)) => {
                        bytes += record.2.len();
                        batch.push(record);
                    }
                    Some(Err(Fault::Damaged(_))) => lost += 1,
                    Some(Err(Fault::Disk(error))) => return Err(error),
                    None => break,
                }
            }

            if batch.is_empty() {
                break;
            }
            number += 1;
            copied += batch.len() as u64;

            let entries: Vec<Entry<'_>> = batch.iter().map(|record| entry(&hash, record)).collect();
            let trailer = BatchTrailer {
                position: StoragePosition { commits: number, ..last.position },
                clean: false,
                synced: false,
            };
            let terms = Terms { synced: false, is_checked: false };
            log.append(&shared, &trailer, entries.into_iter(), (terms, Need::Upkeep))?;
        }

        if lost > 0 || !old.intact {
            // No position file is of this start, so the epoch is renewed.
            last.position.opens += 1;
        }
        last.position.commits = last.position.commits.max(number + 1);
        log.append(&shared, &last, std::iter::empty(), (Terms::SYNCED, Need::Upkeep))?;
        Ok((copied, lost))
    }

    /// Reads the copy back and compares what can be read of the old database.
    fn compare(&self, old: &Old) -> io::Result<()> {
        let Loaded { shared, .. } = self.load_copy()?;
        let index = shared.read();
        let mut count = 0;

        for record in old.records() {
            let (bucket, key, value) = match record {
                Ok(record) => record,
                Err(Fault::Damaged(_)) => continue,
                Err(Fault::Disk(error)) => return Err(error),
            };
            count += 1;

            let copy = match index.find(bucket, &key) {
                Found::Value(copy, _) => Some(copy),
                Found::Stored(place, file) => place.read(&*file)?,
                Found::Nothing | Found::Lost => None,
            };
            if copy.as_deref() != Some(&value[..]) {
                return Err(io::Error::other("a record is not what it was copied from"));
            }
        }
        if count == index.size().keys { Ok(()) } else { Err(io::Error::other("not all records were copied")) }
    }

    fn load_copy(&self) -> io::Result<Loaded> {
        let folder = Folder::open(self.at("log.new"), PositionFile::at(self.at("store.memo")))?;
        let wanted = Wanted {
            owner: self.identity.to_string(),
            buckets: self.identity.buckets,
            cache_bytes: 0,
            file_min: limits::STORE_FILE_MIN,
            saved: None,
            rng: self.env.rng(SALT_STREAM),
        };

        load(Arc::new(folder), wanted).map_err(|refusal| match refusal {
            Refusal::Disk(_, error) => error,
            _ => io::Error::other("the copy cannot be read"),
        })
    }

    /// Puts in the place of the old database one that earlier versions refuse with a reason.
    fn leave_sign(&self) -> Result<(), OpenError> {
        self.discard("db.sign")?;
        // fjall would tell every new node's operator of a database that is none.
        let create = || Old::create(&self.at("db.sign"), &self.sign());
        tracing::dispatcher::with_default(&Dispatch::none(), create).map_err(|fault| self.unreadable(fault))?;
        if self.at("db").exists() && !self.at("db.taken").exists() {
            self.rename("db", "db.taken")?;
        }
        self.discard("db")?;
        self.rename("db.sign", "db")
    }

    /// What an earlier version says of the storage's owner. Existing stores are recognized by this text, so it does not
    /// change with the log format.
    fn sign(&self) -> String {
        format!("{}{UNSALTED_OWNER_SUFFIX}, which needs a later version of this program", self.identity)
    }

    fn at(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// Renames, for good.
    fn rename(&self, from: &str, to: &str) -> Result<(), OpenError> {
        let renamed = fs::rename(self.at(from), self.at(to)).and_then(|()| File::open(self.directory)?.sync_all());
        renamed.map_err(|error| self.failed(from, error))
    }

    fn discard(&self, name: &str) -> Result<(), OpenError> {
        let path = self.at(name);
        let removed = if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
        match removed {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(self.failed(name, error)),
            _ => Ok(()),
        }
    }

    fn failed(&self, name: &str, error: io::Error) -> OpenError {
        OpenError::File { path: self.at(name), error }
    }

    fn unreadable(&self, fault: Fault) -> OpenError {
        match fault {
            Fault::Disk(error) => self.failed("db", error),
            Fault::Damaged(reason) => OpenError::Damaged { directory: self.at("db"), reason },
        }
    }

    fn not_copied(&self, error: &io::Error) -> OpenError {
        OpenError::Unsuitable {
            what: name(self.directory),
            reason: format!(
                "an earlier version wrote it, and its records could not be copied into today's format: {error}"
            ),
            remedy:
                "look at that disk, make as much room as they take, and start the node again; nothing was changed, so \
                     that version can still use it"
                    .to_owned(),
        }
    }
}

/// A record as the log has it. Writers believe a header unchecked, so only a record that is whole gets one.
fn entry<'a>(hash: &ClusterHash, (bucket, key, value): &'a Record) -> Entry<'a> {
    let state = (*bucket != Bucket::SYSTEM)
        .then(|| record::decode(hash, key, &Bytes::from_owner(value.clone())).ok())
        .flatten();
    let header = state.map_or(HeaderLength::NONE, |state| HeaderLength::of(record::header_bytes(value, &state)));
    Entry { bucket: *bucket, key, content: Content::Value(value), header }
}
