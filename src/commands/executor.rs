//! Runs one command against a [`Storage`]. Grants, expiry, size limits and paging are decided here, for both kinds of
//! namespace.

use bytes::Bytes;
use dynamomini_collections::{EncodedValue, Value, ValueKind};
use dynamomini_common::knobs::Knob;
use dynamomini_common::time_bounds::TimeBounds;
use dynamomini_model::event_flags::{EventFlag, EventFlags};
use dynamomini_model::permission::Permission;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::command::{Expiry, KeyPage};
use dynamomini_wire::pubsub::Message;
use dynamomini_wire::rpc::check_value;

use crate::command::{Command, Flag, KeyAccess, Run};
use crate::events::{Change, Notifier};
use crate::limits;
use crate::reply::{CommandError, CommandResult, Reply};
use crate::storage::Storage;
use crate::types::blocking::BlockingForm;
use crate::update::{KeyState, Keys, ParsePut, Put, Update, UpdateContext, UpdateResult, Write};

/// The size above which a collection is stored in pages, if the storage has them.
const INLINE_BYTES_MAX: usize = 4096;
/// The memory that a command takes for each argument, such as a key's state and its part of the reply.
const ARGUMENT_MEMORY: usize = 256;
/// The number of arguments above which an update is not computed until its key has been loaded.
const SPECULATIVE_ARGS_MAX: usize = 1024;

/// Runs the commands of one transaction, which all see the same current time.
#[derive(Debug, Clone)]
pub(super) struct Executor<S> {
    pub(super) storage: S,
    context: UpdateContext,
    /// Whether the commands come from a script, which needs the `script` grant for each key.
    pub(super) is_scripted: bool,
    /// Whether the command is a blocking one that has waited before.
    pub(super) has_blocked: bool,
    /// Whether the writes of the current command succeed even if the namespace is full.
    is_exempt: bool,
    reads: Reads,
    event_flags: EventFlags,
    /// The writes of the current command, if keyspace events are on.
    changes: Vec<Change>,
    /// The memory that the commands have needed to decode payloads, as a measure of that work.
    decoded_bytes: u64,
}

/// The part of its keys that the current command needs.
#[derive(Debug, Clone, Copy)]
enum Reads {
    Values,
    Headers { needs_type: bool, allows_siblings: bool },
}

impl<S: Storage> Executor<S> {
    pub(super) fn new(storage: S, context: UpdateContext) -> Self {
        Self {
            event_flags: storage.event_flags(),
            storage,
            context,
            is_scripted: false,
            has_blocked: false,
            is_exempt: false,
            reads: Reads::Values,
            changes: Vec::new(),
            decoded_bytes: 0,
        }
    }

    /// Returns the seed of the current command, and advances to that of the next command.
    pub(super) fn next_seed(&mut self) -> u64 {
        self.context.next_seed()
    }

    /// Runs a command. An error leaves all keys unchanged.
    pub(super) fn run(&mut self, command: &Command, args: &[Bytes]) -> CommandResult {
        debug_assert!(command.accepts_arity(args.len()), "the caller checks the arity");
        let is_removal = command.is_removal(args);
        self.is_exempt = is_removal;
        self.storage.begin_command(is_removal);
        // All keys of a blocking command stay in memory while it waits, although it removes from only one.
        if (!is_removal || command.is_blocking()) && !self.storage.reserve(args.len() * ARGUMENT_MEMORY) {
            // The sequencer replaces this error with the reason.
            return Err(CommandError::values_too_large());
        }

        let savepoint = self.storage.savepoint();
        if command.has(Flag::HeaderOnly) {
            self.reads = Reads::Headers {
                needs_type: command.has(Flag::ReadsType),
                allows_siblings: command.has(Flag::AllowsSiblings),
            };
        }
        let result = self.evaluate(command, args);
        if self.event_flags.is_on() {
            // After an error, the rollback undoes these events.
            self.notify_command(command, args);
        }
        self.reads = Reads::Values;
        if result.is_err() {
            self.storage.roll_back(&savepoint);
        } else if self.is_exempt {
            // As in Redis, the kind of a command decides. A removal can enlarge the stored form, because it may
            // divide a collection into pages or copy the remaining members, but it is the only way to make room.
            self.storage.exempt_from_limits(&savepoint);
        }
        self.next_seed();
        result
    }

