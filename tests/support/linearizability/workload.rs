//! Redis clients and native clients that contend for a few keys and record what they see.
//!
//! The workload keeps the checker's search small in three ways: written values are unique, each key has only a limited
//! number of writes whose outcome is unknown, and the clients switch to a fresh key when a key's history grows long.

use std::cell::{Ref, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{
    CausalContext, Client, ClientError, ErrorKind, Found, GetOptions, PutOptions, SetOptions, TypedError,
};
use dynamomini_collections as collections;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tokio::time::{Instant, sleep, timeout_at};

use crate::linearizability::checker::Outcome;
use crate::linearizability::history::{History, OperationId, key_name};
use crate::linearizability::model::{self, CONDITION_FAILED, Command, Entry, Ttl, Value, WRONG_TYPE};
use crate::resp_client::{Connection, Reply};

/// The clients switch to a fresh key once a key has this many operations.
const KEY_OPERATIONS_MAX: usize = 80;
/// The clients switch to a fresh key once this many writes to a key have ended with an unknown outcome.
const KEY_INDETERMINATE_MAX: usize = 4;
/// No write is sent to a key while this many of its writes are indeterminate or in flight.
const KEY_UNRESOLVED_MAX: usize = 7;
/// A TTL in seconds that outlasts every test and every clock jump.
const LONG_TTL: &str = "10000000";
/// TTLs in milliseconds. They run out while other requests for the key are in flight, or shortly afterwards.
const SHORT_TTLS: [&str; 4] = ["5", "20", "100", "400"];
/// The time within which every request must succeed once the faults are healed.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);

/// The start of a Lua script that runs commands and collects their replies in an array, like `EXEC`. Each argument of the
/// script is one command, written with commas instead of spaces.
const SCRIPT: &str = "local replies = {} for index, line in ipairs(ARGV) do local command = {} \
                      for argument in string.gmatch(line, '[^,]+') do table.insert(command, argument) end \
                      replies[index] = redis.pcall(unpack(command)) end";
/// An error that a script returns after its commands have run. It resembles an error of the server that means "not
/// applied".
const SCRIPT_ERROR: &str = "UNAVAILABLE script";
/// A command that is rejected when it is queued, which aborts its transaction.
const INVALID_COMMAND: &str = "CLIENT NOSUCH";
/// The start of the error of a transaction in which the workload has queued [`INVALID_COMMAND`].
pub(crate) const DISCARDED: &str = "-EXECABORT Transaction discarded because of previous errors";

/// Templates of Redis commands. A template that is listed twice is chosen twice as often.
///
/// `$k` is a key, `$K` the same key again, `$v` a unique integer, `$m` one of three members, `$n` a small number, `$t` a
/// long TTL in seconds, and `$s` a short TTL in milliseconds.
type Templates = &'static [&'static str];

const ANY_TYPE: Templates = &[
    "DEL $k",
    "DEL $k",
    "UNLINK $k",
    "EXISTS $k",
    "TYPE $k",
    "TTL $k",
    "EXPIRE $k $t",
    "EXPIRE $k $t",
    "PEXPIRE $k $s",
    "PEXPIRE $k $s",
    "PERSIST $k",
    "DEL $k $k",
    "MSET $k $v $k $v",
    "MGET $k $k",
];
const REGISTER: Templates = &[
    "GET $k",
    "GET $k",
    "GET $k",
    "SET $k $v",
    "SET $k $v",
    "SET $k $v EX $t",
    "SETEX $k $t $v",
    "SET $k $v NX",
    "SET $k $v NX EX $t",
    "SET $k $v PX $s",
    "SET $k $v NX PX $s",
    "SET $k $v NX GET",
    "SET $k $v XX",
    "SET $k $v XX GET",
    "SET $k $v GET",
    "SET $k $v KEEPTTL",
    "SETNX $k $v",
    "GETSET $k $v",
    "GETDEL $k",
    "GETEX $k EX $t",
    "GETEX $k PX $s",
    "GETEX $k PERSIST",
];
const COUNTER: Templates =
    &["GET $k", "GET $k", "SET $k $v", "INCR $k", "INCR $k", "INCR $k", "DECR $k", "INCRBY $k $n"];
