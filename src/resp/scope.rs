//! A command's access to the store.
//!
//! Reads and plain writes are ordinary requests to the local node. A command whose write depends on the current value
//! goes through [`CommandScope::update`], which runs it atomically at an owner of the key.
//!
//! If a write fails with an error that does not start with `UNCERTAIN`, no key was changed.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_collections as collections;
use dynamomini_collections::{Value, ValueKind};
use dynamomini_commands::args::Args;
use dynamomini_commands::envelope;
use dynamomini_commands::envelope::{Caller, CommandOutput, TransactionReply};
use dynamomini_commands::reply::{CommandError, CommandResult, ErrorKind, Reply};
use dynamomini_commands::update::{KeyState, UpdateContext};
use dynamomini_common::env::Backoff;
use dynamomini_common::time_bounds::TimeBounds;
use dynamomini_model::types::{Condition, Consistency, Namespace};
use dynamomini_node::{AuditOutcome, Principal};
use dynamomini_placement::quorum::Quorum;
use dynamomini_transport::{Identity, Permission};
use dynamomini_wire::blob;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::command::{CommandRequest, Expiry, LiveValue, Watch};
use dynamomini_wire::error::{ServeError, Verb};
use dynamomini_wire::rpc::{
    GetRequest, KeyContext, KeyRead, PutItem, PutRequest, SiblingInfo, WriteMode, check_key, check_value,
};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::budget::MemoryBudget;
use crate::server::Server;
use crate::state::ConnectionState;
use crate::{late, limits};

/// Upper bound of the delay before the first retry. It doubles with each further retry.
const BACKOFF_MIN: Duration = Duration::from_millis(2);
/// Maximum delay between two attempts.
const BACKOFF_MAX: Duration = Duration::from_millis(100);

/// Maximum number of keys in one request of a multi-key write.
const WRITE_BATCH_KEYS: usize = 64;
/// Number of concurrent reads when the keys of a command are in several namespaces.
const CONCURRENT_READS: usize = 16;

/// The error for a command that has waited while the client's grants were replaced.
pub(super) const GRANTS_CHANGED: CommandError = CommandError {
    text: Cow::Borrowed("UNAVAILABLE the client's grants changed while the command waited; send it again"),
    kind: ErrorKind::Unavailable,
};

/// The context in which one command of a client runs.
#[derive(Debug, Clone)]
pub(super) struct CommandScope {
    pub(super) server: Arc<Server>,
    /// The state of the connection when the command arrived.
    pub(super) state: Arc<ConnectionState>,
    pub(super) started: Instant,
    /// The deadline of the current step. A command with many steps gets a new deadline for each.
    pub(super) deadline: Instant,
    pub(super) budget: Arc<MemoryBudget>,
    /// The sequence number of the command on its connection.
    pub(super) sequence: u64,
}

/// The part of a key that a read needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyPart {
    /// The only part that can be read of a key with siblings.
    Existence,
    /// The existence, the expiry and the size.
    Header,
    /// The type too. A value that starts like a collection is read in full, because it is a string if it is malformed.
    Type,
    Value,
}

/// An unconditional write of one key.
#[derive(Debug)]
pub(super) struct KeyWrite {
    pub(super) key: Bytes,
    /// The encoded value, or `None` to delete the key.
    pub(super) value: Option<Bytes>,
}

impl CommandScope {
    /// Returns the bounds of the time, for a write with a TTL.
    pub(super) async fn time_bounds(&self) -> Result<TimeBounds, CommandError> {
        if !self.server.env.clock().is_known() {
            Box::pin(self.server.local.wait_until_current()).await;
        }
        self.server.env.time_bounds().ok_or_else(|| CommandError::unavailable(ServeError::unknown_time().reason()))
    }

