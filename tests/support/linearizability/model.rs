//! The sequential specification of one key, for Redis commands and for the native client (the Rust client library).
//!
//! The model has no clock, because the nodes' clocks may be wrong by any amount. A TTL in seconds never runs out. A key
//! with a TTL in milliseconds may expire before any operation, and then stays absent until it is written again.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::linearizability::stream_model::{self, GROUP_EXISTS, KEY_REQUIRED, NO_GROUP, Stream};
use crate::resp_client::Reply;

pub(crate) const WRONG_TYPE: &str = "WRONGTYPE";
pub(crate) const NOT_AN_INTEGER: &str = "ERR value is not an integer";
const FIELD_NOT_AN_INTEGER: &str = "ERR hash value is not an integer";
pub(crate) const OVERFLOW: &str = "ERR increment or decrement would overflow";
pub(crate) const NO_SUCH_KEY: &str = "ERR no such key";
const OUT_OF_RANGE: &str = "ERR index out of range";
/// The reply that stands for a native write whose condition does not hold.
pub(crate) const CONDITION_FAILED: &str = "CONDITION";

/// Prefixes of the errors that depend on the key's state. The checker treats them like any other reply.
const STATE_ERRORS: [&str; 10] = [
    WRONG_TYPE,
    NOT_AN_INTEGER,
    FIELD_NOT_AN_INTEGER,
    OVERFLOW,
    NO_SUCH_KEY,
    OUT_OF_RANGE,
    CONDITION_FAILED,
    NO_GROUP,
    GROUP_EXISTS,
    KEY_REQUIRED,
];

/// The Redis commands of the model that never write.
const READS: [&str; 29] = [
    "GET",
    "MGET",
    "STRLEN",
    "GETBIT",
    "EXISTS",
    "TYPE",
    "TTL",
    "HGET",
    "HGETALL",
    "HLEN",
    "HEXISTS",
    "SMEMBERS",
    "SISMEMBER",
    "SCARD",
    "LRANGE",
    "LLEN",
    "LINDEX",
    "ZRANGE",
    "ZSCORE",
    "ZCARD",
    "ZRANK",
    "XLEN",
    "XRANGE",
    "XREVRANGE",
    "XREAD",
    "XPENDING",
    "XINFO",
    "PFCOUNT",
    "SORT_RO",
];

/// The elements that workloads add to a HyperLogLog, each with its register and its sparse encoding, in register order.
const SKETCH_ELEMENTS: [(&str, u16, u8); 3] = [("c", 8_436, 0x80), ("a", 12_711, 0x84), ("b", 15_780, 0x80)];

/// Checks whether a Redis command never writes.
pub(crate) fn is_read(name: &str) -> bool {
    READS.contains(&name)
}

/// An operation on one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Command {
    /// The name and arguments of a Redis command, without the key.
    Redis(Vec<String>),
    /// A Redis `WATCH`. `context` is an ID by which the later transaction refers to this `WATCH`.
    Watch { context: u64 },
    /// Redis commands that run atomically, in a transaction or a script.
    Atomic {
        commands: Vec<Self>,
        /// The context of the preceding `WATCH`, if any.
        watch: Option<u64>,
        /// Whether the cluster may remove tombstones during the test. In that case, a transaction whose watched key has
        /// no value may fail even if the key was not written after the `WATCH`.
        tombstone_removable: bool,
    },
    /// A native `set`.
    Set(String),
    /// A native `delete` without a context.
    Delete,
    /// A native strict `get`. `context` is an ID by which a later if-current write refers to this read, or `None` if no
    /// write will use the read's causal context.
    Get { context: Option<u64> },
    /// A native `put` with the if-absent condition.
    PutIfAbsent(String),
    /// A native `put` with the if-current condition. If `value` is `None`, the operation is a `delete` with the same
    /// condition.
    PutIfCurrent {
        context: u64,
        value: Option<String>,
        /// Set if the cluster may remove tombstones and the context comes from a read that found no value. In that
        /// case, as long as the key has no value, the store cannot tell whether the key was written since the read. The
        /// write may then succeed or fail.
        tombstone_removable: bool,
    },
}

impl Command {
    /// Parses a Redis command that is written without its key.
    pub(crate) fn redis(text: &str) -> Self {
        Self::Redis(text.split(' ').map(str::to_owned).collect())
    }

