//! Runs one transaction on a [`Draft`]. This performs no I/O, and a sequencer may run a transaction several times.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use dynamomini_collections as collections;
use dynamomini_collections::{Cleanup, EncodedValue, Root};
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::env::millis;
use dynamomini_common::knobs::Knob;
use dynamomini_coordinator::record_memory::RecordMemory;
use dynamomini_model::event_flags::EventFlag;
use dynamomini_model::internal_key;
use dynamomini_model::internal_key::{InternalKey, PageSource};
use dynamomini_model::types::Condition;
use dynamomini_model::version::{Actor, RequestId};
use dynamomini_wire::atomic::{Entry, Outcome, Output, Snapshot, Transaction, check_key};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::command::{Inputs, Interpreter, KeyChange, LiveValue, Store, TransactionInputs};
use dynamomini_wire::consensus::{KeyCommand, Write};
use dynamomini_wire::error::ServeError;

use crate::client_replies::ReplySlot;
use crate::draft::{Draft, DraftState};
use crate::{before_images, flushed, leases, limits};

/// The number of a client's consecutive request IDs that one record covers.
const WRITES_PER_RECORD: u64 = 1024;
/// The size of the members that one step may free while a snapshot contains them.
const FREED_IN_SNAPSHOT_BYTES_MAX: usize = 1024 * 1024;

/// Returns the size of a key's record in the local store, or zero if that is unknown. It is only an estimate.
pub(super) type StoredBytes = Arc<dyn Fn(&[u8]) -> usize + Send + Sync>;

/// The inputs of a transaction other than the keys.
#[derive(Clone)]
pub(super) struct Environment {
    pub(super) draft: Arc<Draft>,
    pub(super) interpreter: Option<Arc<dyn Interpreter>>,
    pub(super) now_ms: u64,
    pub(super) ttl_start_ms: u64,
    pub(super) default_expiry: Option<u64>,
    pub(super) stored_bytes: StoredBytes,
    pub(super) reply_memory: Arc<RecordMemory>,
}

/// The state of a native client's write. Each write has two bits in a record of the kind `ClientWrites`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Decision {
    Applied = 1,
    /// The condition has failed in a retry. The client has that result, so no other attempt may apply the write.
    Rejected = 2,
}

