//! Runs commands on any keys of an atomic namespace, at its sequencer.

use std::sync::Arc;

use bytes::Bytes;
use rand::RngExt;

use crate::model::collection::{EncodedValue, Header, Value, ValueKind};
use crate::net::Permission;
use crate::resp::args::{ScanOptions, glob_matches, is, literal_prefix};
use crate::resp::atomic::blocking::{self, Source};
use crate::resp::atomic_request::TOO_MANY_KEYS;
use crate::resp::atomic_request::access::Access;
use crate::resp::commands::{joins, lists};
use crate::resp::limits;
use crate::resp::parse::Args;
use crate::resp::reply::{CommandError, CommandResult, Reply};
use crate::resp::table::{self, Command, Run};
use crate::resp::update::{KeyState, UpdateContext, Write, is_overwrite};
use crate::wire::atomic::check_key;
use crate::wire::command::{Expiry, LiveValue, Store, TransactionInputs};
use crate::wire::rpc::check_value;

/// The size above which a collection is stored in pages.
const INLINE_BYTES_MAX: usize = 4096;

/// The keys of a namespace, with the changes that a transaction has made so far.
#[derive(Debug, Clone)]
pub(in crate::resp) struct Database {
    store: Arc<dyn Store>,
    access: Arc<Access>,
    context: UpdateContext,
    /// Whether the commands come from a script, which needs the `script` grant for each key.
    pub(in crate::resp) is_scripted: bool,
    /// Whether the command has waited. Like Redis, it then ignores a key that was created with another type.
    has_blocked: bool,
}

impl Database {
    pub(in crate::resp) fn new(inputs: TransactionInputs<'_>, access: Access) -> Self {
        let TransactionInputs { store, now_ms, seed, default_expiry, has_blocked, .. } = inputs;
        let context = UpdateContext { now_ms, seed, default_expiry };
        Self { store, access: Arc::new(access), context, is_scripted: false, has_blocked }
    }

    pub(in crate::resp) fn store(&self) -> &dyn Store {
        &*self.store
    }

    pub(in crate::resp) fn next_seed(&mut self) -> u64 {
        self.context.next_seed()
    }

    /// Runs a command whose arity the caller has checked. An error leaves all keys unchanged.
    pub(in crate::resp) fn run(&mut self, command: &Command, args: &[Bytes]) -> CommandResult {
        let savepoint = self.store.savepoint();
        let result = self.evaluate(command, args).inspect_err(|_| self.store.roll_back(savepoint));
        self.next_seed();
        result
    }

    /// Returns the version of a key for `WATCH`.
    pub(in crate::resp) fn version(&self, key: &[u8]) -> Result<u64, CommandError> {
        self.check(key, Permission::Get).map(|()| self.store.version(key))
    }

    /// Announces that a key will probably be needed, unless the client may not read it.
    pub(in crate::resp) fn read_ahead(&self, key: &[u8]) {
        if self.check(key, Permission::Get).is_ok() {
            self.store.read_ahead(key);
        }
    }

    fn evaluate(&mut self, command: &Command, args: &[Bytes]) -> CommandResult {
        match command.name {
            "del" | "unlink" => self.delete(&args[1..]),
            "mset" | "msetnx" => self.set_all(command, args),
            "rename" | "renamenx" => self.rename(&args[1], &args[2], command.name == "rename"),
            "copy" => self.copy(args),
            "smove" => self.move_member(args),
            "lmove" | "rpoplpush" if args[1] != args[2] => self.move_element(args),
            "lmpop" | "zmpop" => self.pop_first(joins::single_key_pops(args)?, Source::of(command).kind),
            "dump" => self.dump(command, args),
            "dbsize" | "flushdb" | "keys" | "randomkey" | "scan" => self.list(command, args),
            _ if command.is_blocking() => self.try_blocking(command, args),
            _ => self.evaluate_pure(command, args),
        }
    }

    /// Runs a command with the same function as in an ordinary namespace.
    fn evaluate_pure(&mut self, command: &Command, args: &[Bytes]) -> CommandResult {
        match command.run {
            Run::Keyless(run) => run(args, self.context.now_ms.saturating_mul(1_000)),
            Run::Read(read) => read(args, self.context, self.state(&args[1])?),
            Run::ReadAll(read) => read(args, self.states(command, args, 0)?),
            Run::Store(compute) => {
                let (value, old) = (compute(args, self.states(command, args, 1)?)?, self.state(&args[1])?);
                let size = Reply::count(value.len());
                self.apply(&args[1], Some(&old), Write::Replace(value, Expiry::NamespaceDefault)).map(|()| size)
            }
            Run::Put(parse) => {
                let put = parse(args, self.context.now_ms)?;
                match put.if_exists {
                    Some(rejection) if self.state(&args[1])?.value.is_some() => rejection,
                    _ => self.apply(&args[1], None, Write::Replace(put.value, put.expiry)).map(|()| put.reply),
                }
            }
            Run::Update(parse) | Run::Composite(_, parse) => {
                // An overwrite does not have to wait for its key to be loaded.
                let (update, key) = (parse(args)?, &args[1]);
                let old = if is_overwrite(args) { None } else { Some(self.state_for_update(key)?) };
                let (write, reply) = update(self.context, old.clone().unwrap_or_default())?;
                self.apply(key, old.as_ref(), write).map(|()| reply)
            }
            _ => {
                Err(CommandError::err(format!("{} cannot run in a transaction or script", command.name.to_uppercase())))
            }
        }
    }

