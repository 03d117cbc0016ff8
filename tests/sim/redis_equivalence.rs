//! A property test: random commands get the same replies alone, in `MULTI` and in a script, in both kinds of namespace.
//!
//! The commands come from the reply to `COMMAND`, so a new command is covered without a change here.

use std::collections::BTreeSet;

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use crate::fixtures::both_kinds::{Kind, connect, start};
use crate::resp_client::{Connection, Reply};
use crate::world::simulate;

/// The arguments of commands that take more than a key and some values. `K` stands for a key, and `V` for a value.
/// Lifetimes are long and samples are complete, so that the keys depend on neither time nor chance.
const FORMS: &[(&str, &[&str])] = &[
    ("bitfield", &["K incrby u8 V V", "K get i5 V set u4 V V"]),
    ("bitfield_ro", &["K get u8 V"]),
    ("bitop", &["and K K K", "or K K", "xor K K K", "not K K"]),
    ("blmove", &["K K left right 0.01"]),
    ("blmpop", &["0.01 2 K K right"]),
    ("blpop brpop brpoplpush bzpopmax bzpopmin", &["K K 0.01"]),
    ("bzmpop", &["0.01 2 K K min count V"]),
    ("copy", &["K K", "K K replace", "K K V"]),
    ("dbsize", &[""]),
    ("del exists lcs mget rename renamenx rpoplpush sdiff sinter sunion touch unlink", &["K K"]),
    ("expire pexpire", &["K 9000000", "K 9000000 nx", "K 0"]),
    ("flushdb", &["", "V"]),
    ("getex", &["K", "K persist", "K ex 9000", "K pxat V"]),
    ("hrandfield spop srandmember zrandmember", &["K 100"]),
    ("keys", &["*", "l*", "K"]),
    ("linsert", &["K before V V"]),
    ("lmove", &["K K left right", "K K right right"]),
    ("lmpop", &["2 K K left count V"]),
    ("memory", &["usage K"]),
    ("mset msetnx", &["K V", "K V K V"]),
    ("object", &["encoding K"]),
    ("pfcount pfmerge", &["K", "K K", "K K K"]),
    ("psetex setex", &["K 9000000 V"]),
    ("scan", &["x", "0 count 1000", "0 count 1000 type list"]),
    ("sdiffstore sinterstore sunionstore", &["K K", "K K K"]),
    ("set", &["K V", "K V nx", "K V xx get", "K V keepttl", "K V ex 9000", "K V pxat V"]),
    ("sintercard zdiff zinter zintercard zunion", &["1 K", "2 K K"]),
    ("smove", &["K K V"]),
    ("sort", &["K", "K alpha store K", "K by x desc limit V V store K", "K alpha by t* get h*->1"]),
    ("sort_ro", &["K alpha desc limit V V", "K by x get # get x", "K alpha get t*"]),
    ("xack", &["K g 1-0 1-1"]),
    ("xadd", &["K 1-* V V", "K maxlen V 1-* V V"]),
    ("xautoclaim xclaim", &["K g c 0 1-0"]),
    ("xgroup", &["create K g 0 mkstream", "create K g $", "delconsumer K g c"]),
    ("xinfo", &["groups K", "stream K"]),
    ("xpending", &["K g"]),
    ("xrange xrevrange", &["K V V"]),
    ("xread", &["count V streams K K 0 V"]),
    ("xreadgroup", &["group g c streams K >", "group g c streams K 0"]),
    ("xtrim", &["K maxlen V"]),
    ("zdiffstore zinterstore zunionstore", &["K 1 K", "K 2 K K"]),
    ("zlexcount zrangebylex zremrangebylex zrevrangebylex", &["K - +", "K + -"]),
    ("zmpop", &["2 K K max count V"]),
    ("zrangestore", &["K K V V"]),
];
const VALUES: [&str; 8] = ["-1", "0", "1", "1", "2", "2", "3", "x"];