    /// Returns the current time and a random seed for a read command that runs at the listener.
    pub(super) fn context(&self) -> UpdateContext {
        // The seed is derived from a request ID, which is unique and starts at a random value. This is much cheaper
        // than creating a random number generator.
        let id = self.server.local.next_request();
        let env = &self.server.env;
        let time = env.time_bounds().unwrap_or_else(|| TimeBounds::exact(env.wall_ms()));
        UpdateContext {
            now_ms: time.earliest_ms,
            ttl_start_ms: time.latest_ms,
            seed: id.client ^ id.sequence,
            default_expiry: None,
        }
    }

    pub(super) fn principal(&self) -> Result<&Principal, CommandError> {
        self.state.principal.as_ref().ok_or(CommandError::from_static("NOAUTH Authentication required."))
    }

    pub(super) fn namespace(&self, key: &[u8]) -> &Namespace {
        self.server.namespace(self.state.database, key)
    }

    /// Returns the connection's write quorum in a namespace, or `None` if there is no such quorum.
    pub(super) fn write_quorum(&self, namespace: &Namespace) -> Option<Quorum> {
        let view = self.server.local.view();
        Quorum::of_level(view.ring_of(namespace)?, self.state.w.unwrap_or(view.policy(namespace)?.w), view.local_site())
            .ok()
    }

    /// Checks whether the connection's writes of a key are acknowledged without waiting for the other sites.
    pub(super) fn writes_locally(&self, key: &[u8]) -> bool {
        let view = self.server.local.view();
        let namespace = self.namespace(key);
        // An overwrite without an explicit W also waits for the namespace's R.
        let reads_locally = || {
            view.policy(namespace)
                .is_some_and(|policy| matches!(policy.r, Consistency::LOCAL_QUORUM | Consistency::One))
        };
        self.write_quorum(namespace).is_some_and(Quorum::is_local) && (self.state.w.is_some() || reads_locally())
    }

    /// Checks that the client has a permission for every key that starts with `prefix`.
    pub(super) fn authorize(
        &self,
        permission: Permission,
        namespace: &Namespace,
        prefix: &[u8],
    ) -> Result<(), CommandError> {
        match &self.principal()?.identity {
            Identity::Client { name, grants } if !grants.allows(permission, namespace, prefix) => {
                Err(CommandError::from_read(&ServeError::Forbidden(grants.denial_message(name, permission, namespace))))
            }
            _ => Ok(()),
        }
    }

    /// Records an administrative command and its result in the audit log.
    pub(super) fn audit(&self, action: &str, result: &CommandResult) {
        let Ok(principal) = self.principal() else { return };
        let error = result.as_ref().err();
        let outcome = match error {
            None => AuditOutcome::Ok,
            Some(error) if error.kind == ErrorKind::Denied => AuditOutcome::Denied,
            Some(_) => AuditOutcome::Failed,
        };
        self.server.local.audit(principal, action, outcome, error.map(|error| &*error.text));
    }

    /// Checks that a key is valid and that the client has the given permissions for it. A multi-key command calls this
    /// for all of its keys before it writes any.
    pub(super) fn validate(&self, key: &[u8], permissions: &[Permission]) -> Result<(), CommandError> {
        permissions.iter().try_for_each(|permission| self.authorize(*permission, self.namespace(key), key))?;
        check_key(key).map_err(CommandError::err)
    }

    /// Checks that the process has not been paused for long since the command started. Every write calls this, because
    /// a step that begins after the pause has a new deadline although the client may have given up.
    pub(super) fn check_not_paused(&self) -> Result<(), ServeError> {
        if late::was_paused_since(&self.server, self.started) {
            return Err(ServeError::Unavailable("the node was paused while it ran the command".into()));
        }
        Ok(())
    }

