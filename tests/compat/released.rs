//! The releases that the current code must stay compatible with.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use crate::cargo::target_dir;
use crate::processes::{command, output, stderr};

/// A release, and the properties in which it differs from other releases.
pub(crate) struct Release {
    /// The abbreviated commit, which is also the name of the release's directory.
    pub(crate) name: &'static str,
    /// The newest wire protocol that the release speaks.
    pub(crate) protocol: u16,
    /// Whether its nodes have a listener for Redis clients.
    pub(crate) serves_redis: bool,
    /// Whether it can open an embedded store that the current code has written.
    pub(crate) opens_current_store: bool,
    program: OnceLock<String>,
}

pub(crate) static D87AF99: Release =
    Release { name: "d87af99", protocol: 1, serves_redis: false, opens_current_store: false, program: OnceLock::new() };

pub(crate) static B06A88B: Release =
    Release { name: "b06a88b", protocol: 2, serves_redis: true, opens_current_store: false, program: OnceLock::new() };

/// All releases, oldest first.
pub(crate) static RELEASES: [&Release; 2] = [&D87AF99, &B06A88B];

/// Turns each `async fn(&Release)` into one test per release, such as `rolling_upgrade::d87af99`.
macro_rules! test_each_release {
    ($($test:ident),+) => {$(
        mod $test {
            #[tokio::test]
            async fn d87af99() {
                super::$test(&crate::released::D87AF99).await;
            }

            #[tokio::test]
            async fn b06a88b() {
                super::$test(&crate::released::B06A88B).await;
            }
        }
    )+};
}
pub(crate) use test_each_release;

fn compat_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/compat")
}

impl Release {
    /// Returns the path of a file in the release's directory.
    pub(crate) fn file(&self, name: &str) -> PathBuf {
        compat_dir().join(self.name).join(name)
    }

    /// Returns the path of the release's program, and builds it from the repository's history if necessary.
    pub(crate) fn program(&self) -> &str {
        self.program.get_or_init(|| {
            let mut script = Command::new(compat_dir().join("released"));
            let built = script.arg(self.name).env("CARGO_TARGET_DIR", target_dir()).output().unwrap();
            assert!(built.status.success(), "{}", String::from_utf8_lossy(&built.stderr));
            String::from_utf8(built.stdout).unwrap().trim_end().to_owned()
        })
    }
}

/// Runs a client subcommand of `program`, which is either a released binary or the current binary. Asserts that the
/// subcommand succeeds, and returns its standard output.
pub(crate) async fn run(program: &str, client_config: &str, arguments: &[&str]) -> String {
    let mut client = command(program, arguments);
    client.env("DYNAMOMINI_CLIENT_CONFIG", client_config);
    let result = output(client).await;
    assert!(result.status.success(), "{program} {arguments:?}: {}", stderr(&result));
    String::from_utf8(result.stdout).unwrap()
}