    pub(crate) fn is_read(&self) -> bool {
        match self {
            Self::Redis(arguments) => is_read(&arguments[0]),
            Self::Get { .. } | Self::Watch { .. } => true,
            Self::Atomic { commands, .. } => commands.iter().all(Self::is_read),
            _ => false,
        }
    }

    /// Checks whether the manual names this command as a way to settle an uncertain write.
    pub(crate) fn settles_uncertain_writes(&self) -> bool {
        match self {
            Self::Redis(arguments) => arguments[0] == "SET",
            Self::Set(_) | Self::PutIfAbsent(_) | Self::PutIfCurrent { value: Some(_), .. } => true,
            _ => false,
        }
    }

    /// Converts a server's reply to the form that the model produces. Returns `None` for an error that says nothing
    /// about the key's state.
    pub(crate) fn normalize(&self, reply: &Reply) -> Option<Reply> {
        if let (Self::Atomic { commands, .. }, Reply::Array(replies)) = (self, reply)
            && commands.len() == replies.len()
        {
            // If `normalize` returns `None` for an error inside the array, keep that error unchanged. The model never
            // produces such an error, so the check will fail.
            let normalize =
                |(command, reply): (&Self, &Reply)| command.normalize(reply).unwrap_or_else(|| reply.clone());
            return Some(Reply::Array(commands.iter().zip(replies).map(normalize).collect()));
        }
        let arguments: Vec<&str> = match self {
            Self::Redis(arguments) => arguments.iter().map(String::as_str).collect(),
            _ => Vec::new(),
        };
        let name = arguments.first().copied().unwrap_or_default();
        Some(match (name, reply) {
            (_, Reply::Error(_)) => error(STATE_ERRORS.into_iter().find(|prefix| reply.is_error_with(prefix))?),
            ("TTL", Reply::Integer(1..)) => Reply::Integer(1),
            ("SMEMBERS", Reply::Array(members)) => sorted(members, 1),
            ("HGETALL", Reply::Array(fields)) => sorted(fields, 2),
            _ if name.starts_with('X') => stream_model::normalize(&arguments, reply),
            _ => reply.clone(),
        })
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Redis(arguments) => f.write_str(&arguments.join(" ")),
            Self::Watch { context } => write!(f, "WATCH as #{context}"),
            Self::Atomic { commands, watch, .. } => {
                write!(f, "[{}]", commands.iter().map(Self::to_string).collect::<Vec<_>>().join(", "))?;
                watch.map_or(Ok(()), |context| write!(f, " if watched #{context}"))
            }
            Self::Set(value) => write!(f, "set {value}"),
            Self::Delete => f.write_str("delete"),
            Self::Get { context: None } => f.write_str("get"),
            Self::Get { context: Some(context) } => write!(f, "get as #{context}"),
            Self::PutIfAbsent(value) => write!(f, "put {value} if absent"),
            Self::PutIfCurrent { context, value: Some(value), .. } => write!(f, "put {value} if current #{context}"),
            Self::PutIfCurrent { context, value: None, .. } => write!(f, "delete if current #{context}"),
        }
    }
}

/// The value of a key.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Value {
    #[default]
    Absent,
    String(Vec<u8>),
    Hash(BTreeMap<String, String>),
    Set(BTreeSet<String>),
    List(Vec<String>),
    /// Scores by member. Workloads only use integer scores.
    SortedSet(BTreeMap<String, i64>),
}

/// The part of a key's state that clients can read.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Entry {
    pub(crate) value: Value,
    pub(crate) ttl: Option<Ttl>,
}

/// The kind of a key's TTL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Ttl {
    /// The TTL outlasts the test.
    Long,
    /// The key may expire at any time.
    Short,
}

impl Ttl {
    /// Returns the TTL that the arguments of a command set, if any.
    fn of(arguments: &[&str]) -> Option<Self> {
        arguments.iter().find_map(|argument| match *argument {
            "EX" | "EXPIRE" => Some(Self::Long),
            "PX" | "PEXPIRE" => Some(Self::Short),
            _ => None,
        })
    }
}

/// Whether the context from an earlier read or `WATCH` is still current. The model tracks a context only until a write
/// changes the key's `Entry`. After that, the context is stale and has no `Validity`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Validity {
    /// Nothing was written since the read, so an if-current write must succeed.
    Current,
    /// A write since the read left the entry unchanged. The store may or may not have created a new version for that
    /// write, so an if-current write may succeed or fail.
    Rewritten,
}

