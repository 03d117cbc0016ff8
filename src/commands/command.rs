//! A row of the command table. Code that treats some commands specially asks the row for a property, and never tests a
//! command's name.

use std::ops::Range;

use bytes::Bytes;
use dynamomini_collections::ValueKind;
use dynamomini_wire::pubsub::ChannelKind;

use crate::args::{integer, is, matches_arity};
use crate::events::{Change, Events, Notifier};
use crate::reply::{CommandResult, Reply};
use crate::script::EvalKind;
use crate::subcommands::Subcommands;
use crate::types::blocking::BlockingForm;
use crate::types::keys::CopyOptions;
use crate::types::members::End;
use crate::types::sort::SortOptions;
use crate::types::streams;
use crate::update::{KeyState, OnKeys, ParsePut, ParseUpdate, Read, ReadAll, Store};

/// The name of the setting that selects the keyspace events.
pub const KEYSPACE_EVENTS: &str = "notify-keyspace-events";
/// The name under which `CONFIG` has the time limit of scripts.
pub const SCRIPT_TIMEOUT: &str = "script-timeout-ms";

/// The key positions as `(first, last, step)`, where a negative `last` counts from the end.
///
/// Commands that take a key count, such as `ZUNIONSTORE dest numkeys key...`, have a `step` of 0. `last` is then
/// the position of the count, and the keys follow the count. `first` is the position of the destination key, or 0
/// if the command has no destination.
pub(super) type KeyPositions = (usize, i32, usize);

#[derive(Debug)]
pub struct Command {
    pub name: &'static str,
    /// The number of arguments, including the name. A negative value `-n` means at least `n`.
    pub(crate) arity: i32,
    pub access: KeyAccess,
    keys: KeyPositions,
    pub run: Run,
    /// The listener's way to run the command alone, if [`Self::run`] does not determine it.
    pub handler: Option<Handler>,
    pub subcommands: Subcommands,
    /// The way to combine the replies, if the command can be split into one command per key.
    pub combine: Option<Combine>,
    /// The command's operation on an indexed collection, if it has one.
    pub(super) indexed: Option<Indexed>,
    /// Checks whether a call replaces or deletes its key regardless of the old value.
    is_overwrite: fn(&[Bytes]) -> bool,
    /// Checks whether a call is an exception to [`Flag::AddsData`].
    adds_nothing: fn(&[Bytes]) -> bool,
    pub(super) events: Events,
    /// One bit for each [`Flag`].
    flags: u32,
}

/// A command's access to keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyAccess {
    Nothing,
    Read,
    Write,
}

/// The way in which a command runs.
#[derive(Debug, Clone, Copy)]
pub enum Run {
    /// Needs only its arguments and the current time in microseconds since the Unix epoch.
    Keyless(fn(&[Bytes], u64) -> CommandResult),
    /// Reads the key, which is the first argument.
    Read(Read),
    /// Reads all keys of the command.
    ReadAll(ReadAll),
    /// Computes a value from the source keys and overwrites the first key with it, or deletes that key if the value is
    /// empty. The reply is the number of members, or the length of a string.
    Store(Store),
    /// Writes the key, which is the first argument, without reading it.
    Put(ParsePut),
    /// Reads and changes the key, which is the first argument.
    Update(ParseUpdate),
    /// Reads and changes any keys. In an ordinary namespace, such a command needs a [`Handler`].
    OnKeys(OnKeys),
    /// Like [`Self::OnKeys`], and waits while the reply is null. The function gets the arguments without the timeout.
    Blocking(BlockingForm, OnKeys),
    /// Runs a Lua script.
    Script(EvalKind),
    /// Publishes a message.
    Publish(ChannelKind),
    /// Runs immediately at the listener, and may change the state of the connection for later commands.
    Immediate(SessionCommand),
    /// Changes the transaction state of the connection.
    Transaction(Control),
    /// Runs only through its [`Handler`].
    Listener,
}

