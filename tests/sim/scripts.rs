//! Lua scripts in a cluster: the rule that a script uses only one key, grants, time and memory limits, the script
//! cache, scripts in transactions, and messages that scripts publish.

use std::time::Duration;

use dynamomini::types::Namespace;
use dynamomini_placement::quorum::SiteMajorities;
use dynamomini_resp::{Settings, TransactionMode};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::consensus::{KeyCommand, Operation, Submission};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc;
use dynamomini_wire::rpc::Request;
use dynamomini_wire::script::ScriptRequest;
use futures_util::future::join_all;
use tokio::time::sleep;

use crate::cluster::{Cluster, Setup};
use crate::listeners::settings;
use crate::network::Conditions;
use crate::redis_limitations::limitations;
use crate::resp_client::{Connection, Reply};
use crate::world::{Simulation, simulate};

/// The time that nodes need to connect to each other, or to notice a crash.
const DETECTION_TIME: Duration = Duration::from_secs(10);

/// A script that increments `KEYS[1]` with a separate read and write. It would lose increments if scripts were not
/// atomic.
const INCREMENT: &str = "local n = (redis.call('get', KEYS[1]) or 0) + 1 redis.call('set', KEYS[1], n) return n";

async fn start(simulation: Simulation, nodes: usize) -> Cluster {
    let setup = Setup { nodes, strict: true, ..Setup::default() };
    let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
    sleep(DETECTION_TIME).await;
    cluster
}

/// Replaces the spaces in a script with tabs, so that the script is sent as one argument. The test client splits
/// commands at spaces.
fn argument(source: &str) -> String {
    source.replace(' ', "\t")
}

fn eval(source: &str, rest: &str) -> String {
    format!("EVAL {} {rest}", argument(source))
}

async fn assert_replies(client: &mut Connection, command: &str, expected: &str) {
    let reply = client.call(command).await.to_string();
    assert!(reply.starts_with(expected), "{command}: expected {expected}, got {reply}");
}

#[test]
fn scripts_are_atomic_on_every_node() {
    simulate(1, 0.1, |simulation| async move {
        let cluster = start(simulation, 5).await;
        // The key is declared, passed as an argument, or declared after an unused key.
        let forms = [
            eval(INCREMENT, "1 n"),
            eval(&INCREMENT.replace("KEYS", "ARGV"), "0 n"),
            eval(&INCREMENT.replace("[1]", "[2]"), "2 unused n"),
        ];
        let clients = (1..=5).map(async |node| {
            let commands: Vec<_> = forms.iter().cycle().take(12).collect();
            cluster.listeners.connection(node).pipeline(&commands).await
        });
        let mut replies = join_all(clients).await.concat();
        replies.sort();
        assert_eq!(replies, (1..=60).map(Reply::Integer).collect::<Vec<_>>());
    });
}

#[test]
fn errors_keep_writes_and_aborts_discard_them() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let mut client = cluster.listeners.connection(1);

        let aborted = "-ERR the script wrote nothing because it";
        let second_key = "-CROSSSLOT the script wrote nothing because it used a second key, 'other'";
        for (tail, error) in [
            ("error('stop', 0)", "-ERR stop script: ".to_owned()),
            ("while true do pcall(error) end", format!("{aborted} exceeded its time limit of 1 ms")),
            ("pcall(string.rep, 'x', 1e6 * 2)", format!("{aborted} exceeded its memory limit of 1 MiB")),
            ("string.rep('x', 1e12)", format!("{aborted} exceeded its memory limit of 1 MiB")),
            ("redis.pcall('set', 'other', 1)", second_key.to_owned()),
            ("redis.pcall('mget', 'n', 'other')", second_key.to_owned()),
        ] {
            assert_replies(&mut client, &eval(&format!("redis.call('incr', 'n') {tail}"), "1 n"), &error).await;
            assert_replies(&mut client, "MGET n other", "[\"1\" nil]").await;
        }
    });
}