const BYTES: Templates = &[
    "GET $k",
    "GET $k",
    "SET $k $v",
    "APPEND $k .$v",
    "APPEND $k .$v",
    "SETRANGE $k $n $v",
    "STRLEN $k",
    "SETBIT $k $n 1",
    "SETBIT $k $n 0",
    "GETBIT $k $n",
    "BITOP NOT $k $K",
];
/// The model cannot predict what these commands make of an edited sketch, so they never share a key with other families.
const HYPERLOGLOG: Templates = &["GET $k", "PFCOUNT $k", "PFADD $k $m", "PFADD $k $m", "PFMERGE $k $K", "DEL $k"];
const HASH: Templates = &[
    "HGETALL $k",
    "HGET $k $m",
    "HLEN $k",
    "HEXISTS $k $m",
    "HSET $k $m $v",
    "HSET $k $m $v",
    "HSETNX $k $m $v",
    "HDEL $k $m",
    "HINCRBY $k $m $n",
];
const SET: Templates = &[
    "SMEMBERS $k",
    "SISMEMBER $k $m",
    "SCARD $k",
    "SADD $k $m",
    "SADD $k $v",
    "SADD $k $v",
    "SREM $k $m",
    "SPOP $k",
    "SUNIONSTORE $k $K",
    "SORT_RO $k ALPHA",
];
const LIST: Templates = &[
    "LRANGE $k 0 -1",
    "LLEN $k",
    "LINDEX $k 1",
    "LPUSH $k $v",
    "RPUSH $k $v",
    "RPUSH $k $v",
    "LPUSHX $k $v",
    "RPUSHX $k $v",
    "LPOP $k",
    "RPOP $k",
    "LSET $k 1 $v",
    "LTRIM $k 0 $n",
    "SORT $k ALPHA STORE $K",
];
const SORTED_SET: Templates = &[
    "ZRANGE $k 0 -1 WITHSCORES",
    "ZSCORE $k $m",
    "ZCARD $k",
    "ZRANK $k $m",
    "ZADD $k $v $m",
    "ZADD $k $n $v",
    "ZADD $k NX $v $m",
    "ZINCRBY $k $n $m",
    "ZREM $k $m",
    "ZPOPMIN $k",
    "ZPOPMAX $k",
    "ZUNIONSTORE $k 1 $K",
];
/// The command families, which are groups of related templates. Each key gets most of its commands from one family.
const STRING_FAMILIES: [Templates; 3] = [REGISTER, COUNTER, BYTES];
const COLLECTION_FAMILIES: [Templates; 4] = [HASH, SET, LIST, SORTED_SET];

/// The parameters of a workload.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Options {
    /// The number of keys that receive writes at any time. At least two.
    pub(crate) hot_keys: usize,
    /// Whether to set TTLs that run out during the test.
    pub(crate) expiry: bool,
    /// Whether to send transactions, with and without `WATCH`.
    pub(crate) transactions: bool,
    /// Whether to send scripts.
    pub(crate) scripts: bool,
    /// Whether to send `PFCOUNT`, which the model treats as a read.
    pub(crate) sketch_counts: bool,
    /// Whether the cluster may remove tombstones during the test.
    pub(crate) tombstones_removable: bool,
    /// The probability that a Redis client connects to another node before a step.
    pub(crate) reconnect_probability: f64,
    /// The time after which a client gives up on a request.
    pub(crate) timeout: Duration,
    /// The time after which no node may start a write any more. `Duration::MAX` leaves this unchecked.
    pub(crate) start_timeout: Duration,
}

/// The state that all clients of a test share. The clients must run on one thread.
pub(crate) struct Workload {
    options: Options,
    history: RefCell<History>,
    keys: RefCell<Keys>,
}

#[derive(Default)]
struct Keys {
    /// The command family that is used for each key, by the key's index.
    families: Vec<Templates>,
    /// The keys that receive writes.
    hot: Vec<usize>,
    /// The last number that was used for a unique value or a context.
    serial: u64,
    /// The result of the last successful native read of each key.
    found: BTreeMap<usize, Found>,
}

/// A Redis command with its operations, one for each key.
struct Request {
    /// If the command is `EXEC`, the commands to send before it: `MULTI` and the commands of the transaction.
    queued: Vec<String>,
    text: String,
    operations: Vec<OperationId>,
}

impl Workload {
    pub(crate) fn new(options: Options, rng: &mut StdRng) -> Self {
        let workload =
            Self { options, history: RefCell::new(History::new(options.start_timeout)), keys: RefCell::default() };
        let hot = (0..options.hot_keys).map(|_| workload.add_key(random_family(rng))).collect();
        workload.keys.borrow_mut().hot = hot;
        workload
    }