/// The state of one key.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct State {
    pub(crate) entry: Entry,
    contexts: BTreeMap<u64, Validity>,
    /// The state of a key that gets only stream commands.
    stream: Stream,
}

impl State {
    /// Returns every reply that the command may produce in this state, each with the resulting state.
    pub(crate) fn step(&self, command: &Command) -> Vec<(Reply, Self)> {
        let mut steps = self.step_without_expiry(command);
        if self.entry.ttl == Some(Ttl::Short) {
            steps.extend(self.written(Entry::default()).step_without_expiry(command));
        }
        steps
    }

    fn step_without_expiry(&self, command: &Command) -> Vec<(Reply, Self)> {
        let is_absent = self.entry.value == Value::Absent;
        let write = |value: Option<&String>| {
            let value = value.map_or(Value::Absent, |value| Value::String(value.clone().into_bytes()));
            (Reply::ok(), self.written(Entry { value, ttl: None }))
        };

        match command {
            Command::Redis(arguments) => self.step_redis(&arguments.iter().map(String::as_str).collect::<Vec<_>>()),
            Command::Watch { context } => {
                let mut next = self.clone();
                next.contexts.insert(*context, Validity::Current);
                vec![(Reply::ok(), next)]
            }
            Command::Atomic { commands, watch: None, .. } => self.step_all(commands),
            Command::Atomic { commands, watch: Some(context), tombstone_removable } => {
                let validity = self.contexts.get(context).copied();
                let mut steps = if validity.is_some() { self.step_all(commands) } else { Vec::new() };
                let may_fail = validity != Some(Validity::Current) || *tombstone_removable && is_absent;
                steps.extend(may_fail.then(|| (Reply::Nil, self.clone())));
                steps
            }
            Command::Set(value) => vec![write(Some(value))],
            Command::Delete => vec![write(None)],
            Command::Get { context } => {
                let mut next = self.clone();
                next.contexts.extend(context.map(|context| (context, Validity::Current)));
                vec![(self.entry.snapshot(), next)]
            }
            Command::PutIfAbsent(value) if is_absent => vec![write(Some(value))],
            Command::PutIfAbsent(_) => vec![(error(CONDITION_FAILED), self.clone())],
            Command::PutIfCurrent { context, value, tombstone_removable } => {
                let validity = self.contexts.get(context).copied();
                let validity = if *tombstone_removable && is_absent { Some(Validity::Rewritten) } else { validity };
                let success = validity.is_some().then(|| write(value.as_ref()));
                let failure = (validity != Some(Validity::Current)).then(|| (error(CONDITION_FAILED), self.clone()));
                success.into_iter().chain(failure).collect()
            }
        }
    }

    /// Runs commands one after the other, and replies with an array. The key does not expire in between.
    fn step_all(&self, commands: &[Command]) -> Vec<(Reply, Self)> {
        let mut runs = vec![(Vec::new(), self.clone())];
        for command in commands {
            let extend = |(replies, state): (Vec<Reply>, Self)| {
                let steps = state.step_without_expiry(command).into_iter();
                steps.map(move |(reply, next)| ([&replies[..], &[reply]].concat(), next))
            };
            runs = runs.into_iter().flat_map(extend).collect();
        }
        runs.into_iter().map(|(replies, state)| (Reply::Array(replies), state)).collect()
    }

    fn step_redis(&self, arguments: &[&str]) -> Vec<(Reply, Self)> {
        if arguments[0].starts_with('X') {
            let mut next = self.clone();
            return next.stream.execute(arguments).map(|reply| (reply, next)).into_iter().collect();
        }

        if let (["SPOP"], Value::Set(members)) = (arguments, &self.entry.value) {
            let pop = |member: &String| (Reply::bulk(member), self.step_redis(&["SREM", member]).remove(0).1);
            return members.iter().map(pop).collect();
        }

        // `TTL` rounds to whole seconds, so a short TTL can be reported as zero.
        if arguments == ["TTL"] && self.entry.ttl == Some(Ttl::Short) {
            return [0, 1].map(|seconds| (Reply::Integer(seconds), self.clone())).into();
        }

        let mut entry = self.entry.clone();
        let reply = match entry.execute(arguments) {
            Ok(reply) => reply,
            Err(prefix) => return vec![(error(prefix), self.clone())],
        };
        let has_nx = arguments.iter().any(|argument| argument.ends_with("NX"));
        let is_conditional = has_nx || (arguments.contains(&"XX") && entry.value == Value::Absent);
        let wrote_nothing = is_read(arguments[0]) || (is_conditional && entry == self.entry);
        vec![(reply, if wrote_nothing { self.clone() } else { self.written(entry) })]
    }

