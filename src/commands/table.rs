//! The command table: each command's name, arity, key positions, function and properties.

use std::sync::LazyLock;

use bytes::Bytes;
use dynamomini_collections::ValueKind::{Hash, List, Set, SortedSet};
use dynamomini_wire::pubsub::ChannelKind;

use crate::args::is;
use crate::command::Combine::{Acknowledge, Concatenate, Count};
use crate::command::Flag::{
    AddsData, AllowsSiblings, Barrier, Expensive, HeaderOnly, LogsIn, NeedsAllKeys, NoAuth, NoScript, NullIfAbsent,
    ReadsClock, ReadsType, ScansString, ShardChannels, Subscribes, Unsubscribes, WhileSubscribed, WholeDatabase,
};
use crate::command::Indexed::{Element, Length, Members, Pop, Push};
use crate::command::{Command, Control, Handler, KeyAccess, KeyPositions, Run, SessionCommand};
use crate::reply::{CommandError, CommandResult, Reply};
use crate::script::EvalKind;
use crate::types::blocking::BlockingForm;
use crate::types::members::End;
use crate::types::streams::{claims, entries, groups};
use crate::types::{
    bitfield, bits, blocking, database, dump, expiry, hashes, hyperloglog, joins, keyless, keys, lcs, lists, ranges,
    scores, sets, sort, streams, strings,
};
use crate::update::{OnKeys, ParsePut, ParseUpdate, Read, ReadAll, Store};
use crate::{events, subcommands};

const NO_KEYS: KeyPositions = (0, 0, 0);
const ONE_KEY: KeyPositions = (1, 1, 1);

/// The error for a forwarded command that this node cannot decode or does not know.
pub(super) const UNSUPPORTED: CommandError = CommandError::from_static(
    "ERR the node that owns this key does not support the command; it may run an older version",
);

/// Looks up a command by name, ignoring case.
pub fn find(name: &[u8]) -> Option<&'static Command> {
    // Searching the table itself would miss the CPU cache twice in each step.
    static PREFIXES: LazyLock<Vec<u64>> =
        LazyLock::new(|| COMMANDS.iter().map(|command| prefix(command.name.as_bytes())).collect());

    let wanted = prefix(name);
    let first = PREFIXES.partition_point(|prefix| *prefix < wanted);
    let mut candidates = COMMANDS[first..].iter().zip(&PREFIXES[first..]).take_while(|(_, prefix)| **prefix == wanted);
    candidates.find(|(command, _)| is(name, command.name)).map(|(command, _)| command)
}

/// Returns the first bytes of a name in lowercase, as a number that sorts like the name.
fn prefix(name: &[u8]) -> u64 {
    u64::from_be_bytes(std::array::from_fn(|index| name.get(index).map_or(0, u8::to_ascii_lowercase)))
}

/// Looks up a command that a listener has sent, and checks its arity.
pub(super) fn find_forwarded(args: &[Bytes]) -> Result<&'static Command, CommandError> {
    let name = args.first().ok_or(UNSUPPORTED)?;
    let command = find(name).or_else(|| is(name, MERGE_SKETCH.name).then_some(&MERGE_SKETCH));
    command.filter(|command| command.accepts_arity(args.len())).ok_or(UNSUPPORTED)
}

/// Returns the kind of a command that runs a script, or `None` for any other command.
pub fn eval_kind(args: &[Bytes]) -> Option<EvalKind> {
    match find(args.first()?)?.run {
        Run::Script(kind) => Some(kind),
        _ => None,
    }
}

/// Returns the number of a command's row.
pub fn index_of(command: &Command) -> usize {
    COMMANDS.element_offset(command).unwrap_or(usize::MAX)
}