impl Environment {
    /// Runs a transaction. Returns `None` if it is a blocking command that must wait. The result is meaningless if the
    /// draft has had a miss.
    pub(super) fn execute(&self, transaction: &Transaction, seed: u64, has_blocked: bool) -> Option<Outcome> {
        self.draft.lock().batch.memory.begin_transaction();
        let outcome = match transaction {
            Transaction::Commands { .. }
            | Transaction::KeyCommand(..)
            | Transaction::Get(_)
            | Transaction::Put(..)
            | Transaction::Evict(..)
            | Transaction::Native(_)
            | Transaction::Once { .. }
            | Transaction::Expire(_)
            | Transaction::Flush
                if self.draft.lock().batch.header.restore().is_some() =>
            {
                Err(ServeError::loading())
            }
            Transaction::Commands { encoded, .. } => {
                self.commands(encoded, seed, has_blocked).transpose()?.map(Output::Reply)
            }
            Transaction::Once { encoded, id, is_retry } => self.commands_once(encoded, seed, *id, *is_retry),
            Transaction::KeyCommand(key, command) => self.key_command(key, command, seed),
            Transaction::Get(key) => self.get(key).map(Output::Entry),
            Transaction::Native(request) => self.transact(request),
            Transaction::Put(key, write) => self.put(key, write, false),
            Transaction::Evict(key, write) => self.put(key, write, true),
            Transaction::Expire(key) => {
                self.draft.lock().header(key);
                Ok(Output::Done)
            }
            Transaction::Flush => {
                let draft = &mut *self.draft.lock();
                draft.require_flush();
                Ok(draft.register.header.flush_number().map_or(Output::Done, Output::Number))
            }
            Transaction::Wait(_) => Err(ServeError::Invalid("a step of a wait needs its own bundle".to_owned())),
            Transaction::FreePages(key) => self.free_pages(key),
            Transaction::Forget(key, version) => {
                let draft = &mut *self.draft.lock();
                // The absence of a before-image must not be cached while a batch may still store it.
                if InternalKey::of(key) == Some(InternalKey::BeforeImage)
                    && internal_key::first_number(key).is_some_and(|number| draft.batch.header.has_snapshot(number))
                {
                    return Some(Ok(Output::Done));
                }
                if draft.register.reference.is_some_and(|reference| InternalKey::Staged.key(&[reference.id]) == key.0) {
                    return Some(Ok(Output::Done));
                }
                let entry = draft.header(key);
                if entry.version == *version && entry.value.is_some() {
                    draft.put(key.0.clone(), None, None);
                }
                Ok(Output::Done)
            }
            Transaction::StartSnapshot => self.start_snapshot(),
            Transaction::KeepSnapshot(None) => Err(ServeError::Invalid("the request names no snapshot".to_owned())),
            Transaction::KeepSnapshot(Some(number)) => self.keep_snapshot(*number),
            Transaction::EndSnapshot(number) => {
                self.draft.lock().batch.header.snapshots.retain(|snapshot| snapshot.number != *number);
                Ok(Output::Done)
            }
            Transaction::GetBefore(key, number) => self
                .keep_snapshot(*number)
                .map(|_| Output::Entry(self.draft.lock().entry(&before_images::image_key(key, *number)))),
            Transaction::AcquireLease => leases::acquire(&mut self.draft.lock()),
            Transaction::Load(lease, step) => leases::step(&mut self.draft.lock(), *lease, step).map(|()| Output::Done),
            Transaction::StartClearing(lease) => {
                let draft = &mut *self.draft.lock();
                if draft.batch.header.flush_number() == Some(*lease) {
                    Ok(flushed::list_live_keys(draft))
                } else {
                    leases::start_clearing(draft, *lease)
                }
            }
            Transaction::Clear { lease, keys, is_last } => {
                let draft = &mut *self.draft.lock();
                if draft.register.header.flush_number() == Some(*lease) {
                    flushed::clear(draft, *lease, keys, *is_last)
                } else {
                    leases::clear(draft, *lease, keys, *is_last)
                }
            }
            Transaction::Retired(..) => Err(leases::missing_lease()),
        };
        Some(outcome)
    }

    fn interpret<T>(&self, run: impl FnOnce(&dyn Interpreter) -> T) -> Result<T, ServeError> {
        let interpreter = self.interpreter.as_deref();
        let interpreter =
            interpreter.ok_or_else(|| ServeError::Unavailable("this node cannot run commands yet".into()))?;
        // The caller undoes the writes of a failed transaction, so a bug in one command need not fail the others.
        catch_unwind(AssertUnwindSafe(|| run(interpreter)))
            .map_err(|_| ServeError::Internal("the command has panicked".to_owned()))
    }

    /// Runs commands and returns their reply, or `None` if a blocking command must wait.
    fn commands(&self, encoded: &Blob, seed: u64, has_blocked: bool) -> Result<Option<Blob>, ServeError> {
        let Self { now_ms, ttl_start_ms, default_expiry, .. } = *self;
        let commands = &encoded.0;
        let store = self.draft.clone();
        let inputs = TransactionInputs { commands, store, now_ms, ttl_start_ms, seed, default_expiry, has_blocked };
        self.interpret(|interpreter| interpreter.transact(inputs).map(Blob))
    }