    /// Creates the namespace of a database if this is the database's first use. If this fails, no key has been changed.
    ///
    /// This is done for reads too. Another node may already have created the namespace and written to it. This node can
    /// find that out only by contacting a majority. Trying to create the namespace makes that contact.
    pub(super) async fn open(
        &self,
        principal: &Principal,
        namespace: &Namespace,
        needed: Permission,
    ) -> Result<(), ServeError> {
        if !self.server.is_unused(namespace) {
            return Ok(());
        }
        if let Identity::Client { name, grants } = &principal.identity
            && !grants.iter().any(|grant| grant.namespace.as_ref().is_none_or(|granted| granted == namespace))
        {
            return Err(ServeError::Forbidden(grants.denial_message(name, needed, namespace)));
        }
        Box::pin(self.server.create_database(namespace, self.deadline)).await
    }

    /// Reads a key.
    pub(super) async fn read(&self, key: &Bytes) -> Result<KeyState, CommandError> {
        let state = self.read_part(key, KeyPart::Value).await?;
        if self.budget.fits(state.size()) {
            return Ok(state);
        }

        // The value does not fit in the connection's memory budget. Drop the value, and read it again after all earlier
        // commands are answered. The reply can then be sent immediately.
        drop(state);
        let state = self.after_earlier_commands().await?.read_part(key, KeyPart::Value).await?;
        self.budget.check_server_limit(state.size())?;
        Ok(state)
    }

    /// Like [`Self::read`], for several keys. The states are in the order of the keys.
    pub(super) async fn read_all(&self, keys: &[Bytes]) -> Result<Vec<KeyState>, CommandError> {
        let states = self.read_parts(keys, KeyPart::Value).await?;
        if self.budget.fits(total_size(&states)) {
            return Ok(states);
        }

        drop(states);
        let states = self.after_earlier_commands().await?.read_parts(keys, KeyPart::Value).await?;
        self.budget.check_server_limit(total_size(&states))?;
        Ok(states)
    }

    /// Checks whether a key exists.
    pub(super) async fn exists(&self, key: &Bytes) -> Result<bool, CommandError> {
        Ok(self.read_part(key, KeyPart::Existence).await?.value.is_some())
    }

    /// Waits until all earlier commands of the connection are answered, and returns a scope with a new deadline. A client
    /// can prolong that wait by not reading its replies, so this fails if its grants have changed in the meantime.
    pub(super) async fn after_earlier_commands(&self) -> Result<Self, CommandError> {
        self.budget.wait_for_turn(self.sequence).await;
        if self.budget.is_turn_revoked(self.sequence) {
            return Err(GRANTS_CHANGED);
        }
        Ok(self.with_new_deadline())
    }

    fn with_new_deadline(&self) -> Self {
        Self { deadline: Instant::now() + self.server.settings.timeout, ..self.clone() }
    }

    /// Reads a part of a key, without regard to the memory budget. The caller must not keep the value.
    pub(super) async fn read_part(&self, key: &Bytes, part: KeyPart) -> Result<KeyState, CommandError> {
        key_state(&self.server, self.get_one(key, part).await?, part)
    }

    /// Like [`Self::read_part`], for several keys, in as many steps as their number and size need. Unless the values are
    /// wanted, they may have any total size.
    pub(super) async fn read_parts(&self, keys: &[Bytes], part: KeyPart) -> Result<Vec<KeyState>, CommandError> {
        let mut states = Vec::with_capacity(keys.len());
        let mut size = 0;
        while states.len() < keys.len() {
            let scope = if states.is_empty() { Cow::Borrowed(self) } else { Cow::Owned(self.with_new_deadline()) };
            for outcome in scope.get_some(&keys[states.len()..], part).await? {
                let mut state =
                    key_state(&self.server, outcome.map_err(|error| CommandError::from_read(&error))?, part)?;
                if part != KeyPart::Value {
                    state = state.into_header();
                }
                size += state.size();
                states.push(state);
            }
            if size > limits::REDIS_REPLY_MAX {
                return Err(CommandError::values_too_large());
            }
        }
        Ok(states)
    }