#[test]
fn evalsha_works_on_other_nodes() {
    simulate(1, 0.0, |simulation| async move {
        let mut cluster = start(simulation, 3).await;
        let loaded = cluster.listeners.connection(1).call(&format!("SCRIPT LOAD {}", argument(INCREMENT))).await;
        let evalsha = format!("EVALSHA {} 1 n", loaded.to_string().trim_matches('"'));

        // The script must remain available after the node that loaded it crashes. After a restart, that node fetches
        // the script from its peers.
        cluster.crash(1);
        sleep(DETECTION_TIME).await;
        assert_replies(&mut cluster.listeners.connection(2), &evalsha, "1").await;
        cluster.start_node(1).await;
        sleep(DETECTION_TIME).await;
        assert_replies(&mut cluster.listeners.connection(1), &evalsha, "2").await;

        assert_replies(&mut cluster.listeners.connection(3), "SCRIPT FLUSH", "OK").await;
        assert_replies(&mut cluster.listeners.connection(1), &evalsha, "-NOSCRIPT").await;
        let replies = cluster.listeners.connection(1).pipeline(&[eval(INCREMENT, "1 n"), evalsha.clone()]).await;
        assert_eq!(replies, [3, 4].map(Reply::Integer));
        assert_replies(&mut cluster.listeners.connection(2), &evalsha, "5").await;
    });
}

#[test]
fn scripts_obey_grants() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let users =
            "default nopass *:*\napp nopass default:get+script:a default:put:ab default:get+put:b default:script:c";
        let prefixes = vec![("abx".to_owned(), Namespace::new("other").unwrap())];
        cluster.configure_listener(1, Settings { users: Some(users.parse().unwrap()), prefixes, ..settings() });
        let mut client = cluster.listeners.connection(1);

        for command in
            [eval("return 1", "0"), eval("return 1", "1 a"), "SCRIPT LOAD return".to_owned(), "SCRIPT KILL".to_owned()]
        {
            assert_replies(&mut client, &command, "-NOPERM client default needs the script grant").await;
        }
        let replies = client.pipeline(&["MULTI", "SET a 1", &eval("return 1", "1 a"), "EXEC", "GET a"]).await;
        assert!(replies[3].is_error_with("EXECABORT") && replies[4] == Reply::Nil, "{replies:?}");

        assert_replies(&mut client, "AUTH app any", "OK").await;
        for (rest, expected) in [
            ("0 ping", "PONG"),
            ("1 ab set ab 1", "OK"),
            ("1 ab del ab", "-NOPERM the client needs the delete grant"),
            ("1 a set a 1", "-NOPERM the client needs the put grant"),
            ("1 b get b", "-NOPERM not permitted: client app may not script"),
            ("1 a get b", "-NOPERM not permitted: client app may not script"),
            ("0 get c", "-NOPERM not permitted: client app may not get"),
            ("0 publish ab hello", "0"),
            ("0 publish a hello", "-NOPERM the client needs the put grant for the channel"),
            ("0 publish abx hello", "-NOPERM the client needs the put grant for the channel"),
        ] {
            assert_replies(&mut client, &eval("return redis.call(unpack(ARGV))", rest), expected).await;
        }
    });
}

/// Nodes forward encoded commands to each other, and each such command includes the grants with which it runs. The
/// sender could claim any grant, so no client may send an encoded command, not even an administrator.
#[test]
fn native_clients_cannot_send_scripts() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let operation = Operation::Command(KeyCommand { encoded: Blob::default(), watch: None });
        let (namespace, key) = (Namespace::default(), Blob::copy(b"k"));
        let submit = Request::Submit(Submission {
            namespace,
            key,
            operation,
            replicas: 0,
            sites: SiteMajorities::None,
            sloppy: false,
            age_ms: 0,
            forwarded: None,
            known_values: None,
        });
        for request in [submit, Request::Script(ScriptRequest::Flush)] {
            let reply = cluster.request_as("admin/c1", 1, request).await.unwrap();
            assert!(matches!(reply, rpc::Reply::Error(ServeError::Forbidden(_))), "{reply:?}");
        }
    });
}

#[test]
fn scripts_run_inside_transactions() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let mut client = cluster.listeners.connection(1);
        let mut transact = async |commands: &[&str]| {
            client.pipeline(&[&["MULTI"][..], commands, &["EXEC"]].concat()).await.pop().unwrap().to_string()
        };

        let unknown = format!("EVALSHA {} 1 n", "0".repeat(40));
        let replies = transact(&["SET n 5", &eval(INCREMENT, "1 n"), &unknown, &eval("return 7", "0"), "GET n"]).await;
        assert_eq!(replies, "[OK 6 -NOSCRIPT No matching script. Please use EVAL. 7 \"6\"]");
        let replies =
            transact(&["SCRIPT LOAD return(1)", "EVALSHA 930269f31393d0be681588b6ab08dccee7d6bb67 1 n"]).await;
        assert!(replies.ends_with(" 1]"), "{replies}");

        let second_key = eval("redis.call('incr', 'other')", "1 n");
        assert!(transact(&["INCR n", &second_key]).await.starts_with("-EXECABORT"));
        assert!(
            transact(&[&eval(&INCREMENT.replace("KEYS", "ARGV"), "0 n")])
                .await
                .starts_with("[-CROSSSLOT the script wrote nothing")
        );
        assert_eq!(transact(&["GET n"]).await, "[\"6\"]");
    });
}