    /// Runs the commands of a native client, unless another attempt of its request has stored a reply.
    fn commands_once(&self, encoded: &Blob, seed: u64, id: RequestId, is_retry: bool) -> Outcome {
        let slot = ReplySlot::load(&mut self.draft.lock(), id);
        if let Some(reply) = slot.reply()? {
            return Ok(Output::Reply(reply));
        }

        let savepoint = self.draft.savepoint();
        let reply = self.commands(encoded, seed, false)?;
        let reply = reply.ok_or_else(|| ServeError::Invalid("the command cannot block here".to_owned()))?;
        // A retry that changes nothing must still stop an earlier attempt that is in flight.
        if is_retry || self.draft.savepoint() > savepoint {
            slot.store(&mut self.draft.lock(), &reply);
        }
        Ok(Output::Reply(reply))
    }

    /// Runs a command that started before its node knew that the namespace is atomic, or that has keys in several
    /// namespaces.
    fn key_command(&self, key: &Blob, command: &KeyCommand, seed: u64) -> Outcome {
        let entry = self.get(key)?;
        if command.watch.as_ref().is_some_and(|watch| watch.context.context.count(Actor::ATOMIC) != entry.version) {
            return Err(ServeError::Condition("the watched key has changed".to_owned()));
        }

        let Self { now_ms, ttl_start_ms, default_expiry, .. } = *self;
        let current = entry.value.map(|value| LiveValue { value: value.0, expires_at: entry.expires_at });
        let inputs = Inputs {
            command: &command.encoded.0,
            current: current.as_ref(),
            has_siblings: false,
            now_ms,
            ttl_start_ms,
            seed,
            default_expiry,
        };
        let effect = self.interpret(|interpreter| interpreter.interpret(inputs))?;
        let value = match effect.change {
            KeyChange::Keep => return Ok(Output::Reply(Blob(effect.reply))),
            KeyChange::Delete => None,
            KeyChange::Put { value, expiry } => Some(LiveValue { value, expires_at: expiry.resolve(default_expiry) }),
        };
        replace(&mut self.draft.lock(), key, value, None);
        Ok(Output::Reply(Blob(effect.reply)))
    }

    /// Reads a key. A paged collection is returned as one value.
    pub(super) fn get(&self, key: &Blob) -> Result<Entry, ServeError> {
        check_key(key)?;
        let header = self.draft.get(key).and_then(|live| collections::Header::decode(&live.value));
        let entry = self.draft.lock().entry(key);
        let Some(header) = header else { return Ok(entry) };

        let too_large = |error| {
            ServeError::Limit(format!("{error}; read it in parts, with commands such as LRANGE or HSCAN").into())
        };
        if header.count > limits::COLLECTION_MEMBERS_MAX {
            return Err(too_large(collections::CollectionError::Members(header.count)));
        }
        self.draft.begin_command(false);
        let value = EncodedValue::open(header, key.0.clone(), self.draft.clone()).read().encode().map_err(too_large)?;
        Ok(Entry { value: Some(Blob(value)), ..entry })
    }

