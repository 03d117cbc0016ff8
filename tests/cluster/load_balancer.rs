//! A cluster from `init` behind HAProxy, with the configuration in the manual. Under load, a password is changed, a host is
//! added, and every node is restarted.
//!
//! The hosts are loopback addresses, so they can all use the standard ports.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::process::{Child, Command};
use std::time::Duration;

use futures_util::future::join_all;
use rustix::process::Signal;
use tempfile::TempDir;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;

use crate::http::try_get;
use crate::processes::{command, eventually, output, program, report_skip, send_signal, stderr};
use crate::redis_port::{connect_tls, write_certificate};
use crate::resp_client::{Connection, Reply};
use crate::startup::wait_until_ready;

const MANUAL: &str = include_str!("../../docs/operations/deployment.md");
/// The number of clients. Each node gets some of them.
const CLIENTS: usize = 8;
/// The time between two commands of a client.
const PAUSE: Duration = Duration::from_millis(20);
/// The time after which a command counts as hanging.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);
/// The number of the load balancer's host.
const BALANCER: u8 = 100;

/// The directory and the processes of a deployment.
struct Hosts {
    dir: TempDir,
    connector: TlsConnector,
    processes: RefCell<BTreeMap<u8, Child>>,
}

/// Returns the address of a host, in a network that no other test process uses.
fn ip(host: u8) -> String {
    let [.., high, low] = std::process::id().to_be_bytes();
    format!("127.{}.{low}.{host}", high | 0x80)
}

/// Replaces the names of the hosts with their addresses.
fn resolve_names(text: &str) -> String {
    (1..=4).fold(text.to_owned(), |text, host| text.replace(&format!("db{host}.example.org"), &ip(host)))
}

impl Hosts {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self { connector: write_certificate(dir.path()), dir, processes: RefCell::default() }
    }

    fn program(&self, line: &str) -> Command {
        let mut command = program(&line.split_whitespace().collect::<Vec<_>>());
        command.current_dir(&self.dir).env("DYNAMOMINI_CLIENT_CONFIG", "cluster/client.toml");
        command
    }

    /// Runs a subcommand that must succeed, and returns its output.
    async fn cli(&self, line: &str) -> String {
        let result = output(self.program(line)).await;
        assert!(result.status.success(), "{line}: {}", stderr(&result));
        String::from_utf8(result.stdout).unwrap().trim_end().to_owned()
    }

    /// Writes the files of new hosts. `init` accepts no loopback addresses, so they replace the names afterwards.
    async fn init(&self, hosts: &[u8]) {
        let names: Vec<String> = hosts.iter().map(|host| format!("db{host}.example.org")).collect();
        self.cli(&format!("init {}", names.join(" "))).await;
        for file in hosts.iter().map(|host| format!("n{host}/node.toml")).chain(["client.toml".to_owned()]) {
            let path = self.dir.path().join("cluster").join(file);
            fs::write(&path, resolve_names(&fs::read_to_string(&path).unwrap())).unwrap();
        }
    }

    fn spawn(&self, host: u8, mut command: Command) {
        let log = File::options().create(true).append(true).open(self.dir.path().join(format!("{host}.log")));
        self.processes.borrow_mut().insert(host, command.stderr(log.unwrap()).spawn().unwrap());
    }

    fn start_node(&self, host: u8) {
        let ip = ip(host);
        // The drain is the default of a node that does not listen on loopback.
        let line = format!(
            "node --config cluster/n{host}/node.toml --node-data-dir data{host} --cluster-partitions 16 \
             --listen-quic {ip}:7400 --listen-gossip {ip}:7401 --listen-admin {ip}:7402 --listen-redis {ip}:6379 \
             --redis-tls-cert redis.crt --redis-tls-key redis.key --redis-drain-ms 3000"
        );
        self.spawn(host, self.program(&line));
    }

    /// Starts HAProxy with the manual's configuration. It also lists the host that will be added.
    fn start_balancer(&self) {
        let (_, rest) = MANUAL.split_once("```haproxy\n").unwrap();
        let (documented, _) = rest.split_once("```").unwrap();
        let config = resolve_names(&format!("{documented}    server n4 db4.example.org:6379\n"));
        let config = config.replace("bind :", &format!("bind {}:", ip(BALANCER)));
        let path = self.dir.path().join("haproxy.cfg");
        fs::write(&path, config).unwrap();
        self.spawn(BALANCER, command("haproxy", &["-db", "-f", path.to_str().unwrap()]));
    }

    /// Follows the manual's steps for a rolling restart.
    async fn restart(&self, host: u8) {
        let admin = format!("{}:7402", ip(host));
        let is_safe = async || try_get(&admin, "/health/safe-to-stop").await.is_some_and(|(status, _)| status == 200);
        eventually("the node is safe to stop", is_safe).await;
        send_signal(self.processes.borrow()[&host].id(), Signal::TERM);
        let has_exited = async || self.processes.borrow_mut().get_mut(&host).unwrap().try_wait().unwrap().is_some();
        eventually("the node exits", has_exited).await;
        self.start_node(host);
        wait_until_ready(&admin).await;
    }

    /// Connects to a host, and returns the connection with the reply to `AUTH`.
    async fn log_in(&self, host: u8, password: &str) -> io::Result<(Connection, Reply)> {
        let mut connection = connect_tls(&format!("{}:6379", ip(host)), &self.connector).await?;
        let reply = call(&mut connection, &format!("AUTH {password}")).await?;
        Ok((connection, reply))
    }

    async fn assert_only_new_password_works(&self, host: u8, old: &str, new: &str) {
        assert_eq!(self.log_in(host, new).await.unwrap().1, Reply::ok(), "host {host}");
        assert!(self.log_in(host, old).await.unwrap().1.is_error_with("WRONGPASS"), "host {host}");
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        for child in self.processes.get_mut().values_mut() {
            // The process may have exited already.
            drop(child.kill());
            drop(child.wait());
        }
        if std::thread::panicking() {
            self.dir.disable_cleanup(true);
            eprintln!("##### the logs are kept in {} #####", self.dir.path().display());
        }
    }
}

