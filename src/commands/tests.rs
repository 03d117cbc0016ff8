//! Runs commands, transactions and scripts against a map, through the same entry point as a sequencer.

mod collections;
mod payloads;
mod sort;
mod streams;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_model::internal_key::{PageSource, is_internal};
use dynamomini_model::permission::Permission;
use dynamomini_wire::blob;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::command::{Interpreter, KeyPage, LiveValue, Store, TransactionInputs};
use dynamomini_wire::script::{ScriptId, ScriptRequest};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::abbreviation::OmittedScripts;
use crate::access::Access;
use crate::command::{Flag, KeyAccess, Run};
use crate::envelope::{ScriptedReply, TransactionReply};
use crate::interpreter::CommandInterpreter;
use crate::lua::{Abort, ScriptLimits, sha1};
use crate::message::{Body, Message};
use crate::script::ScriptRuntime;
use crate::table::COMMANDS;
use crate::{envelope, limits};

const NOW_MS: u64 = 1_000_000;

#[derive(Default)]
pub(crate) struct FixedRuntime {
    /// The contents of the script cache.
    pub(crate) scripts: Vec<Bytes>,
}

impl ScriptRuntime for FixedRuntime {
    fn id_if_reused(&self, source: &[u8]) -> Option<ScriptId> {
        self.scripts.iter().any(|cached| cached == source).then(|| sha1(source))
    }

    fn pin(&self, _: ScriptId, source: &[u8]) -> Arc<Bytes> {
        Arc::new(Bytes::copy_from_slice(source))
    }

    fn limits(&self, _: bool) -> ScriptLimits {
        ScriptLimits { memory: 1 << 20, timeout: Duration::from_secs(60) }
    }

    fn with_memory(&self, attempt: &mut dyn FnMut(usize) -> Option<Abort>) {
        attempt(self.limits(true).memory);
    }

    fn start(&self) -> Arc<AtomicBool> {
        Arc::default()
    }

    fn now_us(&self) -> u64 {
        NOW_MS * 1_000
    }

    fn log(&self, _: i64, _: &str) {}

    fn report_command(&self, _: &[u8]) {}

    fn serve_cache(&self, request: ScriptRequest) -> Option<Bytes> {
        let ScriptRequest::Fetch(id) = request else { return None };
        self.scripts.iter().find(|source| sha1(source) == id).cloned()
    }
}

pub(super) fn interpreter() -> CommandInterpreter {
    CommandInterpreter::new(Arc::new(FixedRuntime::default()))
}

type Entries = BTreeMap<Bytes, LiveValue>;

#[derive(Debug, Default)]
struct Map {
    entries: Mutex<Entries>,
    /// The key of each write, with its previous value.
    history: Mutex<Vec<(Bytes, Option<LiveValue>)>>,
    /// With a cache, a key appears to be absent until it has been loaded, as it does at a sequencer.
    cache: Mutex<Option<Cache>>,
    /// The number of completed transactions, from which the next one derives its seed.
    transactions: Mutex<u64>,
    /// The number of writes of the latest run that a quota would ignore.
    exempt_writes: Mutex<usize>,
    /// The total of all reservations of memory.
    reserved_bytes: Mutex<usize>,
    script_timeout: Option<Duration>,
}

#[derive(Debug, Default)]
struct Cache {
    loaded: BTreeSet<Bytes>,
    missed: Vec<Bytes>,
}

impl Map {
    fn replace(&self, key: Bytes, value: Option<LiveValue>) -> Option<LiveValue> {
        match value {
            Some(value) => self.entries.lock().insert(key, value),
            None => self.entries.lock().remove(&key),
        }
    }
}

impl PageSource for Map {
    fn page(&self, key: &[u8]) -> Option<Bytes> {
        self.get(key).map(|live| live.value)
    }

    fn report_unusable_page(&self) {
        assert!(self.misses() > 0, "a page is missing");
    }

    fn reserve(&self, bytes: usize) -> bool {
        *self.reserved_bytes.lock() += bytes;
        true
    }
}