    pub(crate) fn history(&self) -> Ref<'_, History> {
        self.history.borrow()
    }

    /// Returns the number of keys that had a value at their last native read, and have not expired at `wall_ms`.
    pub(crate) fn live_keys(&self, wall_ms: u64) -> usize {
        let is_live = |found: &&Found| found.siblings.iter().any(|one| one.expires_at.is_none_or(|at| wall_ms < at));
        self.keys.borrow().found.values().filter(is_live).count()
    }

    fn add_key(&self, family: Templates) -> usize {
        self.keys.borrow_mut().families.push(family);
        self.history.borrow_mut().add_key()
    }

    fn serial(&self) -> u64 {
        let mut keys = self.keys.borrow_mut();
        keys.serial += 1;
        keys.serial
    }

    /// Returns a unique integer. The integers are multiples of 1000, so the workload's small increments never turn one
    /// unique value into another.
    fn unique_value(&self) -> String {
        format!("{}000", self.serial())
    }

    /// Returns the key at index `slot` of the hot keys, which are the keys that currently receive writes. If that key's
    /// history has reached its limit, first replaces the key with a fresh key.
    fn hot_key(&self, slot: usize, rng: &mut StdRng) -> usize {
        let key = self.keys.borrow().hot[slot];
        let is_full = {
            let history = self.history();
            let operations = history.operations(key);
            let ended = operations
                .iter()
                .filter(|operation| operation.is_indeterminate_write() && operation.completed > operation.invoked);
            operations.len() >= KEY_OPERATIONS_MAX || ended.count() >= KEY_INDETERMINATE_MAX
        };
        if !is_full {
            return key;
        }
        let fresh = self.add_key(random_family(rng));
        self.keys.borrow_mut().hot[slot] = fresh;
        fresh
    }

    /// Returns two different hot keys.
    fn hot_pair(&self, rng: &mut StdRng) -> [usize; 2] {
        let slots = self.options.hot_keys;
        let first = rng.random_range(0..slots);
        [first, (first + rng.random_range(1..slots)) % slots].map(|slot| self.hot_key(slot, rng))
    }

    /// Returns a recently added key, which may no longer be hot. Reading such a key reveals writes that take effect
    /// late.
    fn recent_key(&self, rng: &mut StdRng) -> usize {
        let keys = self.keys.borrow().families.len();
        rng.random_range(keys.saturating_sub(3 * self.options.hot_keys)..keys)
    }

    fn accepts_write(&self, key: usize) -> bool {
        self.history().operations(key).iter().filter(|operation| operation.is_indeterminate_write()).count()
            < KEY_UNRESOLVED_MAX
    }

    fn allows(&self, template: &str) -> bool {
        (self.options.expiry || !template.contains("$s"))
            && (self.options.sketch_counts || !template.starts_with("PFCOUNT"))
    }

    /// Sometimes returns a key whose uncertain write should be settled with an overwrite, as the manual advises.
    fn key_to_settle(&self, rng: &mut StdRng) -> Option<usize> {
        if !rng.random_bool(0.3) {
            return None;
        }
        self.history().unsettled_keys().choose(rng).copied().filter(|key| self.accepts_write(*key))
    }

    fn random_template(&self, key: usize, rng: &mut StdRng) -> &'static str {
        // If the key holds a different type than its command family expects, most commands fail. Sometimes delete such
        // a key, so that commands succeed again.
        let wrong_type = Outcome::Reply(Reply::Error(WRONG_TYPE.to_owned()));
        let errors = self
            .history()
            .operations(key)
            .iter()
            .rev()
            .take(6)
            .filter(|operation| operation.outcome == wrong_type)
            .count();
        if errors >= 2 && rng.random_bool(0.5) {
            return "DEL $k";
        }
        loop {
            let family = self.keys.borrow().families[key];
            let templates = match rng.random_range(0..100) {
                0..72 => family,
                72..96 => ANY_TYPE,
                _ => random_family(rng),
            };
            if templates != ANY_TYPE && (templates == HYPERLOGLOG) != (family == HYPERLOGLOG) {
                continue;
            }
            let template = templates.choose(rng).unwrap();
            if self.allows(template) {
                return template;
            }
        }
    }

    /// Fills in a template, records its invocation, and appends the request to `pipeline`.
    fn invoke(&self, client: &str, template: &str, keys: [usize; 2], rng: &mut StdRng, pipeline: &mut Vec<Request>) {
        let mut parts = template.split(" $k");
        let name = parts.next().unwrap();
        let earlier = operations_of(pipeline);
        let mut request = Request { queued: Vec::new(), text: name.to_owned(), operations: Vec::new() };
        for (part, key) in parts.zip(keys) {
            let arguments = self.fill_in(part, rng);
            request.text += &format!(" $K{arguments}").replace("$K", &key_name(key));
            let command = Command::redis(&format!("{name}{arguments}"));
            request.operations.push(self.history.borrow_mut().invoke(client, key, command, &earlier));
        }
        pipeline.push(request);
    }

    /// Like [`Self::invoke`], for several commands that wait for each other on two keys, and can share proposals.
    fn invoke_series(&self, client: &str, rng: &mut StdRng, pipeline: &mut Vec<Request>) {
        let [main, other] = self.hot_pair(rng);
        for _ in 0..rng.random_range(3..=6) {
            let key = if rng.random_bool(0.7) { main } else { other };
            let template = self.random_template(key, rng);
            let is_read = model::is_read(template.split(' ').next().unwrap());
            if template.matches("$k").count() == 1 && (is_read || self.accepts_write(key)) {
                self.invoke(client, template, [key, key], rng, pipeline);
            }
        }
    }

    /// Replaces the placeholders other than `$k`.
    fn fill_in(&self, template: &str, rng: &mut StdRng) -> String {
        template
            .replace("$v", &self.unique_value())
            .replace("$m", ["a", "b", "c"].choose(rng).unwrap())
            .replace("$n", &rng.random_range(2..10).to_string())
            .replace("$t", LONG_TTL)
            .replace("$s", SHORT_TTLS.choose(rng).unwrap())
    }

    /// Like [`Self::invoke`], for a transaction or a script of random commands on one key.
    fn invoke_atomic(
        &self,
        client: &str,
        key: usize,
        watch: Option<u64>,
        rng: &mut StdRng,
        pipeline: &mut Vec<Request>,
    ) {
        let mut lines = Vec::new();
        let length = rng.random_range(1..=4);
        while lines.len() < length {
            let template = self.random_template(key, rng);
            if template.matches("$k").count() == 1 {
                lines.push(self.fill_in(template, rng));
            }
        }

        let commands = lines.iter().map(|line| Command::redis(&line.replace(" $k", ""))).collect();
        let command = Command::Atomic { commands, watch, tombstone_removable: self.options.tombstones_removable };
        let operations = vec![self.history.borrow_mut().invoke(client, key, command, &operations_of(pipeline))];
        let queued = lines.iter().map(|line| line.replace("$K", "$k").replace("$k", &key_name(key)));
        // Lua rounds integers above 2^53, as it does in Redis. Only keys that are extended digit by digit get that large.
        let extends = |template: &&str| template.starts_with("APPEND") || template.starts_with("SETRANGE");
        let may_round = self.keys.borrow().families[key].iter().any(extends)
            && lines.iter().any(|line| line.starts_with("INCR") || line.starts_with("DECR"));
        let prefers_script = self.options.scripts && (!self.options.transactions || rng.random_bool(0.4));
        if watch.is_none() && prefers_script && !may_round {
            // The test client splits commands at spaces, so replace the spaces inside the script and inside each of its
            // arguments.
            let arguments: Vec<String> = queued.map(|line| line.replace(' ', ",")).collect();
            let error = format!("redis.error_reply('{}')", SCRIPT_ERROR.replace(' ', "\\32"));
            let script = format!("{SCRIPT} return {}", if rng.random_bool(0.1) { &error } else { "replies" });
            let text = format!("EVAL {} 1 {} {}", script.replace(' ', "\t"), key_name(key), arguments.join(" "));
            pipeline.push(Request { queued: Vec::new(), text, operations });
        } else {
            let invalid = rng.random_bool(0.03).then(|| INVALID_COMMAND.to_owned());
            let queued = ["MULTI".to_owned()].into_iter().chain(queued).chain(invalid).collect();
            pipeline.push(Request { queued, text: "EXEC".to_owned(), operations });
        }
    }

    /// Like [`Self::invoke`], for `WATCH` followed by a read of the key. Returns the ID by which the later transaction
    /// refers to this `WATCH`.
    fn invoke_watch(&self, client: &str, key: usize, rng: &mut StdRng, pipeline: &mut Vec<Request>) -> u64 {
        let context = self.serial();
        let operations = vec![self.history.borrow_mut().invoke(client, key, Command::Watch { context }, &[])];
        pipeline.push(Request { queued: Vec::new(), text: format!("WATCH {}", key_name(key)), operations });
        // The first template of each command family reads the whole value.
        let read = self.keys.borrow().families[key][0];
        self.invoke(client, read, [key, key], rng, pipeline);
        context
    }

    /// Records the reply to a request, and returns whether the outcome is definite.
    fn complete(&self, request: &Request, reply: &io::Result<Reply>) -> bool {
        let mut history = self.history.borrow_mut();
        let keys = request.operations.len();
        let mut is_definite = true;
        for (position, id) in request.operations.iter().enumerate() {
            let command = &history.operations(id.key)[id.index].command;
            let outcome = match reply {
                Ok(reply) => redis_outcome(command, reply, position, keys),
                Err(error) => Outcome::Indeterminate(error.to_string()),
            };
            is_definite &= outcome.is_definite();
            history.complete(*id, outcome);
        }
        is_definite
    }
}

