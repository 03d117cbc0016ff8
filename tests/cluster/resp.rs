//! Nodes as Redis servers: their answers beside those of a real one, and counters that are exact whatever becomes of
//! nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use rustix::process::{Resource, Rlimit, Signal, getrlimit, setrlimit};

use crate::processes::{Cluster, eventually, has_redis, send_signal};
use crate::redis::Server;

/// Commands with the same answers here and there.
const SAME: &str = include_str!("../resp/same.txt");
/// Forms from which commands are made by chance.
const FORMS: &str = include_str!("../resp/forms.txt");
/// Commands with other answers: what to run before, the command, the answer here, that of Redis, and why.
const DIFFERENT: &str = include_str!("../resp/differences.tsv");
/// The page for users, which shows them.
const PAGE: &str = include_str!("../../docs/redis-commands.md");

/// A connection on which whole answers are read.
struct Connection<S>(BufReader<S>);

impl<S: Read + Write> Connection<S> {
    fn ask(&mut self, line: &str) -> std::io::Result<Answer> {
        self.0.get_mut().write_all(format!("{line}\r\n").as_bytes())?;
        self.answer()
    }

    fn answer(&mut self) -> std::io::Result<Answer> {
        let mut head = Vec::new();
        self.0.read_until(b'\n', &mut head)?;
        let closed = || std::io::Error::from(std::io::ErrorKind::UnexpectedEof);
        let kind = *head.first().ok_or_else(closed)?;
        let length = || std::str::from_utf8(&head[1..]).ok()?.trim_end().parse::<i64>().ok();
        let count = match (kind, length()) {
            (b'$' | b'=', Some(length @ 0..)) => {
                let at = head.len();
                head.resize(at + usize::try_from(length).unwrap() + 2, 0);
                self.0.read_exact(&mut head[at..])?;
                0
            }
            (b'*' | b'~', Some(count @ 0..)) => count,
            (b'%', Some(count @ 0..)) => 2 * count,
            _ => 0,
        };
        let parts = (0..count).map(|_| self.answer()).collect::<Result<_, _>>()?;
        Ok(Answer { head, parts })
    }
}

/// An answer as its bytes came.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Answer {
    head: Vec<u8>,
    parts: Vec<Answer>,
}

impl Answer {
    /// The same with its parts in order.
    fn sorted(mut self) -> Self {
        self.parts = self.parts.into_iter().map(Self::sorted).collect();
        self.parts.sort();
        self
    }

    /// All bytes, readable.
    fn text(&self) -> String {
        let parts: String = self.parts.iter().map(Self::text).collect();
        format!("{}{parts}", self.head.escape_ascii()).replace("\\r\\n", " ").trim_end().to_owned()
    }

    /// The text of a string or a number.
    fn value(&self) -> String {
        let text = String::from_utf8_lossy(&self.head);
        let mut lines = text.split("\r\n");
        let first = lines.next().unwrap_or_default();
        if first.starts_with('$') { lines.next().unwrap_or_default().to_owned() } else { first[1..].to_owned() }
    }
}

fn connect(cluster: &Cluster, node: usize) -> std::io::Result<Connection<TcpStream>> {
    let stream = TcpStream::connect(cluster.field(node, "redis"))?;
    stream.set_read_timeout(Some(Duration::from_secs(20)))?;
    Ok(Connection(BufReader::new(stream)))
}

/// The same connection to a node and to a real server, and what they answered differently.
struct Both {
    here: Connection<TcpStream>,
    there: Connection<UnixStream>,
    faults: Vec<String>,
}

impl Both {
    /// Both empty, and spoken to in a version of the protocol.
    fn begin(cluster: &Cluster, server: &Server, hello: &str) -> Self {
        let there = Connection(BufReader::new(UnixStream::connect(server.socket()).unwrap()));
        let mut both = Self { here: connect(cluster, 0).unwrap(), there, faults: Vec::new() };
        for line in ["flushall", hello] {
            both.ask(line);
        }
        both
    }

    fn ask(&mut self, line: &str) -> [Answer; 2] {
        [self.here.ask(line).unwrap(), self.there.ask(line).unwrap()]
    }