    /// Publishes the keyspace events of a command that has just run.
    fn notify_command(&mut self, command: &Command, args: &[Bytes]) {
        if command.access == KeyAccess::Read && self.event_flags.contains(EventFlag::KeyMiss) {
            for key in command.keys_of(args) {
                if self.read(key).is_ok_and(|state| state.value.is_none()) {
                    self.notify(EventFlag::KeyMiss, "keymiss", key);
                }
            }
        }
        let changes = std::mem::take(&mut self.changes);
        if !changes.is_empty() {
            Notifier(&|class, name, key| self.notify(class, name, key)).command(command.events, args, &changes);
        }
    }

    fn evaluate(&mut self, command: &Command, args: &[Bytes]) -> CommandResult {
        match command.run {
            Run::Keyless(run) => run(args, self.context.now_ms.saturating_mul(1_000)),
            Run::Read(read) => read(args, self.context, self.read(&args[1])?),
            Run::ReadAll(_) | Run::Store(_) => {
                let sources: Vec<_> = command.sources_of(args).map(|key| self.read(key)).collect::<Result<_, _>>()?;
                self.reserve(command.result_memory(&sources))?;
                let (write, reply) = combine_sources(command, args, sources)?;
                if !matches!(write, Write::Nothing)
                    && let Some(destination) = command.keys_of(args).next()
                {
                    let old = self.read(destination)?;
                    self.write(destination, Some(&old), write)?;
                }
                Ok(reply)
            }
            Run::Put(parse) => {
                let put = self.parse_put(parse, args)?;
                if let Some(rejection) = put.if_exists
                    && self.read(&args[1])?.value.is_some()
                {
                    return rejection;
                }
                self.write(&args[1], None, Write::Replace(put.value, put.expiry))?;
                Ok(put.reply)
            }
            // An overwrite does not have to wait for its key to be loaded.
            Run::Update(parse) if command.is_overwrite(args) => {
                let (write, reply) = parse(args)?(self.context, KeyState::default())?;
                self.write(&args[1], None, write)?;
                Ok(reply)
            }
            // The transaction runs again after the miss, so this reply is discarded.
            Run::Update(_) if args.len() > SPECULATIVE_ARGS_MAX && self.is_missing(&args[1])? => Ok(Reply::Null),
            Run::Update(parse) => self.update(&args[1], parse(args)?),
            Run::OnKeys(run) => run(self, args),
            Run::Blocking(BlockingForm::Streams, _) if self.is_scripted && command.blocking_form(args).is_some() => {
                let name = String::from_utf8_lossy(&args[0]);
                Err(CommandError::err(format!("{name} command is not allowed with BLOCK option from scripts")))
            }
            Run::Blocking(BlockingForm::Streams, attempt) => attempt(self, args),
            Run::Blocking(form, attempt) => attempt(self, &form.without_timeout(args)?),
            Run::Publish(kind) => {
                // The listener has checked the grant. It replaces the reply with the number of receivers, or publishes
                // the message itself after this error.
                let message = Message { kind, channel: Blob(args[1].clone()), payload: Blob(args[2].clone()) };
                if self.storage.publish(&message, true) { Ok(Reply::Integer(0)) } else { Err(cannot_run(command)) }
            }
            Run::Script(_) | Run::Immediate(_) | Run::Transaction(_) | Run::Listener => Err(cannot_run(command)),
        }
    }

    /// Parses a plain write. A compressed payload can be much larger than its command, and a command that fails writes
    /// nothing, so no other limit of a transaction covers the decoding.
    fn parse_put(&mut self, parse: ParsePut, args: &[Bytes]) -> Result<Put, CommandError> {
        let time = TimeBounds { earliest_ms: self.context.now_ms, latest_ms: self.context.ttl_start_ms };
        let mut reserved = 0;
        parse(args, time, &mut |bytes: usize| {
            let Some(growth @ 1..) = bytes.checked_sub(reserved) else { return Ok(()) };
            reserved = bytes;
            self.decoded_bytes += growth as u64;
            let max = limits::REDIS_TRANSACTION_WORK_MAX;
            if self.decoded_bytes > max {
                return Err(CommandError::err(format!(
                    "the payloads of a transaction or script need more than {max} bytes to decode; split it"
                )));
            }
            // The sequencer replaces this error with the reason.
            if self.storage.reserve(growth) { Ok(()) } else { Err(CommandError::values_too_large()) }
        })
    }