fn operations_of(pipeline: &[Request]) -> Vec<OperationId> {
    pipeline.iter().flat_map(|request| request.operations.clone()).collect()
}

fn random_family(rng: &mut StdRng) -> Templates {
    if rng.random_bool(0.05) {
        return HYPERLOGLOG;
    }
    let families: &[Templates] = if rng.random_bool(0.65) { &STRING_FAMILIES } else { &COLLECTION_FAMILIES };
    families.choose(rng).unwrap()
}

/// Returns the outcome for one key of a command. The command has `keys` keys, and `position` is the index of this key.
fn redis_outcome(command: &Command, reply: &Reply, position: usize, keys: usize) -> Outcome {
    match (command.normalize(reply), reply) {
        (None, Reply::Error(text)) if text.starts_with("UNCERTAIN") => Outcome::Indeterminate(text.clone()),
        (None, Reply::Error(text)) if text.starts_with(SCRIPT_ERROR) => Outcome::Applied,
        // A failed write may take effect only if its error is `UNCERTAIN`. Every other error guarantees that the write
        // had no effect.
        (None, _) => Outcome::NotApplied(reply.to_string()),
        (Some(Reply::Array(values)), _) if keys > 1 && values.len() == keys => Outcome::Reply(values[position].clone()),
        (Some(Reply::Integer(deleted)), _) if keys > 1 => match usize::try_from(deleted) {
            Ok(0) => Outcome::Reply(Reply::Integer(0)),
            Ok(deleted) if deleted < keys => Outcome::Applied,
            Ok(deleted) if deleted == keys => Outcome::Reply(Reply::Integer(1)),
            _ => Outcome::Reply(Reply::Integer(deleted)),
        },
        (Some(reply), _) => Outcome::Reply(reply),
    }
}