impl Store for Map {
    fn get(&self, key: &[u8]) -> Option<LiveValue> {
        if let Some(cache) = &mut *self.cache.lock()
            && !cache.loaded.contains(key)
            && !self.history.lock().iter().any(|(written, _)| written == key)
        {
            cache.missed.push(Bytes::copy_from_slice(key));
            return None;
        }
        self.entries.lock().get(key).cloned()
    }

    fn version(&self, _: &[u8]) -> u64 {
        0
    }

    fn put(&self, key: Bytes, value: Option<LiveValue>) {
        let previous = self.replace(key.clone(), value);
        self.history.lock().push((key, previous));
    }

    fn scan(&self, prefix: &[u8], _: u64, _: usize) -> KeyPage {
        let keys =
            self.entries.lock().keys().filter(|key| key.starts_with(prefix) && !is_internal(key)).cloned().collect();
        KeyPage { keys, next: 0 }
    }

    fn misses(&self) -> usize {
        self.cache.lock().as_ref().map_or(0, |cache| cache.missed.len())
    }

    fn script_timeout(&self, limit: Duration) -> Duration {
        self.script_timeout.unwrap_or(limit)
    }

    fn has_failed(&self) -> bool {
        false
    }

    fn savepoint(&self) -> usize {
        self.history.lock().len()
    }

    fn roll_back(&self, savepoint: usize) {
        for (key, previous) in self.history.lock().drain(savepoint..).rev() {
            self.replace(key, previous);
        }
    }

    fn release_after(&self, _: usize) {}

    fn exempt_from_limits(&self, savepoint: usize) {
        *self.exempt_writes.lock() += self.savepoint() - savepoint;
    }

    fn next_reading(&self, clock: &dyn Fn() -> u64) -> u64 {
        clock()
    }
}

/// Runs a transaction whose commands are separated by semicolons. Returns the encoded replies on one line, or the error
/// that has aborted the transaction.
fn run_as(map: &Arc<Map>, access: Access, lines: &str) -> String {
    let commands = lines.split("; ").map(|line| line.split(' ').map(|arg| Blob::copy(arg.as_bytes())).collect());
    let body = Body::Transaction { commands: commands.collect(), watched: Vec::new(), channels: Vec::new() };
    map.history.lock().clear();
    *map.exempt_writes.lock() = 0;
    let seed = StdRng::seed_from_u64(*map.transactions.lock()).random();
    let encoded = interpreter().transact(TransactionInputs {
        commands: &OmittedScripts::default().encode(&envelope::atomic(&Message { resp3: false, access, body }, false)),
        store: map.clone(),
        now_ms: NOW_MS,
        ttl_start_ms: NOW_MS,
        seed,
        default_expiry: None,
        has_blocked: false,
    });
    if map.misses() == 0 {
        *map.transactions.lock() += 1;
    }
    let reply: Option<ScriptedReply> = blob::decode(&encoded.unwrap()).unwrap();
    match reply.unwrap().outcome {
        TransactionReply::Committed(replies) => {
            let text: String = replies.iter().map(|reply| String::from_utf8_lossy(reply)).collect();
            text.trim_end().replace("\r\n", " ")
        }
        TransactionReply::Aborted(error) => error,
    }
}

fn run(map: &Arc<Map>, lines: &str) -> String {
    run_as(map, Access::default(), lines)
}

#[test]
fn commands_reply_as_in_redis() {
    for (commands, replies) in [
        ("mset a 1 b 2; msetnx c 3 b 4; msetnx c 3 d 4; del a a c x; dbsize", "+OK :0 :1 :2 :2"),
        ("setex a 5 v; rename a b; ttl b; copy b c; ttl c; renamenx b c; exists a b", "+OK +OK :5 :1 :5 :0 :1"),
        ("sadd a x; smove a b x; smove a b x; keys *", ":1 :1 :0 *1 $1 b"),
        ("rpush a x; expire a 5; rpoplpush a a; ttl a; lmove a b left left; ttl b", ":1 :1 $1 x :5 $1 x :-1"),
        ("blpop a 0; rpush b x y; brpop a b 0; lmpop 2 a b left", "*-1 :2 *2 $1 b $1 y *2 $1 b *1 $1 x"),
        ("zadd z 1 x 2 y; bzpopmin z 0; bzmpop 0 1 z max", ":2 *3 $1 z $1 x $1 1 *2 $1 z *1 *2 $1 y $1 2"),
        ("set a 1; sadd b x; scan 0 type set; scan x", "+OK :1 *2 $1 0 *1 $1 b -ERR invalid cursor"),
        ("set a 1; randomkey; flushdb; randomkey", "+OK $1 a +OK $-1"),
        ("set a 2; eval return\tredis.call('incrby','b',redis.call('get','a')) 0; get b", "+OK :2 $1 2"),
    ] {
        assert_eq!(run(&Arc::default(), commands), replies, "{commands}");
    }
}