    /// Requests a key, and checks whether it has yet to be loaded.
    fn is_missing(&self, key: &Bytes) -> Result<bool, CommandError> {
        if !S::HAS_ALL_KEYS {
            return Ok(false);
        }
        let misses = self.storage.misses();
        self.read(key)?;
        Ok(self.storage.misses() > misses)
    }

    /// Checks that a key is available, and that the client has a permission for it.
    pub(super) fn check(&self, key: &[u8], permission: Permission) -> Result<(), CommandError> {
        self.storage.check_key(key)?;
        self.authorize(permission, key)
    }

    fn authorize(&self, permission: Permission, prefix: &[u8]) -> Result<(), CommandError> {
        if self.is_scripted {
            self.storage.authorize(Permission::Script, prefix)?;
        }
        self.storage.authorize(permission, prefix)
    }

    /// Announces that a key will probably be needed, unless the client may not read it.
    pub(super) fn read_ahead(&self, key: &[u8]) {
        if let Some(source) = self.storage.pages()
            && self.check(key, Permission::Get).is_ok()
        {
            source.read_ahead(key);
        }
    }

    /// Divides a large collection into pages, if the storage has them. Otherwise the collection must fit into one value.
    fn divide_if_large(&mut self, key: &Bytes, value: EncodedValue) -> Result<EncodedValue, CommandError> {
        if value.kind() == ValueKind::String || value.is_paged() {
            return Ok(value);
        }
        let fits = value.check_limits();
        if (fits.is_err() || value.stored().len() > Knob::PageSize.size(INLINE_BYTES_MAX))
            && let Some(pages) = self.storage.pages()
        {
            return Ok(EncodedValue::paged(&value.read(), self.next_seed(), key.clone(), pages));
        }
        fits?;
        Ok(value)
    }

    /// Encodes a value. A collection that exceeds the limits of one value is divided into pages, if the storage has them.
    fn encode(&mut self, key: &Bytes, value: &Value) -> Result<EncodedValue, CommandError> {
        let error = match value.encode() {
            Ok(encoded) => return Ok(EncodedValue::new(&encoded)?),
            Err(error) => error,
        };
        match self.storage.pages() {
            Some(pages) if !matches!(value, Value::String(_)) => {
                Ok(EncodedValue::paged(value, self.next_seed(), key.clone(), pages))
            }
            _ => Err(error.into()),
        }
    }
}

impl<S: Storage> Keys for Executor<S> {
    fn context(&self) -> UpdateContext {
        self.context
    }

    fn read(&self, key: &Bytes) -> Result<KeyState, CommandError> {
        self.check(key, Permission::Get)?;
        match self.reads {
            Reads::Values => self.storage.get(key),
            Reads::Headers { allows_siblings: false, .. } if self.storage.has_siblings() => Err(CommandError::SIBLINGS),
            Reads::Headers { needs_type, .. } => self.storage.get_header(key, needs_type),
        }
    }

    fn reserve(&self, bytes: usize) -> Result<(), CommandError> {
        // The sequencer replaces this error with the reason.
        if bytes == 0 || self.storage.reserve(bytes) { Ok(()) } else { Err(CommandError::values_too_large()) }
    }

    fn subject_to_limits(&mut self) {
        self.is_exempt = false;
    }

    fn has_blocked(&self) -> bool {
        self.has_blocked
    }

    fn has_elements(&self, key: &Bytes, kind: ValueKind) -> Result<bool, CommandError> {
        match self.read(key)?.collection(kind) {
            Err(_) if self.has_blocked => Ok(false),
            collection => Ok(!collection?.is_empty()),
        }
    }