/// For each type, its keys and a command that adds to one of them.
const TYPES: [([&str; 2], &str); 7] = [
    (["t1", "t2"], "set K V"),
    (["h1", "h2"], "hset K V V V V"),
    (["l1", "l2"], "rpush K V V V"),
    (["s1", "s2"], "sadd K V V V"),
    (["z1", "z2"], "zadd K 1 V 2 V 3 V"),
    (["p1", "p2"], "pfadd K V V"),
    (["x1", "x2"], "xadd K 1-* V V"),
];

fn is_among(name: &str, names: &str) -> bool {
    names.split(' ').any(|other| other == name)
}

/// Guesses the index in [`TYPES`] that suits a command. A wrong guess only tests the command's `WRONGTYPE` error.
fn type_of(name: &str) -> usize {
    let starts_with = |prefixes: &str| prefixes.split(' ').any(|prefix| name.starts_with(prefix));
    ["set str substr lcs", "h", "l rp bl br", "s", "z bz", "pf", "x"].into_iter().position(starts_with).unwrap_or(0)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    Alone,
    Multi,
    Script,
}

struct Call {
    name: String,
    line: String,
    keys: BTreeSet<&'static str>,
}

impl Call {
    fn new(form: &str, suitable_type: usize, rng: &mut StdRng) -> Self {
        let mut keys = BTreeSet::new();
        let mut words = Vec::new();
        for word in form.split_whitespace() {
            words.push(match word {
                "K" => {
                    let index = if rng.random_bool(0.9) { suitable_type } else { rng.random_range(0..TYPES.len()) };
                    let key = *TYPES[index].0.choose(rng).unwrap();
                    keys.insert(key);
                    key
                }
                "V" => VALUES.choose(rng).unwrap(),
                literal => literal,
            });
        }
        Self { name: words[0].to_owned(), line: words.join(" "), keys }
    }

    /// Checks whether the manual says that the call is rejected. These are the only differences allowed.
    fn is_rejected(&self, kind: Kind, mode: Mode) -> bool {
        let is = |names| is_among(&self.name, names);
        let is_classic_pop = is("blmove blpop brpop brpoplpush bzpopmax bzpopmin");
        let has_several_keys = self.keys.len() > 1;
        match (kind, mode) {
            (Kind::Atomic, _) => mode == Mode::Script && is_classic_pop,
            (Kind::Ordinary, _) if self.name.starts_with('x') => true,
            (Kind::Ordinary, _) if is_classic_pop || is("blmpop bzmpop smove") => true,
            (Kind::Ordinary, _) if is("sort sort_ro") && self.line.contains('*') => true,
            (Kind::Ordinary, Mode::Alone) => has_several_keys && is("lmove msetnx rpoplpush"),
            (Kind::Ordinary, _) => has_several_keys || is("copy dbsize flushdb keys scan"),
        }
    }

    /// Runs the call, and removes from its reply what may depend on time or chance.
    async fn run(&self, client: &mut Connection, mode: Mode) -> Reply {
        let mut reply = match mode {
            Mode::Alone => client.call(&self.line).await,
            Mode::Multi => match client.pipeline(&["multi", &self.line, "exec"]).await.remove(2) {
                Reply::Array(mut replies) => replies.remove(0),
                error => error,
            },
            Mode::Script => client.call(&format!("eval return\tredis.pcall(unpack(ARGV)) 0 {}", self.line)).await,
        };
        if is_among(&self.name, "hrandfield keys scan spop srandmember zrandmember") {
            sort(&mut reply);
        }
        match reply {
            Reply::Integer(1..) if is_among(&self.name, "expiretime pexpiretime pttl ttl") => Reply::Integer(1),
            reply => reply,
        }
    }
}

fn sort(reply: &mut Reply) {
    if let Reply::Array(items) = reply {
        items.iter_mut().for_each(sort);
        items.sort();
    }
}