/// Runs a command. Fails only if the connection is closed.
async fn call(connection: &mut Connection, command: &str) -> io::Result<Reply> {
    connection.send(&[command]).await?;
    timeout(COMMAND_TIMEOUT, connection.receive()).await.unwrap_or_else(|_| panic!("{command} got no reply"))
}

/// An application whose clients each increment a counter through the load balancer.
#[derive(Default)]
struct Application {
    /// The password in the application's configuration. A client reconnects when it changes.
    password: RefCell<String>,
    /// The latest value of each client's counter.
    counters: [Cell<i64>; CLIENTS],
    closed_connections: Cell<usize>,
    is_stopped: Cell<bool>,
}

impl Application {
    /// Runs one client. Its only permitted failure is the loss of an established connection.
    async fn run_client(&self, hosts: &Hosts, index: usize) {
        let counter = &self.counters[index];
        let mut sent = 0;
        while !self.is_stopped.get() {
            let password = self.password.borrow().clone();
            let (mut connection, reply) = hosts.log_in(BALANCER, &password).await.unwrap();
            assert_eq!(reply, Reply::ok());

            while !self.is_stopped.get() && *self.password.borrow() == password {
                sent += 1;
                match call(&mut connection, &format!("INCR counter{index}")).await {
                    // A command without a reply may have run, but none is lost or runs twice.
                    Ok(Reply::Integer(value)) if value > counter.get() && value <= sent => counter.set(value),
                    Ok(reply) => panic!("increment {sent} of a counter at {} got {reply}", counter.get()),
                    Err(_) => {
                        self.closed_connections.update(|count| count + 1);
                        break;
                    }
                }
                sleep(PAUSE).await;
            }
        }
    }

    /// Waits until every client has completed a command that it started after this call.
    async fn wait_for_progress(&self) {
        let before = self.counters.each_ref().map(Cell::get);
        let has_progressed = async || self.counters.iter().zip(before).all(|(now, before)| now.get() > before + 1);
        eventually("all clients make progress", has_progressed).await;
    }
}

/// Changes the password, adds a host, and restarts every node.
async fn operate(hosts: &Hosts, application: &Application, old: &str) {
    application.wait_for_progress().await;
    let (mut leaked, _) = hosts.log_in(BALANCER, old).await.unwrap();
    let new = hosts.cli("user rotate default").await;
    application.password.replace(new.clone());
    application.wait_for_progress().await;
    hosts.cli("user retire default").await;
    assert!(call(&mut leaked, "GET counter0").await.ok().is_none_or(|reply| reply.is_error_with("NOAUTH")));

    hosts.init(&[4]).await;
    hosts.start_node(4);
    eventually("the new node owns its data", async || {
        let layout = hosts.cli("cluster show").await;
        layout.contains("n4") && layout.contains("no ownership change in progress")
    })
    .await;
    hosts.assert_only_new_password_works(4, old, &new).await;
    assert_eq!(application.closed_connections.get(), 0);

    for host in 1..=4 {
        hosts.restart(host).await;
        application.wait_for_progress().await;
    }
    for host in [1, 2, 3, 4, BALANCER] {
        hosts.assert_only_new_password_works(host, old, &new).await;
    }
    assert!(application.closed_connections.get() >= CLIENTS, "some clients were never on a node that restarted");
}

#[tokio::test]
async fn password_change_new_host_and_restarts_fail_no_command() {
    if command("haproxy", &["-v"]).output().is_err() {
        return report_skip("haproxy is not installed");
    }
    let hosts = Hosts::new();
    hosts.init(&[1, 2, 3]).await;
    let old = fs::read_to_string(hosts.dir.path().join("cluster/redis.password")).unwrap().trim_end().to_owned();
    (1..=3).for_each(|host| hosts.start_node(host));
    for host in 1..=3 {
        wait_until_ready(&format!("{}:7402", ip(host))).await;
    }
    hosts.start_balancer();
    let is_serving = async || hosts.log_in(BALANCER, &old).await.is_ok_and(|(_, reply)| reply == Reply::ok());
    eventually("the load balancer serves", is_serving).await;

    let application = Application { password: RefCell::new(old.clone()), ..Application::default() };
    let clients = join_all((0..CLIENTS).map(|index| application.run_client(&hosts, index)));
    tokio::join!(clients, async {
        operate(&hosts, &application, &old).await;
        application.is_stopped.set(true);
    });
}