    /// Returns the types of each key's values: none if the key is absent, and one for each sibling otherwise.
    pub(super) async fn read_kinds(&self, keys: &[Bytes]) -> Result<Vec<Vec<ValueKind>>, CommandError> {
        let mut all_kinds = Vec::with_capacity(keys.len());
        while all_kinds.len() < keys.len() {
            let scope = if all_kinds.is_empty() { Cow::Borrowed(self) } else { Cow::Owned(self.with_new_deadline()) };
            for outcome in scope.get_some(&keys[all_kinds.len()..], KeyPart::Type).await? {
                let mut kinds = Vec::new();
                for sibling in outcome.map_err(|error| CommandError::from_read(&error))?.siblings {
                    kinds.extend(sibling_state(sibling, KeyPart::Type)?.value.map(|value| value.kind()));
                }
                all_kinds.push(kinds);
            }
        }
        Ok(all_kinds)
    }

    /// Reads the first of these keys, and as many of the following keys as fit into one step.
    async fn get_some(&self, keys: &[Bytes], part: KeyPart) -> Result<Vec<Result<KeyRead, ServeError>>, CommandError> {
        debug_assert!(!keys.is_empty());
        let keys = &keys[..keys.len().min(limits::BATCH_KEYS_MAX)];
        let namespace = self.namespace(&keys[0]);
        if keys.iter().any(|key| self.namespace(key) != namespace) {
            let keys = &keys[..keys.len().min(CONCURRENT_READS)];
            let reads = join_all(keys.iter().map(|key| self.get_one(key, part))).await;
            return reads.into_iter().map(|read| read.map(Ok)).collect();
        }

        let mut outcomes = self.get(namespace, &keys.iter().cloned().map(Blob).collect::<Vec<_>>(), part).await?;
        outcomes.resize_with(keys.len(), || Err(missing_outcome()));
        // The keys that no longer fit into the response have a limit error, and are left for the next step. A key that
        // exceeds a limit by itself is then the first one, and keeps its error.
        if let Some(index) = outcomes.iter().position(|outcome| matches!(outcome, Err(ServeError::Limit(_)))) {
            outcomes.truncate(index.max(1));
        }
        Ok(outcomes)
    }

    async fn get(
        &self,
        namespace: &Namespace,
        keys: &[Blob],
        part: KeyPart,
    ) -> Result<Vec<Result<KeyRead, ServeError>>, CommandError> {
        let strict = self.state.is_watching;
        let r = if strict && self.state.r != Some(Consistency::All) { Some(Consistency::Quorum) } else { self.state.r };
        let principal = self.principal()?;
        let local = &self.server.local;
        self.open(principal, namespace, Permission::Get).await.map_err(|error| CommandError::from_read(&error))?;

        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        let mut headers_only = part != KeyPart::Value;
        loop {
            let version = local.view().version();
            let request = GetRequest {
                namespace: namespace.clone(),
                keys: keys.to_vec(),
                r,
                strict,
                sloppy: false,
                headers_only,
            };
            let outcomes = local.get(principal, request, self.deadline).await;
            if headers_only && part == KeyPart::Type && outcomes.iter().flatten().flatten().any(has_unknown_type) {
                headers_only = false;
                continue;
            }
            let error = outcomes.as_ref().map_or_else(Some, |all| all.iter().find_map(|one| one.as_ref().err()));
            // While the owners change, they reject a read that was started under an earlier layout.
            let may_be_outdated = |error| {
                let is_hopeless = |key: &Blob| local.is_hopeless((namespace, key), (Verb::Read, r), strict, error);
                self.is_layout_changing(version) && !keys.iter().any(is_hopeless)
            };
            match error {
                Some(error)
                    if may_be_outdated(error) && self.wait_to_retry(error, &mut backoff, self.deadline).await => {}
                _ => return outcomes.map_err(|error| CommandError::from_read(&error)),
            }
        }
    }