/// The Redis listeners of a cluster.
pub(crate) trait Servers {
    /// Returns the numbers of the nodes that clients may connect to.
    fn nodes(&self) -> Vec<usize>;

    async fn connect(&self, node: usize) -> io::Result<Connection>;

    /// Checks whether a node has closed connections to make Sentinel clients move.
    fn has_released_clients(&self, _node: usize) -> bool {
        false
    }
}

/// A Redis client. It never resends a command.
pub(crate) struct RedisClient<'a, S> {
    workload: &'a Workload,
    servers: &'a S,
    number: usize,
    rng: StdRng,
    /// The node and the connection to it.
    connection: Option<(usize, Connection)>,
    /// The key that the connection watches, and the ID of the `WATCH` in the history.
    watched: Option<(usize, u64)>,
}

impl<'a, S: Servers> RedisClient<'a, S> {
    pub(crate) fn new(workload: &'a Workload, servers: &'a S, number: usize, rng: StdRng) -> Self {
        Self { workload, servers, number, rng, connection: None, watched: None }
    }

    /// Sends a random command, a transaction or a short pipeline of them, and waits for the replies.
    pub(crate) async fn step(&mut self) {
        self.drop_released_connection();
        if self.watched.is_some() {
            return self.commit_watched().await;
        }
        if self.rng.random_bool(self.workload.options.reconnect_probability) {
            self.connection = None;
        }
        let Some(name) = self.connect().await else { return };
        let (workload, rng) = (self.workload, &mut self.rng);
        let mut pipeline = Vec::new();
        if let Some(key) = workload.key_to_settle(rng) {
            self.run_template("SET $k $v", [key, key]).await;
            return;
        }
        if workload.options.transactions && rng.random_bool(0.15) {
            let [key, _] = workload.hot_pair(rng);
            let context = workload.invoke_watch(&name, key, rng, &mut pipeline);
            if !self.exchange(&pipeline).await {
                self.connection = None;
                return;
            }
            self.watched = Some((key, context));
            if self.rng.random_bool(0.75) {
                self.commit_watched().await;
            }
            return;
        }

        if rng.random_bool(0.1) {
            workload.invoke_series(&name, rng, &mut pipeline);
            self.exchange(&pipeline).await;
            return;
        }

        for _ in 0..if rng.random_bool(0.2) { rng.random_range(2..=3) } else { 1 } {
            let keys = workload.hot_pair(rng);
            let is_atomic = (workload.options.transactions || workload.options.scripts) && rng.random_bool(0.2);
            if is_atomic && workload.accepts_write(keys[0]) {
                workload.invoke_atomic(&name, keys[0], None, rng, &mut pipeline);
                continue;
            }
            let template = workload.random_template(keys[0], rng);
            let is_read = model::is_read(template.split(' ').next().unwrap());
            if is_read || keys[..template.matches("$k").count()].iter().all(|key| workload.accepts_write(*key)) {
                workload.invoke(&name, template, keys, rng, &mut pipeline);
            }
        }
        self.exchange(&pipeline).await;
    }

    /// Like a client library, notices that the node has released the connection, instead of sending a command on it.
    fn drop_released_connection(&mut self) {
        if let Some((node, connection)) = &mut self.connection
            && self.servers.has_released_clients(*node)
            && connection.is_closed()
        {
            self.connection = None;
            self.watched = None;
        }
    }