    /// Returns the state after a write that results in `entry`.
    fn written(&self, entry: Entry) -> Self {
        let surviving = self.contexts.keys().filter(|_| entry == self.entry);
        let contexts = surviving.map(|context| (*context, Validity::Rewritten)).collect();
        Self { entry, contexts, stream: Stream::default() }
    }
}

/// A reply, or the prefix of an error.
type Executed = Result<Reply, &'static str>;

/// Runs `$execute` on the collection that an entry holds. An absent key is treated as an empty collection, and a
/// collection that becomes empty deletes the key.
macro_rules! on_collection {
    ($entry:expr, $variant:ident, $execute:ident, $arguments:expr) => {{
        let mut collection = match &$entry.value {
            Value::Absent => Default::default(),
            Value::$variant(collection) => collection.clone(),
            _ => return Err(WRONG_TYPE),
        };
        let reply = $execute(&mut collection, $arguments)?;
        if collection.is_empty() {
            *$entry = Entry::default();
        } else {
            $entry.value = Value::$variant(collection);
        }
        Ok(reply)
    }};
}

impl Entry {
    /// Returns the whole entry as the reply of a native read.
    pub(crate) fn snapshot(&self) -> Reply {
        let contents = match &self.value {
            Value::Absent => return Reply::Nil,
            Value::String(bytes) => Reply::bulk(bytes),
            Value::Hash(fields) => array(fields.iter().flat_map(|(field, value)| [field, value])),
            Value::Set(members) => array(members),
            Value::List(elements) => array(elements),
            Value::SortedSet(scores) => with_scores(ranked(scores)),
        };
        let ttl = self.ttl.map(|_| Reply::Status("ttl".to_owned()));
        Reply::Array([self.type_name(), contents].into_iter().chain(ttl).collect())
    }

    fn type_name(&self) -> Reply {
        let name = match self.value {
            Value::Absent => "none",
            Value::String(_) => "string",
            Value::Hash(_) => "hash",
            Value::Set(_) => "set",
            Value::List(_) => "list",
            Value::SortedSet(_) => "zset",
        };
        Reply::Status(name.to_owned())
    }

    fn execute(&mut self, arguments: &[&str]) -> Executed {
        let exists = self.value != Value::Absent;
        match arguments {
            ["EXISTS"] => Ok(flag(exists)),
            ["TYPE"] => Ok(self.type_name()),
            ["TTL"] if !exists => Ok(Reply::Integer(-2)),
            ["TTL"] => Ok(Reply::Integer(if self.ttl.is_some() { 1 } else { -1 })),
            ["DEL" | "UNLINK"] => {
                *self = Self::default();
                Ok(flag(exists))
            }
            ["EXPIRE" | "PEXPIRE", _] => {
                self.ttl = Ttl::of(arguments).filter(|_| exists);
                Ok(flag(exists))
            }
            ["PERSIST"] => Ok(flag(self.ttl.take().is_some())),
            ["MGET"] => Ok(self.string().ok().flatten().map_or(Reply::Nil, Reply::Bulk)),
            ["SET" | "MSET", value, options @ ..] => self.set(value, options),
            ["SETEX", seconds, value] => self.set(value, &["EX", seconds]),
            ["GETSET", value] => self.set(value, &["GET"]),
            ["SETNX", value] => self.set(value, &["NX"]).map(|_| flag(!exists)),
            [name @ ("SUNIONSTORE" | "ZUNIONSTORE"), ..] => self.store_onto_itself(name),
            ["SORT_RO", "ALPHA"] => self.sorted_elements().map(array),
            ["SORT", "ALPHA", "STORE", _] => {
                let elements = self.sorted_elements()?;
                let reply = count(elements.len());
                *self = Self { value: if exists { Value::List(elements) } else { Value::Absent }, ttl: None };
                Ok(reply)
            }
            ["BITOP", "NOT", _] => {
                let Some(bytes) = self.string()? else { return Ok(count(0)) };
                *self = Self { value: Value::String(bytes.iter().map(|byte| !byte).collect()), ttl: None };
                Ok(count(bytes.len()))
            }
            ["PFADD" | "PFCOUNT" | "PFMERGE", ..] => self.execute_on_sketch(arguments),
            ["SADD" | "SREM" | "SPOP" | "SMEMBERS" | "SISMEMBER" | "SCARD", ..] => {
                on_collection!(self, Set, execute_on_set, arguments)
            }
            [name, ..] if name.starts_with('H') => on_collection!(self, Hash, execute_on_hash, arguments),
            [name, ..] if name.starts_with(['L', 'R']) => on_collection!(self, List, execute_on_list, arguments),
            [name, ..] if name.starts_with('Z') => on_collection!(self, SortedSet, execute_on_sorted_set, arguments),
            _ => self.execute_on_string(arguments),
        }
    }