    /// Sends a request that lists or counts keys. Like a read, it is repeated if the owners may have rejected its layout.
    /// It has its own deadline, because a full scan may take much longer than one request.
    pub(super) async fn list<T, F>(&self, send: impl Fn(Instant) -> F) -> Result<T, CommandError>
    where
        F: Future<Output = Result<T, ServeError>>,
    {
        let deadline = Instant::now() + self.server.settings.timeout;
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        loop {
            let version = self.server.local.view().version();
            let error = match send(deadline).await {
                Ok(listed) => return Ok(listed),
                Err(error) => error,
            };
            if !self.is_layout_changing(version) || !self.wait_to_retry(&error, &mut backoff, deadline).await {
                return Err(CommandError::from_read(&error));
            }
        }
    }

    /// Checks whether the layout has changed since `version`, or is about to.
    fn is_layout_changing(&self, version: u64) -> bool {
        let view = self.server.local.view();
        view.version() != version || view.layout().next.is_some()
    }

    /// Runs a read-modify-write command atomically at an owner of `key`. The command table must have an update
    /// function for `args`.
    pub(super) async fn update(&self, key: &Bytes, args: &[Bytes]) -> CommandResult {
        let encoded = self.execute(key, None, |caller| envelope::encode(caller, args)).await?;
        Reply::from_encoded(encoded.ok_or(CommandError::MALFORMED_REPLY)?).map_err(|error| self.explain(key, error))
    }

    /// Reads a key for `WATCH`. Returns the state that the key must still have when the transaction commits.
    pub(super) async fn watch(&self, key: &Bytes) -> Result<Watch, CommandError> {
        Ok(watch_of(&self.get_one(key, KeyPart::Existence).await?))
    }

    /// Like [`Self::watch`], and also returns the state of the key.
    pub(super) async fn read_and_watch(&self, key: &Bytes) -> Result<(KeyState, Watch), CommandError> {
        debug_assert!(self.state.is_watching, "the read must be linearizable");
        let found = self.get_one(key, KeyPart::Value).await?;
        let watch = watch_of(&found);
        let state = key_state(&self.server, found, KeyPart::Value)?;
        self.budget.check_server_limit(state.size())?;
        Ok((state, watch))
    }

    async fn get_one(&self, key: &Bytes, part: KeyPart) -> Result<KeyRead, CommandError> {
        let outcome = self.get(self.namespace(key), &[Blob(key.clone())], part).await?.pop();
        outcome.unwrap_or_else(|| Err(missing_outcome())).map_err(|error| CommandError::from_read(&error))
    }

    /// Runs commands atomically at an owner of `key` and returns their replies, or `None` if the watched key has
    /// changed.
    pub(super) async fn transact(
        &self,
        key: &Bytes,
        commands: &[Args],
        watch: Option<Watch>,
    ) -> Result<Option<Vec<CommandOutput>>, CommandError> {
        let encoded = self.execute(key, watch, |caller| envelope::encode_transaction(caller, commands)).await?;
        let Some(encoded) = encoded else { return Ok(None) };
        let reply: TransactionReply = blob::decode(&encoded).map_err(|_| CommandError::MALFORMED_REPLY)?;
        let replies = reply.into_replies().map_err(|error| self.explain(key, error))?;
        Ok(Some(replies.into_iter().map(CommandOutput::from).collect()))
    }

    /// If `error` is an owner's `NOPERM` reply, replaces it with a message that lists the client's grants. The owner
    /// cannot write that message itself, because it does not know the grants.
    pub(super) fn explain(&self, key: &[u8], error: CommandError) -> CommandError {
        let Some(permission) = envelope::denied_permission(&error) else { return error };
        self.authorize(permission, self.namespace(key), key).err().unwrap_or(error)
    }