    /// Sends a transaction on the watched key.
    async fn commit_watched(&mut self) {
        self.drop_released_connection();
        let Some((key, context)) = self.watched.take() else { return };
        if !self.workload.accepts_write(key) {
            self.connection = None;
            return;
        }
        let (name, mut pipeline) = (self.connect().await.unwrap(), Vec::new());
        self.workload.invoke_atomic(&name, key, Some(context), &mut self.rng, &mut pipeline);
        self.exchange(&pipeline).await;
    }

    /// Sends every kind of command, and repeats each until it has a definite outcome. Fails if that takes too long.
    pub(crate) async fn run_every_command(&mut self) -> Result<(), String> {
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        let workload = self.workload;
        for family in STRING_FAMILIES.into_iter().chain(COLLECTION_FAMILIES).chain([ANY_TYPE]) {
            let mut templates: Vec<&str> = family.iter().copied().filter(|one| workload.allows(one)).collect();
            templates.dedup();
            let mut keys = [workload.add_key(family), workload.add_key(family)];
            for template in templates {
                while !self.run_template(template, keys).await {
                    if Instant::now() > deadline {
                        let last = workload.history().operations(keys[0]).last().map(ToString::to_string);
                        return Err(format!("{template} still fails after the faults were healed: {last:?}"));
                    }
                    keys = keys.map(|key| if workload.accepts_write(key) { key } else { workload.add_key(family) });
                    self.connection = None;
                    sleep(Duration::from_millis(500)).await;
                }
            }
        }
        Ok(())
    }

    /// Tries once to delete each hot key.
    pub(crate) async fn delete_hot_keys(&mut self) {
        for slot in 0..self.workload.options.hot_keys {
            let key = self.workload.hot_key(slot, &mut self.rng);
            for template in ["GETSET $k $v", "DEL $k"] {
                self.run_template(template, [key, key]).await;
            }
        }
    }

    async fn run_template(&mut self, template: &str, keys: [usize; 2]) -> bool {
        self.commit_watched().await;
        let Some(name) = self.connect().await else { return false };
        let mut pipeline = Vec::new();
        self.workload.invoke(&name, template, keys, &mut self.rng, &mut pipeline);
        self.exchange(&pipeline).await
    }

    /// Connects to a random node if necessary. Returns the client's name for the history, or `None` on failure.
    async fn connect(&mut self) -> Option<String> {
        if self.connection.is_none() {
            let node = *self.servers.nodes().choose(&mut self.rng)?;
            // A node that is down refuses the connection. No command was sent, so there is nothing to record.
            self.connection = Some((node, self.servers.connect(node).await.ok()?));
        }
        self.connection.as_ref().map(|(node, _)| format!("redis{}@n{node}", self.number))
    }

    /// Sends a pipeline and records the replies. Returns whether all outcomes are definite.
    async fn exchange(&mut self, pipeline: &[Request]) -> bool {
        let (node, mut connection) = self.connection.take().unwrap();
        let deadline = Instant::now() + self.workload.options.timeout;
        let texts: Vec<&String> =
            pipeline.iter().flat_map(|request| request.queued.iter().chain([&request.text])).collect();
        let mut failure = connection.send(&texts).await.err().map(|error| error.kind());
        let (mut all_definite, mut is_closed) = (true, false);
        for request in pipeline {
            let reply = match failure {
                Some(kind) => Err(kind.into()),
                None => timeout_at(deadline, receive(&mut connection, request))
                    .await
                    .unwrap_or_else(|elapsed| Err(elapsed.into())),
            };
            failure = reply.as_ref().err().map(io::Error::kind);
            is_closed |= matches!(&reply, Ok(Reply::Error(text)) if text.contains("on a new connection"));
            all_definite &= self.workload.complete(request, &reply);
        }
        if failure.is_none() && !is_closed {
            self.connection = Some((node, connection));
        }
        all_definite
    }
}

/// Reads the reply to a request, after the acknowledgements of its queued commands.
async fn receive(connection: &mut Connection, request: &Request) -> io::Result<Reply> {
    for command in &request.queued {
        let reply = connection.receive().await?;
        // A node that has left the cluster rejects even `MULTI`. The client then connects to another node.
        if reply.is_error() && reply.to_string().contains("was removed from the cluster") {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        // After a late command, the node closes the connection without running the transaction.
        if reply.is_error_with("UNAVAILABLE") {
            return Ok(reply);
        }
        assert!(matches!(reply, Reply::Status(_)) || command == INVALID_COMMAND, "{command}: {reply}");
    }
    connection.receive().await
}

/// The result of a strict read, saved so that a later if-current write can use its causal context.
struct SavedRead {
    key: usize,
    id: u64,
    found: Found,
}

/// A client of the native protocol.
pub(crate) struct NativeClient<'a> {
    workload: &'a Workload,
    client: Client,
    name: String,
    rng: StdRng,
    saved: Option<SavedRead>,
}