    /// Replaces the key with the union of itself, which removes its TTL. A sorted union gives set members the score 1.
    fn store_onto_itself(&mut self, name: &str) -> Executed {
        if let ("ZUNIONSTORE", Value::Set(members)) = (name, &self.value) {
            self.value = Value::SortedSet(members.iter().map(|member| (member.clone(), 1)).collect());
        }
        let members = match (name, &self.value) {
            (_, Value::Absent) => 0,
            ("SUNIONSTORE", Value::Set(members)) => members.len(),
            ("ZUNIONSTORE", Value::SortedSet(scores)) => scores.len(),
            _ => return Err(WRONG_TYPE),
        };
        self.ttl = None;
        Ok(count(members))
    }

    fn sorted_elements(&self) -> Result<Vec<String>, &'static str> {
        let mut elements = match &self.value {
            Value::Absent => Vec::new(),
            Value::Set(members) => members.iter().cloned().collect(),
            Value::List(elements) => elements.clone(),
            Value::SortedSet(scores) => scores.keys().cloned().collect(),
            _ => return Err(WRONG_TYPE),
        };
        elements.sort();
        Ok(elements)
    }

    fn execute_on_sketch(&mut self, arguments: &[&str]) -> Executed {
        let old = match self.string()? {
            Some(bytes) => (0..8_u8).find(|subset| sketch(*subset) == bytes).ok_or(WRONG_TYPE)?,
            None => 0,
        };
        let mut new = old;
        let reply = match arguments {
            ["PFCOUNT"] => return Ok(Reply::Integer(old.count_ones().into())),
            ["PFADD", element] => {
                new |= 1 << SKETCH_ELEMENTS.iter().position(|(name, ..)| name == element).unwrap();
                flag(new != old)
            }
            _ => Reply::ok(),
        };
        self.value = Value::String(sketch(new));
        Ok(reply)
    }

    fn string(&self) -> Result<Option<Vec<u8>>, &'static str> {
        match &self.value {
            Value::Absent => Ok(None),
            Value::String(bytes) => Ok(Some(bytes.clone())),
            _ => Err(WRONG_TYPE),
        }
    }

    fn set(&mut self, value: &str, options: &[&str]) -> Executed {
        let has = |option| options.contains(&option);
        let old = if has("GET") { Some(self.string()?.map_or(Reply::Nil, Reply::Bulk)) } else { None };
        if has(if self.value == Value::Absent { "XX" } else { "NX" }) {
            return Ok(old.unwrap_or(Reply::Nil));
        }
        self.value = Value::String(value.into());
        self.ttl = Ttl::of(options).or(self.ttl.filter(|_| has("KEEPTTL")));
        Ok(old.unwrap_or_else(Reply::ok))
    }

    fn execute_on_string(&mut self, arguments: &[&str]) -> Executed {
        let old = self.string()?;
        let mut bytes = old.clone().unwrap_or_default();
        let bit = |offset: &str| (parse::<usize>(offset) / 8, 0x80_u8 >> (parse::<usize>(offset) % 8));
        let reply = match arguments {
            ["GET" | "GETDEL" | "GETEX", options @ ..] => {
                match (arguments[0], options) {
                    ("GETDEL", _) => *self = Self::default(),
                    (_, [_, ..]) => self.ttl = Ttl::of(options).filter(|_| old.is_some()),
                    _ => {}
                }
                return Ok(old.map_or(Reply::Nil, Reply::Bulk));
            }
            ["STRLEN"] => return Ok(count(bytes.len())),
            ["GETBIT", offset] => {
                let (index, mask) = bit(offset);
                return Ok(flag(bytes.get(index).is_some_and(|byte| byte & mask != 0)));
            }
            ["INCR"] => return self.execute_on_string(&["INCRBY", "1"]),
            ["DECR"] => return self.execute_on_string(&["INCRBY", "-1"]),
            ["INCRBY", amount] => {
                let number = old.map_or(Some(0), |old| integer(&old)).ok_or(NOT_AN_INTEGER)?;
                let sum = number.checked_add(parse(amount)).ok_or(OVERFLOW)?;
                bytes = sum.to_string().into_bytes();
                Reply::Integer(sum)
            }
            ["APPEND", suffix] => {
                bytes.extend(suffix.bytes());
                count(bytes.len())
            }
            ["SETRANGE", offset, part] => {
                let range = parse(offset)..parse::<usize>(offset) + part.len();
                bytes.resize(bytes.len().max(range.end), 0);
                bytes[range].copy_from_slice(part.as_bytes());
                count(bytes.len())
            }
            ["SETBIT", offset, value] => {
                let (index, mask) = bit(offset);
                bytes.resize(bytes.len().max(index + 1), 0);
                let was_set = bytes[index] & mask != 0;
                bytes[index] = if *value == "1" { bytes[index] | mask } else { bytes[index] & !mask };
                flag(was_set)
            }
            _ => unknown(arguments),
        };
        self.value = Value::String(bytes);
        Ok(reply)
    }
}

