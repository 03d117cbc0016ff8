//! The commands: their names, how many words they take, which of these are keys, and who carries them out.

use std::ops::Range;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use crate::resp::commands::{bits, dump, expiry, hashes, joins, keys, lcs, lists, ranges, scores, sets, strings};
use crate::resp::parse::Words;
use crate::resp::reply::{Answer, Refusal, Reply};
use crate::resp::scope::CommandScope;
use crate::resp::session::Session;
use crate::resp::update::ParseUpdate;
use crate::resp::words::{integer, is};
use crate::resp::{cluster, session};

/// Longest name of a command.
const NAME_MAX: usize = 24;

#[derive(Debug)]
pub(super) struct Command {
    pub(super) name: &'static str,
    /// How many words it has, its name among them; so many at least where it is below zero.
    pub(super) arity: i32,
    pub(super) does: Does,
    /// The first word that is a key, the last one, counted from the end where it is below zero, and from one to the
    /// next. Where the last number is 0, the second is the word that says how many keys follow it, and the first is a
    /// key besides.
    keys: (usize, i32, usize),
    pub(super) run: Run,
}

/// What a command does to keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Does {
    Nothing,
    /// It reads them.
    Read,
    /// It writes them.
    Write,
}

/// The asynchronous handler of a command that uses the store.
pub(super) type Handler = fn(CommandScope, Words) -> BoxFuture<'static, Answer>;

/// The way in which a command runs.
#[derive(Debug, Clone, Copy)]
pub(super) enum Run {
    /// Runs immediately, and may change the state of the connection for later commands.
    Now(fn(&mut Session, &Words) -> Answer),
    /// Runs at the listener, with reads and plain writes.
    Later(Handler),
    /// Runs atomically at an owner of the key, which is the first argument.
    Update(ParseUpdate),
    /// Starts at the listener. The handler may send the command, with one key at a time, to an owner as an update.
    Composite(Handler, ParseUpdate),
}

impl Run {
    /// Returns the function that runs at an owner of the key, if the command has one.
    pub(super) fn update(self) -> Option<ParseUpdate> {
        match self {
            Self::Update(parse) | Self::Composite(_, parse) => Some(parse),
            Self::Now(_) | Self::Later(_) => None,
        }
    }
}

impl Command {
    /// Whether it takes so many words.
    pub(super) fn takes(&self, words: usize) -> bool {
        let words = i32::try_from(words).unwrap_or(i32::MAX);
        if self.arity < 0 { words >= -self.arity } else { words == self.arity }
    }

