//! What a backup adds to those before it: keys whose records are different, and keys that are gone.
//!
//! Both sides are in the same order, so they are compared as they are read: the cluster tells digests, and only the
//! records of what differs are asked for.

use bytes::Bytes;

use crate::backup::{Entry, Place, Position};
use crate::cli::backup::Source;
use crate::cli::backup::write::Target;
use crate::client::Client;
use crate::common::limits;
use crate::model::record;
use crate::model::types::{Consistency, Namespace};
use crate::wire::backup::{BackupReply, BackupRequest, ReadRequest};
use crate::wire::blob::Blob;
use crate::wire::rpc::Fetched;

/// The backups before, read beside the cluster.
pub(super) struct Changes {
    known: Source,
    /// Keys that differ, and whether they are gone.
    found: Vec<(Bytes, bool)>,
}

impl Changes {
    /// Against these backups.
    pub(super) fn new(known: Source) -> Self {
        Self { known, found: Vec::new() }
    }

    /// Passes over what lies before the place where an interrupted backup goes on.
    pub(super) fn skip(&mut self, place: &Place) -> anyhow::Result<()> {
        while self.known.peek()?.is_some_and(|position| place.includes(position)) {
            self.known.next()?;
        }
        Ok(())
    }

    /// Compares a page of digests that ends at `end`; `None` is the end of the namespace. What was saved of namespaces
    /// that are no more stays as it was.
    pub(super) async fn compare(
        &mut self,
        asker: &Asker<'_>,
        items: Vec<(Blob, Fetched)>,
        end: Option<&Place>,
        to: &mut Target,
    ) -> anyhow::Result<()> {
        let name = asker.namespace.as_str();
        for (key, fetched) in items {
            let stored = record::namespaced_key(asker.namespace, &key);
            let place = Position::of(&self.known.hash, self.known.about.partitions, &stored);
            let mut known = None;
            while let (Some(next), Some(place)) = (self.known.peek()?, &place) {
                if next > place {
                    break;
                }
                let Some((position, entry)) = self.known.next()? else { break };
                if position == *place {
                    known = entry.record.as_deref().and_then(record::digest);
                } else if entry.record.is_some() && position.namespace == name {
                    self.note(asker, (position.key, true), to).await?;
                }
            }
            let now = if let Fetched::Digest(digest) = fetched { Some(digest) } else { None };
            if now != known {
                self.note(asker, (key.0, now.is_none()), to).await?;
            }
        }
        while self.known.peek()?.is_some_and(|next| match end {
            Some(end) => end.includes(next),
            None => *next.namespace <= *name,
        }) {
            let Some((position, entry)) = self.known.next()? else { break };
            if position.namespace == name && entry.record.is_some() {
                self.note(asker, (position.key, true), to).await?;
            }
        }
        self.settle(asker, to).await
    }

    async fn note(&mut self, asker: &Asker<'_>, found: (Bytes, bool), to: &mut Target) -> anyhow::Result<()> {
        self.found.push(found);
        if self.found.len() >= limits::BATCH_KEYS_MAX { self.settle(asker, to).await } else { Ok(()) }
    }

    /// Saves what was found to differ, as it is now.
    async fn settle(&mut self, asker: &Asker<'_>, to: &mut Target) -> anyhow::Result<()> {
        let found = std::mem::take(&mut self.found);
        let changed = found.iter().filter(|(_, gone)| !gone).map(|(key, _)| Blob(key.clone())).collect();
        let mut records = asker.read(changed).await?.into_iter();
        for (key, gone) in found {
            let record = if gone { None } else { records.next().flatten() };
            to.push(Entry { key: Blob(record::namespaced_key(asker.namespace, &key)), record })?;
        }
        Ok(())
    }
}

/// Who reads records of one namespace.
pub(super) struct Asker<'a> {
    pub(super) client: &'a Client,
    pub(super) namespace: &'a Namespace,
    pub(super) r: Option<Consistency>,
    /// Which node is asked first.
    pub(super) turn: usize,
}

impl Asker<'_> {
    /// The records of these keys; `None` for those that are gone.
    async fn read(&self, mut keys: Vec<Blob>) -> anyhow::Result<Vec<Option<Blob>>> {
        let mut records = Vec::with_capacity(keys.len());
        while !keys.is_empty() {
            let namespace = self.namespace.clone();
            let r = self.r;
            let request = BackupRequest::Read(ReadRequest { namespace, keys: keys.clone(), r });
            let found = match self.client.backup(self.turn, &request).await? {
                BackupReply::Read(found) if !found.is_empty() && found.len() <= keys.len() => found,
                _ => anyhow::bail!("a node answered for other keys: upgrade it or this program"),
            };
            keys.drain(..found.len());
            records.extend(found.into_iter().map(|fetched| match fetched {
                Fetched::Record(record) => Some(record),
                Fetched::Missing | Fetched::Digest(_) | Fetched::Unconfirmed => None,
            }));
        }
        Ok(records)
    }
}
