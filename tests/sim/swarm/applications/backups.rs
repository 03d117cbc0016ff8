//! An administrator backs up a namespace whose keys are then changed, and restores the backup in every round. The backup
//! must be complete, and the namespace must match the report of each restore. The backup is also restored into an empty
//! namespace, which must then have every saved value.

use std::collections::BTreeMap;

use bytes::Bytes;
use dynamomini::client::{Client, ClientError, GetOptions, PutOptions};
use dynamomini_model::record;
use dynamomini_wire::backup::{BackupReply, BackupRequest, MergeRequest, RecordsPageRequest};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::rpc::Fetched;
use rand::RngExt;

use crate::fixtures::snapshots::skipped_keys;
use crate::swarm::applications::{Application, Round, RoundResult, Verdict, ensure};
use crate::swarm::plan::{ARCHIVE, COPY, namespace};
use crate::swarm::summary::{Situation, encountered};
use crate::swarm::violation::Violation;

const KEYS: usize = 6;
const SAVED: &str = "saved";

/// The change that a key got after the backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fate {
    Unchanged,
    Overwritten,
    Deleted,
}

pub(super) struct Backups {
    client: Client,
    backup: Vec<(Blob, Blob)>,
    fates: BTreeMap<String, Fate>,
    /// The number of keys that the last restore reported as skipped.
    skipped: usize,
    /// Whether any restore was asked to bring back keys whose tombstones have been removed.
    has_included_deleted: bool,
}

impl Backups {
    pub(super) fn new(client: &Client) -> Self {
        let client = client.in_namespace(namespace(ARCHIVE));
        Self { client, backup: Vec::new(), fates: BTreeMap::new(), skipped: 0, has_included_deleted: false }
    }

    /// Writes the keys, backs them up, and then overwrites or deletes some of them.
    async fn prepare(&mut self, round: &Round) -> Result<(), Violation> {
        let (client, mut rng) = (&self.client, round.rng("backups"));
        for index in 0..KEYS {
            let (key, uses_consensus) = (format!("key{index}"), rng.random());
            // A `put` that is repeated after an error could add a sibling, so it is sent only once.
            if uses_consensus || client.put(key.clone(), SAVED, PutOptions::default()).await.is_err() {
                round.retry("write a key", async || client.set(key.clone(), SAVED).await).await?;
            }
            self.fates.insert(
                key,
                [Fate::Unchanged, Fate::Overwritten, Fate::Deleted, Fate::Deleted][rng.random_range(0..4)],
            );
        }

        self.backup = round.retry("back up", async || back_up(client).await).await?;
        ensure(self.backup.len() == KEYS, || format!("the backup has {} of {KEYS} keys", self.backup.len()))?;

        for (key, fate) in &self.fates {
            round.next_burst(&mut rng).await;
            let change = async || match fate {
                Fate::Unchanged => Ok(()),
                Fate::Overwritten => client.set(key.clone(), "newer").await.map(drop),
                Fate::Deleted => client.remove(key.clone()).await.map(drop),
            };
            round.retry("change a key", change).await?;
        }

        let archive = namespace(ARCHIVE);
        let is_skipped =
            round.retry("compare checksums", async || skipped_keys(client, &archive, None, &self.backup).await).await?;
        for (key, fate) in self.fates.iter().filter(|(key, _)| is_skipped(key.as_bytes())) {
            ensure(*fate == Fate::Unchanged, || format!("{key} was {fate:?}, but an incremental backup skips it"))?;
            encountered(Situation::RecordSkippedByBackup);
        }

        // The checksum of a record covers its namespace.
        let view = client.view();
        let to_copy = |(key, saved): &(Blob, Blob)| {
            let [from, to] = [ARCHIVE, COPY].map(|name| record::namespaced_key(&namespace(name), &key.0));
            (
                key.clone(),
                Blob(record::encode(view.hash(), &to, &record::decode(view.hash(), &from, &saved.0).unwrap())),
            )
        };
        let items = self.backup.iter().map(to_copy).collect();
        let merge =
            BackupRequest::Merge(MergeRequest { namespace: namespace(COPY), items, w: None, is_same_cluster: false });
        let reply = round.retry("restore a copy", async || client.backup(0, &merge).await).await?;
        ensure(reply == BackupReply::Merged { skipped: 0 }, || {
            format!("a restore into an empty namespace returned {reply:?}")
        })?;
        Ok(())
    }
}

/// Returns the records of the namespace, as a backup saves them.
async fn back_up(client: &Client) -> Result<Vec<(Blob, Blob)>, ClientError> {
    let (mut records, mut cursor) = (Vec::new(), None);
    loop {
        let page = RecordsPageRequest { namespace: namespace(ARCHIVE), cursor, r: None, digest_only: false };
        let reply = client.backup(0, &BackupRequest::Page(page)).await?;
        let BackupReply::Page { items, next } = reply else { panic!("{reply:?}") };
        for (key, fetched) in items {
            let Fetched::Record(record) = fetched else { panic!("{fetched:?}") };
            records.push((key, record));
        }
        cursor = next;
        if cursor.is_none() {
            return Ok(records);
        }
    }
}

impl Application for Backups {
    fn run<'a>(&'a mut self, round: &'a Round) -> Verdict<'a> {
        Box::pin(async move {
            if self.fates.is_empty() {
                self.prepare(round).await?;
            }
            let mut rng = round.rng("restore");
            for _ in 0..rng.random_range(1..8) {
                round.next_burst(&mut rng).await;
            }

            let include_deleted: bool = rng.random();
            self.has_included_deleted |= include_deleted;
            let (namespace, items) = (namespace(ARCHIVE), self.backup.clone());
            let merge =
                BackupRequest::Merge(MergeRequest { namespace, items, w: None, is_same_cluster: !include_deleted });
            let reply = round.retry("restore", async || self.client.backup(0, &merge).await).await?;
            let BackupReply::Merged { skipped } = reply else { panic!("{reply:?}") };
            self.skipped = usize::try_from(skipped).unwrap();
            Ok(())
        })
    }

    fn verify<'a>(&'a mut self, round: &'a Round, _: RoundResult) -> Verdict<'a> {
        Box::pin(async move {
            let mut missing = 0;
            for (key, fate) in &self.fates {
                let strict = || GetOptions { strict: true, ..GetOptions::default() };
                let found =
                    round.retry("read a key", async || self.client.get_with(key.clone(), strict()).await).await?;
                let copies = self.client.in_namespace(namespace(COPY));
                let copy = round.retry("read a copy", async || copies.get_with(key.clone(), strict()).await).await?;
                let is_restored = copy.siblings.iter().any(|sibling| sibling.value == SAVED);
                ensure(is_restored, || format!("the copy of {key} was not restored: {copy:?}"))?;

                let values: Vec<Bytes> = found.siblings.into_iter().map(|sibling| sibling.value).collect();
                missing += usize::from(values.is_empty());
                let is_right = match fate {
                    Fate::Unchanged => values.iter().any(|value| value == SAVED),
                    Fate::Overwritten => values.iter().any(|value| value == "newer"),
                    Fate::Deleted => values.is_empty() || self.has_included_deleted,
                };
                ensure(is_right, || {
                    format!("{key} was {fate:?} after the backup, and has {values:?} after the restore")
                })?;
            }
            ensure(missing == self.skipped, || {
                format!("a restore skipped {} keys, but {missing} are missing", self.skipped)
            })
        })
    }
}