    /// Runs a part of a command that consists of other commands.
    fn call(&mut self, name: &'static str, args: &[&Bytes]) -> CommandResult {
        let args: Args =
            std::iter::once(Bytes::from_static(name.as_bytes())).chain(args.iter().copied().cloned()).collect();
        self.evaluate(table::find(&args[0]).ok_or(CommandError::SYNTAX)?, &args)
    }

    fn check(&self, key: &[u8], permission: Permission) -> Result<(), CommandError> {
        check_key(key).map_err(CommandError::err)?;
        self.access.check_route(key)?;
        self.authorize(permission, key)
    }

    fn authorize(&self, permission: Permission, prefix: &[u8]) -> Result<(), CommandError> {
        if self.is_scripted {
            self.access.authorize(Permission::Script, prefix)?;
        }
        self.access.authorize(permission, prefix)
    }

    fn state(&self, key: &Bytes) -> Result<KeyState, CommandError> {
        self.check(key, Permission::Get)?;
        let live = self.store.get(key);
        match live.as_ref().and_then(|live| Some((Header::decode(&live.value)?, live.expires_at))) {
            Some((header, expires_at)) => {
                Ok(KeyState { value: Some(EncodedValue::open(header, key.clone(), self.store.clone())), expires_at })
            }
            None => KeyState::new(live),
        }
    }

    /// Like [`Self::state`], but first divides a large collection into pages, so that it can grow beyond the limits of
    /// one value. A native client or an ordinary namespace has written such a collection.
    fn state_for_update(&mut self, key: &Bytes) -> Result<KeyState, CommandError> {
        let state = self.state(key)?;
        match state.value.as_ref().filter(|value| needs_pages(value)) {
            Some(value) if self.check(key, Permission::Put).is_ok() => {
                self.apply(key, Some(&state), Write::Collection(value.clone()))?;
                self.state(key)
            }
            _ => Ok(state),
        }
    }

    /// Returns the states of a command's keys, except for the first `skipped`.
    fn states(&self, command: &Command, args: &[Bytes], skipped: usize) -> Result<Vec<KeyState>, CommandError> {
        let states = command.keys_of(args).skip(skipped).map(|key| self.state(key)).collect::<Result<Vec<_>, _>>()?;
        // A set operation can name a key many times, and then processes its members once per occurrence.
        let reads_members = command.name.starts_with(['s', 'z']) && command.name != "zrangestore";
        let size = |state: &KeyState| match &state.value {
            Some(value) if value.is_paged() && reads_members => value.len().saturating_mul(size_of::<Bytes>()),
            _ if matches!(command.name, "exists" | "touch") => 0,
            _ => state.size(),
        };
        match states.iter().map(size).fold(0, usize::saturating_add) > limits::REDIS_REPLY_MAX {
            true => Err(CommandError::values_too_large()),
            false => Ok(states),
        }
    }

    /// Applies the write of a command. `old` is the state of the key, if the command has read it.
    fn apply(&mut self, key: &Bytes, old: Option<&KeyState>, write: Write) -> Result<(), CommandError> {
        let kept = old.map_or(Expiry::NamespaceDefault, KeyState::expiry);
        let (value, expiry) = match write {
            Write::Nothing => return Ok(()),
            Write::Delete => (None, kept),
            Write::Value(value) => (Some(self.encode(key, &value)?), kept),
            Write::Collection(collection) => (Some(collection), kept),
            Write::Replace(value, expiry) => (Some(self.encode(key, &value)?), expiry),
            Write::Expiry(expiry) => (old.and_then(|old| old.value.clone()), expiry),
        };
        let Some(mut value) = value.filter(|value| !value.is_empty()) else {
            if old.is_none_or(|old| old.value.is_some()) {
                self.check(key, Permission::Delete)?;
                self.store.put(key.clone(), None);
            }
            return Ok(());
        };

        self.check(key, Permission::Put)?;
        let expires_at = expiry.resolve(self.context.default_expiry);
        if expires_at.is_some_and(|at| at <= self.context.now_ms) {
            self.store.put(key.clone(), None);
            return Ok(());
        }
        if needs_pages(&value) {
            value = self.divide(key, &value.read());
        }
        check_value(value.stored().len()).map_err(CommandError::err)?;
        for (page_key, page) in value.unsaved_pages() {
            self.store.put(page_key.clone(), page.clone().map(|value| LiveValue { value, expires_at: None }));
        }
        self.store.put(key.clone(), Some(LiveValue { value: value.stored().clone(), expires_at }));
        Ok(())
    }