    fn write(&mut self, key: &Bytes, old: Option<&KeyState>, write: Write) -> Result<(), CommandError> {
        if self.event_flags.is_on() {
            let exists = || match old {
                Some(old) => old.value.is_some(),
                None => {
                    let old = self.check(key, Permission::Delete).and_then(|()| self.storage.get_header(key, false));
                    old.is_ok_and(|old| old.value.is_some())
                }
            };
            let change = Change::of(key, &write, self.context.now_ms, &exists);
            self.changes.extend(change);
        }
        let kept = old.map_or(Expiry::NamespaceDefault, KeyState::expiry);
        let (value, expiry) = match write {
            Write::Nothing => return Ok(()),
            Write::Delete => (None, kept),
            Write::Value(value) => (Some(self.encode(key, &value)?), kept),
            Write::Collection(collection) => (Some(collection), kept),
            Write::Replace(value, expiry) => (Some(self.encode(key, &value)?), expiry),
            Write::Expiry(expiry) => (old.and_then(|old| old.value.clone()), expiry),
        };

        // The required grant depends on the effect: `LPOP` needs `delete` only when it removes the last element.
        let Some(value) = value.filter(|value| !value.is_empty()) else {
            if old.is_none_or(|old| old.value.is_some()) {
                self.check(key, Permission::Delete)?;
                self.storage.put(key, KeyState::default());
            }
            return Ok(());
        };
        self.check(key, Permission::Put)?;
        let old_kind = old.and_then(|old| old.value.as_ref()).map(EncodedValue::kind);
        if value.kind() == ValueKind::Stream && old_kind != Some(ValueKind::Stream) {
            self.storage.check_new_stream()?;
        }

        let expires_at = expiry.resolve(self.context.default_expiry);
        if expires_at.is_some_and(|at| at <= self.context.now_ms) {
            self.storage.put(key, KeyState::default());
            return Ok(());
        }
        let value = self.divide_if_large(key, value)?;
        check_value(value.stored().len()).map_err(CommandError::err)?;
        self.storage.put(key, KeyState { value: Some(value), expires_at, omitted_bytes: 0 });
        Ok(())
    }

    fn notify(&self, class: EventFlag, name: &'static str, key: &[u8]) {
        if self.event_flags.publishes(class) {
            self.storage.notify(class, name, key);
        }
    }

    fn update(&mut self, key: &Bytes, update: Update<'_>) -> CommandResult {
        let old = self.read(key)?;
        let (write, reply) = update(self.context, old.clone())?;
        self.write(key, Some(&old), write)?;
        Ok(reply)
    }

    fn scan(&self, prefix: &[u8], cursor: u64, count: usize) -> Result<KeyPage, CommandError> {
        self.authorize(Permission::Scan, prefix)?;
        self.storage.scan(prefix, cursor, count)
    }

    fn list(&self, prefix: &[u8]) -> Result<Vec<Bytes>, CommandError> {
        self.authorize(Permission::Scan, prefix)?;
        self.storage.list(prefix)
    }

    fn count(&self) -> Result<usize, CommandError> {
        self.authorize(Permission::Scan, b"")?;
        self.storage.count()
    }

    fn clear(&mut self) -> Result<(), CommandError> {
        self.authorize(Permission::Delete, b"")?;
        self.authorize(Permission::Scan, b"")?;
        if !self.storage.delete_all() {
            for key in self.storage.list(b"")? {
                self.storage.put(&key, KeyState::default());
            }
        }
        Ok(())
    }
}

/// Evaluates a [`Run::ReadAll`] or [`Run::Store`] command, given the states of its [sources](Command::sources_of).
/// Returns the write to its first key, and its reply. A listener calls this with keys that it has read separately.
pub fn combine_sources(command: &Command, args: &[Bytes], sources: Vec<KeyState>) -> UpdateResult {
    // A command can name a key many times, and then processes its value once per occurrence.
    let size = sources.iter().map(|state| command.input_size(state)).fold(0, usize::saturating_add);
    if size > limits::REDIS_REPLY_MAX {
        return Err(CommandError::values_too_large());
    }

    match command.run {
        Run::ReadAll(read) => Ok((Write::Nothing, read(args, sources)?)),
        Run::Store(compute) => {
            let value = compute(args, sources)?;
            let size = if let Value::String(bytes) = &value { bytes.len() } else { value.len() };
            let write = if size == 0 { Write::Delete } else { Write::Replace(value, Expiry::NamespaceDefault) };
            Ok((write, Reply::count(size)))
        }
        _ => Err(cannot_run(command)),
    }
}

fn cannot_run(command: &Command) -> CommandError {
    CommandError::err(format!("{} cannot run in a transaction or script", command.name.to_uppercase()))
}
