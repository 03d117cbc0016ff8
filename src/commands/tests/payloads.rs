//! Tests `RESTORE` with the payloads of Redis, including hostile ones.

use std::sync::Arc;

use bytes::Bytes;
use dynamomini_collections::rdb::testing::{OLD_STREAM, REDIS_8, VALKEY_9, bodies_of, payload};
use dynamomini_common::time_bounds::TimeBounds;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::{Map, NOW_MS, run};
use crate::access::Access;
use crate::executor::Executor;
use crate::reply::{CommandError, CommandResult, Reply};
use crate::storage::AllKeys;
use crate::types::dump;
use crate::update::{Keys, UpdateContext};
use crate::{limits, table};

/// Values in the encodings that the dumps of current servers lack, each with a command and its reply.
const BODIES: [(&[u8], &str, &str); 13] = [
    (b"\x00\xc1\x39\x30", "get k", "$5 12345"),
    (b"\x00\xc3\x05\x0b\x00a\xe0\x01\x00", "get k", "$11 aaaaaaaaaaa"),
    (b"\x01\x02\x01a\x01a", "lrange k 0 -1", "*2 $1 a $1 a"),
    (b"\x02\x02\x01a\x01b", "smembers k", "*2 $1 a $1 b"),
    (b"\x03\x02\x01a\x031.5\x01b\xff", "zrange k 0 -1 withscores", "*4 $1 b $4 -inf $1 a $3 1.5"),
    (b"\x04\x01\x01a\x01b", "hgetall k", "*2 $1 a $1 b"),
    (b"\x05\x01\x01a\0\0\0\0\0\0\xf8\x3f", "zscore k a", "$3 1.5"),
    (b"\x09\x07\x01\x01a\x01\x00b\xff", "hget k a", "$1 b"),
    (b"\x0a\x0f\x0f\0\0\0\x0c\0\0\0\x02\0\0\xf3\x02\xf6\xff", "lrange k 0 -1", "*2 $1 2 $1 5"),
    (b"\x0c\x0f\x0f\0\0\0\x0c\0\0\0\x02\0\0\xf3\x02\xf6\xff", "zscore k 2", "$1 5"),
    (b"\x0d\x0f\x0f\0\0\0\x0c\0\0\0\x02\0\0\xf3\x02\xf6\xff", "hget k 2", "$1 5"),
    (b"\x0e\x01\x0f\x0f\0\0\0\x0c\0\0\0\x02\0\0\xf3\x02\xf6\xff", "lrange k 0 -1", "*2 $1 2 $1 5"),
    (OLD_STREAM, "xpending k g", "*4 :1 $3 1-2 $3 1-2 *1 *2 $1 c $1 1"),
];

fn executor(map: &Arc<Map>) -> Executor<AllKeys> {
    let context = UpdateContext { now_ms: NOW_MS, ttl_start_ms: NOW_MS, seed: 0, default_expiry: None };
    Executor::new(AllKeys::new(map.clone(), Access::default()), context)
}

fn arguments(payload: Bytes) -> [Bytes; 5] {
    ["restore".into(), "k".into(), "0".into(), payload, "replace".into()]
}

fn restore(map: &Arc<Map>, payload: Bytes) -> CommandResult {
    executor(map).run(table::find(b"restore").unwrap(), &arguments(payload))
}

fn error(payload: Bytes) -> String {
    restore(&Arc::default(), payload).unwrap_err().text.into_owned()
}

/// Returns a compressed string of `start`, `264 * repeats` more copies of its last byte, and `end`.
fn compressed(start: &[u8], repeats: usize, end: u8) -> Vec<u8> {
    let header = u8::try_from(start.len() - 1).unwrap();
    let packed = [&[header][..], start, &b"\xe0\xff\x00".repeat(repeats), &[0, end]].concat();
    let length = |length: usize| [&[0x80][..], &u32::try_from(length).unwrap().to_be_bytes()].concat();
    [vec![0xc3], length(packed.len()), length(start.len() + 264 * repeats + 1), packed].concat()
}