/// Returns a call of each form of each command that uses keys, in random order.
fn generate(table: &[Reply], rng: &mut StdRng) -> Vec<Call> {
    let mut forms = Vec::new();
    for row in table {
        let Reply::Array(row) = row else { panic!("{row}") };
        let [Reply::Bulk(name), Reply::Integer(arity), Reply::Array(flags), ..] = &row[..] else { panic!("{row:?}") };
        let name = str::from_utf8(name).unwrap();
        let uses_keys = flags.iter().any(|flag| is_among(&flag.to_string(), "readonly write"));
        if !uses_keys || name.starts_with("eval") || is_among(name, "flushall randomkey") {
            continue;
        }
        if let Some((_, listed)) = FORMS.iter().find(|(names, _)| is_among(name, names)) {
            forms.extend(listed.iter().map(|arguments| format!("{name} {arguments}")));
        } else {
            let optional = if *arity < 0 { *[0, 0, 1, 2].choose(rng).unwrap() } else { 0 };
            let values = usize::try_from(arity.abs() - 2).unwrap() + optional;
            forms.push(format!("{name} K{}", " V".repeat(values)));
        }
    }
    forms.shuffle(rng);

    let mut calls = Vec::new();
    for form in forms {
        let index = type_of(&form);
        if rng.random_bool(0.4) {
            calls.push(Call::new(TYPES[index].1, index, rng));
        }
        calls.push(Call::new(&form, index, rng));
    }
    calls
}

/// Runs calls in an empty database. Returns their replies, followed by the final values of the keys.
async fn replies(client: &mut Connection, calls: &[Call], kind: Kind, mode: Mode) -> Vec<String> {
    assert_eq!(client.call("flushdb").await, Reply::ok());
    let mut replies = Vec::new();
    for call in calls {
        let mut reply = call.run(client, mode).await;
        if call.is_rejected(kind, mode) {
            assert!(reply.is_error(), "{kind:?}, {mode:?}: {} returned {reply}", call.line);
            // The later calls depend on its effect.
            reply = call.run(client, Mode::Alone).await;
        }
        replies.push(format!("{}: {reply}", call.line));
    }
    for key in TYPES.iter().flat_map(|(keys, _)| keys) {
        // The payload of a stream contains the times of its deliveries.
        let is_stream = client.call(&format!("type {key}")).await.to_string() == "stream";
        let command = if is_stream { format!("xinfo stream {key}") } else { format!("dump {key}") };
        replies.push(format!("the value of {key}: {}", client.call(&command).await));
    }
    replies
}

fn compare(seed: u64, kinds: &'static [Kind]) {
    simulate(seed, 0.0, move |simulation| async move {
        let cluster = start(simulation, None).await;
        let Reply::Array(table) = cluster.listeners.connection(1).call("command").await else { panic!("no table") };
        let mut calls = generate(&table, &mut StdRng::seed_from_u64(seed));
        calls.retain(|call| kinds.iter().all(|kind| !call.is_rejected(*kind, Mode::Alone)));

        let mut first = None;
        for &kind in kinds {
            let client = &mut connect(&cluster, kind).await;
            for mode in [Mode::Alone, Mode::Multi, Mode::Script] {
                let actual = replies(client, &calls, kind, mode).await;
                let errors = actual.iter().filter(|reply| reply.contains(": -ERR") || reply.contains("WRONGTYPE"));
                assert!(errors.count() < calls.len() / 2, "seed {seed}: most calls have failed");
                for (actual, expected) in actual.iter().zip(first.get_or_insert_with(|| actual.clone())) {
                    assert_eq!(actual, expected, "seed {seed}, {kind:?}, {mode:?}");
                }
            }
        }
    });
}

#[test]
fn replies_are_the_same_in_both_kinds_of_namespace() {
    for seed in 1..=3 {
        compare(seed, &[Kind::Ordinary, Kind::Atomic]);
    }
}

#[test]
fn replies_are_the_same_with_atomic_only_commands() {
    for seed in 4..=5 {
        compare(seed, &[Kind::Atomic]);
    }
}