    fn encode(&mut self, key: &Bytes, value: &Value) -> Result<EncodedValue, CommandError> {
        match value.encode() {
            Err(_) if !matches!(value, Value::String(_)) => Ok(self.divide(key, value)),
            encoded => Ok(EncodedValue::new(&encoded?)?),
        }
    }

    fn divide(&mut self, key: &Bytes, value: &Value) -> EncodedValue {
        EncodedValue::paged(value, self.next_seed(), key.clone(), self.store.clone())
    }

    fn delete(&mut self, keys: &[Bytes]) -> CommandResult {
        let mut deleted = 0;
        for key in keys {
            let old = self.state(key)?;
            self.apply(key, Some(&old), Write::Delete)?;
            deleted += usize::from(old.value.is_some());
        }
        Ok(Reply::count(deleted))
    }

    /// Runs `MSET` or `MSETNX`.
    fn set_all(&mut self, command: &Command, args: &[Bytes]) -> CommandResult {
        if args.len().is_multiple_of(2) {
            return Err(CommandError::wrong_arity(command.name));
        }
        let is_conditional = command.name == "msetnx";
        if is_conditional && self.states(command, args, 0)?.iter().any(|state| state.value.is_some()) {
            return Ok(Reply::boolean(false));
        }
        for pair in args[1..].chunks(2) {
            self.apply(&pair[0], None, Write::Replace(Value::String(pair[1].clone()), Expiry::NamespaceDefault))?;
        }
        Ok(if is_conditional { Reply::boolean(true) } else { Reply::OK })
    }

    fn rename(&mut self, from: &Bytes, to: &Bytes, replaces: bool) -> CommandResult {
        let (source, destination) = (self.state(from)?, self.state(to)?);
        let value = source.value.as_ref().ok_or(CommandError::NO_SUCH_KEY)?;
        let renames = from != to && (replaces || destination.value.is_none());
        if renames {
            let moved = value.moved_to(to.clone());
            self.apply(from, Some(&source), Write::Delete)?;
            self.apply(to, Some(&source), Write::Collection(moved))?;
        }
        Ok(if replaces { Reply::OK } else { Reply::boolean(renames) })
    }

    fn copy(&mut self, args: &[Bytes]) -> CommandResult {
        if !args[3..].iter().all(|arg| is(arg, "replace")) {
            return Err(CommandError::SYNTAX);
        }
        if args[1] == args[2] {
            return Err(CommandError::from_static("ERR source and destination objects are the same"));
        }
        let (source, replaces) = (self.state(&args[1])?, args.len() > 3);
        let is_free = replaces || self.state(&args[2])?.value.is_none();
        let Some(value) = source.value.as_ref().filter(|_| is_free) else { return Ok(Reply::boolean(false)) };
        self.apply(&args[2], None, Write::Replace(value.read(), source.expiry())).map(|()| Reply::boolean(true))
    }

    /// Runs `SMOVE`.
    fn move_member(&mut self, args: &[Bytes]) -> CommandResult {
        let (from, to, member) = (&args[1], &args[2], &args[3]);
        let (source, destination) = (self.state(from)?, self.state(to)?);
        if source.value.is_none() {
            return Ok(Reply::boolean(false));
        }
        let source = destination.collection(ValueKind::Set).and(source.collection(ValueKind::Set))?;
        let is_member = source.member(member).is_some();
        if is_member && from != to {
            self.call("srem", &[from, member])?;
            self.call("sadd", &[to, member])?;
        }
        Ok(Reply::boolean(is_member))
    }

    /// Runs `LMOVE` or `RPOPLPUSH` on two different keys.
    fn move_element(&mut self, args: &[Bytes]) -> CommandResult {
        let (pop, push) = lists::move_commands(args)?;
        // The destination is read first, so that both keys are loaded together.
        self.state(&args[2])?;
        let Reply::Bulk(element) = self.call(pop, &[&args[1]])? else { return Ok(Reply::Null) };
        self.call(push, &[&args[2], &element]).map(|_| Reply::Bulk(element))
    }