#[test]
fn restores_older_encodings() {
    for (body, command, reply) in BODIES {
        let map = Arc::default();
        restore(&map, payload(body, 9)).unwrap();
        assert_eq!(run(&map, command), reply, "{}", body.escape_ascii());
    }
}

#[test]
fn restores_own_payloads() {
    let map = Arc::<Map>::default();
    for (create, query) in [
        ("set k text", "get k"),
        ("rpush k b a", "lrange k 0 -1"),
        ("hset k f v", "hgetall k"),
        ("sadd k m", "smembers k"),
        ("zadd k 1.5 a -inf b", "zrange k 0 -1 withscores"),
        ("xadd k 1 f v; xgroup create k g 0; xreadgroup group g c streams k >", "xinfo stream k full"),
    ] {
        run(&map, &format!("del k; {create}"));
        let expected = run(&map, query);
        let dumped = executor(&map).run(table::find(b"dump").unwrap(), &["dump".into(), "k".into()]);
        let Ok(Reply::Bulk(dumped)) = dumped else { panic!("{create}: {dumped:?}") };
        let native = dump::native_payload(&executor(&map).read(&"k".into()).unwrap().value.unwrap());
        for payload in [dumped, native] {
            let other = Arc::default();
            restore(&other, payload).unwrap();
            assert_eq!(run(&other, query), expected);
        }
    }
}

#[test]
fn checks_version_and_checksum() {
    let body = BODIES[0].0;
    let mut flipped = payload(body, 9).to_vec();
    flipped[2] ^= 1;
    let unsummed = [body, &[9, 0], &[0; 8]].concat();
    for payload in [payload(body, 15), payload(body, 81), flipped.into(), unsummed.into(), Bytes::new()] {
        assert_eq!(error(payload), "ERR DUMP payload version or checksum are wrong");
    }
}

#[test]
fn rejects_malformed_values() {
    let bodies: [&[u8]; 8] = [
        b"",
        b"\x00\x01ab",
        b"\x01\x00",
        b"\x01\x81\xff\xff\xff\xff\xff\xff\xff\xff\x01a",
        b"\x02\x02\x01a\x01a",
        b"\x03\x01\x01a\xfd",
        b"\x03\x02\x01a\x011\x01a\x012",
        b"\x04\x02\x01a\x01b\x01a\x01c",
    ];
    for body in bodies {
        assert_eq!(error(payload(body, 9)), "ERR Bad data format", "{}", body.escape_ascii());
    }
    assert!(error(payload(b"\x63", 9)).contains("unknown type 99"));
}

#[test]
fn hash_expires_with_its_last_field() {
    let restored = |times: [u64; 2]| {
        let body = [&b"\x16\x02\x01a\x01x"[..], &times[0].to_le_bytes(), b"\x01b\x01y", &times[1].to_le_bytes()];
        let map = Arc::default();
        restore(&map, payload(&body.concat(), 80)).unwrap();
        run(&map, "hlen k; pttl k")
    };
    assert_eq!(restored([NOW_MS, u64::MAX]), ":1 :-1");
    assert_eq!(restored([NOW_MS + 5, NOW_MS + 5]), ":2 :5");
    assert_eq!(restored([NOW_MS, NOW_MS + 5]), ":1 :5");
    assert_eq!(restored([1, NOW_MS]), ":0 :-2");
}

#[test]
fn rejects_field_that_expires_before_its_hash() {
    let body = [&b"\x16\x02\x01a\x01x"[..], &(NOW_MS + 5).to_le_bytes(), b"\x01b\x01y", &u64::MAX.to_le_bytes()];
    assert!(error(payload(&body.concat(), 80)).contains("the expiry of hash fields is not supported"));
}