    /// Applies a native client's write, unless another attempt of it has been decided.
    fn put(&self, key: &Blob, write: &Write, is_eviction: bool) -> Outcome {
        check_key(key)?;
        check_not_header(write.value.as_ref())?;

        // The client may have sent the write to several nodes, so the session of the bundle does not identify it.
        let draft = &mut *self.draft.lock();
        let record = write.request.sequence / WRITES_PER_RECORD;
        let index = write.request.sequence % WRITES_PER_RECORD;
        let record = InternalKey::ClientWrites.key(&[write.request.client, record]);
        let byte = usize::try_from(index / 4).unwrap_or_default();
        let shift = index % 4 * 2;
        let mut decisions = draft.entry(&record).value.map_or_else(Vec::new, |bits| bits.to_vec());
        decisions.resize(decisions.len().max(byte + 1), 0);

        let failure = match write.condition {
            _ if decisions[byte] >> shift & Decision::Applied as u8 != 0 => {
                // The version is reported only if no later write has replaced it.
                let current = draft.header(key);
                return Ok(Output::Number(if current.request == Some(write.request) { current.version } else { 0 }));
            }
            _ if decisions[byte] >> shift & Decision::Rejected as u8 != 0 => Some("the condition has failed"),
            Some(Condition::IfAbsent) => draft.header(key).value.map(|_| "the key already exists"),
            Some(Condition::IfCurrent) => (draft.header(key).version != write.context.context.count(Actor::ATOMIC))
                .then_some("the key has changed since it was read; read it again"),
            None => None,
        };
        if failure.is_none() || write.retry {
            let decision = if failure.is_none() { Decision::Applied } else { Decision::Rejected };
            decisions[byte] |= (decision as u8) << shift;
            draft.put(record, Some(LiveValue { value: decisions.into(), expires_at: None }), None);
        }
        if let Some(text) = failure {
            return Err(ServeError::Condition(text.to_owned()));
        }
        let value =
            write.value.as_ref().map(|value| LiveValue { value: value.0.clone(), expires_at: write.expires_at });
        if is_eviction {
            draft.batch.notify(EventFlag::Evicted, "evicted", key);
            return Ok(Output::Number(draft.put(key.0.clone(), value, Some(write.request))));
        }
        Ok(Output::Number(replace(draft, key, value, Some(write.request))))
    }

    /// Frees some pages of the deleted collection with this root key, or one page that no root covers. The output is the
    /// number of changed pages, which is zero at the end. A collection that still exists is [cleaned up](Self::clean_up).
    fn free_pages(&self, key: &Blob) -> Outcome {
        let id =
            internal_key::first_number(key).filter(|_| InternalKey::of(key).is_some_and(InternalKey::is_user_data));
        let Some(id) = id.filter(|id| !leases::protects(&self.draft.lock().batch.header, *id)) else {
            return Ok(Output::Number(0));
        };
        let Entry { value: root, version: root_version, .. } = self.draft.lock().entry(&InternalKey::Root.key(&[id]));
        if let Some((_, page)) = internal_key::page_address(key) {
            let draft = &mut *self.draft.lock();
            if draft.entry(key).value.is_none() || root.is_some_and(|root| Root::covers(&root, page)) {
                return Ok(Output::Number(0));
            }
            draft.put(key.0.clone(), None, None);
            return Ok(Output::Number(1));
        }
        let Some(root) = root.and_then(|page| Root::decode(&page)) else { return Ok(Output::Number(0)) };

        let owner = Some(&root.owner).filter(|owner| !owner.is_empty());
        let header = owner.and_then(|owner| collections::Header::decode(&self.draft.lock().entry(owner).value?));
        if header.is_some_and(|header| header.id == id) {
            return Ok(self.clean_up(id, root));
        }
        let member_bytes = root.member_bytes();
        let misses = self.draft.lock().batch.needs.count();
        let pages = root.clone().free_some(id, &*self.draft).unwrap_or_else(|| {
            let draft = &mut *self.draft.lock();
            if draft.batch.needs.count() > misses {
                return Vec::new();
            }
            // The collection is incomplete, for example after an interrupted import.
            draft.batch.failure = None;
            root.free_by_number(id)
        });

        // The before-images of very large pages would take their space again, and storing them could take so long that
        // the batch ends the snapshot. The sweep frees such pages after the snapshot instead.
        if self.draft.lock().batch.header.snapshots.iter().any(|snapshot| root_version <= snapshot.number) {
            let new_root = pages.last().and_then(|(_, page)| Root::decode(page.as_ref()?));
            let kept_bytes = new_root.as_ref().map_or(0, Root::member_bytes);
            if member_bytes.saturating_sub(kept_bytes) > FREED_IN_SNAPSHOT_BYTES_MAX {
                return Ok(Output::Number(0));
            }
        }
        let count = pages.len() as u64;
        for (key, page) in pages {
            self.draft.put(key, page.map(|value| LiveValue { value, expires_at: None }));
        }
        Ok(Output::Number(count))
    }