    /// Sends an encoded command or transaction to an owner of `key`. Returns the encoded reply, or `None` if the
    /// watched key has changed.
    pub(super) async fn execute(
        &self,
        key: &Bytes,
        watch: Option<Watch>,
        encode: impl FnOnce(Caller) -> Result<Bytes, postcard::Error>,
    ) -> Result<Option<Bytes>, CommandError> {
        let principal = self.principal()?;
        let namespace = self.namespace(key);
        let request = self.command_request(namespace, key, watch, encode).await?;

        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        loop {
            let error = match self.server.local.execute(principal, request.clone(), self.deadline).await {
                Ok(encoded) => return Ok(Some(encoded)),
                Err(ServeError::Condition(_)) => return Ok(None),
                Err(error) => error,
            };
            // A retry would run as a new command and not be deduplicated, so retry only if the failed attempt was
            // certainly not applied.
            if error.may_have_applied()
                || self.server.local.is_hopeless((namespace, key), (Verb::Write, self.state.w), true, &error)
                || !self.wait_to_retry(&error, &mut backoff, self.deadline).await
            {
                return Err(CommandError::from_write(&error));
            }
        }
    }

    /// Like [`Self::execute`], without a watch and without retries.
    pub(super) async fn execute_once(
        &self,
        key: &Bytes,
        encode: impl FnOnce(Caller) -> Result<Bytes, postcard::Error>,
    ) -> Result<Bytes, CommandError> {
        let request = self.command_request(self.namespace(key), key, None, encode).await?;
        let encoded = self.server.local.execute(self.principal()?, request, self.deadline).await;
        encoded.map_err(|error| CommandError::from_write(&error))
    }

    /// Makes sure that the namespace exists, and encodes a command with the client's grants for its key.
    async fn command_request(
        &self,
        namespace: &Namespace,
        key: &Bytes,
        watch: Option<Watch>,
        encode: impl FnOnce(Caller) -> Result<Bytes, postcard::Error>,
    ) -> Result<CommandRequest, CommandError> {
        let principal = self.principal()?;
        check_key(key).map_err(CommandError::err)?;
        self.open(principal, namespace, Permission::Get).await.map_err(|error| CommandError::from_read(&error))?;
        self.check_not_paused().map_err(|error| CommandError::from_read(&error))?;

        let allows = |permission| match &principal.identity {
            Identity::Client { grants, .. } => grants.allows(permission, namespace, key),
            Identity::Node(_) | Identity::Admin(_) => true,
        };
        let caller = Caller {
            resp3: self.state.resp3,
            may_put: allows(Permission::Put),
            may_delete: allows(Permission::Delete),
        };
        let command = Blob(encode(caller).map_err(CommandError::err)?);
        let watch = watch.map(Box::new);
        Ok(CommandRequest { namespace: namespace.clone(), key: Blob(key.clone()), command, watch, w: self.state.w })
    }

    /// Replaces the value of a key. An empty collection deletes the key.
    pub(super) async fn set(&self, key: &Bytes, value: Value, expiry: Expiry) -> Result<(), CommandError> {
        let value = if value.is_empty() { None } else { Some(value.encode()?) };
        let item = self.new_put_item(KeyWrite { key: key.clone(), value });
        let written = self.put(self.principal()?, self.namespace(key), vec![item], expiry, self.deadline).await;
        written.map_err(|error| CommandError::from_write(&error))
    }

    /// Writes a key if it is absent. Returns whether the key was written.
    pub(super) async fn create(&self, key: &Bytes, value: Value, expiry: Expiry) -> Result<bool, CommandError> {
        let item = self.new_put_item(KeyWrite { key: key.clone(), value: Some(value.encode()?) });
        let item = PutItem { condition: Some(Condition::IfAbsent), ..item };
        match self.put(self.principal()?, self.namespace(key), vec![item], expiry, self.deadline).await {
            Ok(()) => Ok(true),
            Err(ServeError::Condition(_)) => Ok(false),
            Err(error) => Err(CommandError::from_write(&error)),
        }
    }

    /// Validates all writes and then applies them. The writes are not atomic as a group.
    pub(super) async fn write_all(&self, writes: Vec<KeyWrite>) -> Result<(), CommandError> {
        let mut groups: BTreeMap<&Namespace, Vec<KeyWrite>> = BTreeMap::new();
        for write in writes {
            self.validate(&write.key, &[if write.value.is_some() { Permission::Put } else { Permission::Delete }])?;
            check_value(write.value.as_ref().map_or(0, Bytes::len)).map_err(CommandError::err)?;
            groups.entry(self.namespace(&write.key)).or_default().push(write);
        }

        for (index, (namespace, writes)) in groups.into_iter().enumerate() {
            self.write_in(namespace, writes).await.map_err(|error| error.uncertain_if(index > 0))?;
        }
        Ok(())
    }

