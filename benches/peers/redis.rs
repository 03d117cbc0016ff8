//! Runs and measures a Redis Cluster with one master for each DynamoMini node.

use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use rand::RngExt;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep};
use tokio_rustls::TlsConnector;

use crate::{Args, Cost, KEYS, Operation, VALUE_SIZE, output, shut_down};

/// The port of the first server. Its cluster bus uses this port plus 10,000, which must be below the ephemeral ports.
const PORT: u16 = 13_900;
/// The connections per master that write the initial data.
const LOADERS: usize = 16;
/// The load before each measurement, as in `dynamomini bench`.
const WARM_UP: Duration = Duration::from_secs(1);

/// The durability and security configuration of a Redis Cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RedisMode {
    /// One replica per master, in memory only, without encryption.
    InMemory,
    /// Equivalent to DynamoMini's defaults: three copies, each synced to disk before it is acknowledged, and mutual
    /// TLS.
    Durable,
}

/// The self-signed certificate that all servers and clients of a durable cluster share.
struct Certificate {
    cert: String,
    key: String,
    connector: TlsConnector,
}

impl Certificate {
    fn generate(temp_dir: &Path) -> Self {
        let generated = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let path = |name: &str| temp_dir.join(name).to_str().unwrap().to_owned();
        let (cert, key) = (path("cert.pem"), path("key.pem"));
        std::fs::write(&cert, generated.cert.pem()).unwrap();
        std::fs::write(&key, generated.signing_key.serialize_pem()).unwrap();

        let chain = vec![CertificateDer::from_pem_file(&cert).unwrap()];
        let mut roots = RootCertStore::empty();
        roots.add(chain[0].clone()).unwrap();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
        let config = config.with_root_certificates(roots);
        let config = config.with_client_auth_cert(chain, PrivateKeyDer::from_pem_file(&key).unwrap()).unwrap();
        Self { cert, key, connector: TlsConnector::from(Arc::new(config)) }
    }

    fn flags(&self) -> [&str; 6] {
        ["--cert", &self.cert, "--key", &self.key, "--cacert", &self.cert]
    }
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Returns the total CPU time of the processes, in seconds.
fn cpu_seconds(processes: &[Child]) -> f64 {
    let ticks = |process: &Child| -> u64 {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", process.id().unwrap())).unwrap();
        // The process name may contain spaces.
        let fields: Vec<&str> = stat.rsplit_once(')').unwrap().1.split_whitespace().collect();
        fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap()
    };
    // Linux reports CPU time in hundredths of a second.
    processes.iter().map(ticks).sum::<u64>() as f64 / 100.0
}

/// A connection to one master, and a hash tag that maps keys to that master's slots.
struct Master {
    stream: BufReader<Box<dyn Stream>>,
    tag: u32,
}

impl Master {
    /// Connects to the master with this number, and tries hash tags until the master accepts one.
    async fn connect(number: usize, tls: Option<&TlsConnector>) -> Self {
        let port = PORT + u16::try_from(number).unwrap();
        let stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let stream: Box<dyn Stream> = match tls {
            Some(tls) => Box::new(tls.connect(ServerName::try_from("127.0.0.1").unwrap(), stream).await.unwrap()),
            None => Box::new(stream),
        };
        let mut master = Self { stream: BufReader::new(stream), tag: 0 };
        loop {
            master.send(&format!("EXISTS {{{}}}\r\n", master.tag)).await;
            match master.line().await {
                reply if reply.starts_with("-MOVED") => master.tag += 1,
                reply if reply.starts_with(':') => return master,
                reply => panic!("unexpected reply: {reply}"),
            }
        }
    }

    async fn send(&mut self, commands: &str) {
        self.stream.write_all(commands.as_bytes()).await.unwrap();
        self.stream.flush().await.unwrap();
    }

    async fn line(&mut self) -> String {
        let mut line = String::new();
        self.stream.read_line(&mut line).await.unwrap();
        line
    }

    /// Stores a value, and waits until a replica has it.
    async fn put(&mut self, number: usize, value: &str) {
        let key = format!("{{{}}}{number}", self.tag);
        let set = format!("*3\r\n$3\r\nSET\r\n${}\r\n{key}\r\n${}\r\n{value}\r\n", key.len(), value.len());
        let wait = "*3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$4\r\n1000\r\n";
        self.send(&format!("{set}{wait}")).await;
        let (set, wait) = (self.line().await, self.line().await);
        assert!(set == "+OK\r\n" && matches!(&*wait, ":1\r\n" | ":2\r\n"), "{set}{wait}");
    }

