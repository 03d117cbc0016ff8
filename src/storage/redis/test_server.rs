//! A private `redis-server` for one test. It runs in a temporary directory and is killed on drop.

use std::io::Write as _;
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use dynamomini_common::env::Env;

use crate::contract::{eventually, identity};
use crate::{Durability, Engine, OpenError, RedisConfig, StoreConfig, Warning};

/// If this environment variable is `1`, a missing `redis-server` fails the tests instead of skipping them.
const REQUIRE: &str = "DYNAMOMINI_REQUIRE_REDIS";

pub(super) struct TestServer {
    child: Child,
    args: Vec<String>,
    pub(super) dir: tempfile::TempDir,
}

impl TestServer {
    /// Starts a server on a Unix socket, without persistence and with the extra `args`. Returns `None` if
    /// `redis-server` is not installed, in which case the test should return.
    pub(super) async fn start(args: &[&str]) -> Option<Self> {
        if Command::new("redis-server").arg("--version").stdout(Stdio::null()).status().is_err() {
            assert!(std::env::var(REQUIRE).as_deref() != Ok("1"), "redis-server is not installed, and {REQUIRE}=1");
            writeln!(
                std::io::stderr(),
                "########## SKIPPED: redis-server is not installed ({REQUIRE}=1 makes this an error) ##########"
            )
            .unwrap();
            return None;
        }
        let dir = tempfile::tempdir().unwrap();
        let args: Vec<_> = args.iter().map(|arg| (*arg).to_owned()).collect();
        let mut server = Self { child: launch(&dir, &args), args, dir };
        server.wait_until_ready().await;
        Some(server)
    }

    /// Kills the process to simulate a crash.
    pub(super) fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    /// Restarts the server in the same directory.
    pub(super) async fn restart(&mut self) {
        self.child = launch(&self.dir, &self.args);
        self.wait_until_ready().await;
    }

    /// Sends a command on a separate connection.
    pub(super) async fn command(&self, line: &str) -> redis::RedisResult<redis::Value> {
        let client = redis::Client::open(format!("unix://{}", self.socket().display()))?;
        let mut connection = client.get_multiplexed_async_connection().await?;
        let mut cmd = redis::Cmd::new();
        cmd.arg(line.split(' ').collect::<Vec<_>>());
        cmd.query_async(&mut connection).await
    }

    /// Returns a configuration that accepts any durability.
    pub(super) fn config(&self) -> RedisConfig {
        let config = RedisConfig::new(format!("unix://{}", self.socket().display()), self.dir.path().join("node/memo"));
        RedisConfig { durability: Durability::Off, ..config }
    }

    pub(super) async fn open(&self) -> Engine {
        open(&self.config()).await.unwrap().0
    }

    pub(super) fn socket(&self) -> PathBuf {
        self.dir.path().join("socket")
    }

    async fn wait_until_ready(&mut self) {
        let is_ready = async || match self.command("PING").await {
            Ok(_) => true,
            // An authentication error also shows that the server is up.
            Err(error) => error.code() == Some("NOAUTH"),
        };
        eventually("redis-server responds", is_ready).await;
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        // The test may already have killed the process.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

/// Opens the engine as node `n1`.
pub(super) async fn open(config: &RedisConfig) -> Result<(Engine, Vec<Warning>), OpenError> {
    Engine::open(&StoreConfig::Redis(config.clone()), &identity("n1"), &Env::real()).await
}

/// Returns a port that was free a moment ago.
pub(super) fn free_port() -> u16 {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port()
}

fn launch(dir: &tempfile::TempDir, args: &[String]) -> Child {
    let mut command = Command::new("redis-server");
    command.current_dir(dir.path()).args(["--unixsocket", "socket", "--save", "", "--appendonly", "no"]);
    if !args.iter().any(|arg| arg.ends_with("port")) {
        command.args(["--port", "0"]);
    }
    command.args(args).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()
}