#[test]
fn unused_declared_keys_do_not_matter() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let users = "default nopass default:*+script:n".parse().unwrap();
        cluster.configure_listener(2, Settings { users: Some(users), ..settings() });
        let (mut client, mut restricted) = (cluster.listeners.connection(1), cluster.listeners.connection(2));
        let with_first_key = |unused: &str| eval(&INCREMENT.replace("[1]", "[2]"), &format!("2 {unused} n"));
        let (empty, too_long) = (with_first_key(""), with_first_key(&"x".repeat(5_000)));
        let unused = with_first_key("unused");

        assert_replies(&mut client, &empty, "1").await;
        assert_replies(&mut restricted, &unused, "2").await;
        for (commands, expected) in [
            (&["MULTI", &too_long, "EXEC"][..], "[3]"),
            (&["MULTI", &unused, &unused, "EXEC"], "[4 5]"),
            (&["MULTI", &unused, "INCR n", &unused, "EXEC"], "[6 7 8]"),
            (&["WATCH n", "MULTI", &unused, "EXEC"], "[9]"),
            // The other command ties the transaction to its key, so the script cannot move it to `n`.
            (&["MULTI", "INCR unused", &unused, "EXEC"], "-EXECABORT"),
            (&["WATCH unused", "MULTI", &unused, "EXEC"], "-EXECABORT"),
            (&["MGET n unused"], "[\"9\" nil]"),
        ] {
            let reply = client.pipeline(commands).await.pop().unwrap().to_string();
            assert!(reply.starts_with(expected), "expected {expected}, got {reply}");
        }
    });
}

/// Such a script works on an index of the collection, which must neither lose writes nor skip the check of grants.
#[test]
fn long_sequences_of_commands_keep_their_semantics() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let users = "default nopass default:get+script".parse().unwrap();
        cluster.configure_listener(2, Settings { users: Some(users), ..settings() });
        let (mut client, mut reader) = (cluster.listeners.connection(1), cluster.listeners.connection(2));

        let fill = "for i = 1, 200 do redis.call('hset', KEYS[1], i, i) end error('stop', 0)";
        assert_replies(&mut client, &eval(fill, "1 h"), "-ERR stop").await;
        let edit = "for i = 1, 200 do redis.call('hget', KEYS[1], i) end return redis.call('hdel', KEYS[1], 1)";
        assert_replies(&mut reader, &eval(edit, "1 h"), "-NOPERM the client needs the put grant").await;
        let replies = client.pipeline(&["MULTI", "EXPIRE h 100", &eval(edit, "1 h"), "HLEN h", "TTL h", "EXEC"]).await;
        assert_eq!(replies[5].to_string(), "[1 1 199 100]");
    });
}

/// Runs commands in a transaction, and checks the start of the reply to `EXEC`.
async fn assert_exec(client: &mut Connection, commands: &[&str], expected: &str) {
    let reply = client.pipeline(&[&["MULTI"][..], commands, &["EXEC"]].concat()).await.pop().unwrap().to_string();
    assert!(reply.starts_with(expected), "{:.200}: expected {expected}, got {reply}", commands.join("; "));
}

#[test]
fn script_without_usable_keys_is_not_deferred() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        cluster.configure_listener(2, Settings { transactions: TransactionMode::PerKey, ..settings() });
        let script = eval("return redis.call('incr', ARGV[1])", &format!("1 {} k", "x".repeat(5_000)));
        for node in [1, 2] {
            let client = &mut cluster.listeners.connection(node);
            // The two spaces enclose an empty key.
            assert_exec(client, &["SET k 1", &eval("return redis.call('incr', ARGV[1])", "1  k")], "[OK 2]").await;
            assert_exec(client, &["SET k 1", &script], "[OK 2]").await;
            assert_exec(client, &["SET other 1", &script], "-EXECABORT").await;
            assert_exec(client, &["SET k 7", &script, "SET other 1"], "-EXECABORT").await;
            assert_exec(client, &["SET k 7", "SELECT 1", &script], "-EXECABORT").await;
            let replies = client.pipeline(&["MULTI", &script, "SET k 7", "EXEC"]).await;
            assert!(replies[1].is_error_with("ERR") && replies[3].is_error_with("EXECABORT"), "{replies:?}");
            assert_replies(client, "MGET k other", "[\"2\" nil]").await;
        }
    });
}