    /// Applies writes to one namespace in batches. The caller has validated the writes.
    pub(super) async fn write_in(&self, namespace: &Namespace, writes: Vec<KeyWrite>) -> Result<(), CommandError> {
        for (index, batch) in batches(writes).into_iter().enumerate() {
            let items = batch.into_iter().map(|write| self.new_put_item(write)).collect();
            // Each batch has its own deadline, so that the number of keys is not limited by the request timeout.
            let deadline = Instant::now() + self.server.settings.timeout;
            let written = self.put(self.principal()?, namespace, items, Expiry::NamespaceDefault, deadline).await;
            written.map_err(|error| CommandError::from_write(&error).uncertain_if(index > 0))?;
        }
        Ok(())
    }

    /// Assigns a write its request ID.
    fn new_put_item(&self, write: KeyWrite) -> PutItem {
        PutItem {
            key: Blob(write.key),
            value: write.value.map(Blob),
            context: KeyContext::default(),
            request: self.server.local.next_request(),
            ttl: None,
            condition: None,
        }
    }

    /// Writes items, and retries the failed ones until the deadline. An item keeps its request ID in every attempt, so
    /// that replicas can recognize a duplicate. If any item was or may have been written, the returned error says that
    /// the write may have been applied.
    async fn put(
        &self,
        principal: &Principal,
        namespace: &Namespace,
        mut pending: Vec<PutItem>,
        expiry: Expiry,
        deadline: Instant,
    ) -> Result<(), ServeError> {
        self.open(principal, namespace, Permission::Put).await?;
        self.check_not_paused()?;
        let expires_at = match expiry {
            Expiry::NamespaceDefault => None,
            Expiry::At(expires_ms) => Some(Some(expires_ms)),
            Expiry::Never => Some(None),
        };
        let mode = WriteMode { replaces: pending.iter().all(|item| item.condition.is_none()), expires_at };

        let mut any_written = false;
        // Whether a failed attempt may have been applied.
        let mut retry = false;
        let mut first_sent = Instant::now();
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);

        loop {
            let put = PutRequest {
                namespace: namespace.clone(),
                items: pending.clone(),
                w: self.state.w,
                sloppy: None,
                retry,
                attempt: None,
            };

            let mut errors = Vec::new();
            match self.server.local.put(principal, put, mode, first_sent, deadline).await {
                Ok(outcomes) => {
                    let mut outcomes = outcomes.into_iter();
                    pending.retain(|_| {
                        let error = outcomes.next().map_or_else(|| Some(missing_outcome()), Result::err);
                        let failed = error.is_some();
                        any_written |= !failed;
                        errors.extend(error);
                        failed
                    });
                }
                Err(error) => errors.push(error),
            }
            retry |= errors.iter().any(ServeError::may_have_applied);

            // A permanent error takes precedence, because it makes further attempts pointless.
            let Some(error) = errors.into_iter().min_by_key(ServeError::is_retryable) else { return Ok(()) };
            let is_hopeless = |item: &PutItem| {
                let key = (namespace, &*item.key);
                let level = (Verb::Write, self.state.w);
                self.server.local.is_hopeless(key, level, item.condition.is_some(), &error)
            };
            if pending.iter().any(is_hopeless) || !self.wait_to_retry(&error, &mut backoff, deadline).await {
                // Report an uncertain outcome if an earlier attempt may have written something. This also applies to a
                // failed condition, because the earlier attempt may itself have made the condition fail.
                let is_misleading = (any_written || retry) && !error.may_have_applied();
                return Err(if is_misleading { ServeError::Uncertain(error.bare_reason()) } else { error });
            }
            // The owners need to remember only the attempts that may have been applied.
            if !retry {
                first_sent = Instant::now();
            }
        }
    }

    /// Sleeps before the next attempt. Returns false at once if the error is permanent or too little time is left, and
    /// after the sleep if the process was paused.
    async fn wait_to_retry(&self, error: &ServeError, backoff: &mut Backoff, deadline: Instant) -> bool {
        // Another owner may be restarting, but a full store will not recover before the deadline.
        let deadline = if error.has_full_owner() { deadline - self.server.settings.timeout / 2 } else { deadline };
        if !error.is_retryable() || Instant::now() + 2 * backoff.max_delay() > deadline {
            return false;
        }
        tracing::debug!(%error, "Redis command failed; will retry");
        let delay = backoff.next(&mut self.server.env.rng("redis"));
        sleep(delay).await;
        self.check_not_paused().is_ok()
    }
}

