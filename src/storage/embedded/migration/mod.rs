//! Migrates a fjall store of release d87af99 to the log format, at the first start after an upgrade.
//!
//! The records are copied to `log.new`, read back and compared. Only then does the migration rename `log.new` to `log`
//! and remove the old database. An interrupted migration resumes at the next start:
//!
//! | first of these directories that exists | state | action |
//! |---|---|---|
//! | `log` | migrated | remove `db.taken` |
//! | `db.taken` | the copy is complete | rename `log.new` to `log` |
//! | `db` | not migrated | copy the records |
//! | nothing | new store | nothing |
//!
//! A store that 0.5.0 or an earlier release has opened has a *guard* in `db`: a fjall database without records. It is
//! ignored.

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
use dynamomini_common::env::Env;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::record;
use dynamomini_model::types::{Bucket, Epoch};

use crate::embedded::disk::Directory;
use crate::embedded::format::{Content, Entry, HeaderLength, UNSALTED_OWNER_SUFFIX};
use crate::embedded::index::Lookup;
use crate::embedded::log::Purpose;
use crate::embedded::migration::database::{FjallStore, ReadError, Record};
use crate::embedded::open::{SALT_STREAM, describe_store};
use crate::embedded::recovery::{Recovered, RecoveryError, RecoveryOptions, recover};
use crate::epoch::{BatchTrailer, StoragePosition};
use crate::position_file::PositionFile;
use crate::{OpenError, StoreIdentity, Warning, WriteOptions, limits};

/// The name of a marker file in the old database. It records that some data was unreadable.
const CORRUPT_MARKER: &str = "damaged";

/// Migrates the store in `directory` if necessary. The caller must hold the directory's lock.
pub(super) fn migrate(directory: &Path, identity: &StoreIdentity, env: &Env) -> Result<Option<Warning>, OpenError> {
    Migration { directory, identity, env }.run()
}

struct Migration<'a> {
    directory: &'a Path,
    identity: &'a StoreIdentity,
    env: &'a Env,
}

