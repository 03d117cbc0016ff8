//! The backup manifest, stored as JSON so that operators can read it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::record;
use dynamomini_model::types::{Bucket, ClusterName, Namespace, NamespacePolicy, Partitions, Quota, RateLimit, Site};
use dynamomini_placement::catalog::users::User;
use dynamomini_placement::redis_databases::RedisDatabases;
use dynamomini_placement::redis_mapping::RedisMapping;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::rpc::ScanCursor;
use serde::{Deserialize, Serialize};

use crate::block::{EntryCounts, FileDigest};
use crate::order::KeyPosition;

/// The file name of the manifest.
pub const MANIFEST_FILE: &str = "manifest.json";
/// The format version that this release writes.
const VERSION: u32 = 1;
/// The text that starts the checksum field. This field comes last in the manifest, and its checksum covers all the text
/// before it. A stored manifest may lack the field.
const CHECKSUM_FIELD: &str = "\"checksum\":";

/// An error from decoding a manifest.
#[derive(Debug, thiserror::Error)]
pub enum ManifestError {
    #[error("the manifest is corrupt: {0}")]
    Corrupt(#[from] serde_json::Error),
    #[error("the manifest is corrupt: checksum mismatch")]
    ChecksumMismatch,
    /// A manifest without a checksum does not have exactly the expected fields.
    #[error("the manifest is corrupt: a field is missing or unknown")]
    UnexpectedFields,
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
    /// The settings of the namespaces, which a restore uses to create missing namespaces. Backups written by release
    /// b06a88b do not contain these settings.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: BTreeMap<Namespace, NamespacePolicy>,
    /// The sites that have their own number of copies. Every namespace has an entry, and `n` in its settings applies to
    /// each other site. If a manifest has no entries, `n` is the total of all sites.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub site_copies: BTreeMap<Namespace, BTreeMap<Site, u8>>,
    /// The rate limits of the namespaces. A stored manifest may lack them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub rate_limits: BTreeMap<Namespace, RateLimit>,
    /// The namespaces that have a quota or an eviction policy.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub quotas: BTreeMap<Namespace, Quota>,
    /// The keyspace of each namespace that was created at run time. A namespace gets a new keyspace when it is dropped
    /// and created again.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub keyspaces: BTreeMap<Namespace, Keyspace>,
    /// The atomic namespaces. The backup holds one consistent state of each, including the pages of its collections.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub atomic: BTreeSet<Namespace>,
    /// The namespaces of the first Redis databases, starting with database 0. Backups of release 0.5.0 have none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub redis_databases: Vec<Namespace>,
    /// The Redis users in the catalog, with their password hashes.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub users: BTreeMap<String, User>,
}

impl BackupMetadata {
    /// Returns the namespaces of the Redis databases in the cluster that was backed up.
    pub fn redis_databases(&self) -> RedisDatabases {
        RedisDatabases { configured: self.redis_databases.clone(), mapping: RedisMapping::Shared }
    }

    /// Returns whether any ID in `lineages` is also a lineage ID of the cluster that was backed up.
    pub fn shares_lineage(&self, lineages: &[String]) -> bool {
        self.lineages.iter().any(|lineage| lineages.contains(lineage))
    }

    /// Computes the position of a namespaced storage key. Returns `None` if the key is malformed.
    pub fn position_of(&self, hash: &ClusterHash, storage_key: &Bytes) -> Option<KeyPosition> {
        let (namespace, key) = record::split_namespaced_key(storage_key)?;
        let keyspace = self.keyspaces.get(&namespace).map_or(namespace.as_str(), Keyspace::as_str);
        let bucket = self.partitions.bucket_of(hash.position_in(keyspace, &key));
        Some(KeyPosition { namespace: namespace.to_string(), bucket, key })
    }

    /// Returns whether a namespace had key groups, which determine the order of its keys.
    pub fn has_groups(&self, namespace: &Namespace) -> bool {
        self.keyspaces.get(namespace).is_some_and(Keyspace::has_groups)
    }

    /// Returns a namespace that has key groups in only one of two backups, because it was dropped and created again.
    pub fn reordered_namespace(&self, other: &Self) -> Option<&Namespace> {
        let mut shared = self.namespaces.iter().filter(|name| other.namespaces.contains(name));
        shared.find(|name| self.has_groups(name) != other.has_groups(name))
    }