/// A property that a command may have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flag {
    /// May increase the amount of stored data. Redis calls this `denyoom`.
    AddsData,
    /// Needs only the existence, expiry and size of its keys.
    HeaderOnly,
    /// Needs the type of its keys in addition to what [`Self::HeaderOnly`] covers.
    ReadsType,
    /// Uses only the existence of its keys, on which all siblings agree. Requires [`Self::HeaderOnly`].
    AllowsSiblings,
    /// Reads every byte of a string. Other reads share the string without touching it.
    ScansString,
    /// May take long although its arguments are short, so it does not run on a network thread if that can be avoided.
    Expensive,
    /// Replies with null if and only if its key is absent.
    NullIfAbsent,
    /// Uses the time that a [`Run::Keyless`] function receives.
    ReadsClock,
    /// Can be part of a transaction or script only in an atomic namespace, even if it names one key.
    NeedsAllKeys,
    /// Covers a whole database. Alone, it runs through its [`Handler`] in both kinds of namespace, because the handler
    /// can work through any number of keys in steps.
    WholeDatabase,
    /// Is not allowed in a script, as in Redis 7.0.
    NoScript,
    /// Waits for all earlier commands of its connection, and makes all later commands wait.
    Barrier,
    /// Is allowed before authentication.
    NoAuth,
    /// May change the user of the connection.
    LogsIn,
    /// Adds subscriptions.
    Subscribes,
    /// Removes subscriptions.
    Unsubscribes,
    /// Is allowed while a RESP2 connection is subscribed, although it changes no subscription.
    WhileSubscribed,
    /// Takes shard channels as its arguments.
    ShardChannels,
}

/// The commands that the listener runs on the state of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionCommand {
    Auth,
    Client,
    Config,
    Consistency,
    Describe,
    Function,
    Hello,
    Latency,
    NoEffect,
    Psubscribe,
    Punsubscribe,
    Quit,
    Reset,
    Role,
    Select,
    Slowlog,
    Ssubscribe,
    Subscribe,
    Sunsubscribe,
    Unsubscribe,
}

/// The listener's procedures for commands that need the node, or that take several requests in an ordinary namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Handler {
    /// Runs only the subcommands `LIST` and `KILL`. See [`Command::waits_for_nodes`].
    Client,
    Cluster,
    /// Runs only a `CONFIG SET` of the keyspace events.
    ConfigSet,
    Copy,
    Dbsize,
    Del,
    Flushall,
    Flushdb,
    Getex,
    Info,
    Keys,
    Lmove,
    Lmpop,
    Mset,
    Msetnx,
    Pfmerge,
    Pubsub,
    Randomkey,
    Rename,
    Renamenx,
    Scan,
    Script,
    Sentinel,
    Set,
    Sort,
    SortRo,
    Wait,
    Zmpop,
}

/// The commands that control transactions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Control {
    Multi,
    Exec,
    Discard,
    Watch,
    Unwatch,
}

/// The way to build the reply to a multi-key command, such as `MGET`, from the replies for its individual keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Combine {
    /// Concatenates the replies, each of which is an array with one element.
    Concatenate,
    /// Adds up the replies, each of which is 0 or 1.
    Count,
    /// Replies `OK`.
    Acknowledge,
}

/// An operation that can run on a [decoded collection](super::member_index).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Indexed {
    /// Uses only the members that the arguments name.
    Members(ValueKind),
    /// Counts the members.
    Length(ValueKind),
    /// Reads an element of a list by its index.
    Element,
    Push(End),
    Pop(End),
}

impl Indexed {
    pub(super) fn kind(self) -> ValueKind {
        match self {
            Self::Members(kind) | Self::Length(kind) => kind,
            Self::Element | Self::Push(_) | Self::Pop(_) => ValueKind::List,
        }
    }
}

impl Command {
    pub(super) const fn new(name: &'static str, arity: i32, access: KeyAccess, keys: KeyPositions, run: Run) -> Self {
        Self {
            name,
            arity,
            access,
            keys,
            run,
            handler: None,
            subcommands: &[],
            combine: None,
            indexed: None,
            is_overwrite: |_| false,
            adds_nothing: |_| false,
            events: Events::Named(name),
            flags: 0,
        }
    }

    pub(super) const fn with(self, flag: Flag) -> Self {
        Self { flags: self.flags | (1 << flag as u32), ..self }
    }

    pub(super) const fn via(self, handler: Handler) -> Self {
        Self { handler: Some(handler), ..self }
    }

    pub(super) const fn subcommands(self, subcommands: Subcommands) -> Self {
        Self { subcommands, ..self }
    }

    pub(super) const fn splits(self, combine: Combine) -> Self {
        Self { combine: Some(combine), ..self }
    }

    pub(super) const fn indexed(self, operation: Indexed) -> Self {
        Self { indexed: Some(operation), ..self }
    }

    /// Sets the name of the keyspace event, if it is not that of the command.
    pub(super) const fn event(self, name: &'static str) -> Self {
        Self { events: Events::Named(name), ..self }
    }