/// Returns the value of a HyperLogLog. `subset` has one bit for each of [`SKETCH_ELEMENTS`].
fn sketch(subset: u8) -> Vec<u8> {
    let zeros = |length: u16| (0x4000 | (length - 1)).to_be_bytes();
    let mut bytes = b"HYLL\x01\0\0\0\0\0\0\0\0\0\0\x80".to_vec();
    let mut next = 0;
    for (bit, (_, register, encoded)) in SKETCH_ELEMENTS.into_iter().enumerate() {
        if subset & (1 << bit) != 0 {
            bytes.extend(zeros(register - next));
            bytes.push(encoded);
            next = register + 1;
        }
    }
    bytes.extend(zeros(16_384 - next));
    bytes
}

fn execute_on_hash(fields: &mut BTreeMap<String, String>, arguments: &[&str]) -> Executed {
    Ok(match *arguments {
        ["HGET", field] => fields.get(field).map_or(Reply::Nil, Reply::bulk),
        ["HGETALL"] => array(fields.iter().flat_map(|(field, value)| [field, value])),
        ["HLEN"] => count(fields.len()),
        ["HEXISTS", field] => flag(fields.contains_key(field)),
        ["HSETNX", field, _] if fields.contains_key(field) => flag(false),
        ["HSET" | "HSETNX", field, value] => flag(fields.insert(field.to_owned(), value.to_owned()).is_none()),
        ["HDEL", field] => flag(fields.remove(field).is_some()),
        ["HINCRBY", field, amount] => {
            let number = fields.get(field).map_or(Some(0), |old| integer(old.as_bytes()));
            let sum = number.ok_or(FIELD_NOT_AN_INTEGER)?.checked_add(parse(amount)).ok_or(OVERFLOW)?;
            fields.insert(field.to_owned(), sum.to_string());
            Reply::Integer(sum)
        }
        _ => unknown(arguments),
    })
}

fn execute_on_set(members: &mut BTreeSet<String>, arguments: &[&str]) -> Executed {
    Ok(match *arguments {
        ["SMEMBERS"] => array(&*members),
        ["SISMEMBER", member] => flag(members.contains(member)),
        ["SCARD"] => count(members.len()),
        ["SADD", member] => flag(members.insert(member.to_owned())),
        ["SREM", member] => flag(members.remove(member)),
        // The set is empty here. `State::step_redis` handles `SPOP` on a non-empty set, because any member may be
        // popped.
        ["SPOP"] => Reply::Nil,
        _ => unknown(arguments),
    })
}

