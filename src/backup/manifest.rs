//! What a backup says of itself: JSON, so that people can read it.

use serde::{Deserialize, Serialize};

use crate::backup::order::Position;
use crate::types::{Bucket, ClusterName, Namespace, Partitions};
use crate::wire::blob::Blob;
use crate::wire::rpc::ScanCursor;

/// The name of the file that it is in.
pub const FILE: &str = "manifest.json";
/// The version of the form that is written.
const VERSION: u32 = 1;

/// Why a manifest cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ManifestError {
    #[error("it is damaged: {0}")]
    Damaged(#[from] serde_json::Error),
    /// A later version of the program wrote it.
    #[error("its form is {0}, and this program knows {VERSION}: read it with a later version")]
    Newer(u32),
}

/// What was saved, and from where. It stands at the beginning of each file, too.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct About {
    /// The cluster, whose name is in the checksums of records.
    pub cluster: ClusterName,
    /// The numbers by which its storages know it, in hexadecimal: records that come back to them are recognised.
    pub lineages: Vec<String>,
    /// Buckets of its storages, by which keys are sorted.
    pub partitions: Partitions,
    /// The namespaces, in order.
    pub namespaces: Vec<Namespace>,
    /// When it was begun, in milliseconds since 1970.
    pub begun_ms: u64,
}

impl About {
    /// Whether records of it come from a cluster that is known by one of these numbers.
    pub fn is_of(&self, lineages: &[String]) -> bool {
        self.lineages.iter().any(|lineage| lineages.contains(lineage))
    }
}

/// What a backup was asked to hold.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Scope {
    /// Whatever there is.
    All,
    Namespace(Namespace),
}

/// One file of a backup, which is on disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Done {
    pub name: String,
    /// Its length.
    pub bytes: u64,
    /// Its SHA-256, in hexadecimal.
    pub sha256: String,
    /// Keys with records in it.
    pub keys: u64,
    /// Keys that are gone since the backup before.
    pub gone: u64,
}

/// Where a backup goes on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Place {
    pub namespace: Namespace,
    /// The part of the hash space.
    pub bucket: u32,
    /// The last key that was saved of it, byte for byte.
    pub after: Option<Vec<u8>>,
}

impl Place {
    /// The place behind a page of a namespace.
    pub fn new(namespace: &Namespace, cursor: Option<&ScanCursor>) -> Self {
        let (bucket, after) = match cursor {
            Some(cursor) => (cursor.bucket.0, cursor.after.as_ref().map(|after| after.to_vec())),
            None => (0, None),
        };
        Self { namespace: namespace.clone(), bucket, after }
    }

    /// Whether a key lies before this place.
    pub fn includes(&self, position: &Position) -> bool {
        let of_key = (&*position.namespace, position.bucket.0);
        let own = (self.namespace.as_str(), self.bucket);
        of_key < own || of_key == own && self.after.as_ref().is_some_and(|after| position.key <= *after)
    }

    /// What a page that begins here is asked with.
    pub fn cursor(&self) -> ScanCursor {
        ScanCursor { bucket: Bucket(self.bucket), after: self.after.as_deref().map(Blob::copy) }
    }
}

/// A backup: one folder, and this file in it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The version of the form.
    form: u32,
    /// What was saved.
    #[serde(flatten)]
    pub about: About,
    /// What was asked for.
    pub scope: Scope,
    /// The backup of whose keys this one has only what is different; `None` for a whole one.
    pub after: Option<u32>,
    /// When it was complete, in milliseconds since 1970.
    pub ended_ms: Option<u64>,
    /// Where it goes on, while it is not.
    pub next: Option<Place>,
    /// Its files, in the order of their keys.
    pub files: Vec<Done>,
}

impl Manifest {
    /// A backup that begins.
    pub fn new(about: About, scope: Scope, after: Option<u32>) -> Self {
        Self { form: VERSION, about, scope, after, ended_ms: None, next: None, files: Vec::new() }
    }

    /// Keys with records.
    pub fn keys(&self) -> u64 {
        self.files.iter().map(|file| file.keys).sum()
    }

    /// Keys that are gone since the backup before.
    pub fn gone(&self) -> u64 {
        self.files.iter().map(|file| file.gone).sum()
    }

    /// Bytes of all files.
    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).sum()
    }

    /// The bytes of the file.
    pub fn encode(&self) -> Vec<u8> {
        let mut text = serde_json::to_vec_pretty(self).expect("names and numbers always encode into memory");
        text.push(b'\n');
        text
    }

    /// Reads the bytes of the file.
    ///
    /// # Errors
    /// [`ManifestError`].
    pub fn decode(bytes: &[u8]) -> Result<Self, ManifestError> {
        #[derive(Deserialize)]
        struct Form {
            form: u32,
        }
        match serde_json::from_slice::<Form>(bytes)?.form {
            form if form > VERSION => Err(ManifestError::Newer(form)),
            _ => Ok(serde_json::from_slice(bytes)?),
        }
    }
}