    async fn get(&mut self, number: usize) {
        let key = format!("{{{}}}{number}", self.tag);
        let get = format!("*2\r\n$3\r\nGET\r\n${}\r\n{key}\r\n", key.len());
        self.send(&get).await;
        let length = self.line().await;
        assert_eq!(length, format!("${VALUE_SIZE}\r\n"), "{key}");
        self.stream.read_exact(&mut vec![0; VALUE_SIZE + 2]).await.unwrap();
    }
}

/// Measures one operation, with one request in flight on each connection.
async fn measure(
    servers: &[Child],
    connections: Vec<Master>,
    keys: usize,
    operation: Operation,
    duration: Duration,
) -> Cost {
    let value: Arc<str> = "v".repeat(VALUE_SIZE).into();
    let (began, before) = (Instant::now(), cpu_seconds(servers));
    let workers = connections.into_iter().map(|mut master| {
        let value = value.clone();
        tokio::spawn(async move {
            let mut latencies = Vec::new();
            while began.elapsed() < duration {
                let (number, sent) = (rand::rng().random_range(0..keys), Instant::now());
                match operation {
                    Operation::Put => master.put(number, &value).await,
                    Operation::Get => master.get(number).await,
                }
                latencies.push(sent.elapsed());
            }
            latencies
        })
    });
    let mut latencies: Vec<Duration> = join_all(workers).await.into_iter().flat_map(Result::unwrap).collect();
    let (spent, elapsed) = (cpu_seconds(servers) - before, began.elapsed());
    latencies.sort_unstable();
    Cost {
        per_second: latencies.len() as f64 / elapsed.as_secs_f64(),
        p50_ms: latencies[latencies.len() / 2].as_secs_f64() * 1_000.0,
        p99_ms: latencies[latencies.len() * 99 / 100].as_secs_f64() * 1_000.0,
        server_us: spent * 1e6 / latencies.len() as f64,
    }
}

fn start(port: &str, temp_dir: &Path, certificate: Option<&Certificate>) -> Child {
    let dir = temp_dir.join(port);
    std::fs::create_dir(&dir).unwrap();
    let mut server = Command::new("redis-server");
    server.args(["--bind", "127.0.0.1", "--save", "", "--cluster-enabled", "yes", "--dir"]).arg(dir);
    // `dynamomini dev` also turns compression off. The delay would only slow down the start of the cluster.
    server.args(["--rdbcompression", "no", "--repl-diskless-sync-delay", "0"]);
    match certificate {
        None => server.args(["--port", port, "--appendonly", "no"]),
        Some(Certificate { cert, key, .. }) => server
            .args(["--port", "0", "--tls-port", port, "--tls-cluster", "yes", "--tls-replication", "yes"])
            .args(["--tls-cert-file", cert, "--tls-key-file", key, "--tls-ca-cert-file", cert])
            // A rewrite would run in a child process, whose CPU time is not counted.
            .args(["--appendonly", "yes", "--appendfsync", "always", "--auto-aof-rewrite-percentage", "0"]),
    };
    server.stdout(Stdio::null()).kill_on_drop(true).spawn().expect("failed to start redis-server")
}

/// Measures each of [`Args::workloads`] on a new cluster of masters and their replicas.
pub(crate) async fn run(mode: RedisMode, masters: usize, args: &Args) -> Vec<Cost> {
    let temp_dir = tempfile::tempdir().unwrap();
    let certificate = (mode == RedisMode::Durable).then(|| Certificate::generate(temp_dir.path()));
    let replicas = if mode == RedisMode::Durable { 2 } else { 1 };
    let ports: Vec<String> =
        (0..(1 + replicas) * masters).map(|offset| (usize::from(PORT) + offset).to_string()).collect();
    let mut servers: Vec<Child> = ports.iter().map(|port| start(port, temp_dir.path(), certificate.as_ref())).collect();
    for (port, server) in ports.iter().zip(&mut servers) {
        while TcpStream::connect(("127.0.0.1", port.parse().unwrap())).await.is_err() {
            assert!(server.try_wait().unwrap().is_none(), "redis-server failed to start on port {port}");
            sleep(Duration::from_millis(20)).await;
        }
    }

    let flags = certificate.iter().flat_map(|certificate| ["--tls"].into_iter().chain(certificate.flags()));
    let flags: Vec<&str> = flags.collect();
    let cli = async |arguments: &[&str]| output("redis-cli", &[&flags, arguments].concat(), None).await;
    let (addresses, replicas) = (ports.iter().map(|port| format!("127.0.0.1:{port}")), replicas.to_string());
    let addresses: Vec<String> = addresses.collect();
    let mut create = vec!["--cluster", "create"];
    create.extend(addresses.iter().map(String::as_str));
    create.extend(["--cluster-replicas", &replicas, "--cluster-yes"]);
    cli(&create).await;
    for (number, port) in ports.iter().enumerate() {
        while !cli(&["-p", port, "cluster", "info"]).await.contains("cluster_state:ok")
            || number < masters
                && cli(&["-p", port, "info", "replication"]).await.matches("state=online").count().to_string()
                    != replicas
        {
            sleep(Duration::from_millis(100)).await;
        }
    }

    let tls = certificate.as_ref().map(|certificate| &certificate.connector);
    let value = "v".repeat(VALUE_SIZE);
    let keys = KEYS / masters;
    join_all((0..LOADERS * masters).map(async |loader| {
        let mut master = Master::connect(loader % masters, tls).await;
        for key in (loader / masters..keys).step_by(LOADERS) {
            master.put(key, &value).await;
        }
    }))
    .await;

    let mut costs = Vec::new();
    for (operation, in_flight) in args.workloads() {
        let connect = || join_all((0..in_flight).map(|number| Master::connect(number % masters, tls)));
        measure(&servers, connect().await, keys, operation, WARM_UP).await;
        costs.push(measure(&servers, connect().await, keys, operation, Duration::from_secs(args.seconds)).await);
    }
    join_all(servers.into_iter().map(shut_down)).await;
    costs
}
