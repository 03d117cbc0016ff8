//! The command table: each command's name, arity, key positions and handler.

use std::ops::Range;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use crate::resp::args::{integer, is, matches_arity};
use crate::resp::commands::{
    bitfield, bits, dump, expiry, hashes, joins, keyless, keys, lcs, lists, ranges, rename, scores, sets, strings,
};
use crate::resp::parse::Args;
use crate::resp::reply::{CommandError, CommandResult, Reply};
use crate::resp::scope::CommandScope;
use crate::resp::session::Session;
use crate::resp::update::{ParsePut, ParseUpdate, Read, ReadAll, Store};
use crate::resp::{cluster, config, eval, info, pubsub, sentinel, session};

/// The maximum length of a command name.
const NAME_MAX: usize = 24;

#[derive(Debug)]
pub(super) struct Command {
    pub(super) name: &'static str,
    /// The number of arguments, including the name. A negative value `-n` means at least `n`.
    pub(super) arity: i32,
    pub(super) access: KeyAccess,
    /// The key positions as `(first, last, step)`, where a negative `last` counts from the end.
    ///
    /// Commands that take a key count, such as `ZUNIONSTORE dest numkeys key...`, have a `step` of 0. `last` is then
    /// the position of the count, and the keys follow the count. `first` is the position of the destination key, or 0
    /// if the command has no destination.
    keys: (usize, i32, usize),
    pub(super) run: Run,
}

/// A command's access to keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyAccess {
    Nothing,
    Read,
    Write,
}

/// The asynchronous handler of a command that uses the store.
pub(super) type Handler = fn(CommandScope, Args) -> BoxFuture<'static, CommandResult>;

/// The way in which a command runs.
#[derive(Debug, Clone, Copy)]
pub(super) enum Run {
    /// Runs immediately, and may change the state of the connection for later commands.
    Immediate(fn(&mut Session, &Args) -> CommandResult),
    /// Runs on the node that received the command. The handler may read and overwrite keys, but cannot update a key
    /// atomically.
    Async(Handler),
    /// Runs a Lua script atomically at an owner of the key that the script uses.
    Script,
    /// Changes the transaction state of the connection.
    Transaction(Control),
    /// Needs only its arguments and the current time in microseconds since the Unix epoch.
    Keyless(fn(&[Bytes], u64) -> CommandResult),
    /// Reads the key, which is the first argument.
    Read(Read),
    /// Reads all keys of the command.
    ReadAll(ReadAll),
    /// Computes a collection from the source keys and overwrites the first key with it. The reply is the collection's
    /// size. If the first key is also the only source, the command runs like an `Update`.
    Store(Store),
    /// Writes the key, which is the first argument, without reading it.
    Put(ParsePut),
    /// Runs atomically at an owner of the key, which is the first argument.
    Update(ParseUpdate),
    /// Runs the handler on the node that received the command. The handler may send the command to the owners of its
    /// keys, one key at a time. An owner then runs the update function, as for `Update`.
    Composite(Handler, ParseUpdate),
    /// Runs only in an atomic namespace.
    Atomic,
}

/// The commands that control transactions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Control {
    Multi,
    Exec,
    Discard,
    Watch,
    Unwatch,
}

impl Run {
    /// Returns whether the command can run in a [`Workspace`](crate::resp::workspace::Workspace).
    pub(super) fn is_pure(self) -> bool {
        matches!(
            self,
            Self::Keyless(_)
                | Self::Read(_)
                | Self::ReadAll(_)
                | Self::Store(_)
                | Self::Put(_)
                | Self::Update(_)
                | Self::Composite(..)
        )
    }
}

impl Command {
    /// Returns the number of the command's row in the table.
    pub(super) fn index(&self) -> usize {
        COMMANDS.element_offset(self).unwrap_or(usize::MAX)
    }

    /// Returns whether the command accepts this many arguments, including its name.
    pub(super) fn accepts_arity(&self, count: usize) -> bool {
        matches_arity(self.arity, count)
    }