impl<'a> NativeClient<'a> {
    pub(crate) fn new(workload: &'a Workload, client: Client, name: &str, rng: StdRng) -> Self {
        Self { workload, client, name: name.to_owned(), rng, saved: None }
    }

    /// Runs one random operation, or a read and the if-current write that depends on it.
    pub(crate) async fn step(&mut self) {
        if let Some(read) = self.saved.take() {
            self.write_if_current(read).await;
            return;
        }

        let workload = self.workload;
        if let Some(key) = workload.key_to_settle(&mut self.rng) {
            self.write(key, Command::Set(workload.unique_value()), None).await;
            return;
        }
        let [key, _] = workload.hot_pair(&mut self.rng);
        // A native write turns a collection into a string, after which most commands on the key fail.
        let is_collection = COLLECTION_FAMILIES.contains(&workload.keys.borrow().families[key]);
        let choice = if is_collection && self.rng.random_bool(0.7) { 0 } else { self.rng.random_range(0..100) };
        let command = match choice {
            0..25 => {
                let key = if choice < 15 { key } else { workload.recent_key(&mut self.rng) };
                self.read(key, None).await;
                return;
            }
            25..38 => {
                self.modify(key).await;
                return;
            }
            38..53 => Command::Set(workload.unique_value()),
            53..60 => Command::Delete,
            60..70 => Command::PutIfAbsent(workload.unique_value()),
            _ => {
                self.saved = self.read_for_write(key).await;
                if let Some(read) = self.saved.take_if(|_| self.rng.random_bool(0.75)) {
                    self.write_if_current(read).await;
                }
                return;
            }
        };
        self.write(key, command, None).await;
    }

    /// Runs every kind of write until it succeeds, and then reads every key. Fails if that takes too long.
    pub(crate) async fn run_every_command(&mut self) -> Result<(), String> {
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        let workload = self.workload;
        let retry = async |key: usize| {
            if Instant::now() > deadline {
                let last = workload.history().operations(key).last().map(ToString::to_string);
                return Err(format!("{} still fails after the faults were healed: {last:?}", key_name(key)));
            }
            sleep(Duration::from_millis(500)).await;
            Ok(())
        };

        loop {
            let key = workload.add_key(REGISTER);
            if self.write_every_way(key).await.is_some() {
                break;
            }
            retry(key).await?;
        }
        let keys = workload.keys.borrow().families.len();
        for key in 0..keys {
            while !workload.history().operations(key).is_empty() && self.read(key, None).await.is_none() {
                retry(key).await?;
            }
        }
        Ok(())
    }

    async fn write_every_way(&mut self, key: usize) -> Option<()> {
        let workload = self.workload;
        self.write(key, Command::PutIfAbsent(workload.unique_value()), None).await.then_some(())?;
        let read = self.read_for_write(key).await?;
        self.write_if_current(read).await.then_some(())?;
        self.write(key, Command::Set(workload.unique_value()), None).await.then_some(())?;
        self.write(key, Command::Delete, None).await.then_some(())
    }

    async fn read_for_write(&self, key: usize) -> Option<SavedRead> {
        let id = self.workload.serial();
        Some(SavedRead { key, id, found: self.read(key, Some(id)).await? })
    }

    async fn read(&self, key: usize, context: Option<u64>) -> Option<Found> {
        let id = self.workload.history.borrow_mut().invoke(&self.name, key, Command::Get { context }, &[]);
        let options = GetOptions::default().timeout(self.workload.options.timeout);
        let result = self.client.get_with(key_name(key), options).await;
        let outcome = match &result {
            Ok(found) => Outcome::Reply(snapshot(found)),
            Err(error) => Outcome::NotApplied(error.to_string()),
        };
        self.workload.history.borrow_mut().complete(id, outcome);
        result.ok().inspect(|found| drop(self.workload.keys.borrow_mut().found.insert(key, found.clone())))
    }

    async fn write_if_current(&mut self, read: SavedRead) -> bool {
        let value = self.rng.random_bool(0.85).then(|| self.workload.unique_value());
        let tombstone_removable = self.workload.options.tombstones_removable && !read.found.exists();
        let command = Command::PutIfCurrent { context: read.id, value, tombstone_removable };
        self.write(read.key, command, Some(&read.found.context)).await
    }