    /// Runs the first of these commands whose key is not empty. Each command comes with its key.
    fn pop_first(&mut self, commands: Vec<(Bytes, Args)>, kind: ValueKind) -> CommandResult {
        for (key, args) in commands {
            if self.has_elements(&key, kind)? {
                let command = table::find(&args[0]).ok_or(CommandError::SYNTAX)?;
                let (Run::Update(parse) | Run::Composite(_, parse)) = command.run else { break };
                let old = self.state_for_update(&key)?;
                let (write, reply) = parse(&args)?(self.context, old.clone())?;
                return self.apply(&key, Some(&old), write).map(|()| reply);
            }
        }
        Ok(Reply::NullArray)
    }

    fn has_elements(&self, key: &Bytes, kind: ValueKind) -> Result<bool, CommandError> {
        match self.state(key)?.collection(kind) {
            Err(_) if self.has_blocked => Ok(false),
            collection => Ok(!collection?.is_empty()),
        }
    }

    /// Runs a blocking command without waiting. The reply is null if the command would have to wait.
    fn try_blocking(&mut self, command: &Command, args: &[Bytes]) -> CommandResult {
        blocking::timeout(command, args)?;
        let (source, rest) = (Source::of(command), blocking::without_timeout(command, args));
        match command.name {
            "blmove" | "brpoplpush" => {
                lists::move_commands(&rest)?;
                if !self.has_elements(&args[1], source.kind)? {
                    return Ok(Reply::Null);
                }
                self.call(source.command, &rest[1..].iter().collect::<Vec<_>>())
            }
            "blmpop" | "bzmpop" => self.pop_first(joins::single_key_pops(&rest)?, source.kind),
            _ => {
                for key in &rest[1..] {
                    if self.has_elements(key, source.kind)? {
                        let popped = match self.call(source.command, &[key])? {
                            Reply::Array(member_and_score) => member_and_score,
                            element => vec![element],
                        };
                        return Ok(Reply::Array(std::iter::once(Reply::Bulk(key.clone())).chain(popped).collect()));
                    }
                }
                Ok(Reply::NullArray)
            }
        }
    }

    /// Runs `DUMP`, whose payload is one value even for a paged collection.
    fn dump(&self, command: &Command, args: &[Bytes]) -> CommandResult {
        let (mut state, Run::Read(dump)) = (self.state(&args[1])?, command.run) else {
            return Err(CommandError::SYNTAX);
        };
        if let Some(value) = state.value.as_mut().filter(|value| value.is_paged()) {
            *value = EncodedValue::new(&value.read().encode()?)?;
        }
        dump(args, self.context, state)
    }

    /// Runs a command that covers the whole database.
    fn list(&mut self, command: &Command, args: &[Bytes]) -> CommandResult {
        let keys_with = |prefix: &[u8]| {
            self.authorize(Permission::Scan, prefix)?;
            self.store.keys(prefix).ok_or(TOO_MANY_KEYS)
        };
        match (command.name, &args[1..]) {
            ("keys", [pattern]) => {
                let keys = keys_with(literal_prefix(pattern))?;
                Ok(Reply::bulk_array(keys.into_iter().filter(|key| glob_matches(pattern, key))))
            }
            // The first step of a scan returns all keys.
            ("scan", [_, options @ ..]) => {
                let options = ScanOptions::parse(options, true)?;
                let mut found = Vec::new();
                for key in keys_with(options.pattern.as_deref().map_or(&[][..], literal_prefix))? {
                    let has_kind =
                        |kind: &Bytes| Ok(self.state(&key)?.value.is_some_and(|value| is(kind, value.kind().name())));
                    if options.matches(&key) && options.kind.as_ref().map_or(Ok::<_, CommandError>(true), has_kind)? {
                        found.push(key);
                    }
                }
                Ok(Reply::Array(vec![Reply::bulk_str("0"), Reply::bulk_array(found)]))
            }
            ("dbsize", _) => Ok(Reply::count(keys_with(b"")?.len())),
            ("randomkey", _) => {
                let mut keys = keys_with(b"")?;
                let index = (!keys.is_empty()).then(|| self.context.rng().random_range(0..keys.len()));
                Ok(Reply::bulk_or_null(index.map(|index| keys.swap_remove(index))))
            }
            ("flushdb", options)
                if options.len() <= 1 && options.iter().all(|arg| is(arg, "sync") || is(arg, "async")) =>
            {
                self.authorize(Permission::Delete, b"")?;
                keys_with(b"")?.into_iter().for_each(|key| self.store.put(key, None));
                Ok(Reply::OK)
            }
            _ => Err(CommandError::SYNTAX),
        }
    }
}

fn needs_pages(value: &EncodedValue) -> bool {
    value.kind() != ValueKind::String && value.stored().len() > INLINE_BYTES_MAX
}