    /// Works off a part of the backlog of a collection. The output is [`Output::Done`] if a further step is urgent, and
    /// zero otherwise.
    fn clean_up(&self, id: u64, root: Root) -> Output {
        if !root.has_backlog() {
            return Output::Number(0);
        }
        let Some(Cleanup { pages, is_urgent }) = root.clean_some(id, &*self.draft) else {
            self.draft.report_unusable_page();
            return Output::Number(0);
        };
        coverage::reached(Branch::BacklogCleaned);
        let savepoint = self.draft.savepoint();
        for (key, page) in pages {
            self.draft.put(key, page.map(|value| LiveValue { value, expires_at: None }));
        }
        // A step can enlarge the root page without freeing anything.
        self.draft.exempt_from_limits(savepoint);
        if is_urgent { Output::Done } else { Output::Number(0) }
    }

    fn start_snapshot(&self) -> Outcome {
        let draft = &mut *self.draft.lock();
        leases::check_unlocked(&draft.batch.header)?;
        // The caller retries once the lease of the `FLUSHDB` has been chosen.
        if draft.batch.header.flush_number().is_some() && draft.register.header.flush_number().is_none() {
            return Err(flushed::in_progress());
        }
        if draft.batch.header.snapshots.len() >= limits::ATOMIC_SNAPSHOTS_MAX {
            return Err(ServeError::Limit(
                format!(
                    "the namespace is at its limit of {} concurrent backups and exports",
                    limits::ATOMIC_SNAPSHOTS_MAX
                )
                .into(),
            ));
        }
        let number = draft.batch.next_number();
        let until_ms = self.now_ms + millis(Knob::LeaseTime.time(limits::ATOMIC_SNAPSHOT_LEASE));
        draft.batch.header.snapshots.push(Snapshot { number, started_ms: self.now_ms, until_ms });
        Ok(Output::Number(number))
    }

    fn keep_snapshot(&self, number: u64) -> Outcome {
        let header = &mut self.draft.lock().batch.header;
        let snapshots = &mut header.snapshots;
        let Some(snapshot) = snapshots.iter_mut().find(|one| one.number == number && self.now_ms < one.until_ms) else {
            let text = "the snapshot has ended, because this command has paused for too long, or because clients have \
                        overwritten or flushed more data than the nodes could keep; repeat the command";
            return Err(ServeError::Condition(text.to_owned()));
        };
        // An extension is a write, so it is made only when a tenth of the lease has passed.
        let lease = millis(Knob::LeaseTime.time(limits::ATOMIC_SNAPSHOT_LEASE));
        if snapshot.until_ms + lease / 10 < self.now_ms + lease {
            snapshot.until_ms = self.now_ms + lease;
        }
        Ok(Output::Number(header.flush_before(number).unwrap_or(number)))
    }
}

/// Rejects a client's value that would give its key the pages of a collection.
pub(super) fn check_not_header(value: Option<&Blob>) -> Result<(), ServeError> {
    if value.is_some_and(|value| collections::Header::decode(value).is_some()) {
        return Err(ServeError::Invalid("the value is the header of a paged collection".to_owned()));
    }
    Ok(())
}

/// Writes a whole value with the keyspace events of `SET` or `DEL`, and returns the key's new version.
pub(super) fn replace(draft: &mut DraftState, key: &Blob, value: Option<LiveValue>, request: Option<RequestId>) -> u64 {
    let Some(LiveValue { expires_at, .. }) = value else {
        if draft.batch.notifications.event_flags.publishes(EventFlag::Generic) && draft.header(key).value.is_some() {
            draft.batch.notify(EventFlag::Generic, "del", key);
        }
        return draft.put(key.0.clone(), None, request);
    };
    let version = draft.put(key.0.clone(), value, request);
    draft.batch.notify(EventFlag::String, "set", key);
    if expires_at.is_some() {
        draft.batch.notify(EventFlag::Generic, "expire", key);
    }
    version
}