    /// Tries a command. After a `~` the order of an answer's parts does not count.
    fn compare(&mut self, line: &str) {
        let answers = self.ask(line.trim_start_matches('~'));
        let [ours, theirs] = if line.starts_with('~') { answers.map(Answer::sorted) } else { answers };
        if ours != theirs {
            self.faults.push(format!("{line}\n    here  {}\n    Redis {}", ours.text(), theirs.text()));
        }
    }

    fn end(self, hello: &str) {
        assert!(self.faults.is_empty(), "{hello}: {} differ\n{}", self.faults.len(), self.faults.join("\n"));
    }
}

/// The lines of a file that are no comments.
fn lines(text: &'static str) -> impl Iterator<Item = &'static str> {
    text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'))
}

/// A row of the commands with other answers.
fn row(line: &str) -> [&str; 5] {
    line.split('\t').collect::<Vec<_>>().try_into().unwrap_or_else(|_| panic!("{line}"))
}

#[tokio::test]
async fn answers_are_those_of_redis_but_for_what_the_page_lists() {
    if !has_redis() {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(folder.path().to_owned());
    let cluster = Cluster::start(&["--storage", "memory"]).await;
    for hello in ["hello 2", "hello 3"] {
        let mut both = Both::begin(&cluster, &server, hello);
        lines(SAME).for_each(|line| both.compare(line));
        both.end(hello);

        let (mut both, mut dice) = (Both::begin(&cluster, &server, hello), Dice(11));
        let forms = Forms::read();
        for _ in 0..1_000 {
            both.compare(&forms.command(&mut dice));
        }
        both.end(hello);
    }

    let mut both = Both::begin(&cluster, &server, "hello 2");
    for [before, line, ours, theirs, _] in lines(DIFFERENT).map(row) {
        for line in before.split(';').map(str::trim).filter(|line| !line.is_empty()) {
            both.ask(line);
        }
        let answers = both.ask(line).map(|answer| answer.text());
        if answers != [ours, theirs] {
            both.faults.push(format!("{line}: now it is {answers:?}"));
        }
    }
    // Others tell of the node and of the connection.
    let mut tried = BTreeSet::from(["asking", "consistency", "info", "readonly", "readwrite"]);
    let compared = lines(SAME).chain(lines(DIFFERENT).map(|line| row(line)[1]));
    tried.extend(compared.filter_map(|line| line.split(' ').next()));
    for command in both.here.ask("command list").unwrap().parts.iter().map(Answer::value) {
        if !tried.contains(&*command) && !tried.contains(&*format!("~{command}")) {
            both.faults.push(format!("{command} is not compared: add it to tests/resp/same.txt"));
        }
    }
    both.end("differences");
}

/// A plain generator with a seed, so that a fault comes back.
struct Dice(u64);

impl Dice {
    fn below(&mut self, most: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(self.0 >> 33).unwrap() % most
    }

    fn one<T: Copy>(&mut self, of: &[T]) -> T {
        of[self.below(of.len())]
    }
}

/// Forms of commands, and the words that may stand for the letters in them. The file says how they are written.
struct Forms {
    words: BTreeMap<&'static str, Vec<&'static str>>,
    forms: Vec<&'static str>,
}

impl Forms {
    fn read() -> Self {
        let (words, forms) = lines(FORMS).partition::<Vec<_>, _>(|line| line.contains(" = "));
        let words = words.into_iter().filter_map(|line| line.split_once(" = "));
        Self { words: words.map(|(letter, words)| (letter, words.split(' ').collect())).collect(), forms }
    }

    /// A command of one of them.
    fn command(&self, dice: &mut Dice) -> String {
        let mut words = Vec::new();
        for part in dice.one(&self.forms).split(' ') {
            if part.starts_with('?') && dice.below(2) == 0 {
                continue;
            }
            let part = part.trim_start_matches('?');
            let times = if part.starts_with('*') { 1 + dice.below(3) } else { 1 };
            let choices: Vec<_> = part.trim_start_matches('*').split('|').collect();
            for _ in 0..times {
                let chosen = dice.one(&choices).split(':');
                words.extend(chosen.map(|word| self.words.get(word).map_or(word, |words| dice.one(words))));
            }
        }
        words.join(" ")
    }
}

#[test]
fn the_page_shows_all_differences() {
    for [_, line, ours, theirs, why] in lines(DIFFERENT).map(row) {
        let row = format!("| `{line}` | `{theirs}` | `{ours}` | {why} |");
        assert!(PAGE.contains(&row), "docs/redis-commands.md lacks:\n{row}");
    }
}

/// Adds one so many times through one node after the other, as clients with retries do. Returns the numbers that were
/// answered, and how often it is not known whether one was added.
#[expect(clippy::disallowed_methods, reason = "ordinary Redis clients block their threads")]
fn count(nodes: &[String], first: usize, times: usize) -> (Vec<i64>, usize) {
    let (mut numbers, mut unknown, mut node) = (Vec::new(), 0, first);
    let mut connection: Option<Connection<TcpStream>> = None;
    let give_up = Instant::now() + Duration::from_secs(90);
    while numbers.len() + unknown < times {
        assert!(Instant::now() < give_up, "{} of {times} in 90 s", numbers.len());
        let Some(open) = &mut connection else {
            node = (node + 1) % nodes.len();
            connection = TcpStream::connect(&nodes[node]).ok().map(|stream| {
                stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
                Connection(BufReader::new(stream))
            });
            std::thread::sleep(Duration::from_millis(5));
            continue;
        };
        match open.ask("incr hits") {
            Ok(answer) if answer.head.starts_with(b":") => numbers.push(answer.value().parse().unwrap()),
            Ok(answer) if answer.head.starts_with(b"-TRYAGAIN") => connection = None,
            Ok(answer) => {
                assert!(answer.head.starts_with(b"-UNCERTAIN"), "{}", answer.text());
                unknown += 1;
            }
            // It may have been added before the node died.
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
async fn a_counter_is_exact_while_nodes_are_killed_and_paused() {
    const CLIENTS: usize = 6;
    const TIMES: usize = 150;
    let mut cluster = Cluster::start(&[]).await;
    let nodes: Vec<String> = (0..cluster.size()).map(|node| cluster.field(node, "redis").to_owned()).collect();
    let counting: Vec<_> = (0..CLIENTS)
        .map(|client| {
            let nodes = nodes.clone();
            std::thread::spawn(move || count(&nodes, client, TIMES))
        })
        .collect();

    // One node after the other: a majority goes on.
    let pause = || tokio::time::sleep(Duration::from_millis(700));
    pause().await;
    cluster.kill(0).await;
    pause().await;
    cluster.launch(0);
    cluster.wait_until_connected().await;
    send_signal(cluster.pid(1, "pid"), Signal::STOP);
    pause().await;
    send_signal(cluster.pid(1, "pid"), Signal::CONT);

    let counted: Vec<_> = counting.into_iter().map(|counting| counting.join().unwrap()).collect();
    let unknown: usize = counted.iter().map(|(_, unknown)| unknown).sum();
    let mut numbers: Vec<i64> = counted.into_iter().flat_map(|(numbers, _)| numbers).collect();
    let answered = numbers.len();
    numbers.sort_unstable();
    numbers.dedup();
    assert_eq!(numbers.len(), answered, "two clients were told one number: an increment was lost");
    let total: i64 = connect(&cluster, 2).unwrap().ask("get hits").unwrap().value().parse().unwrap();
    let total = usize::try_from(total).unwrap();
    assert!((answered..=answered + unknown).contains(&total), "{total} of {answered} and {unknown} that are not known");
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
        let response = connection.ask(&format!("{head}\r\n\r\nSET body yes")).unwrap().text();
        assert!(response.starts_with("-ERR Protocol error") && response.contains("HTTP"), "{head}: {response}");
        assert!(connection.answer().is_err(), "{head}: the connection is still open");
        assert_eq!(observer.ask("exists body /method").unwrap().text(), ":0", "{head}");
    }

    // Arguments that only resemble a request line are data.
    for command in ["SET protocol HTTP/1.1", "SET /a \"HTTP/1.1\"", "*3\r\n$3\r\nSET\r\n$1\r\n/\r\n$8\r\nHTTP/1.1"] {
        assert_eq!(observer.ask(command).unwrap().text(), "+OK", "{command}");
    }

    let log = std::path::Path::new(cluster.field(0, "dir")).join("node.log");
    let warnings = || std::fs::read_to_string(&log).unwrap().matches("HTTP request on the Redis port").count();
    eventually("the node logs a warning", async || warnings() > 0).await;
}

#[tokio::test]
async fn rejected_transaction_runs_no_commands() {
    let cluster = Cluster::start(&["--nodes", "1", "--storage", "memory"]).await;
    let mut connection = connect(&cluster, 0).unwrap();
    assert_eq!(connection.ask("set balance 100").unwrap().text(), "+OK");

    // Neither a nested MULTI nor a malformed DISCARD or RESET ends the transaction.
    let body = ["decrby balance 30", "multi", "discard now", "reset now", "hello 3", "flushall"];
    for (end, expected) in [("EXEC", "-EXECABORT "), ("discard", "+OK"), ("reset", "+RESET")] {
        let pipeline = format!("MULTI\r\n{}\r\n{end}\r\nget balance", body.join("\r\n"));
        assert!(connection.ask(&pipeline).unwrap().text().starts_with("-ERR MULTI "));
        for command in body {
            let response = connection.answer().unwrap().text();
            assert!(response.starts_with("-ERR command not executed"), "{command}: {response}");
        }
        let response = connection.answer().unwrap().text();
        assert!(response.starts_with(expected), "{end}: {response}");
        assert_eq!(connection.answer().unwrap().value(), "100", "{end}");
    }

    assert!(connection.ask("exec").unwrap().text().starts_with("-ERR EXEC "));
    assert!(connection.ask("multi").unwrap().text().starts_with("-ERR MULTI "));
    assert_eq!(connection.ask("quit").unwrap().text(), "+OK");
}

/// So many connections, or as many as this process may have.
fn allowed(wanted: u64) -> u64 {
    const OTHERS: u64 = 500;
    let limit = getrlimit(Resource::Nofile);
    let most = limit.maximum.map_or(wanted + OTHERS, |maximum| maximum.min(wanted + OTHERS));
    if limit.current.is_some_and(|current| current < most) {
        setrlimit(Resource::Nofile, Rlimit { current: Some(most), maximum: limit.maximum }).unwrap();
    }
    if most < wanted + OTHERS {
        eprintln!("########## {most} open files are allowed: fewer connections than {wanted} are tried ##########");
    }
    most - OTHERS
}

#[tokio::test]
async fn large_answers_that_nobody_reads_stay_within_limits() {
    const MIB: usize = 1024 * 1024;
    const ANSWERS: usize = 100;
    let cluster = Cluster::start(&["--nodes", "1", "--storage", "memory"]).await;
    let mut connection = connect(&cluster, 0).unwrap();
    let head = format!("*3\r\n$3\r\nset\r\n$5\r\nlarge\r\n${}\r\n", 8 * MIB);
    assert_eq!(connection.ask(&(head + &"x".repeat(8 * MIB))).unwrap().value(), "OK");
    let all = "get large\r\n".repeat(ANSWERS - 1) + "get large";
    assert_eq!(connection.ask(&all).unwrap().value().len(), 8 * MIB);
    for _ in 1..ANSWERS {
        assert_eq!(connection.answer().unwrap().head.len(), 8 * MIB + 12);
    }
    let status = std::fs::read_to_string(format!("/proc/{}/status", cluster.pid(0, "pid"))).unwrap();
    let most = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB")).unwrap();
    let most = most.parse::<usize>().unwrap() * 1024;
    assert!(most < ANSWERS * 8 * MIB / 2, "{most} bytes were in use at once");
}

#[tokio::test]
async fn bytes_of_strangers_and_many_idle_connections_do_no_harm() {
    let cluster = Cluster::start(&["--nodes", "1", "--storage", "memory"]).await;
    let idle: Vec<_> = (0..allowed(10_000)).map(|_| TcpStream::connect(cluster.field(0, "redis")).unwrap()).collect();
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
    let mut dice = Dice(7);
    for _ in 0..400 {
        let mut stream = TcpStream::connect(cluster.field(0, "redis")).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        for _ in 0..dice.below(12) {
            // It may have been told by now that this is no protocol.
            drop(stream.write_all(dice.one(&pieces)));
        }
        drop(stream.shutdown(Shutdown::Write));
        drop(stream.read_to_end(&mut Vec::new()));
    }
    let mut connection = connect(&cluster, 0).unwrap();
    assert_eq!(connection.ask("ping").unwrap().value(), "PONG");
    assert_eq!(connection.ask("client reply skip\r\nping\r\necho heard").unwrap().value(), "heard");
    drop(idle);
}