    /// Returns whether two backups come from the same cluster, and therefore order and encode their records alike.
    pub fn is_same_cluster(&self, other: &Self) -> bool {
        self.shares_lineage(&other.lineages) && self.cluster == other.cluster && self.partitions == other.partitions
    }
}

/// The namespaces that the user asked to back up.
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
    #[serde(rename = "gone")]
    pub removed: u64,
    /// The parts of `keys` and `removed` that are pages of collections. A stored manifest may lack them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pages: Option<EntryCounts>,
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
    #[serde(rename = "after")]
    pub parent: Option<u32>,
    /// The completion time, in milliseconds since the Unix epoch.
    pub ended_ms: Option<u64>,
    /// The resume position while the backup is incomplete.
    pub next: Option<ResumePoint>,
    /// The data files, in key order.
    pub files: Vec<DataFile>,
    /// False if the manifest was decoded from a file without a checksum.
    #[serde(skip)]
    pub has_checksum: bool,
}

impl Manifest {
    /// Creates the manifest of a new, empty backup.
    pub fn new(metadata: BackupMetadata, scope: Scope, parent: Option<u32>) -> Self {
        let files = Vec::new();
        Self { version: VERSION, metadata, scope, parent, ended_ms: None, next: None, files, has_checksum: true }
    }

    /// Returns whether this backup has the same cluster and scope as `earlier`.
    pub fn can_build_on(&self, earlier: &Self) -> bool {
        self.scope == earlier.scope && self.metadata.is_same_cluster(&earlier.metadata)
    }

    /// Returns the number of keys with records, without the pages of collections.
    pub fn keys(&self) -> u64 {
        self.files.iter().map(|file| file.keys.saturating_sub(file.pages.unwrap_or_default().keys)).sum()
    }

    /// Returns the number of keys removed since the previous backup.
    pub fn removed(&self) -> u64 {
        self.files.iter().map(|file| file.removed.saturating_sub(file.pages.unwrap_or_default().removed)).sum()
    }

    /// Returns the total size of the data files, in bytes.
    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).sum()
    }

    /// Encodes the manifest as pretty-printed JSON with a checksum.
    pub fn encode(&self) -> Vec<u8> {
        let object = serde_json::to_string_pretty(self).expect("serializing a manifest to memory cannot fail");
        let fields = format!("{},\n  ", object.strip_suffix("\n}").unwrap_or(&object));
        format!("{fields}{CHECKSUM_FIELD} \"{}\"\n}}\n", checksum(fields.as_bytes())).into_bytes()
    }

    /// Decodes a manifest.
    ///
    /// # Errors
    /// Returns a [`ManifestError`] if the manifest is corrupt or has a newer format version.
    pub fn decode(bytes: &[u8]) -> Result<Self, ManifestError> {
        #[derive(Deserialize)]
        struct Envelope {
            form: u32,
            checksum: Option<String>,
        }
        let Envelope { form, checksum: recorded } = serde_json::from_slice(bytes)?;
        if form > VERSION {
            return Err(ManifestError::NewerVersion(form));
        }
        let manifest = Self { has_checksum: recorded.is_some(), ..serde_json::from_slice(bytes)? };
        if let Some(recorded) = recorded {
            let field = bytes.windows(CHECKSUM_FIELD.len()).rposition(|window| window == CHECKSUM_FIELD.as_bytes());
            if recorded != checksum(&bytes[..field.unwrap_or(0)]) {
                return Err(ManifestError::ChecksumMismatch);
            }
        } else if serde_json::to_value(&manifest)? != serde_json::from_slice::<serde_json::Value>(bytes)? {
            // Without this check, a field with a corrupt name would be ignored. If that field were `after`, an
            // incremental backup would be mistaken for a full backup.
            return Err(ManifestError::UnexpectedFields);
        }
        Ok(manifest)
    }
}

/// Returns the SHA-256 of a text without its whitespace, so that the checksum survives a change of line endings.
fn checksum(text: &[u8]) -> String {
    let mut digest = FileDigest::default();
    text.split(u8::is_ascii_whitespace).for_each(|word| digest.add(word));
    digest.into_hex()
}