    /// Runs `incr` or `expire`, unless the key has too many unresolved writes. The history has the equivalent Redis command.
    async fn modify(&mut self, key: usize) {
        let workload = self.workload;
        if !workload.accepts_write(key) {
            return;
        }
        let family = workload.keys.borrow().families[key];
        let (command, amount): (&str, u32) = match self.rng.random_range(0..10) {
            choice if choice < 7 && (choice == 0 || STRING_FAMILIES.contains(&family)) => {
                ("INCRBY", self.rng.random_range(2..10))
            }
            9 if workload.options.expiry => ("PEXPIRE", SHORT_TTLS.choose(&mut self.rng).unwrap().parse().unwrap()),
            _ => ("EXPIRE", LONG_TTL.parse().unwrap()),
        };

        let id =
            workload.history.borrow_mut().invoke(&self.name, key, Command::redis(&format!("{command} {amount}")), &[]);
        let client = self.client.with_timeout(workload.options.timeout);
        let result = match command {
            "INCRBY" => client.incr(key_name(key), amount.into()).await,
            "PEXPIRE" => client.expire(key_name(key), Duration::from_millis(amount.into())).await.map(i64::from),
            _ => client.expire(key_name(key), Duration::from_secs(amount.into())).await.map(i64::from),
        };
        let state_error = |prefix: &str| Outcome::Reply(Reply::Error(prefix.to_owned()));
        let outcome = match result {
            Ok(number) => Outcome::Reply(Reply::Integer(number)),
            Err(TypedError::Client(error)) => failed_write_outcome(&error),
            Err(TypedError::Decode { cause, .. }) if cause.to_string().contains("collection") => {
                state_error(WRONG_TYPE)
            }
            Err(TypedError::Decode { .. }) => state_error(model::NOT_AN_INTEGER),
            Err(TypedError::Aborted { .. }) => state_error(model::OVERFLOW),
            Err(error) => Outcome::NotApplied(error.to_string()),
        };
        workload.history.borrow_mut().complete(id, outcome);
    }

    /// Runs a write unless the key has too many unresolved writes. Returns whether the outcome is definite.
    async fn write(&self, key: usize, command: Command, context: Option<&CausalContext>) -> bool {
        if !self.workload.accepts_write(key) {
            return false;
        }
        let id = self.workload.history.borrow_mut().invoke(&self.name, key, command.clone(), &[]);
        let (client, name, timeout) = (&self.client, key_name(key), Some(self.workload.options.timeout));
        let options = PutOptions { timeout, ..context.map_or_else(PutOptions::default, PutOptions::if_current) };
        let result = match command {
            Command::Set(value) => client.set_with(name, value, SetOptions::default().timeout(timeout)).await,
            Command::Delete | Command::PutIfCurrent { value: None, .. } => client.delete(name, options).await,
            Command::PutIfCurrent { value: Some(value), .. } => client.put(name, value, options).await,
            Command::PutIfAbsent(value) => {
                client.put(name, value, PutOptions { timeout, ..PutOptions::if_absent() }).await
            }
            Command::Redis(_) | Command::Watch { .. } | Command::Atomic { .. } | Command::Get { .. } => {
                panic!("{command} is not a native write")
            }
        };
        let outcome = result.map_or_else(|error| failed_write_outcome(&error), |_| Outcome::Reply(Reply::ok()));
        let is_definite = outcome.is_definite();
        self.workload.history.borrow_mut().complete(id, outcome);
        is_definite
    }
}

fn failed_write_outcome(error: &ClientError) -> Outcome {
    if error.may_have_applied() {
        Outcome::Indeterminate(error.to_string())
    } else if error.kind() == ErrorKind::Condition {
        Outcome::Reply(Reply::Error(CONDITION_FAILED.to_owned()))
    } else {
        Outcome::NotApplied(error.to_string())
    }
}

/// Converts the result of a native read to a reply. If the key has several siblings, returns a reply that the model
/// never produces, so that the check fails.
fn snapshot(found: &Found) -> Reply {
    let mut values = found
        .siblings
        .iter()
        .map(|sibling| Entry { value: decode(&sibling.value), ttl: sibling.expires_at.map(|_| Ttl::Long) }.snapshot());
    match found.siblings.len() {
        0 | 1 => values.next().unwrap_or(Reply::Nil),
        _ => Reply::Array([Reply::Status("siblings".to_owned())].into_iter().chain(values).collect()),
    }
}

#[expect(clippy::cast_possible_truncation, reason = "the workload only uses integer scores")]
fn decode(stored: &Bytes) -> Value {
    let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
    match collections::Value::decode(stored).unwrap() {
        collections::Value::String(bytes) => Value::String(bytes.to_vec()),
        collections::Value::Hash(fields) => {
            Value::Hash(fields.iter().map(|(field, value)| (text(field), text(value))).collect())
        }
        collections::Value::Set(members) => Value::Set(members.iter().map(text).collect()),
        collections::Value::List(elements) => Value::List(elements.iter().map(text).collect()),
        collections::Value::SortedSet(members) => {
            Value::SortedSet(members.iter().map(|(score, member)| (text(member), *score as i64)).collect())
        }
        collections::Value::Stream(_) => panic!("the workload creates no streams"),
    }
}