#[test]
fn per_key_transaction_prefers_a_common_key() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        cluster.configure_listener(1, Settings { transactions: TransactionMode::PerKey, ..settings() });
        let client = &mut cluster.listeners.connection(1);
        let second = eval(&INCREMENT.replace("[1]", "[2]"), "2 unused n");
        assert_exec(client, &["INCR n", &second], "[1 2]").await;
        assert_exec(client, &[&second, "PING", "INCR n", &second], "[3 PONG 4 5]").await;

        // These scripts do not use the common key, so each belongs to its first key.
        let (a, b) = (eval(INCREMENT, "2 a n"), eval(INCREMENT, "2 b n"));
        assert_exec(client, &["INCR n", &a], "[6 1]").await;
        assert_exec(client, &[&a, &b], "[2 1]").await;
        assert_exec(client, &["INCR a", "INCR b", "INCR a", &b], "[3 2 4 3]").await;
        assert_eq!(limitations(&cluster.client(1).await).await, []);
    });
}

#[test]
fn transaction_skips_declared_keys_without_grants() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let script = eval(&INCREMENT.replace("[1]", "[2]"), "2 unused n");
        for (transactions, expected) in [(TransactionMode::SingleKey, "[1]"), (TransactionMode::PerKey, "[2]")] {
            let users = "default nopass default:*+script:n".parse().unwrap();
            cluster.configure_listener(1, Settings { users: Some(users), transactions, ..settings() });
            let client = &mut cluster.listeners.connection(1);
            assert_exec(client, &[&script], expected).await;
            assert_exec(client, &[&eval(INCREMENT, "2 a b")], "-EXECABORT").await;
            assert_exec(client, &[&eval("return redis.call('incr', 'other')", "1 n")], "-EXECABORT").await;
        }
        assert_exec(&mut cluster.listeners.connection(1), &["INCR n2", &script], "[1 3]").await;
    });
}

#[test]
fn transaction_of_scripts_may_use_an_undeclared_key() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let client = &mut cluster.listeners.connection(1);
        let undeclared = eval("return redis.call('incr', 'other')", "1 k");
        assert_exec(client, &[&undeclared, &undeclared], "[1 2]").await;
        assert_exec(client, &[&undeclared, &eval(INCREMENT, "1 k")], "-EXECABORT").await;
        assert_replies(client, "MGET k other", "[nil \"2\"]").await;
    });
}

#[test]
fn first_script_offers_sixteen_keys() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let client = &mut cluster.listeners.connection(1);
        let keys: Vec<_> = (1..=17).map(|number| format!("k{number}")).collect();
        let script = eval("return 0", &format!("17 {}", keys.join(" ")));
        assert_exec(client, &[&script, "INCR k16"], "[0 1]").await;
        assert_exec(client, &[&script, "INCR k17"], "-EXECABORT").await;
        assert_exec(client, &["INCR k17", &script], "[1 0]").await;
    });
}

/// The time limit counts Lua instructions here, so it is exceeded if Lua code moves the elements.
#[test]
fn shifting_a_table_takes_few_instructions() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 1).await;
        let source = "local t = {} for i = 1, 2000 do table.insert(t, 1, i) end \
                      for i = 2, 2000 do table.remove(t, 1) end return t";
        assert_replies(&mut cluster.listeners.connection(1), &eval(source, "0"), "[1]").await;
    });
}