fn execute_on_list(elements: &mut Vec<String>, arguments: &[&str]) -> Executed {
    Ok(match *arguments {
        ["LRANGE", "0", "-1"] => array(&*elements),
        ["LLEN"] => count(elements.len()),
        ["LINDEX", index] => elements.get(parse::<usize>(index)).map_or(Reply::Nil, Reply::bulk),
        ["LPUSHX" | "RPUSHX", _] if elements.is_empty() => count(0),
        [name @ ("LPUSH" | "LPUSHX" | "RPUSH" | "RPUSHX"), element] => {
            elements.insert(if name.starts_with('L') { 0 } else { elements.len() }, element.to_owned());
            count(elements.len())
        }
        ["LPOP"] if elements.is_empty() => Reply::Nil,
        ["LPOP"] => Reply::bulk(elements.remove(0)),
        ["RPOP"] => elements.pop().map_or(Reply::Nil, Reply::bulk),
        ["LSET", ..] if elements.is_empty() => return Err(NO_SUCH_KEY),
        ["LSET", index, element] => {
            element.clone_into(elements.get_mut(parse::<usize>(index)).ok_or(OUT_OF_RANGE)?);
            Reply::ok()
        }
        ["LTRIM", "0", last] => {
            elements.truncate(parse::<usize>(last) + 1);
            Reply::ok()
        }
        _ => unknown(arguments),
    })
}

fn execute_on_sorted_set(scores: &mut BTreeMap<String, i64>, arguments: &[&str]) -> Executed {
    Ok(match *arguments {
        ["ZRANGE", "0", "-1", "WITHSCORES"] => with_scores(ranked(scores)),
        ["ZSCORE", member] => scores.get(member).map_or(Reply::Nil, |score| Reply::bulk(score.to_string())),
        ["ZCARD"] => count(scores.len()),
        ["ZRANK", member] => ranked(scores).iter().position(|(_, other)| other == member).map_or(Reply::Nil, count),
        ["ZADD", "NX", _, member] if scores.contains_key(member) => flag(false),
        ["ZADD", .., score, member] => flag(scores.insert(member.to_owned(), parse(score)).is_none()),
        ["ZINCRBY", amount, member] => {
            let score = scores.entry(member.to_owned()).or_default();
            *score += parse::<i64>(amount);
            Reply::bulk(score.to_string())
        }
        ["ZREM", member] => flag(scores.remove(member).is_some()),
        [name @ ("ZPOPMIN" | "ZPOPMAX")] => {
            let mut ranked = ranked(scores).into_iter();
            let popped = if name == "ZPOPMIN" { ranked.next() } else { ranked.next_back() };
            if let Some((_, member)) = &popped {
                scores.remove(member);
            }
            with_scores(popped)
        }
        _ => unknown(arguments),
    })
}

fn ranked(scores: &BTreeMap<String, i64>) -> BTreeSet<(i64, String)> {
    scores.iter().map(|(member, score)| (*score, member.clone())).collect()
}

fn with_scores(members: impl IntoIterator<Item = (i64, String)>) -> Reply {
    array(members.into_iter().flat_map(|(score, member)| [member, score.to_string()]))
}

/// Parses a stored integer as Redis does, which only accepts the canonical form.
fn integer(bytes: &[u8]) -> Option<i64> {
    std::str::from_utf8(bytes).ok()?.parse().ok().filter(|number: &i64| number.to_string().as_bytes() == bytes)
}

pub(crate) fn parse<T: std::str::FromStr>(argument: &str) -> T {
    argument.parse().unwrap_or_else(|_| panic!("{argument:?} is not a number"))
}

/// Sorts an array in groups of `width` items.
fn sorted(items: &[Reply], width: usize) -> Reply {
    let mut groups: Vec<&[Reply]> = items.chunks(width).collect();
    groups.sort();
    Reply::Array(groups.concat())
}

pub(crate) fn array(items: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Reply {
    Reply::Array(items.into_iter().map(Reply::bulk).collect())
}

pub(crate) fn count(count: usize) -> Reply {
    Reply::Integer(count.try_into().unwrap())
}

pub(crate) fn flag(flag: bool) -> Reply {
    Reply::Integer(flag.into())
}

pub(crate) fn error(prefix: &str) -> Reply {
    Reply::Error(prefix.to_owned())
}

pub(crate) fn unknown(arguments: &[&str]) -> ! {
    panic!("the model does not implement {arguments:?}")
}
