//! The database in which earlier versions kept a storage: read as they left it, and made in one case only, as a sign
//! for them.

use std::io;
use std::io::ErrorKind;
use std::path::Path;

use fjall::{
    CompressionType, Database, Keyspace, KeyspaceCreateOptions, KvSeparationOptions, LsmError, PersistMode, Readable,
};

use crate::model::types::Bucket;
use crate::storage::embedded::migration::journal;
use crate::storage::embedded::migration::journal::Tail;
use crate::storage::epoch::BatchTrailer;

/// A bucket that no cluster has, where facts about the storage stand.
const FACTS: Bucket = Bucket(0x6661_6374);
const IDENTITY: &[u8] = b"identity";
const SEAL: &[u8] = b"seal";
/// From this length on, values were kept apart from their keys.
const VALUE_APART: u32 = 4 * 1024;
const BUCKET_BYTES: usize = size_of::<u32>();

/// An open database.
pub(super) struct Old {
    database: Database,
    records: Keyspace,
    /// Whether its newest journal ended where an interrupted batch would end it.
    pub(super) intact: bool,
}

/// Why it cannot be read.
#[derive(Debug)]
pub(super) enum Fault {
    Disk(io::Error),
    Damaged(String),
}

/// A record: its bucket, key and value.
pub(super) type Record = (Bucket, Vec<u8>, fjall::UserValue);

impl From<io::Error> for Fault {
    fn from(error: io::Error) -> Self {
        // Of a place before the beginning: the file is shorter than what it ends with.
        use ErrorKind::{AlreadyExists, InvalidData, InvalidInput, NotFound, UnexpectedEof};

        match error.kind() {
            AlreadyExists | InvalidData | InvalidInput | NotFound | UnexpectedEof => Self::Damaged(error.to_string()),
            _ => Self::Disk(error),
        }
    }
}

impl From<fjall::Error> for Fault {
    fn from(error: fjall::Error) -> Self {
        match error {
            fjall::Error::Io(error) | fjall::Error::Storage(LsmError::Io(error)) => error.into(),
            fjall::Error::Locked => Self::Disk(ErrorKind::WouldBlock.into()),
            error => Self::Damaged(format!("{error:?}")),
        }
    }
}

impl Old {
    /// Opens the database in this directory. `None` when there is none: a creation that did not get far leaves files in
    /// which nothing was ever written.
    pub(super) fn open(directory: &Path) -> Result<Option<Self>, Fault> {
        let intact = journal::trim(directory)? != Tail::Several;
        let version = directory.join("version").try_exists()?;
        let journals = journal::count(directory, !version)?;

        if !version && journals == 0 {
            return Ok(None);
        }
        if !version || journals == 0 {
            // fjall would begin anew.
            return Err(Fault::Damaged("some of its files are missing".to_owned()));
        }
        Self::open_or_create(directory, intact).map(Some)
    }

    /// Makes a database in which nothing but this stands as its owner: earlier versions refuse it by that.
    pub(super) fn create(directory: &Path, owner: &str) -> Result<(), Fault> {
        let new = Self::open_or_create(directory, true)?;
        new.records.insert(fact(IDENTITY), owner)?;
        new.database.persist(PersistMode::SyncAll)?;
        Ok(())
    }

    fn open_or_create(directory: &Path, intact: bool) -> Result<Self, Fault> {
        let database = Database::builder(directory)
            .worker_threads(1)
            .journal_compression(CompressionType::None)
            .manual_journal_persist(true)
            .open()?;

        let apart =
            || KvSeparationOptions::default().separation_threshold(VALUE_APART).compression(CompressionType::None);
        let options = || {
            KeyspaceCreateOptions::default()
                .data_block_compression_policy(fjall::config::CompressionPolicy::disabled())
                .with_kv_separation(Some(apart()))
                .manual_journal_persist(true)
        };

        let records = database.keyspace("records", options)?;
        Ok(Self { database, records, intact })
    }

    /// Whose storage it is.
    pub(super) fn identity(&self) -> Result<Option<String>, Fault> {
        let text = self.records.get(fact(IDENTITY))?;
        Ok(text.map(|text| String::from_utf8_lossy(&text).into_owned()))
    }

    /// The seal of the last batch.
    pub(super) fn trailer(&self) -> Result<Option<BatchTrailer>, Fault> {
        let Some(bytes) = self.records.get(fact(SEAL))? else { return Ok(None) };
        let trailer = postcard::from_bytes(&bytes);
        trailer.map(Some).map_err(|error| Fault::Damaged(format!("the seal of the storage: {error}")))
    }

    /// All records, in order. A damaged place is given as such, and what lies behind it in its file is left out.
    pub(super) fn records(&self) -> impl Iterator<Item = Result<Record, Fault>> {
        let all = self.database.snapshot().iter(&self.records).map(|item| {
            let (key, value) = item.into_inner()?;
            let bucket = key.first_chunk().map_or(FACTS, |bucket| Bucket(u32::from_be_bytes(*bucket)));
            Ok((bucket, key.get(BUCKET_BYTES..).unwrap_or_default().to_vec(), value))
        });
        all.filter(|record| !matches!(record, Ok((FACTS, ..))))
    }
}

fn fact(name: &[u8]) -> Vec<u8> {
    [&FACTS.0.to_be_bytes(), name].concat()
}

#[cfg(test)]
impl Old {
    /// Stores a record as earlier versions did.
    pub(super) fn put(&self, bucket: u32, key: &[u8], value: &[u8]) {
        self.records.insert([&bucket.to_be_bytes(), key].concat(), value).unwrap();
    }

    /// Ends as earlier versions did.
    pub(super) fn put_seal(&self, trailer: &BatchTrailer) {
        self.records.insert(fact(SEAL), postcard::to_stdvec(trailer).unwrap()).unwrap();
        self.database.persist(PersistMode::SyncAll).unwrap();
    }
}