#[test]
fn reserves_memory_before_expanding() {
    // A listpack of 13,201 ones. Each element is the bytes 1, 1.
    let list = payload(&[&b"\x12\x01\x02"[..], &compressed(b"\0\0\0\0\0\0\x01\x01", 100, 0xff)].concat(), 10);
    let parse = |available: usize| {
        let mut held = 0;
        let put = dump::restore(&arguments(list.clone()), TimeBounds::exact(NOW_MS), &mut |bytes: usize| {
            held = bytes;
            if bytes <= available { Ok(()) } else { Err(CommandError::SYNTAX) }
        });
        put.map(|put| (put.value.len(), held / 100_000))
    };
    assert_eq!(parse(4_000_000), Ok((13_201, 17)));
    assert_eq!(parse(1_000_000), Err(CommandError::SYNTAX));
}

#[test]
fn expansion_is_limited() {
    // The string claims to decompress to 4 GiB.
    let bomb = payload(b"\x00\xc3\x01\x80\xff\xff\xff\xff\x00", 9);
    assert!(error(bomb.clone()).contains(&limits::REDIS_PAYLOAD_MEMORY_MAX.to_string()));

    // The attempts of a transaction add up, although they write nothing.
    let mut executor = executor(&Arc::default());
    let mut attempt = || executor.run(table::find(b"restore").unwrap(), &arguments(bomb.clone())).unwrap_err().text;
    assert!((0..40).any(|_| attempt().contains("the payloads of a transaction")));
}

/// Changes a few bytes of a valid value, and gives it a valid checksum. Whatever `RESTORE` accepts must be stored with
/// its type and all its members. `FUZZ_CASES` sets the number of cases.
#[test]
fn mutated_payloads_are_rejected_or_stored_intact() {
    const BOUNDARIES: [u8; 12] = [0, 1, 2, 0x3f, 0x40, 0x7f, 0x80, 0x81, 0xc3, 0xf4, 0xfe, 0xff];
    let mut corpus: Vec<(Vec<u8>, u16)> = BODIES.iter().map(|(body, ..)| (body.to_vec(), 9)).collect();
    for (dump, format) in [(REDIS_8, 14), (VALKEY_9, 80)] {
        corpus.extend(bodies_of(dump, format).into_iter().map(|body| (body, format)));
    }

    let cases: u64 = std::env::var("FUZZ_CASES").map_or(10_000, |cases| cases.parse().unwrap());
    let mut accepted = 0;
    for seed in 0..cases {
        let rng = &mut StdRng::seed_from_u64(seed);
        let (mut body, format) = corpus.choose(rng).unwrap().clone();
        for _ in 0..rng.random_range(1..4) {
            let index = rng.random_range(0..body.len());
            match rng.random_range(0..6) {
                0 => body[index] = rng.random(),
                1 => body[index] = *BOUNDARIES.choose(rng).unwrap(),
                2 => body[index] = body[index].wrapping_add(*[1, 0xff].choose(rng).unwrap()),
                3 => body.insert(index, *BOUNDARIES.choose(rng).unwrap()),
                4 => body[index] = *body.choose(rng).unwrap(),
                _ => {
                    let other = &corpus.choose(rng).unwrap().0;
                    body.truncate(index);
                    body.extend_from_slice(&other[rng.random_range(0..other.len())..]);
                }
            }
        }

        let payload = payload(&body, format);
        let Ok(put) = dump::restore(&arguments(payload.clone()), TimeBounds::exact(NOW_MS), &mut |_| Ok(())) else {
            continue;
        };
        let map = Arc::default();
        assert!(matches!(restore(&map, payload), Ok(Reply::Simple("OK"))), "seed {seed}");
        if let Some(stored) = executor(&map).read(&"k".into()).unwrap().value {
            let value = stored.read();
            assert_eq!((value.name(), value.len()), (put.value.name(), put.value.len()), "seed {seed}");
            accepted += 1;
            if value.name() == "stream" {
                // The counters, times and IDs of the stream can have any value.
                run(&map, "xinfo stream k full; xpending k group - + 9; xautoclaim k group c 0 0; xadd k * a b");
                run(&map, "xreadgroup group group c streams k >; xinfo consumers k group; xinfo groups k");
            }
        }
    }
    assert!(accepted > cases / 20, "only {accepted} cases were valid");
}