#[test]
fn messages_are_published_once_after_the_commit() {
    simulate(1, 0.1, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let mut subscriber = cluster.listeners.connection(3);
        subscriber.call("SUBSCRIBE events").await;

        let aborted =
            eval("redis.call('get', 'n') redis.call('publish', 'events', 'never') redis.call('get', 'x')", "1 n");
        assert!(cluster.listeners.connection(1).call(&aborted).await.is_error());
        // The nodes compete for the key, so some scripts are evaluated more than once.
        let publish = vec![eval("redis.call('publish', 'events', redis.call('incr', KEYS[1]))", "1 n"); 10];
        join_all((1..=3).map(async |node| cluster.listeners.connection(node).pipeline(&publish).await)).await;
        cluster.listeners.connection(1).call("PUBLISH events 31").await;

        let mut payloads = Vec::new();
        for _ in 1..=31 {
            let Reply::Array(message) = subscriber.receive().await.unwrap() else { panic!("not a message") };
            payloads.push(message[2].to_string().trim_matches('"').parse::<u32>().unwrap());
        }
        payloads.sort_unstable();
        assert_eq!(payloads, (1..=31).collect::<Vec<_>>());
    });
}

/// The limiter names each request after the time, so it admits too many requests if two scripts see the same time.
#[test]
fn sliding_window_admits_its_limit() {
    const LIMITER: &str = "local now = redis.call('time') \
        redis.call('zremrangebyscore', KEYS[1], '-inf', now[1] - 60) \
        if redis.call('zcard', KEYS[1]) >= 10 then return 0 end \
        redis.call('zadd', KEYS[1], now[1], now[1] .. '.' .. now[2]) return 1";
    simulate(1, 0.1, |simulation| async move {
        let cluster = start(simulation, 3).await;
        for nodes in [1, 3] {
            let commands = vec![eval(LIMITER, &format!("1 requests{nodes}")); 3];
            let clients =
                (0..21).map(async |client| cluster.listeners.connection(1 + client % nodes).pipeline(&commands).await);
            let replies = join_all(clients).await.concat();
            let count = |reply| replies.iter().filter(|other| **other == Reply::Integer(reply)).count();
            assert_eq!((count(1), count(0)), (10, 53), "through {nodes} nodes");
        }
    });
}

#[test]
fn time_increases_from_command_to_command() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let mut client = cluster.listeners.connection(1);
        let micros = |reply: &Reply| {
            let Reply::Array(parts) = reply else { panic!("not a time: {reply}") };
            parts
                .iter()
                .fold(0, |sum, part| sum * 1_000_000 + part.to_string().trim_matches('"').parse::<u64>().unwrap())
        };

        let script = eval("return redis.call('time')", "1 k");
        let mut times = client.pipeline(&["TIME", "TIME"]).await;
        times.push(client.call(&eval("return redis.call('time')", "0")).await);
        let committed = client.pipeline(&["MULTI", &script, &script, "TIME", "EXEC"]).await.pop().unwrap();
        let Reply::Array(committed) = committed else { panic!("{committed}") };
        times.extend(committed);
        assert!(times.iter().map(micros).is_sorted_by(|earlier, later| earlier < later), "{times:?}");
    });
}

#[test]
fn error_text_of_a_script_is_not_interpreted() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let mut client = cluster.listeners.connection(1);
        for (count, text) in (1..).zip(["UNAVAILABLE busy", "UNCERTAIN busy", "NOPERM put"]) {
            let source = format!("redis.call('incr', 'n') return redis.error_reply('{}')", text.replace(' ', "\\32"));
            assert_eq!(client.call(&eval(&source, "1 n")).await, Reply::Error(text.to_owned()));
            let replies = client.pipeline(&["MULTI", &eval(&source, "1 n"), "GET n", "EXEC"]).await;
            assert_eq!(replies[3].to_string(), format!("[-{text} \"{}\"]", 2 * count));
        }
    });
}

#[test]
fn transaction_publishes_in_order() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let mut subscriber = cluster.listeners.connection(3);
        subscriber.call("SUBSCRIBE c").await;

        let script = |rest| eval("for _, text in ipairs(ARGV) do redis.call('publish', 'c', text) end", rest);
        let (second, silent, fifth, sixth) = (script("1 k 2 3"), script("1 k"), script("0 5"), script("1 k 6"));
        let commands =
            ["MULTI", "INCR k", "PUBLISH c 1", &second, &silent, "PUBLISH c 4", &fifth, &sixth, "PUBLISH c 7", "EXEC"];
        let committed = cluster.listeners.connection(1).pipeline(&commands).await.pop().unwrap();
        assert_eq!(committed.to_string(), "[1 1 nil nil 1 nil nil 1]");
        for number in 1..=7 {
            assert_eq!(subscriber.receive().await.unwrap().to_string(), format!(r#"["message" "c" "{number}"]"#));
        }
    });
}