    /// The keys among its words.
    pub(super) fn keys_of<'a>(&self, words: &'a [Bytes]) -> impl Iterator<Item = &'a Bytes> {
        let (first, last, step) = self.keys;
        let mut besides = 0..0;
        let mut begin = first;
        let mut end = words.len();

        if let Ok(last) = usize::try_from(last) {
            end = (last + 1).min(end);
            if self.counts_keys() {
                let count = words.get(last).and_then(|word| usize::try_from(integer(word).ok()?).ok()).unwrap_or(0);
                besides = first..first + usize::from(first > 0);
                (begin, end) = (last + 1, (last + 1).saturating_add(count).min(words.len()));
            }
        }

        let end = if begin == 0 { 0 } else { end };
        let among = move |places: Range<usize>| words.get(places).unwrap_or_default().iter();
        among(besides).chain(among(begin..end).step_by(step.max(1)))
    }

    /// Whether one of its words says how many keys it has.
    fn counts_keys(&self) -> bool {
        self.keys.1 > 0 && self.keys.2 == 0
    }

    /// As `COMMAND` lists it.
    fn describe(&self) -> Reply {
        let flag = match self.does {
            Does::Nothing => "fast",
            Does::Read => "readonly",
            Does::Write => "write",
        };
        let mut flags = vec![Reply::Simple(flag)];

        let (first, mut last, mut step) = self.keys;
        if self.counts_keys() {
            // Clients then ask `COMMAND GETKEYS`.
            flags.push(Reply::Simple("movablekeys"));
            (last, step) = (i32::from(first > 0), usize::from(first > 0));
        }

        Reply::Array(vec![
            Reply::word(self.name),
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

/// The command with this name, in letters of any case.
pub(super) fn find(name: &[u8]) -> Option<&'static Command> {
    let mut lower = [0; NAME_MAX];
    let lower = lower.get_mut(..name.len())?;
    lower.copy_from_slice(name);
    lower.make_ascii_lowercase();
    let at = COMMANDS.binary_search_by(|command| command.name.as_bytes().cmp(lower));
    at.ok().map(|at| &COMMANDS[at])
}

/// `COMMAND`: tells of this table.
fn command(_: &mut Session, words: &Words) -> Answer {
    let rest = &words[1..];
    let known = |word: &Bytes| find(word);
    match rest {
        [] => Ok(Reply::Array(COMMANDS.iter().map(Command::describe).collect())),
        [word] if is(word, "count") => Ok(Reply::count(COMMANDS.len())),
        [word, names @ ..] if is(word, "info") && !names.is_empty() => {
            Ok(Reply::Array(names.iter().map(|name| known(name).map_or(Reply::Null, Command::describe)).collect()))
        }
        [word] if is(word, "info") => Ok(Reply::Array(COMMANDS.iter().map(Command::describe).collect())),
        [word] if is(word, "list") => {
            Ok(Reply::Array(COMMANDS.iter().map(|command| Reply::word(command.name)).collect()))
        }
        // What a command does is in the documentation of Redis, and how it differs in this project's.
        [word, ..] if is(word, "docs") => Ok(Reply::Map(Vec::new())),
        [word, line @ ..] if is(word, "getkeys") && !line.is_empty() => {
            let command = known(&line[0]).ok_or(Refusal::of("ERR Invalid command specified"))?;
            let keys: Vec<Bytes> = command.keys_of(line).cloned().collect();
            if keys.is_empty() {
                Err(Refusal::of("ERR The command has no key arguments"))
            } else {
                Ok(Reply::all(keys))
            }
        }
        _ => Err(Refusal::SYNTAX),
    }
}

const fn now(name: &'static str, arity: i32, run: fn(&mut Session, &Words) -> Answer) -> Command {
    Command { name, arity, does: Does::Nothing, keys: (0, 0, 0), run: Run::Now(run) }
}

/// Builds the row of a read-modify-write command on one key.
const fn update(name: &'static str, arity: i32, parse: ParseUpdate) -> Command {
    Command { name, arity, does: Does::Write, keys: (1, 1, 1), run: Run::Update(parse) }
}

/// Builds the row of a command with a [`Handler`], and optionally an update function.
macro_rules! row {
    ($name:literal, $arity:literal, $does:ident, $keys:tt, $run:path) => {
        Command {
            name: $name,
            arity: $arity,
            does: Does::$does,
            keys: $keys,
            run: Run::Later(|scope, words| Box::pin($run(scope, words))),
        }
    };
    ($name:literal, $arity:literal, $does:ident, $keys:tt, $run:path, $update:path) => {
        Command {
            name: $name,
            arity: $arity,
            does: Does::$does,
            keys: $keys,
            run: Run::Composite(|scope, words| Box::pin($run(scope, words)), $update),
        }
    };
}

#[rustfmt::skip]
static COMMANDS: &[Command] = &[
    update("append", 3, strings::append),
    now("asking", 1, session::ok),
    now("auth", -2, session::auth),
    row!("bitcount", -2, Read, (1, 1, 1), bits::bitcount),
    now("client", -2, session::client),
    row!("cluster", -2, Nothing, (0, 0, 0), cluster::cluster),
    now("command", -1, command),
    now("config", -2, session::config),
    now("consistency", -1, session::consistency),
    row!("copy", -3, Write, (1, 2, 1), keys::copy),
    row!("dbsize", 1, Read, (0, 0, 0), keys::dbsize),
    update("decr", 2, strings::decr),
    update("decrby", 3, strings::decrby),
    row!("del", -2, Write, (1, -1, 1), keys::del, keys::del_update),
    row!("dump", 2, Read, (1, 1, 1), dump::dump),
    now("echo", 2, session::echo),
    row!("exists", -2, Read, (1, -1, 1), keys::exists),
    update("expire", -3, expiry::expire),
    update("expireat", -3, expiry::expireat),
    row!("expiretime", 2, Read, (1, 1, 1), expiry::expiretime),
    row!("flushall", -1, Write, (0, 0, 0), keys::flushall),
    row!("flushdb", -1, Write, (0, 0, 0), keys::flushdb),
    now("function", -2, session::scripts),
    row!("get", 2, Read, (1, 1, 1), strings::get),
    row!("getbit", 3, Read, (1, 1, 1), bits::getbit),
    update("getdel", 2, strings::getdel),
    row!("getex", -2, Write, (1, 1, 1), strings::getex, strings::getex_update),
    row!("getrange", 4, Read, (1, 1, 1), strings::getrange),
    update("getset", 3, strings::getset),
    update("hdel", -3, hashes::hdel),
    now("hello", -1, session::hello),
    row!("hexists", 3, Read, (1, 1, 1), hashes::hexists),
    row!("hget", 3, Read, (1, 1, 1), hashes::hget),
    row!("hgetall", 2, Read, (1, 1, 1), hashes::hgetall),
    update("hincrby", 4, hashes::hincrby),
    update("hincrbyfloat", 4, hashes::hincrbyfloat),
    row!("hkeys", 2, Read, (1, 1, 1), hashes::hkeys),
    row!("hlen", 2, Read, (1, 1, 1), hashes::hlen),
    row!("hmget", -3, Read, (1, 1, 1), hashes::hmget),
    update("hmset", -4, hashes::hmset),
    row!("hrandfield", -2, Read, (1, 1, 1), hashes::hrandfield),
    row!("hscan", -3, Read, (1, 1, 1), hashes::hscan),
    update("hset", -4, hashes::hset),
    update("hsetnx", 4, hashes::hsetnx),
    row!("hstrlen", 3, Read, (1, 1, 1), hashes::hstrlen),
    row!("hvals", 2, Read, (1, 1, 1), hashes::hvals),
    update("incr", 2, strings::incr),
    update("incrby", 3, strings::incrby),
    update("incrbyfloat", 3, strings::incrbyfloat),
    now("info", -1, session::info),
    row!("keys", 2, Read, (0, 0, 0), keys::keys),
    row!("lcs", -3, Read, (1, 2, 1), lcs::lcs),
    row!("lindex", 3, Read, (1, 1, 1), lists::lindex),
    update("linsert", 5, lists::linsert),
    row!("llen", 2, Read, (1, 1, 1), lists::llen),
    Command { keys: (1, 2, 1), ..update("lmove", 5, lists::lmove) },
    row!("lmpop", -4, Write, (0, 1, 0), joins::lmpop, joins::lmpop_update),
    update("lpop", -2, lists::lpop),
    row!("lpos", -3, Read, (1, 1, 1), lists::lpos),
    update("lpush", -3, lists::lpush),
    update("lpushx", -3, lists::lpushx),
    row!("lrange", 4, Read, (1, 1, 1), lists::lrange),
    update("lrem", 4, lists::lrem),
    update("lset", 4, lists::lset),
    update("ltrim", 4, lists::ltrim),
    row!("memory", -2, Read, (2, 2, 1), keys::memory),
    row!("mget", -2, Read, (1, -1, 1), strings::mget),
    row!("mset", -3, Write, (1, -1, 2), strings::mset),
    row!("msetnx", -3, Write, (1, -1, 2), strings::msetnx),
    row!("object", -2, Read, (2, 2, 1), keys::object),
    update("persist", 2, expiry::persist),
    update("pexpire", -3, expiry::pexpire),
    update("pexpireat", -3, expiry::pexpireat),
    row!("pexpiretime", 2, Read, (1, 1, 1), expiry::pexpiretime),
    now("ping", -1, session::ping),
    row!("psetex", 4, Write, (1, 1, 1), strings::psetex),
    row!("pttl", 2, Read, (1, 1, 1), expiry::pttl),
    now("quit", -1, session::quit),
    row!("randomkey", 1, Read, (0, 0, 0), keys::randomkey),
    now("readonly", 1, session::ok),
    now("readwrite", 1, session::ok),
    now("reset", 1, session::reset),
    row!("restore", -4, Write, (1, 1, 1), dump::restore),
    update("rpop", -2, lists::rpop),
    Command { keys: (1, 2, 1), ..update("rpoplpush", 3, lists::rpoplpush) },
    update("rpush", -3, lists::rpush),
    update("rpushx", -3, lists::rpushx),
    update("sadd", -3, sets::sadd),
    row!("scan", -2, Read, (0, 0, 0), keys::scan),
    row!("scard", 2, Read, (1, 1, 1), sets::scard),
    now("script", -2, session::scripts),
    row!("sdiff", -2, Read, (1, -1, 1), sets::sdiff),
    row!("sdiffstore", -3, Write, (1, -1, 1), sets::sdiffstore),
    now("select", 2, session::select),
    row!("set", -3, Write, (1, 1, 1), strings::set, strings::set_update),
    update("setbit", 4, bits::setbit),
    row!("setex", 4, Write, (1, 1, 1), strings::setex),
    row!("setnx", 3, Write, (1, 1, 1), strings::setnx),
    update("setrange", 4, strings::setrange),
    row!("sinter", -2, Read, (1, -1, 1), sets::sinter),
    row!("sintercard", -3, Read, (0, 1, 0), sets::sintercard),
    row!("sinterstore", -3, Write, (1, -1, 1), sets::sinterstore),
    row!("sismember", 3, Read, (1, 1, 1), sets::sismember),
    row!("smembers", 2, Read, (1, 1, 1), sets::smembers),
    row!("smismember", -3, Read, (1, 1, 1), sets::smismember),
    update("spop", -2, sets::spop),
    row!("srandmember", -2, Read, (1, 1, 1), sets::srandmember),
    update("srem", -3, sets::srem),
    row!("sscan", -3, Read, (1, 1, 1), sets::sscan),
    row!("strlen", 2, Read, (1, 1, 1), strings::strlen),
    row!("substr", 4, Read, (1, 1, 1), strings::getrange),
    row!("sunion", -2, Read, (1, -1, 1), sets::sunion),
    row!("sunionstore", -3, Write, (1, -1, 1), sets::sunionstore),
    now("time", 1, session::time),
    row!("touch", -2, Read, (1, -1, 1), keys::exists),
    row!("ttl", 2, Read, (1, 1, 1), expiry::ttl),
    row!("type", 2, Read, (1, 1, 1), keys::kind),
    row!("unlink", -2, Write, (1, -1, 1), keys::del, keys::del_update),
    row!("wait", 3, Nothing, (0, 0, 0), keys::wait),
    update("zadd", -4, scores::zadd),
    row!("zcard", 2, Read, (1, 1, 1), scores::zcard),
    row!("zcount", 4, Read, (1, 1, 1), ranges::zcount),
    row!("zdiff", -3, Read, (0, 1, 0), joins::zdiff),
    row!("zdiffstore", -4, Write, (1, 2, 0), joins::zdiffstore),
    update("zincrby", 4, scores::zincrby),
    row!("zinter", -3, Read, (0, 1, 0), joins::zinter),
    row!("zintercard", -3, Read, (0, 1, 0), joins::zintercard),
    row!("zinterstore", -4, Write, (1, 2, 0), joins::zinterstore),
    row!("zlexcount", 4, Read, (1, 1, 1), ranges::zlexcount),
    row!("zmpop", -4, Write, (0, 1, 0), joins::zmpop, joins::zmpop_update),
    row!("zmscore", -3, Read, (1, 1, 1), scores::zmscore),
    update("zpopmax", -2, scores::zpopmax),
    update("zpopmin", -2, scores::zpopmin),
    row!("zrandmember", -2, Read, (1, 1, 1), scores::zrandmember),
    row!("zrange", -4, Read, (1, 1, 1), ranges::zrange),
    row!("zrangebylex", -4, Read, (1, 1, 1), ranges::zrangebylex),
    row!("zrangebyscore", -4, Read, (1, 1, 1), ranges::zrangebyscore),
    row!("zrangestore", -5, Write, (1, 2, 1), ranges::zrangestore),
    row!("zrank", 3, Read, (1, 1, 1), scores::zrank),
    update("zrem", -3, scores::zrem),
    update("zremrangebylex", 4, ranges::zremrangebylex),
    update("zremrangebyrank", 4, ranges::zremrangebyrank),
    update("zremrangebyscore", 4, ranges::zremrangebyscore),
    row!("zrevrange", -4, Read, (1, 1, 1), ranges::zrevrange),
    row!("zrevrangebylex", -4, Read, (1, 1, 1), ranges::zrevrangebylex),
    row!("zrevrangebyscore", -4, Read, (1, 1, 1), ranges::zrevrangebyscore),
    row!("zrevrank", 3, Read, (1, 1, 1), scores::zrevrank),
    row!("zscan", -3, Read, (1, 1, 1), scores::zscan),
    row!("zscore", 3, Read, (1, 1, 1), scores::zscore),
    row!("zunion", -3, Read, (0, 1, 0), joins::zunion),
    row!("zunionstore", -4, Write, (1, 2, 0), joins::zunionstore),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_found_by_name() {
        assert!(COMMANDS.is_sorted_by(|one, other| one.name < other.name), "the table is searched by halves");
        assert!(COMMANDS.iter().all(|command| find(command.name.as_bytes()).is_some()));
        assert!(find(b"GeT").is_some() && find(b"nope").is_none() && find(&[b'a'; 100]).is_none());
    }

    #[test]
    fn keys_are_found_among_the_words() {
        let keys = |line: &str| {
            let words: Words = line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
            let keys = find(&words[0]).unwrap().keys_of(&words).map(|key| String::from_utf8_lossy(key).into_owned());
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