/// Runs `COMMAND`, which describes this table.
pub fn describe(args: &[Bytes]) -> CommandResult {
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

const fn immediate(name: &'static str, arity: i32, command: SessionCommand) -> Command {
    Command::new(name, arity, KeyAccess::Nothing, NO_KEYS, Run::Immediate(command))
}

const fn listener(name: &'static str, arity: i32, handler: Handler) -> Command {
    Command::new(name, arity, KeyAccess::Nothing, NO_KEYS, Run::Listener).via(handler)
}

const fn control(name: &'static str, arity: i32, control: Control) -> Command {
    Command::new(name, arity, KeyAccess::Nothing, NO_KEYS, Run::Transaction(control))
}

const fn keyless(name: &'static str, arity: i32, run: fn(&[Bytes], u64) -> CommandResult) -> Command {
    Command::new(name, arity, KeyAccess::Nothing, NO_KEYS, Run::Keyless(run))
}

const fn read(name: &'static str, arity: i32, read: Read) -> Command {
    Command::new(name, arity, KeyAccess::Read, ONE_KEY, Run::Read(read))
}

const fn read_all(name: &'static str, arity: i32, keys: KeyPositions, read: ReadAll) -> Command {
    Command::new(name, arity, KeyAccess::Read, keys, Run::ReadAll(read))
}

const fn store(name: &'static str, arity: i32, keys: KeyPositions, compute: Store) -> Command {
    Command::new(name, arity, KeyAccess::Write, keys, Run::Store(compute))
}

const fn put(name: &'static str, arity: i32, parse: ParsePut) -> Command {
    Command::new(name, arity, KeyAccess::Write, ONE_KEY, Run::Put(parse))
}

const fn update(name: &'static str, arity: i32, parse: ParseUpdate) -> Command {
    Command::new(name, arity, KeyAccess::Write, ONE_KEY, Run::Update(parse))
}

const fn on_keys(name: &'static str, arity: i32, keys: KeyPositions, run: OnKeys) -> Command {
    Command::new(name, arity, KeyAccess::Write, keys, Run::OnKeys(run))
}

const fn reads_keys(name: &'static str, arity: i32, keys: KeyPositions, run: OnKeys) -> Command {
    Command::new(name, arity, KeyAccess::Read, keys, Run::OnKeys(run))
}

const fn reads_streams(name: &'static str, arity: i32, access: KeyAccess) -> Command {
    Command::new(name, arity, access, NO_KEYS, Run::Blocking(BlockingForm::Streams, streams::read::xread))
}

const fn blocks(name: &'static str, arity: i32, keys: KeyPositions, form: BlockingForm, run: OnKeys) -> Command {
    Command::new(name, arity, KeyAccess::Write, keys, Run::Blocking(form, run))
}

const fn whole_database(name: &'static str, arity: i32, access: KeyAccess, run: OnKeys) -> Command {
    Command::new(name, arity, access, NO_KEYS, Run::OnKeys(run)).with(WholeDatabase).with(NeedsAllKeys)
}

const fn publish(name: &'static str, kind: ChannelKind) -> Command {
    Command::new(name, 3, KeyAccess::Nothing, NO_KEYS, Run::Publish(kind))
}

const fn script(name: &'static str, kind: EvalKind) -> Command {
    let access = if kind.is_read_only { KeyAccess::Read } else { KeyAccess::Write };
    Command::new(name, -3, access, (0, 2, 0), Run::Script(kind))
}

/// The write of a `PFMERGE` whose sources a listener has read. It is not in the table, so clients cannot send it.
pub static MERGE_SKETCH: Command = update("merge-sketch", 3, hyperloglog::merge_sketch).with(AddsData);

/// All commands, sorted by name.
#[rustfmt::skip]
pub static COMMANDS: &[Command] = &[
    update("append", 3, strings::append).with(AddsData),
    immediate("asking", 1, SessionCommand::NoEffect),
    immediate("auth", -2, SessionCommand::Auth).with(NoAuth).with(LogsIn),
    read("bitcount", -2, bits::bitcount).with(ScansString),
    update("bitfield", -2, bitfield::bitfield).with(AddsData).event("setbit"),
    read("bitfield_ro", -2, bitfield::bitfield_ro),
    store("bitop", -4, (2, -1, 1), bits::bitop).with(AddsData).with(ScansString).event("set"),
    read("bitpos", -3, bits::bitpos).with(ScansString),
    blocks("blmove", 6, (1, 2, 1), BlockingForm::Move, blocking::blmove).with(AddsData).with(NoScript)
        .events(events::lmove),
    blocks("blmpop", -5, (0, 2, 0), BlockingForm::MultiPop, joins::lmpop).events(events::mpop),
    blocks("blpop", -3, (1, -2, 1), BlockingForm::Pop, blocking::blpop).with(NoScript).event("lpop"),
    blocks("brpop", -3, (1, -2, 1), BlockingForm::Pop, blocking::brpop).with(NoScript).event("rpop"),
    blocks("brpoplpush", 4, (1, 2, 1), BlockingForm::Move, blocking::blmove).with(AddsData).with(NoScript)
        .events(events::lmove),
    blocks("bzmpop", -5, (0, 2, 0), BlockingForm::MultiPop, joins::zmpop).events(events::mpop),
    blocks("bzpopmax", -3, (1, -2, 1), BlockingForm::Pop, blocking::bzpopmax).with(NoScript).event("zpopmax"),
    blocks("bzpopmin", -3, (1, -2, 1), BlockingForm::Pop, blocking::bzpopmin).with(NoScript).event("zpopmin"),
    immediate("client", -2, SessionCommand::Client).via(Handler::Client).subcommands(subcommands::CLIENT),
    listener("cluster", -2, Handler::Cluster).subcommands(subcommands::CLUSTER),
    immediate("command", -1, SessionCommand::Describe).subcommands(subcommands::COMMAND),
    immediate("config", -2, SessionCommand::Config).via(Handler::ConfigSet).subcommands(subcommands::CONFIG),
    immediate("consistency", -1, SessionCommand::Consistency),
    on_keys("copy", -3, (1, 2, 1), keys::copy).via(Handler::Copy).with(AddsData).with(NeedsAllKeys)
        .events(events::copy),
    whole_database("dbsize", 1, KeyAccess::Read, database::dbsize).via(Handler::Dbsize),
    update("decr", 2, strings::decr).with(AddsData).event("incrby"),
    update("decrby", 3, strings::decrby).with(AddsData).event("incrby"),
    on_keys("del", -2, (1, -1, 1), keys::del).via(Handler::Del).with(HeaderOnly).with(AllowsSiblings).overwrites()
        .splits(Count),
    control("discard", 1, Control::Discard),
    read("dump", 2, dump::dump).with(ScansString).with(NullIfAbsent),
    keyless("echo", 2, keyless::echo),
    script("eval", EvalKind { is_by_id: false, is_read_only: false }),
    script("eval_ro", EvalKind { is_by_id: false, is_read_only: true }),
    script("evalsha", EvalKind { is_by_id: true, is_read_only: false }),
    script("evalsha_ro", EvalKind { is_by_id: true, is_read_only: true }),
    control("exec", 1, Control::Exec).with(Barrier),
    read_all("exists", -2, (1, -1, 1), keys::exists).with(HeaderOnly).with(AllowsSiblings).splits(Count),
    update("expire", -3, expiry::expire),
    update("expireat", -3, expiry::expireat),
    read("expiretime", 2, expiry::expiretime).with(HeaderOnly),
    Command::new("flushall", -1, KeyAccess::Write, NO_KEYS, Run::Listener).via(Handler::Flushall),
    whole_database("flushdb", -1, KeyAccess::Write, database::flushdb).via(Handler::Flushdb),
    immediate("function", -2, SessionCommand::Function).subcommands(subcommands::FUNCTION),
    read("get", 2, strings::get).with(NullIfAbsent),
    read("getbit", 3, bits::getbit),
    update("getdel", 2, strings::getdel),
    update("getex", -2, strings::getex).via(Handler::Getex),
    read("getrange", 4, strings::getrange),
    update("getset", 3, strings::getset).with(AddsData).event("set"),
    update("hdel", -3, hashes::hdel).indexed(Members(Hash)),
    immediate("hello", -1, SessionCommand::Hello).with(NoAuth).with(LogsIn),
    read("hexists", 3, hashes::hexists).indexed(Members(Hash)),
    read("hget", 3, hashes::hget).indexed(Members(Hash)),
    read("hgetall", 2, hashes::hgetall),
    update("hincrby", 4, hashes::hincrby).with(AddsData).indexed(Members(Hash)),
    update("hincrbyfloat", 4, hashes::hincrbyfloat).with(AddsData).indexed(Members(Hash)),
    read("hkeys", 2, hashes::hkeys),
    read("hlen", 2, hashes::hlen).indexed(Length(Hash)),
    read("hmget", -3, hashes::hmget).indexed(Members(Hash)),
    update("hmset", -4, hashes::hmset).with(AddsData).indexed(Members(Hash)).event("hset"),
    read("hrandfield", -2, hashes::hrandfield),
    read("hscan", -3, hashes::hscan),
    update("hset", -4, hashes::hset).with(AddsData).indexed(Members(Hash)),
    update("hsetnx", 4, hashes::hsetnx).with(AddsData).indexed(Members(Hash)).event("hset"),
    read("hstrlen", 3, hashes::hstrlen).indexed(Members(Hash)),
    read("hvals", 2, hashes::hvals),
    update("incr", 2, strings::incr).with(AddsData).event("incrby"),
    update("incrby", 3, strings::incrby).with(AddsData),
    update("incrbyfloat", 3, strings::incrbyfloat).with(AddsData),
    listener("info", -1, Handler::Info),
    whole_database("keys", 2, KeyAccess::Read, database::keys).via(Handler::Keys),
    immediate("latency", -2, SessionCommand::Latency).subcommands(subcommands::LATENCY),
    read_all("lcs", -3, (1, 2, 1), lcs::lcs),
    read("lindex", 3, lists::lindex).indexed(Element),
    update("linsert", 5, lists::linsert).with(AddsData),
    read("llen", 2, lists::llen).indexed(Length(List)),
    on_keys("lmove", 5, (1, 2, 1), lists::lmove).via(Handler::Lmove).with(AddsData).events(events::lmove),
    on_keys("lmpop", -4, (0, 1, 0), joins::lmpop).via(Handler::Lmpop).events(events::mpop),
    update("lpop", -2, lists::lpop).indexed(Pop(End::Left)),
    read("lpos", -3, lists::lpos),
    update("lpush", -3, lists::lpush).with(AddsData).indexed(Push(End::Left)),
    update("lpushx", -3, lists::lpushx).with(AddsData).event("lpush"),
    read("lrange", 4, lists::lrange),
    update("lrem", 4, lists::lrem),
    update("lset", 4, lists::lset).with(AddsData),
    update("ltrim", 4, lists::ltrim),
    read_all("memory", -2, (2, 2, 1), keys::memory).subcommands(subcommands::MEMORY).with(HeaderOnly),
    read_all("mget", -2, (1, -1, 1), strings::mget).splits(Concatenate),
    on_keys("mset", -3, (1, -1, 2), strings::mset).via(Handler::Mset).with(AddsData).overwrites().splits(Acknowledge)
        .event("set"),
    on_keys("msetnx", -3, (1, -1, 2), strings::msetnx).via(Handler::Msetnx).with(AddsData).with(HeaderOnly)
        .with(AllowsSiblings).event("set"),
    control("multi", 1, Control::Multi),
    read_all("object", -2, (2, 2, 1), keys::object).subcommands(subcommands::OBJECT),
    update("persist", 2, expiry::persist),
    update("pexpire", -3, expiry::pexpire),
    update("pexpireat", -3, expiry::pexpireat),
    read("pexpiretime", 2, expiry::pexpiretime).with(HeaderOnly),
    update("pfadd", -2, hyperloglog::pfadd).with(AddsData),
    read_all("pfcount", -2, (1, -1, 1), hyperloglog::pfcount).with(ScansString),
    on_keys("pfmerge", -2, (1, -1, 1), hyperloglog::pfmerge).via(Handler::Pfmerge).with(AddsData).event("pfadd"),
    keyless("ping", -1, keyless::ping).with(WhileSubscribed),
    put("psetex", 4, strings::psetex).with(AddsData).overwrites().events(events::setex),
    immediate("psubscribe", -2, SessionCommand::Psubscribe).with(Subscribes),
    read("pttl", 2, expiry::pttl).with(HeaderOnly),
    publish("publish", ChannelKind::Plain),
    listener("pubsub", -2, Handler::Pubsub).subcommands(subcommands::PUBSUB),
    immediate("punsubscribe", -1, SessionCommand::Punsubscribe).with(Unsubscribes),
    immediate("quit", -1, SessionCommand::Quit).with(NoAuth).with(WhileSubscribed),
    whole_database("randomkey", 1, KeyAccess::Read, database::randomkey).via(Handler::Randomkey),
    immediate("readonly", 1, SessionCommand::NoEffect),
    immediate("readwrite", 1, SessionCommand::NoEffect),
    on_keys("rename", 3, (1, 2, 1), keys::rename).via(Handler::Rename).events(events::rename),
    on_keys("renamenx", 3, (1, 2, 1), keys::renamenx).via(Handler::Renamenx).events(events::rename),
    immediate("reset", 1, SessionCommand::Reset).with(NoAuth).with(WhileSubscribed),
    put("restore", -4, dump::restore).with(AddsData).with(Expensive).events(events::restore),
    immediate("role", 1, SessionCommand::Role),
    update("rpop", -2, lists::rpop).indexed(Pop(End::Right)),
    on_keys("rpoplpush", 3, (1, 2, 1), lists::lmove).via(Handler::Lmove).with(AddsData).events(events::lmove),
    update("rpush", -3, lists::rpush).with(AddsData).indexed(Push(End::Right)),
    update("rpushx", -3, lists::rpushx).with(AddsData).event("rpush"),
    update("sadd", -3, sets::sadd).with(AddsData).indexed(Members(Set)),
    whole_database("scan", -2, KeyAccess::Read, database::scan).via(Handler::Scan).with(HeaderOnly).with(ReadsType),
    read("scard", 2, sets::scard).indexed(Length(Set)),
    listener("script", -2, Handler::Script).with(Barrier).subcommands(subcommands::SCRIPT),
    read_all("sdiff", -2, (1, -1, 1), sets::sdiff),
    store("sdiffstore", -3, (1, -1, 1), sets::sdiffstore).with(AddsData),
    immediate("select", 2, SessionCommand::Select),
    listener("sentinel", -2, Handler::Sentinel),
    update("set", -3, strings::set).via(Handler::Set).with(AddsData).overwrites_if(strings::is_plain_set)
        .events(events::set),
    update("setbit", 4, bits::setbit).with(AddsData),
    put("setex", 4, strings::setex).with(AddsData).overwrites().events(events::setex),
    put("setnx", 3, strings::setnx).with(AddsData).with(HeaderOnly).with(AllowsSiblings).event("set"),
    update("setrange", 4, strings::setrange).with(AddsData),
    read_all("sinter", -2, (1, -1, 1), sets::sinter),
    read_all("sintercard", -3, (0, 1, 0), sets::sintercard),
    store("sinterstore", -3, (1, -1, 1), sets::sinterstore).with(AddsData),
    read("sismember", 3, sets::sismember).indexed(Members(Set)),
    immediate("slowlog", -2, SessionCommand::Slowlog).subcommands(subcommands::SLOWLOG),
    read("smembers", 2, sets::smembers),
    read("smismember", -3, sets::smismember).indexed(Members(Set)),
    on_keys("smove", 4, (1, 2, 1), sets::smove).events(events::smove),
    on_keys("sort", -2, ONE_KEY, sort::sort).via(Handler::Sort).with(AddsData).event("sortstore"),
    reads_keys("sort_ro", -2, ONE_KEY, sort::sort_ro).via(Handler::SortRo),
    update("spop", -2, sets::spop),
    publish("spublish", ChannelKind::Shard),
    read("srandmember", -2, sets::srandmember),
    update("srem", -3, sets::srem).indexed(Members(Set)),
    read("sscan", -3, sets::sscan),
    immediate("ssubscribe", -2, SessionCommand::Ssubscribe).with(Subscribes).with(ShardChannels),
    read("strlen", 2, strings::strlen).with(HeaderOnly).with(ReadsType),
    immediate("subscribe", -2, SessionCommand::Subscribe).with(Subscribes),
    read("substr", 4, strings::getrange),
    read_all("sunion", -2, (1, -1, 1), sets::sunion),
    store("sunionstore", -3, (1, -1, 1), sets::sunionstore).with(AddsData),
    immediate("sunsubscribe", -1, SessionCommand::Sunsubscribe).with(Unsubscribes).with(ShardChannels),
    keyless("time", 1, keyless::time).with(ReadsClock),
    read_all("touch", -2, (1, -1, 1), keys::exists).with(HeaderOnly).with(AllowsSiblings).splits(Count),
    read("ttl", 2, expiry::ttl).with(HeaderOnly),
    read("type", 2, keys::type_of).with(HeaderOnly).with(ReadsType),
    on_keys("unlink", -2, (1, -1, 1), keys::del).via(Handler::Del).with(HeaderOnly).with(AllowsSiblings).overwrites()
        .splits(Count),
    immediate("unsubscribe", -1, SessionCommand::Unsubscribe).with(Unsubscribes),
    control("unwatch", 1, Control::Unwatch),
    listener("wait", 3, Handler::Wait).with(Barrier),
    Command::new("watch", -2, KeyAccess::Nothing, (1, -1, 1), Run::Transaction(Control::Watch)).with(Barrier),
    on_keys("xack", -4, ONE_KEY, groups::xack),
    on_keys("xadd", -5, ONE_KEY, entries::xadd).with(AddsData),
    on_keys("xautoclaim", -6, ONE_KEY, claims::xautoclaim),
    on_keys("xclaim", -6, ONE_KEY, claims::xclaim),
    on_keys("xdel", -3, ONE_KEY, entries::xdel),
    on_keys("xgroup", -2, (2, 2, 1), groups::xgroup).subcommands(subcommands::XGROUP).adds_data_unless(groups::creates_nothing),
    reads_keys("xinfo", -2, (2, 2, 1), streams::info::xinfo).subcommands(subcommands::XINFO),
    reads_keys("xlen", 2, ONE_KEY, entries::xlen),
    reads_keys("xpending", -3, ONE_KEY, groups::xpending),
    reads_keys("xrange", -4, ONE_KEY, entries::xrange),
    reads_streams("xread", -4, KeyAccess::Read),
    reads_streams("xreadgroup", -7, KeyAccess::Write),
    reads_keys("xrevrange", -4, ONE_KEY, entries::xrevrange),
    on_keys("xsetid", -3, ONE_KEY, entries::xsetid).with(AddsData),
    on_keys("xtrim", -4, ONE_KEY, entries::xtrim),
    update("zadd", -4, scores::zadd).with(AddsData).indexed(Members(SortedSet)).events(events::zadd),
    read("zcard", 2, scores::zcard).indexed(Length(SortedSet)),
    read("zcount", 4, ranges::zcount),
    read_all("zdiff", -3, (0, 1, 0), joins::zdiff),
    store("zdiffstore", -4, (1, 2, 0), joins::zdiffstore).with(AddsData),
    update("zincrby", 4, scores::zincrby).with(AddsData).indexed(Members(SortedSet)).event("zincr"),
    read_all("zinter", -3, (0, 1, 0), joins::zinter),
    read_all("zintercard", -3, (0, 1, 0), joins::zintercard),
    store("zinterstore", -4, (1, 2, 0), joins::zinterstore).with(AddsData),
    read("zlexcount", 4, ranges::zlexcount),
    on_keys("zmpop", -4, (0, 1, 0), joins::zmpop).via(Handler::Zmpop).events(events::mpop),
    read("zmscore", -3, scores::zmscore).indexed(Members(SortedSet)),
    update("zpopmax", -2, scores::zpopmax),
    update("zpopmin", -2, scores::zpopmin),
    read("zrandmember", -2, scores::zrandmember),
    read("zrange", -4, ranges::zrange),
    read("zrangebylex", -4, ranges::zrangebylex),
    read("zrangebyscore", -4, ranges::zrangebyscore),
    store("zrangestore", -5, (1, 2, 1), ranges::zrangestore).with(AddsData),
    read("zrank", 3, scores::zrank),
    update("zrem", -3, scores::zrem).indexed(Members(SortedSet)),
    update("zremrangebylex", 4, ranges::zremrangebylex),
    update("zremrangebyrank", 4, ranges::zremrangebyrank),
    update("zremrangebyscore", 4, ranges::zremrangebyscore),
    read("zrevrange", -4, ranges::zrevrange),
    read("zrevrangebylex", -4, ranges::zrevrangebylex),
    read("zrevrangebyscore", -4, ranges::zrevrangebyscore),
    read("zrevrank", 3, scores::zrevrank),
    read("zscan", -3, scores::zscan),
    read("zscore", 3, scores::zscore).indexed(Members(SortedSet)),
    read_all("zunion", -3, (0, 1, 0), joins::zunion),
    store("zunionstore", -4, (1, 2, 0), joins::zunionstore).with(AddsData),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_found_by_name() {
        assert!(COMMANDS.is_sorted_by(|one, other| one.name < other.name), "binary search needs a sorted table");
        assert!(COMMANDS.iter().all(|command| find(command.name.as_bytes()).is_some()));
        assert!(find(b"GeT").is_some() && find(b"nope").is_none() && find(&[b'a'; 100]).is_none());
    }

    #[test]
    fn extracts_keys_from_args() {
        let keys = |line: &str| {
            let args: Vec<Bytes> = line.split(' ').map(|arg| Bytes::copy_from_slice(arg.as_bytes())).collect();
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
                keys("bitop and to a b"),
                keys("sort a by store get store"),
                keys("sort a store x limit 0 1 store to desc"),
            ],
            ["a b", "a", "a b", "", "a b", "to a b", "a", "a", "", "to a b", "a", "a to"]
        );
    }
}