/// Converts the result of a read. Fails if the state of one sibling would hide the others.
fn key_state(server: &Server, mut found: KeyRead, part: KeyPart) -> Result<KeyState, CommandError> {
    if part != KeyPart::Existence && found.siblings.len() > 1 {
        server.local.count_siblings_found();
        return Err(CommandError::SIBLINGS);
    }
    let Some(sibling) = found.siblings.pop() else { return Ok(KeyState::default()) };
    sibling_state(sibling, part)
}

fn sibling_state(sibling: SiblingInfo, part: KeyPart) -> Result<KeyState, CommandError> {
    let SiblingInfo { value, expires_at, omitted_bytes, .. } = sibling;
    debug_assert!(part != KeyPart::Value || omitted_bytes == 0, "only a read of headers cuts values short");
    if matches!(part, KeyPart::Existence | KeyPart::Header) || omitted_bytes > 0 {
        return Ok(KeyState::of_header(value.len() + omitted_bytes, expires_at));
    }
    KeyState::new(Some(LiveValue { value: value.0, expires_at }))
}

/// Checks whether a read of headers has left out a value that may be a collection.
fn has_unknown_type(found: &KeyRead) -> bool {
    found.siblings.iter().any(|sibling| sibling.omitted_bytes > 0 && !collections::is_plain_string(&sibling.value))
}

fn watch_of(found: &KeyRead) -> Watch {
    Watch { existed: !found.siblings.is_empty(), context: found.context.clone() }
}

fn total_size(states: &[KeyState]) -> usize {
    states.iter().map(KeyState::size).sum()
}

fn missing_outcome() -> ServeError {
    ServeError::Internal("the response has fewer results than the request has keys".to_owned())
}

/// Splits writes into batches that stay within the limits of one request.
fn batches(writes: Vec<KeyWrite>) -> Vec<Vec<KeyWrite>> {
    let mut batches: Vec<Vec<KeyWrite>> = Vec::new();
    let mut batch_size = 0;
    for write in writes {
        let size = write.key.len() + write.value.as_ref().map_or(0, Bytes::len);
        match batches.last_mut() {
            Some(batch) if batch.len() < WRITE_BATCH_KEYS && batch_size + size <= limits::VALUE_MAX => {
                batch_size += size;
                batch.push(write);
            }
            _ => {
                batch_size = size;
                batches.push(vec![write]);
            }
        }
    }
    batches
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_are_limited_by_keys_and_bytes() {
        let lengths = |count, size| {
            let value = Bytes::from(vec![0; size]);
            let writes = (0..count).map(|_| KeyWrite { key: "k".into(), value: Some(value.clone()) }).collect();
            batches(writes).iter().map(Vec::len).collect::<Vec<_>>()
        };
        assert_eq!(lengths(130, 1), [64, 64, 2]);
        assert_eq!(lengths(5, limits::VALUE_MAX / 3), [2, 2, 1]);
        assert_eq!(lengths(2, limits::VALUE_MAX), [1, 1]);
    }
}
