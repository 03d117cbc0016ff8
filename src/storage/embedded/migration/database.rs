//! Access to a store in the fjall format (d87af99).

use std::io;
use std::io::ErrorKind;
use std::path::Path;

use dynamomini_model::types::Bucket;
use fjall::{CompressionType, Database, Keyspace, KeyspaceCreateOptions, KvSeparationOptions, LsmError, Readable};

use crate::embedded::migration::journal;
use crate::embedded::migration::journal::Tail;
use crate::epoch::BatchTrailer;

/// The reserved bucket that holds the store's metadata.
const METADATA: Bucket = Bucket(0x6661_6374);
const IDENTITY: &[u8] = b"identity";
const TRAILER: &[u8] = b"seal";
/// The old store kept values of at least this many bytes in separate files, apart from their keys.
const SEPARATION_THRESHOLD: u32 = 4 * 1024;
const BUCKET_BYTES: usize = size_of::<u32>();

/// An open fjall store.
pub(super) struct FjallStore {
    database: Database,
    records: Keyspace,
    /// Whether the newest journal still has all of its complete batches. A single torn batch at its end is not a loss.
    pub(super) intact: bool,
}

/// An error from reading a fjall store.
#[derive(Debug)]
pub(super) enum ReadError {
    Io(io::Error),
    Corrupt(String),
}

/// A record: its bucket, key and value.
pub(super) type Record = (Bucket, Vec<u8>, fjall::UserValue);

impl From<io::Error> for ReadError {
    fn from(error: io::Error) -> Self {
        // `InvalidInput` counts as corruption because fjall seeks to a negative offset when a file is truncated.
        use ErrorKind::{AlreadyExists, InvalidData, InvalidInput, NotFound, UnexpectedEof};

        match error.kind() {
            AlreadyExists | InvalidData | InvalidInput | NotFound | UnexpectedEof => Self::Corrupt(error.to_string()),
            _ => Self::Io(error),
        }
    }
}

impl From<fjall::Error> for ReadError {
    fn from(error: fjall::Error) -> Self {
        match error {
            fjall::Error::Io(error) | fjall::Error::Storage(LsmError::Io(error)) => error.into(),
            fjall::Error::Locked => Self::Io(ErrorKind::WouldBlock.into()),
            error => Self::Corrupt(format!("{error:?}")),
        }
    }
}

impl FjallStore {
    /// Opens the database in `directory`. Returns `None` if there is none, or if its creation was interrupted before
    /// anything was written.
    pub(super) fn open(directory: &Path) -> Result<Option<Self>, ReadError> {
        let intact = journal::trim(directory)? != Tail::Several;
        let has_version_file = directory.join("version").try_exists()?;
        let journals = journal::count(directory, !has_version_file)?;

        if !has_version_file && journals == 0 {
            return Ok(None);
        }
        if !has_version_file || journals == 0 {
            // fjall would silently create an empty database.
            return Err(ReadError::Corrupt("some of its files are missing".to_owned()));
        }
        Self::open_or_create(directory, intact).map(Some)
    }

    fn open_or_create(directory: &Path, intact: bool) -> Result<Self, ReadError> {
        let database = Database::builder(directory)
            .worker_threads(1)
            .journal_compression(CompressionType::None)
            .manual_journal_persist(true)
            .open()?;

        let separation = || {
            KvSeparationOptions::default().separation_threshold(SEPARATION_THRESHOLD).compression(CompressionType::None)
        };
        let options = || {
            KeyspaceCreateOptions::default()
                .data_block_compression_policy(fjall::config::CompressionPolicy::disabled())
                .with_kv_separation(Some(separation()))
                .manual_journal_persist(true)
        };

        let records = database.keyspace("records", options)?;
        Ok(Self { database, records, intact })
    }

    /// Returns the store identity (node, cluster and partition count) that is recorded in the database.
    pub(super) fn identity(&self) -> Result<Option<String>, ReadError> {
        let owner = self.records.get(metadata_key(IDENTITY))?;
        Ok(owner.map(|owner| String::from_utf8_lossy(&owner).into_owned()))
    }

    /// Returns the trailer of the last batch.
    pub(super) fn trailer(&self) -> Result<Option<BatchTrailer>, ReadError> {
        let Some(bytes) = self.records.get(metadata_key(TRAILER))? else { return Ok(None) };
        let trailer = postcard::from_bytes(&bytes);
        trailer.map(Some).map_err(|error| ReadError::Corrupt(format!("invalid batch trailer: {error}")))
    }

    /// Iterates over all records in key order. A corrupt block yields an error, and the rest of its file is skipped.
    pub(super) fn records(&self) -> impl Iterator<Item = Result<Record, ReadError>> {
        let records = self.database.snapshot().iter(&self.records).map(|item| {
            let (key, value) = item.into_inner()?;
            let bucket = key.first_chunk().map_or(METADATA, |bucket| Bucket(u32::from_be_bytes(*bucket)));
            Ok((bucket, key.get(BUCKET_BYTES..).unwrap_or_default().to_vec(), value))
        });
        records.filter(|record| !matches!(record, Ok((METADATA, ..))))
    }
}

fn metadata_key(name: &[u8]) -> Vec<u8> {
    [&METADATA.0.to_be_bytes(), name].concat()
}

#[cfg(test)]
impl FjallStore {
    /// Creates a database that contains only the store identity `owner`.
    pub(super) fn create(directory: &Path, owner: &str) -> Result<(), ReadError> {
        let new = Self::open_or_create(directory, true)?;
        new.records.insert(metadata_key(IDENTITY), owner)?;
        new.database.persist(fjall::PersistMode::SyncAll)?;
        Ok(())
    }

    /// Stores a record in the old format.
    pub(super) fn put(&self, bucket: u32, key: &[u8], value: &[u8]) {
        self.records.insert([&bucket.to_be_bytes(), key].concat(), value).unwrap();
    }

    /// Writes the batch trailer in the old format, and syncs.
    pub(super) fn put_trailer(&self, trailer: &BatchTrailer) {
        self.records.insert(metadata_key(TRAILER), postcard::to_stdvec(trailer).unwrap()).unwrap();
        self.database.persist(fjall::PersistMode::SyncAll).unwrap();
    }
}