impl Migration<'_> {
    fn run(&self) -> Result<Option<Warning>, OpenError> {
        let exists = |name: &str| self.path(name).try_exists().map_err(|error| self.file_error(name, error));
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
            if !copied {
                self.rename("db", "db.taken")?;
            }
            self.rename("log.new", "log")?;
        }

        // Keep a corrupt database, because it may hold the only copy of some data.
        if !self.path("db.taken").join(CORRUPT_MARKER).exists() {
            self.discard("db.taken")?;
        }
        Ok(warning)
    }

    /// Copies the records of the old database and verifies the copy.
    fn copy_all(&self) -> Result<Option<Warning>, OpenError> {
        let old = FjallStore::open(&self.path("db")).map_err(|error| self.read_error(error))?;
        let Some(old) = old else {
            self.discard("db")?;
            return Ok(None);
        };

        let found = old.identity().map_err(|error| self.read_error(error))?;
        if found.as_deref() == Some(&self.guard_owner()) {
            return Ok(None);
        }
        let expected = format!("{}, storage format 1", self.identity);
        if let Some(found) = found.filter(|found| *found != expected) {
            return Err(OpenError::Foreign { what: describe_store(self.directory), found, expected });
        }

        let trailer = old.trailer().map_err(|error| self.read_error(error))?;
        tracing::info!(directory = %self.directory.display(), "migrating a fjall store to the log format");
        let copied = self.copy(&old, trailer).and_then(|copied| self.verify(&old).map(|()| copied));

        let (copied, corrupt_regions) = match copied {
            Ok(copied) => copied,
            Err(error) => {
                // Remove the partial copy. If the operator goes back to the old release, that release may need the disk
                // space.
                self.discard("log.new")?;
                return Err(self.copy_error(&error));
            }
        };

        tracing::info!(records = copied, "copied the fjall store");
        if corrupt_regions == 0 && old.intact {
            return Ok(None);
        }

        fs::write(self.path("db").join(CORRUPT_MARKER), "").map_err(|error| self.file_error("db", error))?;
        let finding = "the fjall store was partly corrupt, and only its readable records were migrated";
        let remedy = "the node recovers the missing records from the other replicas; remove the old files in db.taken when \
             they are no longer needed";
        Ok(Some(Warning::new(finding, remedy)))
    }

    /// Writes all records to a new log, followed by the old trailer. Returns the numbers of copied records and of
    /// corrupt regions.
    fn copy(&self, old: &FjallStore, trailer: Option<BatchTrailer>) -> io::Result<(u64, u64)> {
        let Recovered { mut log, shared, .. } = self.load_copy()?;
        let zero_position = StoragePosition { epoch: Epoch(0), opens: 0, commits: 0 };
        let mut last = trailer.unwrap_or(BatchTrailer { position: zero_position, clean: false, synced: false });

        let hash = ClusterHash::new(&self.identity.cluster);
        let mut records = old.records();
        let mut number = 0;
        let mut copied = 0;
        let mut corrupt_regions = 0;

        loop {
            let mut batch: Vec<Record> = Vec::new();
            let mut bytes = 0;
            while batch.len() < limits::STORE_CALL_MAX && bytes < limits::SCAN_PAGE_BYTES {
                match records.next() {
                    Some(Ok(record)) => {
                        bytes += record.2.len();
                        batch.push(record);
                    }
                    Some(Err(ReadError::Corrupt(_))) => corrupt_regions += 1,
                    Some(Err(ReadError::Io(error))) => return Err(error),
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
            let options = WriteOptions { synced: false, ..WriteOptions::SYNCED };
            log.append(&shared, &trailer, entries.into_iter(), (options, Purpose::Maintenance), None)?;
        }

        if corrupt_regions > 0 || !old.intact {
            // Make the position differ from the position file, so that the store opens with a new epoch.
            last.position.opens += 1;
        }
        last.position.commits = last.position.commits.max(number + 1);
        log.append(&shared, &last, std::iter::empty(), (WriteOptions::SYNCED, Purpose::Maintenance), None)?;
        Ok((copied, corrupt_regions))
    }

    /// Reads the copy back and compares it with the readable records of the old database.
    fn verify(&self, old: &FjallStore) -> io::Result<()> {
        let Recovered { shared, .. } = self.load_copy()?;
        let index = shared.read();
        let mut count = 0;

        for record in old.records() {
            let (bucket, key, value) = match record {
                Ok(record) => record,
                Err(ReadError::Corrupt(_)) => continue,
                Err(ReadError::Io(error)) => return Err(error),
            };
            count += 1;

            let copy = match index.find(bucket, &key) {
                Lookup::InMemory(copy, _) => Some(copy),
                Lookup::OnDisk(location, file) => location.read(&*file)?,
                Lookup::Absent | Lookup::Lost => None,
            };
            if copy.as_deref() != Some(&value[..]) {
                return Err(io::Error::other("a copied record differs from the original"));
            }
        }
        if count == index.size().keys { Ok(()) } else { Err(io::Error::other("not all records were copied")) }
    }

    fn load_copy(&self) -> io::Result<Recovered> {
        let log_dir = Directory::open(self.path("log.new"), PositionFile::new(self.path("store.memo")))?;
        let options = RecoveryOptions {
            owner: self.identity.to_string(),
            buckets: self.identity.buckets,
            cache_bytes: 0,
            file_min: limits::STORE_FILE_MIN,
            saved: None,
            memory_probe: None,
            wall_ms: self.env.wall_ms(),
            rng: self.env.rng(SALT_STREAM),
        };

        recover(Arc::new(log_dir), options).map_err(|error| match error {
            RecoveryError::Io(_, error) => error,
            _ => io::Error::other("the copy cannot be read"),
        })
    }

    /// Returns the store identity by which a guard is recognized.
    fn guard_owner(&self) -> String {
        format!("{}{UNSALTED_OWNER_SUFFIX}, which needs a later version of this program", self.identity)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// Renames a directory durably.
    fn rename(&self, from: &str, to: &str) -> Result<(), OpenError> {
        let renamed = fs::rename(self.path(from), self.path(to)).and_then(|()| File::open(self.directory)?.sync_all());
        renamed.map_err(|error| self.file_error(from, error))
    }

    fn discard(&self, name: &str) -> Result<(), OpenError> {
        let path = self.path(name);
        let removed = if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
        match removed {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(self.file_error(name, error)),
            _ => Ok(()),
        }
    }

    fn file_error(&self, name: &str, error: io::Error) -> OpenError {
        OpenError::File { path: self.path(name), error }
    }

    fn read_error(&self, error: ReadError) -> OpenError {
        match error {
            ReadError::Io(error) => self.file_error("db", error),
            ReadError::Corrupt(reason) => OpenError::Corrupt { directory: self.path("db"), reason },
        }
    }

    fn copy_error(&self, error: &io::Error) -> OpenError {
        OpenError::Unsuitable {
            what: describe_store(self.directory),
            reason: format!("it is a fjall store, and migrating its records failed: {error}"),
            remedy: "check the disk, free as much space as the store takes, and restart the node; the old store is \
                     unchanged, so the previous release can still use it"
                .to_owned(),
        }
    }
}

/// Converts a record to a log entry. The entry gets a header only if the record is valid, because the write path trusts
/// any header in the index and does not validate the record.
fn entry<'a>(hash: &ClusterHash, (bucket, key, value): &'a Record) -> Entry<'a> {
    let state = (*bucket != Bucket::SYSTEM)
        .then(|| record::decode(hash, key, &Bytes::from_owner(value.clone())).ok())
        .flatten();
    let header = state.map_or(HeaderLength::NONE, |state| HeaderLength::of(record::header_bytes(value, &state)));
    Entry { bucket: *bucket, key, content: Content::Value(value), header }
}