#[test]
fn aborted_transaction_changes_nothing() {
    let map = Arc::default();
    let mut access = Access::default();
    access.restrict([(&b""[..], |permission| permission != Permission::Delete)].into_iter());
    assert!(run_as(&map, access, "set a 1; rename a b").starts_with("NOPERM"));
    assert!(run(&map, "set a 1; eval redis.call('incr','b')string.rep('x',1e7) 0").contains("memory limit"));
    assert_eq!(run(&map, "dbsize"), ":0");
}

#[test]
fn store_can_shorten_the_time_limit() {
    for (script_timeout, expected) in [(None, ":1000"), (Some(Duration::ZERO), "time limit")] {
        let map = Arc::new(Map { script_timeout, ..Map::default() });
        let reply = run(&map, "eval local\tn=0\tfor\t_=1,1000\tdo\tn=n+1\tend\treturn\tn 0");
        assert!(reply.contains(expected), "{reply}");
    }
}

#[test]
fn large_collection_is_paged() {
    let map = Arc::default();
    run(&map, &format!("rpush a{}", " element".repeat(1_000)));
    assert_eq!(
        run(&map, "rename a b; copy b c; object encoding c; lpop b; llen c"),
        "+OK :1 $9 quicklist $7 element :1000"
    );
    assert_eq!(run(&map, "eval redis.call('restore','d',0,redis.call('dump','b')) 0; del b; llen d"), "$-1 :1 :999");
}

#[test]
fn header_commands_ignore_the_size_of_values() {
    let map = Arc::default();
    run(&map, "setrange k 1000000 x");
    let count = 2 * (limits::REDIS_REPLY_MAX / 1_000_000 + 1);
    let keys = " k".repeat(count);
    assert_eq!(run(&map, &format!("exists{keys}; touch{keys}; msetnx{keys}")), format!(":{count} :{count} :0"));
    assert!(run(&map, &format!("mget{keys}")).starts_with("-ERR the values exceed"));
}

/// Calls every function in the table with arbitrary arguments, and checks the properties in its row.
#[test]
fn rows_describe_their_commands() {
    const WORDS: [&str; 14] =
        ["string", "list", "hash", "set", "zset", "absent", "0", "1", "2", "-1", "left", "min", "nx", ""];
    let initial = Arc::<Map>::default();
    run(&initial, "set string 9; rpush list 0 1; hset hash 0 9; sadd set 0 1; zadd zset 0 0 1 1");
    let before = initial.entries.lock().clone();
    let size = |entries: &Entries| entries.values().map(|live| live.value.len()).sum::<usize>();

    let mut rng = StdRng::seed_from_u64(1);
    for command in COMMANDS {
        assert!(command.handler.is_some() || !matches!(command.run, Run::Listener), "{}", command.name);
        for _ in 0..100 {
            let optional = if command.arity < 0 { rng.random_range(0..3) } else { 0 };
            let mut words = vec![command.name];
            for _ in 1..command.arity.unsigned_abs() + optional {
                words.push(WORDS.choose(&mut rng).unwrap());
            }
            let line = words.join(" ");

            let map = Arc::new(Map { entries: Mutex::new(before.clone()), ..Map::default() });
            let reply = run(&map, &line);
            let after = map.entries.lock();
            if command.access != KeyAccess::Write || reply.starts_with('-') {
                assert_eq!(*after, before, "{line} has changed a key");
            }
            // As in Redis, moving a member does not count as adding data, although a new set needs a header.
            if !command.has(Flag::AddsData) && command.name != "smove" {
                assert!(size(&after) <= size(&before), "{line} has added data");
            }
        }
    }
}
