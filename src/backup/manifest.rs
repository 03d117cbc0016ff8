//! The backup manifest, stored as JSON so that operators can read it.

use serde::{Deserialize, Serialize};

use crate::backup::order::KeyPosition;
use crate::model::types::{Bucket, ClusterName, Namespace, Partitions};
use crate::wire::blob::Blob;
use crate::wire::rpc::ScanCursor;

/// The file name of the manifest.
pub const MANIFEST_FILE: &str = "manifest.json";
/// The format version that this release writes.
const VERSION: u32 = 1;

/// An error from decoding a manifest.
#[derive(Debug, thiserror::Error)]
pub enum ManifestError {
    #[error("the manifest is corrupt: {0}")]
    Corrupt(#[from] serde_json::Error),
    /// The manifest was written in a newer format version.
    #[error("format version {0} is newer than the supported version {VERSION}; use a later release to read it")]
    NewerVersion(u32),
}

/// Metadata about a backup's contents and source. It is also stored at the start of each data file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupMetadata {
    /// The source cluster. Its name is an input to the record checksums.
    pub cluster: ClusterName,
    /// The cluster's lineage IDs in hexadecimal, used to recognize a restore into the same cluster.
    pub lineages: Vec<String>,
    /// The number of storage buckets, which determines the order of keys.
    pub partitions: Partitions,
    /// The namespaces, in sorted order.
    pub namespaces: Vec<Namespace>,
    /// The start time, in milliseconds since the Unix epoch.
    pub begun_ms: u64,
}

impl BackupMetadata {
    /// Returns whether the source cluster has any of these lineage IDs.
    pub fn shares_lineage(&self, lineages: &[String]) -> bool {
        self.lineages.iter().any(|lineage| lineages.contains(lineage))
    }
}

/// The data that a backup was requested to cover.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Scope {
    /// All namespaces.
    All,
    Namespace(Namespace),
}

/// A completed data file of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataFile {
    pub name: String,
    /// The file's size in bytes.
    pub bytes: u64,
    /// The file's SHA-256, in hexadecimal.
    pub sha256: String,
    /// The number of keys with records.
    pub keys: u64,
    /// The number of keys removed since the previous backup.
    pub gone: u64,
}

/// The position from which an incomplete backup resumes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResumePoint {
    pub namespace: Namespace,
    /// The bucket of the hash space.
    pub bucket: u32,
    /// The last key saved from the bucket, as raw bytes.
    pub after: Option<Vec<u8>>,
}

impl ResumePoint {
    /// Creates a position from a scan cursor. Without a cursor, the position is the start of the namespace.
    pub fn new(namespace: &Namespace, cursor: Option<&ScanCursor>) -> Self {
        let (bucket, after) = match cursor {
            Some(cursor) => (cursor.bucket.0, cursor.after.as_ref().map(|after| after.to_vec())),
            None => (0, None),
        };
        Self { namespace: namespace.clone(), bucket, after }
    }

    /// Returns whether the key at `position` was already saved, that is, whether it is at or before the resume
    /// position.
    pub fn includes(&self, position: &KeyPosition) -> bool {
        let key_bucket = (&*position.namespace, position.bucket.0);
        let resume_bucket = (self.namespace.as_str(), self.bucket);
        key_bucket < resume_bucket
            || key_bucket == resume_bucket && self.after.as_ref().is_some_and(|after| position.key <= *after)
    }

    /// Returns the scan cursor that resumes from this position.
    pub fn cursor(&self) -> ScanCursor {
        ScanCursor { bucket: Bucket(self.bucket), after: self.after.as_deref().map(Blob::copy) }
    }
}

/// The description of a backup. Each backup is a directory that contains one manifest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The format version.
    #[serde(rename = "form")]
    version: u32,
    /// The backup's contents and source.
    #[serde(flatten)]
    pub metadata: BackupMetadata,
    /// The requested scope.
    pub scope: Scope,
    /// The number of the backup that this incremental backup builds on. `None` for a full backup.
    pub after: Option<u32>,
    /// The completion time, in milliseconds since the Unix epoch.
    pub ended_ms: Option<u64>,
    /// The resume position while the backup is incomplete.
    pub next: Option<ResumePoint>,
    /// The data files, in key order.
    pub files: Vec<DataFile>,
}

impl Manifest {
    /// Creates the manifest of a new, empty backup.
    pub fn new(metadata: BackupMetadata, scope: Scope, after: Option<u32>) -> Self {
        Self { version: VERSION, metadata, scope, after, ended_ms: None, next: None, files: Vec::new() }
    }

    /// Returns the number of keys with records.
    pub fn keys(&self) -> u64 {
        self.files.iter().map(|file| file.keys).sum()
    }

    /// Returns the number of keys removed since the previous backup.
    pub fn removed(&self) -> u64 {
        self.files.iter().map(|file| file.gone).sum()
    }

    /// Returns the total size of the data files, in bytes.
    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).sum()
    }

    /// Encodes the manifest as pretty-printed JSON.
    pub fn encode(&self) -> Vec<u8> {
        let mut text = serde_json::to_vec_pretty(self).expect("serializing a manifest to memory cannot fail");
        text.push(b'\n');
        text
    }

    /// Decodes a manifest.
    ///
    /// # Errors
    /// Returns a [`ManifestError`] if the manifest is malformed or has a newer format version.
    pub fn decode(bytes: &[u8]) -> Result<Self, ManifestError> {
        #[derive(Deserialize)]
        struct VersionOnly {
            form: u32,
        }
        match serde_json::from_slice::<VersionOnly>(bytes)?.form {
            version if version > VERSION => Err(ManifestError::NewerVersion(version)),
            _ => Ok(serde_json::from_slice(bytes)?),
        }
    }
}