    /// Returns whether the command may change a key or publish a message.
    pub(super) fn has_effects(&self) -> bool {
        self.access == KeyAccess::Write || matches!(self.name, "exec" | "publish" | "spublish")
    }

    /// Returns whether the command may wait for an element.
    pub(super) fn is_blocking(&self) -> bool {
        matches!(self.run, Run::Atomic) && self.name.starts_with('b')
    }

    /// Returns whether the command adds or removes subscriptions.
    pub(super) fn changes_subscriptions(&self) -> bool {
        self.name.ends_with("subscribe")
    }

    /// Returns whether the command adds subscriptions.
    pub(super) fn subscribes(&self) -> bool {
        matches!(self.name, "subscribe" | "psubscribe" | "ssubscribe")
    }

    /// Returns the arguments that are keys.
    pub(super) fn keys_of<'a>(&self, args: &'a [Bytes]) -> impl Iterator<Item = &'a Bytes> {
        let (first, last, step) = self.keys;
        let mut destination = 0..0;
        let mut begin = first;
        let mut end = args.len().saturating_sub(usize::from(last == -2));

        if let Ok(last) = usize::try_from(last) {
            end = (last + 1).min(end);
            if self.has_key_count() {
                let count = args.get(last).and_then(|arg| usize::try_from(integer(arg).ok()?).ok()).unwrap_or(0);
                destination = first..first + usize::from(first > 0);
                (begin, end) = (last + 1, (last + 1).saturating_add(count).min(args.len()));
            }
        }

        let end = if begin == 0 { 0 } else { end };
        let slice = move |range: Range<usize>| args.get(range).unwrap_or_default().iter();
        slice(destination).chain(slice(begin..end).step_by(step.max(1)))
    }

    /// Returns the command's key, if all of its key arguments name the same key.
    pub(super) fn only_key<'a>(&self, args: &'a [Bytes]) -> Option<&'a Bytes> {
        let mut keys = self.keys_of(args);
        keys.next().filter(|first| keys.all(|key| key == *first))
    }

    /// Returns whether an argument gives the number of keys.
    fn has_key_count(&self) -> bool {
        self.keys.1 > 0 && self.keys.2 == 0
    }

    /// Returns the command's entry in the reply to `COMMAND`.
    fn describe(&self) -> Reply {
        let flag = match self.access {
            KeyAccess::Nothing => "fast",
            KeyAccess::Read => "readonly",
            KeyAccess::Write => "write",
        };
        let mut flags = vec![Reply::Simple(flag)];

        if self.changes_subscriptions() || matches!(self.name, "publish" | "spublish" | "pubsub") {
            flags.push(Reply::Simple("pubsub"));
        }

        // Cluster clients route a shard channel like a key.
        let (first, mut last, mut step) = match self.name {
            "spublish" => (1, 1, 1),
            "ssubscribe" | "sunsubscribe" => (1, -1, 1),
            _ => self.keys,
        };
        if self.has_key_count() {
            // This flag tells clients to use `COMMAND GETKEYS`.
            flags.push(Reply::Simple("movablekeys"));
            (last, step) = (i32::from(first > 0), usize::from(first > 0));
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

/// Looks up a command by name, ignoring case.
pub(super) fn find(name: &[u8]) -> Option<&'static Command> {
    let mut lower = [0; NAME_MAX];
    let lower = lower.get_mut(..name.len())?;
    lower.copy_from_slice(name);
    lower.make_ascii_lowercase();
    let index = COMMANDS.binary_search_by(|command| command.name.as_bytes().cmp(lower));
    index.ok().map(|index| &COMMANDS[index])
}

/// Runs `COMMAND`, which describes this table.
fn command(_: &mut Session, args: &Args) -> CommandResult {
    let rest = &args[1..];
    let lookup = |arg: &Bytes| find(arg);
    match rest {
        [] => Ok(Reply::Array(COMMANDS.iter().map(Command::describe).collect())),
        [arg] if is(arg, "count") => Ok(Reply::count(COMMANDS.len())),
        [arg, names @ ..] if is(arg, "info") && !names.is_empty() => {
            Ok(Reply::Array(names.iter().map(|name| lookup(name).map_or(Reply::Null, Command::describe)).collect()))
        }
        [arg] if is(arg, "info") => Ok(Reply::Array(COMMANDS.iter().map(Command::describe).collect())),
        [arg] if is(arg, "list") => {
            Ok(Reply::Array(COMMANDS.iter().map(|command| Reply::bulk_str(command.name)).collect()))
        }
        // `COMMAND DOCS` is empty: Redis documents the commands, and the DynamoMini manual lists the differences.
        [arg, ..] if is(arg, "docs") => Ok(Reply::Map(Vec::new())),
        [arg, line @ ..] if is(arg, "getkeys") && !line.is_empty() => {
            let command = lookup(&line[0]).ok_or(CommandError::from_static("ERR Invalid command specified"))?;
            let keys: Vec<Bytes> = command.keys_of(line).cloned().collect();
            if keys.is_empty() {
                Err(CommandError::from_static("ERR The command has no key arguments"))
            } else {
                Ok(Reply::bulk_array(keys))
            }
        }
        _ => Err(CommandError::SYNTAX),
    }
}

const fn immediate(name: &'static str, arity: i32, run: fn(&mut Session, &Args) -> CommandResult) -> Command {
    Command { name, arity, access: KeyAccess::Nothing, keys: (0, 0, 0), run: Run::Immediate(run) }
}

const fn control(name: &'static str, arity: i32, control: Control) -> Command {
    Command { name, arity, access: KeyAccess::Nothing, keys: (0, 0, 0), run: Run::Transaction(control) }
}

const fn keyless(name: &'static str, arity: i32, run: fn(&[Bytes], u64) -> CommandResult) -> Command {
    Command { name, arity, access: KeyAccess::Nothing, keys: (0, 0, 0), run: Run::Keyless(run) }
}

const fn read(name: &'static str, arity: i32, read: Read) -> Command {
    Command { name, arity, access: KeyAccess::Read, keys: (1, 1, 1), run: Run::Read(read) }
}

const fn read_all(name: &'static str, arity: i32, keys: (usize, i32, usize), read: ReadAll) -> Command {
    Command { name, arity, access: KeyAccess::Read, keys, run: Run::ReadAll(read) }
}

const fn store(name: &'static str, arity: i32, keys: (usize, i32, usize), compute: Store) -> Command {
    Command { name, arity, access: KeyAccess::Write, keys, run: Run::Store(compute) }
}

const fn put(name: &'static str, arity: i32, parse: ParsePut) -> Command {
    Command { name, arity, access: KeyAccess::Write, keys: (1, 1, 1), run: Run::Put(parse) }
}

const fn atomic(name: &'static str, arity: i32, keys: (usize, i32, usize)) -> Command {
    Command { name, arity, access: KeyAccess::Write, keys, run: Run::Atomic }
}

/// Builds the row of a command that runs a script.
const fn script(name: &'static str, access: KeyAccess) -> Command {
    Command { name, arity: -3, access, keys: (0, 2, 0), run: Run::Script }
}

/// Builds the row of a read-modify-write command on one key.
const fn update(name: &'static str, arity: i32, parse: ParseUpdate) -> Command {
    Command { name, arity, access: KeyAccess::Write, keys: (1, 1, 1), run: Run::Update(parse) }
}

/// Builds the row of a command with a [`Handler`], and optionally an update function.
macro_rules! row {
    ($name:literal, $arity:literal, $access:ident, $keys:tt, $run:path) => {
        Command {
            name: $name,
            arity: $arity,
            access: KeyAccess::$access,
            keys: $keys,
            run: Run::Async(|scope, args| Box::pin($run(scope, args))),
        }
    };
    ($name:literal, $arity:literal, $access:ident, $keys:tt, $run:path, $update:path) => {
        Command {
            name: $name,
            arity: $arity,
            access: KeyAccess::$access,
            keys: $keys,
            run: Run::Composite(|scope, args| Box::pin($run(scope, args)), $update),
        }
    };
}

#[rustfmt::skip]
static COMMANDS: &[Command] = &[
    update("append", 3, strings::append),
    immediate("asking", 1, session::ok),
    immediate("auth", -2, session::auth),
    read("bitcount", -2, bits::bitcount),
    update("bitfield", -2, bitfield::bitfield),
    read("bitfield_ro", -2, bitfield::bitfield_ro),
    read("bitpos", -3, bits::bitpos),
    atomic("blmove", 6, (1, 2, 1)),
    atomic("blmpop", -5, (0, 2, 0)),
    atomic("blpop", -3, (1, -2, 1)),
    atomic("brpop", -3, (1, -2, 1)),
    atomic("brpoplpush", 4, (1, 2, 1)),
    atomic("bzmpop", -5, (0, 2, 0)),
    atomic("bzpopmax", -3, (1, -2, 1)),
    atomic("bzpopmin", -3, (1, -2, 1)),
    immediate("client", -2, session::client),
    row!("cluster", -2, Nothing, (0, 0, 0), cluster::cluster),
    immediate("command", -1, command),
    immediate("config", -2, config::config),
    immediate("consistency", -1, session::consistency),
    row!("copy", -3, Write, (1, 2, 1), keys::copy),
    row!("dbsize", 1, Read, (0, 0, 0), keys::dbsize),
    update("decr", 2, strings::decr),
    update("decrby", 3, strings::decrby),
    row!("del", -2, Write, (1, -1, 1), keys::del, keys::del_update),
    control("discard", 1, Control::Discard),
    read("dump", 2, dump::dump),
    keyless("echo", 2, keyless::echo),
    script("eval", KeyAccess::Write),
    script("eval_ro", KeyAccess::Read),
    script("evalsha", KeyAccess::Write),
    script("evalsha_ro", KeyAccess::Read),
    control("exec", 1, Control::Exec),
    read_all("exists", -2, (1, -1, 1), keys::exists),
    update("expire", -3, expiry::expire),
    update("expireat", -3, expiry::expireat),
    read("expiretime", 2, expiry::expiretime),
    row!("flushall", -1, Write, (0, 0, 0), keys::flushall),
    row!("flushdb", -1, Write, (0, 0, 0), keys::flushdb),
    immediate("function", -2, session::function),
    read("get", 2, strings::get),
    read("getbit", 3, bits::getbit),
    update("getdel", 2, strings::getdel),
    row!("getex", -2, Write, (1, 1, 1), strings::getex, strings::getex_update),
    read("getrange", 4, strings::getrange),
    update("getset", 3, strings::getset),
    update("hdel", -3, hashes::hdel),
    immediate("hello", -1, session::hello),
    read("hexists", 3, hashes::hexists),
    read("hget", 3, hashes::hget),
    read("hgetall", 2, hashes::hgetall),
    update("hincrby", 4, hashes::hincrby),
    update("hincrbyfloat", 4, hashes::hincrbyfloat),
    read("hkeys", 2, hashes::hkeys),
    read("hlen", 2, hashes::hlen),
    read("hmget", -3, hashes::hmget),
    update("hmset", -4, hashes::hmset),
    read("hrandfield", -2, hashes::hrandfield),
    read("hscan", -3, hashes::hscan),
    update("hset", -4, hashes::hset),
    update("hsetnx", 4, hashes::hsetnx),
    read("hstrlen", 3, hashes::hstrlen),
    read("hvals", 2, hashes::hvals),
    update("incr", 2, strings::incr),
    update("incrby", 3, strings::incrby),
    update("incrbyfloat", 3, strings::incrbyfloat),
    row!("info", -1, Nothing, (0, 0, 0), info::info),
    row!("keys", 2, Read, (0, 0, 0), keys::keys),
    immediate("latency", -2, info::latency),
    read_all("lcs", -3, (1, 2, 1), lcs::lcs),
    read("lindex", 3, lists::lindex),
    update("linsert", 5, lists::linsert),
    read("llen", 2, lists::llen),
    Command { keys: (1, 2, 1), ..update("lmove", 5, lists::rotate) },
    row!("lmpop", -4, Write, (0, 1, 0), joins::pop_first, joins::lmpop_update),
    update("lpop", -2, lists::lpop),
    read("lpos", -3, lists::lpos),
    update("lpush", -3, lists::lpush),
    update("lpushx", -3, lists::lpushx),
    read("lrange", 4, lists::lrange),
    update("lrem", 4, lists::lrem),
    update("lset", 4, lists::lset),
    update("ltrim", 4, lists::ltrim),
    read_all("memory", -2, (2, 2, 1), keys::memory),
    read_all("mget", -2, (1, -1, 1), strings::mget),
    row!("mset", -3, Write, (1, -1, 2), strings::mset, strings::mset_update),
    Command { keys: (1, -1, 2), ..put("msetnx", -3, strings::msetnx) },
    control("multi", 1, Control::Multi),
    read_all("object", -2, (2, 2, 1), keys::object),
    update("persist", 2, expiry::persist),
    update("pexpire", -3, expiry::pexpire),
    update("pexpireat", -3, expiry::pexpireat),
    read("pexpiretime", 2, expiry::pexpiretime),
    keyless("ping", -1, keyless::ping),
    put("psetex", 4, strings::psetex),
    immediate("psubscribe", -2, pubsub::psubscribe),
    read("pttl", 2, expiry::pttl),
    row!("publish", 3, Nothing, (0, 0, 0), pubsub::publish_command),
    row!("pubsub", -2, Nothing, (0, 0, 0), pubsub::pubsub),
    immediate("punsubscribe", -1, pubsub::punsubscribe),
    immediate("quit", -1, session::quit),
    row!("randomkey", 1, Read, (0, 0, 0), keys::randomkey),
    immediate("readonly", 1, session::ok),
    immediate("readwrite", 1, session::ok),
    row!("rename", 3, Write, (1, 2, 1), rename::rename, rename::rename_update),
    row!("renamenx", 3, Write, (1, 2, 1), rename::rename, rename::rename_update),
    immediate("reset", 1, session::reset),
    put("restore", -4, dump::restore),
    immediate("role", 1, info::role),
    update("rpop", -2, lists::rpop),
    Command { keys: (1, 2, 1), ..update("rpoplpush", 3, lists::rotate) },
    update("rpush", -3, lists::rpush),
    update("rpushx", -3, lists::rpushx),
    update("sadd", -3, sets::sadd),
    row!("scan", -2, Read, (0, 0, 0), keys::scan),
    read("scard", 2, sets::scard),
    row!("script", -2, Nothing, (0, 0, 0), eval::script),
    read_all("sdiff", -2, (1, -1, 1), sets::sdiff),
    store("sdiffstore", -3, (1, -1, 1), sets::sdiffstore),
    immediate("select", 2, session::select),
    row!("sentinel", -2, Nothing, (0, 0, 0), sentinel::sentinel),
    row!("set", -3, Write, (1, 1, 1), strings::set, strings::set_update),
    update("setbit", 4, bits::setbit),
    put("setex", 4, strings::setex),
    put("setnx", 3, strings::setnx),
    update("setrange", 4, strings::setrange),
    read_all("sinter", -2, (1, -1, 1), sets::sinter),
    read_all("sintercard", -3, (0, 1, 0), sets::sintercard),
    store("sinterstore", -3, (1, -1, 1), sets::sinterstore),
    read("sismember", 3, sets::sismember),
    immediate("slowlog", -2, info::slowlog),
    read("smembers", 2, sets::smembers),
    read("smismember", -3, sets::smismember),
    atomic("smove", 4, (1, 2, 1)),
    update("spop", -2, sets::spop),
    row!("spublish", 3, Nothing, (0, 0, 0), pubsub::publish_command),
    read("srandmember", -2, sets::srandmember),
    update("srem", -3, sets::srem),
    read("sscan", -3, sets::sscan),
    immediate("ssubscribe", -2, pubsub::ssubscribe),
    read("strlen", 2, strings::strlen),
    immediate("subscribe", -2, pubsub::subscribe),
    read("substr", 4, strings::getrange),
    read_all("sunion", -2, (1, -1, 1), sets::sunion),
    store("sunionstore", -3, (1, -1, 1), sets::sunionstore),
    immediate("sunsubscribe", -1, pubsub::sunsubscribe),
    keyless("time", 1, keyless::time),
    read_all("touch", -2, (1, -1, 1), keys::exists),
    read("ttl", 2, expiry::ttl),
    read("type", 2, keys::type_of),
    row!("unlink", -2, Write, (1, -1, 1), keys::del, keys::del_update),
    immediate("unsubscribe", -1, pubsub::unsubscribe),
    control("unwatch", 1, Control::Unwatch),
    row!("wait", 3, Nothing, (0, 0, 0), keys::wait),
    Command { keys: (1, -1, 1), ..control("watch", -2, Control::Watch) },
    update("zadd", -4, scores::zadd),
    read("zcard", 2, scores::zcard),
    read("zcount", 4, ranges::zcount),
    read_all("zdiff", -3, (0, 1, 0), joins::zdiff),
    store("zdiffstore", -4, (1, 2, 0), joins::zdiffstore),
    update("zincrby", 4, scores::zincrby),
    read_all("zinter", -3, (0, 1, 0), joins::zinter),
    read_all("zintercard", -3, (0, 1, 0), joins::zintercard),
    store("zinterstore", -4, (1, 2, 0), joins::zinterstore),
    read("zlexcount", 4, ranges::zlexcount),
    row!("zmpop", -4, Write, (0, 1, 0), joins::pop_first, joins::zmpop_update),
    read("zmscore", -3, scores::zmscore),
    update("zpopmax", -2, scores::zpopmax),
    update("zpopmin", -2, scores::zpopmin),
    read("zrandmember", -2, scores::zrandmember),
    read("zrange", -4, ranges::zrange),
    read("zrangebylex", -4, ranges::zrangebylex),
    read("zrangebyscore", -4, ranges::zrangebyscore),
    store("zrangestore", -5, (1, 2, 1), ranges::zrangestore),
    read("zrank", 3, scores::zrank),
    update("zrem", -3, scores::zrem),
    update("zremrangebylex", 4, ranges::zremrangebylex),
    update("zremrangebyrank", 4, ranges::zremrangebyrank),
    update("zremrangebyscore", 4, ranges::zremrangebyscore),
    read("zrevrange", -4, ranges::zrevrange),
    read("zrevrangebylex", -4, ranges::zrevrangebylex),
    read("zrevrangebyscore", -4, ranges::zrevrangebyscore),
    read("zrevrank", 3, scores::zrevrank),
    read("zscan", -3, scores::zscan),
    read("zscore", 3, scores::zscore),
    read_all("zunion", -3, (0, 1, 0), joins::zunion),
    store("zunionstore", -4, (1, 2, 0), joins::zunionstore),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_found_by_name() {
        assert!(COMMANDS.is_sorted_by(|one, other| one.name < other.name), "binary search needs a sorted table");
        assert!(COMMANDS.len() <= crate::resp::stats::COMMANDS_MAX);
        assert!(COMMANDS.iter().all(|command| find(command.name.as_bytes()).is_some()));
        assert!(find(b"GeT").is_some() && find(b"nope").is_none() && find(&[b'a'; 100]).is_none());
    }

    #[test]
    fn extracts_keys_from_args() {
        let keys = |line: &str| {
            let args: Args = line.split(' ').map(|arg| Bytes::copy_from_slice(arg.as_bytes())).collect();
            let keys = find(&args[0]).unwrap().keys_of(&args).map(|key| String::from_utf8_lossy(key).into_owned());
            keys.collect::<Vec<_>>().join(" ")
        };
        assert_eq!(
            [
                keys("mset a 1 b 2"),
                keys("get a"),
                keys("del a b"),
                keys("ping"),
                keys("copy a b replace"),
                keys("zunionstore to 2 a b weights 1 2"),
                keys("zinter 1 a"),
                keys("zinter 9 a"),
                keys("zinter x a"),
            ],
            ["a b", "a", "a b", "", "a b", "to a b", "a", "a", ""]
        );
    }
}