    pub(super) const fn events(self, notify: fn(&Notifier<'_>, &[Bytes], &[Change])) -> Self {
        Self { events: Events::Custom(notify), ..self }
    }

    pub(super) const fn overwrites(self) -> Self {
        self.overwrites_if(|_| true)
    }

    pub(super) const fn overwrites_if(self, is_overwrite: fn(&[Bytes]) -> bool) -> Self {
        Self { is_overwrite, ..self }
    }

    pub(super) const fn adds_data_unless(self, adds_nothing: fn(&[Bytes]) -> bool) -> Self {
        Self { adds_nothing, ..self.with(Flag::AddsData) }
    }

    /// Checks whether a call is a write that must run even if its namespace is full.
    pub(super) fn is_removal(&self, args: &[Bytes]) -> bool {
        self.access == KeyAccess::Write && (!self.has(Flag::AddsData) || (self.adds_nothing)(args))
    }

    pub fn has(&self, flag: Flag) -> bool {
        self.flags & (1 << flag as u32) != 0
    }

    /// Checks whether a call replaces or deletes its key regardless of the old value.
    pub(super) fn is_overwrite(&self, args: &[Bytes]) -> bool {
        (self.is_overwrite)(args)
    }

    /// Returns whether the command may change a key or publish a message.
    pub fn has_effects(&self) -> bool {
        self.access == KeyAccess::Write || matches!(self.run, Run::Transaction(Control::Exec) | Run::Publish(_))
    }

    /// Returns whether the command may wait for an element.
    pub fn is_blocking(&self) -> bool {
        matches!(self.run, Run::Blocking(..))
    }

    /// Checks whether a call waits for other nodes in its [`Handler`], although the rest of its row is immediate.
    pub fn waits_for_nodes(&self, args: &[Bytes]) -> bool {
        match (self.handler, args) {
            (Some(Handler::Client), [_, subcommand, ..]) => is(subcommand, "list") || is(subcommand, "kill"),
            (Some(Handler::ConfigSet), [_, subcommand, pairs @ ..]) => {
                is(subcommand, "set")
                    && pairs.iter().step_by(2).any(|name| is(name, KEYSPACE_EVENTS) || is(name, SCRIPT_TIMEOUT))
            }
            _ => false,
        }
    }

    /// Returns the syntax of a call that may wait. `XREAD` and `XREADGROUP` wait only if they have a timeout.
    pub fn blocking_form(&self, args: &[Bytes]) -> Option<BlockingForm> {
        match self.run {
            Run::Blocking(form, _) if form.may_wait(args) => Some(form),
            _ => None,
        }
    }

    fn reads_streams(&self) -> bool {
        matches!(self.run, Run::Blocking(BlockingForm::Streams, _))
    }

    pub fn is_script(&self) -> bool {
        matches!(self.run, Run::Script(_))
    }

    /// Returns whether the command adds or removes subscriptions.
    pub fn changes_subscriptions(&self) -> bool {
        self.has(Flag::Subscribes) || self.has(Flag::Unsubscribes)
    }

    /// Checks whether an ordinary namespace has no way to run the command.
    pub fn is_atomic_only(&self) -> bool {
        matches!(self.run, Run::OnKeys(_) | Run::Blocking(..)) && self.handler.is_none()
    }

    /// Checks whether the executor can run the command in an ordinary namespace, provided that it names only one key.
    pub fn runs_on_one_key(&self) -> bool {
        self.has_function() && !self.is_atomic_only() && !self.has(Flag::NeedsAllKeys)
    }

    /// Checks whether the executor can run a call in an atomic namespace.
    pub fn runs_on_all_keys(&self, args: &[Bytes]) -> bool {
        if self.handler == Some(Handler::Copy) {
            // Only the listener knows the namespace of a database.
            return !CopyOptions::parse(args).is_ok_and(|options| options.database.is_some());
        }
        self.has_function()
    }

    /// Checks whether a call reads keys that its arguments do not name, which needs an atomic namespace.
    pub fn has_key_patterns(&self, args: &[Bytes]) -> bool {
        matches!(self.handler, Some(Handler::Sort | Handler::SortRo))
            && SortOptions::parse(args, self.access == KeyAccess::Write).is_ok_and(|options| options.has_key_patterns())
    }

    /// Returns the memory for the string that a [`Run::Store`] command computes from other strings, or zero.
    pub fn result_memory(&self, sources: &[KeyState]) -> usize {
        let builds_string = matches!(self.run, Run::Store(_)) && self.has(Flag::ScansString);
        if builds_string { sources.iter().map(KeyState::size).max().unwrap_or(0) } else { 0 }
    }

    fn has_function(&self) -> bool {
        !matches!(self.run, Run::Script(_) | Run::Publish(_) | Run::Immediate(_) | Run::Transaction(_) | Run::Listener)
    }

    /// Returns the number of bytes that the command processes for one of its source keys.
    pub(super) fn input_size(&self, state: &KeyState) -> usize {
        if self.has(Flag::HeaderOnly) { 0 } else { state.size() }
    }

    /// Returns the number of arguments that belong to each key, including the key.
    pub fn arguments_per_key(&self) -> usize {
        self.keys.2.max(1)
    }

    /// Like [`Self::keys_of`], without the destination of a [`Run::Store`] command.
    pub fn sources_of<'a>(&self, args: &'a [Bytes]) -> impl Iterator<Item = &'a Bytes> {
        self.keys_of(args).skip(usize::from(matches!(self.run, Run::Store(_))))
    }

    /// Returns whether the command accepts this many arguments, including its name.
    pub fn accepts_arity(&self, count: usize) -> bool {
        matches_arity(self.arity, count)
    }

    /// Returns the arguments that are keys.
    pub fn keys_of<'a>(&self, args: &'a [Bytes]) -> impl Iterator<Item = &'a Bytes> {
        let (first, last, step) = self.keys;
        let mut leading = 0..0;
        let mut begin = first;
        let mut end = args.len().saturating_sub(usize::from(last == -2));

        if let Ok(last) = usize::try_from(last) {
            end = (last + 1).min(end);
            if self.has_key_count() {
                let count = args.get(last).and_then(|arg| usize::try_from(integer(arg).ok()?).ok()).unwrap_or(0);
                leading = first..first + usize::from(first > 0);
                (begin, end) = (last + 1, (last + 1).saturating_add(count).min(args.len()));
            }
        }

        if self.handler == Some(Handler::Sort)
            && let Ok(SortOptions { destination: Some(index), .. }) = SortOptions::parse(args, true)
        {
            leading = begin..end;
            begin = index;
            end = index + 1;
        }

        if self.reads_streams() {
            Range { start: begin, end } = streams::read::key_positions(args);
        }

        let end = if begin == 0 { 0 } else { end };
        let slice = move |range: Range<usize>| args.get(range).unwrap_or_default().iter();
        slice(leading).chain(slice(begin..end).step_by(step.max(1)))
    }

    /// Returns the command's key, if all of its key arguments name the same key.
    pub fn only_key<'a>(&self, args: &'a [Bytes]) -> Option<&'a Bytes> {
        let mut keys = self.keys_of(args);
        keys.next().filter(|first| keys.all(|key| key == *first))
    }

    /// Returns whether an argument gives the number of keys.
    fn has_key_count(&self) -> bool {
        self.keys.1 > 0 && self.keys.2 == 0
    }

    /// Returns the command's entry in the reply to `COMMAND`.
    pub(super) fn describe(&self) -> Reply {
        let flag = match self.access {
            KeyAccess::Nothing => "fast",
            KeyAccess::Read => "readonly",
            KeyAccess::Write => "write",
        };
        let mut flags = vec![Reply::Simple(flag)];

        if self.has(Flag::AddsData) {
            flags.push(Reply::Simple("denyoom"));
        }
        if self.changes_subscriptions() || matches!(self.run, Run::Publish(_)) || self.handler == Some(Handler::Pubsub)
        {
            flags.push(Reply::Simple("pubsub"));
        }

        // Cluster clients route a shard channel like a key.
        let (first, mut last, mut step) = match self.run {
            Run::Publish(ChannelKind::Shard) => (1, 1, 1),
            _ if self.has(Flag::ShardChannels) => (1, -1, 1),
            _ => self.keys,
        };
        if self.has_key_count() {
            // This flag tells clients to use `COMMAND GETKEYS`.
            flags.push(Reply::Simple("movablekeys"));
            (last, step) = (i32::from(first > 0), usize::from(first > 0));
        } else if self.reads_streams() || matches!(self.handler, Some(Handler::Sort | Handler::SortRo)) {
            flags.push(Reply::Simple("movablekeys"));
        }

        Reply::Array(vec![
            Reply::bulk_str(self.name),
            Reply::Integer(i64::from(self.arity)),
            Reply::Set(flags),
            Reply::count(first),
            Reply::Integer(i64::from(last)),
            Reply::count(step),
            Reply::Set(Vec::new()),
            Reply::Array(Vec::new()),
            Reply::Array(Vec::new()),
            Reply::Array(Vec::new()),
        ])
    }
}
