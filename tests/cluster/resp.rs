//! The Redis listener: counters under faults, TLS, and malformed input.

use std::io::{BufReader, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use dynamomini_resp::{RedisError, RespListener, Security, Settings};
use rustix::process::{Resource, Rlimit, Signal, getrlimit, setrlimit};

use crate::doctor::doctor;
use crate::processes::{Cluster, eventually, report_skip, send_signal};
use crate::raw_resp::{Connection, Lcg, connect};
use crate::revocation::redis_config_with;
use crate::{inprocess, resp_client};

/// The state that the counter test shares with its client threads.
#[derive(Default)]
struct Progress {
    successes: AtomicUsize,
    stopped: AtomicBool,
}

impl Progress {
    /// Waits until the clients have completed another 100 increments.
    async fn advance(&self, phase: &str) {
        let target = self.successes.load(Ordering::Relaxed) + 100;
        let description = format!("increments succeed {phase}");
        eventually(&description, async || self.successes.load(Ordering::Relaxed) >= target).await;
    }
}

/// Increments the counter until the test stops, moving to the next node after a failure. Returns the replies of the
/// successful increments, and the number of increments with an unknown outcome.
#[expect(clippy::disallowed_methods, reason = "ordinary Redis clients block their threads")]
fn increment_until_stopped(nodes: &[String], first: usize, progress: &Progress) -> (Vec<i64>, usize) {
    let (mut numbers, mut unknown, mut node) = (Vec::new(), 0, first);
    let mut connection: Option<Connection<TcpStream>> = None;
    let deadline = Instant::now() + Duration::from_secs(600);
    while !progress.stopped.load(Ordering::Relaxed) {
        assert!(Instant::now() < deadline, "the test never stopped its clients");
        let Some(open) = &mut connection else {
            node = (node + 1) % nodes.len();
            connection = TcpStream::connect(&nodes[node]).ok().map(|stream| {
                stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
                Connection(BufReader::new(stream))
            });
            std::thread::sleep(Duration::from_millis(5));
            continue;
        };
        match open.call("incr hits") {
            Ok(reply) if reply.head.starts_with(b":") => {
                numbers.push(reply.value().parse().unwrap());
                progress.successes.fetch_add(1, Ordering::Relaxed);
            }
            Ok(reply) if reply.head.starts_with(b"-TRYAGAIN") => connection = None,
            // On a busy machine, the pause can outlast the request timeout.
            Ok(reply) if reply.head.starts_with(b"-UNAVAILABLE the node was paused") => connection = None,
            Ok(reply) => {
                assert!(reply.head.starts_with(b"-UNCERTAIN"), "{}", reply.text());
                unknown += 1;
            }
            // The increment may have been applied before the node died.
            Err(_) => {
                unknown += 1;
                connection = None;
            }
        }
    }
    (numbers, unknown)
}

#[tokio::test]
#[expect(clippy::disallowed_methods, reason = "ordinary Redis clients block their threads")]
async fn counter_is_exact_while_nodes_are_killed_and_paused() {
    const CLIENTS: usize = 6;
    let mut cluster = Cluster::start(&[]).await;
    let nodes: Vec<String> = (0..cluster.size()).map(|node| cluster.field(node, "redis").to_owned()).collect();
    let progress = Arc::new(Progress::default());
    let counting: Vec<_> = (0..CLIENTS)
        .map(|client| {
            let (nodes, progress) = (nodes.clone(), progress.clone());
            std::thread::spawn(move || increment_until_stopped(&nodes, client, &progress))
        })
        .collect();

    // Only one node is affected at a time, so a majority must keep the counter available.
    progress.advance("before any fault").await;
    cluster.kill(0).await;
    progress.advance("while n1 is down").await;
    cluster.launch(0);
    cluster.wait_until_connected().await;
    progress.advance("after n1 has restarted").await;
    send_signal(cluster.pid(1, "pid"), Signal::STOP);
    progress.advance("while n2 is paused").await;
    send_signal(cluster.pid(1, "pid"), Signal::CONT);
    progress.advance("after n2 has resumed").await;
    progress.stopped.store(true, Ordering::Relaxed);

    let counted: Vec<_> = counting.into_iter().map(|thread| thread.join().unwrap()).collect();
    let unknown: usize = counted.iter().map(|(_, unknown)| unknown).sum();
    let mut numbers: Vec<i64> = counted.into_iter().flat_map(|(numbers, _)| numbers).collect();
    let succeeded = numbers.len();
    numbers.sort_unstable();
    numbers.dedup();
    assert_eq!(numbers.len(), succeeded, "two increments returned the same number");
    let total: i64 = connect(&cluster, 2).unwrap().call("get hits").unwrap().value().parse().unwrap();
    let total = usize::try_from(total).unwrap();
    assert!(
        (succeeded..=succeeded + unknown).contains(&total),
        "the counter is {total} after {succeeded} successful and {unknown} uncertain increments"
    );
}

#[tokio::test]
async fn starting_node_refuses_connections() {
    let listener = RespListener::bind("127.0.0.1:0".parse().unwrap(), Security::Loopback).unwrap();
    let address = listener.local_addr();
    assert_eq!(TcpStream::connect(address).unwrap_err().kind(), std::io::ErrorKind::ConnectionRefused);

    let cluster = inprocess::Cluster::start(inprocess::Setup::default()).await;
    let (node, env) = cluster.node(0);
    listener.serve(node.local(), Settings::default(), env).unwrap();
    let mut connection = resp_client::Connection::new(tokio::net::TcpStream::connect(address).await.unwrap());
    assert_eq!(connection.call("PING").await.to_string(), "PONG");
}

#[tokio::test]
async fn port_that_is_taken_during_startup_is_an_error() {
    let listener = RespListener::bind("127.0.0.1:0".parse().unwrap(), Security::Loopback).unwrap();
    let _other = std::net::TcpListener::bind(listener.local_addr()).unwrap();

    let cluster = inprocess::Cluster::start(inprocess::Setup::default()).await;
    let (node, env) = cluster.node(0);
    let error = listener.serve(node.local(), Settings::default(), env).unwrap_err();
    assert!(matches!(error, RedisError::InUse(_)), "{error}");
}

#[tokio::test]
async fn tls_1_2_works_and_problems_reach_the_operator() {
    let cluster = Cluster::start(&["--nodes", "1", "--storage", "memory", "--", "--set=redis.tls=true"]).await;
    let address = cluster.field(0, "redis");
    // A load balancer's health check connects and sends nothing.
    drop(TcpStream::connect(address).unwrap());

    for version in [&rustls::version::TLS12, &rustls::version::TLS13] {
        let connector = tokio_rustls::TlsConnector::from(redis_config_with(&cluster.admin_tls_files(), &[version]));
        let stream = tokio::net::TcpStream::connect(address).await.unwrap();
        let stream = connector.connect("localhost".try_into().unwrap(), stream).await.unwrap();
        let replies =
            resp_client::Connection::new(stream).pipeline(&["CLIENT SETNAME web", "SET k v", "BLPOP k 0"]).await;
        assert!(replies[1] == resp_client::Reply::ok() && replies[2].is_error(), "{replies:?}");
    }

    let mut unencrypted = TcpStream::connect(address).unwrap();
    unencrypted.write_all(b"PING\r\n").unwrap();
    let log = std::path::Path::new(cluster.field(0, "dir")).join("node.log");
    let logged = |text: &str| {
        std::fs::read_to_string(&log)
            .unwrap()
            .lines()
            .filter(|line| line.contains(text))
            .map(str::to_owned)
            .collect::<Vec<_>>()
    };
    let failure = "the TLS handshake with a Redis client failed";
    eventually("the handshake is logged", async || !logged(failure).is_empty()).await;
    assert!(logged(failure)[0].contains(&unencrypted.local_addr().unwrap().to_string()), "{:?}", logged(failure));
    assert!(logged(failure)[0].contains("Ed25519"), "{:?}", logged(failure));
    let lines = logged("a Redis client hit a limitation");
    assert!(matches!(&lines[..], [line] if line.contains("BLPOP") && line.contains("web at 127.0.0.1")), "{lines:?}");

    let findings = doctor(&cluster).await;
    let finding = findings.iter().find(|finding| finding["finding"] == "redis_limitation").unwrap();
    assert_eq!(finding["what"], "Redis clients hit a limitation: BLPOP (2 times)");
    assert_eq!(finding["severity"], "note");
}

#[tokio::test]
async fn http_requests_run_no_commands() {
    let cluster = Cluster::start(&["--nodes", "1", "--storage", "memory"]).await;
    let mut observer = connect(&cluster, 0).unwrap();
    for head in [
        "POST / HTTP/1.1\r\nHost: node",
        "PUT /a?b='c HTTP/1.0",
        "OPTIONS * HTTP/1.0",
        "PATCH http://node/ HTTP/1.0",
        "CONNECT node:80 HTTP/1.0",
        "SET /method HTTP/1.1\r\nHost: node",
        "post",
        "hOsT:node",
    ] {
        let mut connection = connect(&cluster, 0).unwrap();
        let response = connection.call(&format!("{head}\r\n\r\nSET body yes")).unwrap().text();
        assert!(response.starts_with("-ERR Protocol error") && response.contains("HTTP"), "{head}: {response}");
        assert!(connection.read_reply().is_err(), "{head}: the connection is still open");
        assert_eq!(observer.call("exists body /method").unwrap().text(), ":0", "{head}");
    }

    // A valid command must not be mistaken for an HTTP request just because its arguments resemble an HTTP request
    // line.
    for command in ["SET protocol HTTP/1.1", "SET /a \"HTTP/1.1\"", "*3\r\n$3\r\nSET\r\n$1\r\n/\r\n$8\r\nHTTP/1.1"] {
        assert_eq!(observer.call(command).unwrap().text(), "+OK", "{command}");
    }

    let log = std::path::Path::new(cluster.field(0, "dir")).join("node.log");
    let warnings = || std::fs::read_to_string(&log).unwrap().matches("HTTP request on the Redis port").count();
    eventually("the node logs a warning", async || warnings() > 0).await;
}

/// Raises the open-file limit, and returns how many of the `wanted` connections it allows.
fn allowed_connections(wanted: u64) -> u64 {
    const RESERVED_FILES: u64 = 500;
    let limit = getrlimit(Resource::Nofile);
    let max_files = limit.maximum.map_or(wanted + RESERVED_FILES, |maximum| maximum.min(wanted + RESERVED_FILES));
    if limit.current.is_some_and(|current| current < max_files) {
        setrlimit(Resource::Nofile, Rlimit { current: Some(max_files), maximum: limit.maximum }).unwrap();
    }
    if max_files < wanted + RESERVED_FILES {
        report_skip(&format!("some of the {wanted} connections, because the open-file limit is {max_files}"));
    }
    max_files - RESERVED_FILES
}

#[tokio::test]
async fn unread_large_replies_use_bounded_memory() {
    const MIB: usize = 1024 * 1024;
    const REPLIES: usize = 100;
    let cluster = Cluster::start(&["--nodes", "1", "--storage", "memory"]).await;
    let mut connection = connect(&cluster, 0).unwrap();
    let head = format!("*3\r\n$3\r\nset\r\n$5\r\nlarge\r\n${}\r\n", 8 * MIB);
    assert_eq!(connection.call(&(head + &"x".repeat(8 * MIB))).unwrap().value(), "OK");
    let pipeline = "get large\r\n".repeat(REPLIES - 1) + "get large";
    assert_eq!(connection.call(&pipeline).unwrap().value().len(), 8 * MIB);
    for _ in 1..REPLIES {
        assert_eq!(connection.read_reply().unwrap().head.len(), 8 * MIB + 12);
    }
    let status = std::fs::read_to_string(format!("/proc/{}/status", cluster.pid(0, "pid"))).unwrap();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB")).unwrap();
    let peak = peak.parse::<usize>().unwrap() * 1024;
    assert!(peak < REPLIES * 8 * MIB / 2, "peak memory was {peak} bytes");
}

#[tokio::test]
async fn junk_and_idle_connections_are_harmless() {
    let cluster = Cluster::start(&["--nodes", "1", "--storage", "memory"]).await;
    let idle: Vec<_> =
        (0..allowed_connections(10_000)).map(|_| TcpStream::connect(cluster.field(0, "redis")).unwrap()).collect();
    let pieces: [&[u8]; 12] = [
        b"*",
        b"$",
        b"\r\n",
        b"1",
        b"-1",
        b"99999999999",
        b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n",
        b"\"",
        b"\0\xff",
        b"set k v",
        b"*1000000\r\n",
        b"$8000000\r\n",
    ];
    let mut rng = Lcg(7);
    for _ in 0..400 {
        let mut stream = TcpStream::connect(cluster.field(0, "redis")).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        for _ in 0..rng.below(12) {
            // The node may already have closed the connection after a protocol error.
            drop(stream.write_all(rng.choose(&pieces)));
        }
        drop(stream.shutdown(Shutdown::Write));
        drop(stream.read_to_end(&mut Vec::new()));
    }
    let mut connection = connect(&cluster, 0).unwrap();
    assert_eq!(connection.call("ping").unwrap().value(), "PONG");
    assert_eq!(connection.call("client reply skip\r\nping\r\necho heard").unwrap().value(), "heard");
    drop(idle);
}
