//! The releases whose data must open, and the program of the previous release.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use crate::cargo::target_dir;
use crate::processes::{command, output, stderr};

/// A release, and the kinds of data that its archive has.
pub(crate) struct Release {
    /// The abbreviated commit, which is also the name of the release's directory.
    pub(crate) name: &'static str,
    /// Whether its nodes have a listener for Redis clients.
    pub(crate) serves_redis: bool,
    /// Whether it can change namespaces and revoke certificates at run time.
    pub(crate) has_catalog: bool,
    /// Whether it has atomic namespaces and quotas.
    pub(crate) has_atomic: bool,
    /// Whether it has streams and keyspace events, and completes large changes in the background.
    pub(crate) has_streams: bool,
    /// Whether its client library has `OrMap`.
    pub(crate) has_or_map: bool,
}

pub(crate) const D87AF99: Release = Release {
    name: "d87af99",
    serves_redis: false,
    has_catalog: false,
    has_atomic: false,
    has_streams: false,
    has_or_map: false,
};

pub(crate) const B06A88B: Release = Release {
    name: "b06a88b",
    serves_redis: true,
    has_catalog: false,
    has_atomic: false,
    has_streams: false,
    has_or_map: false,
};

pub(crate) const A67791E1: Release = Release {
    name: "a67791e1",
    serves_redis: true,
    has_catalog: true,
    has_atomic: false,
    has_streams: false,
    has_or_map: false,
};

pub(crate) const V0_3_0: Release = Release {
    name: "487f554d",
    serves_redis: true,
    has_catalog: true,
    has_atomic: true,
    has_streams: false,
    has_or_map: false,
};

pub(crate) const V0_4_0: Release = Release {
    name: "d008e961",
    serves_redis: true,
    has_catalog: true,
    has_atomic: true,
    has_streams: true,
    has_or_map: false,
};

pub(crate) const V0_5_0: Release = Release {
    name: "2181b37b",
    serves_redis: true,
    has_catalog: true,
    has_atomic: true,
    has_streams: true,
    has_or_map: true,
};

/// The newest release whose nodes must be rejected.
pub(crate) const TOO_OLD: &Release = &V0_4_0;
/// The newest release.
pub(crate) const PREVIOUS: &Release = &V0_5_0;
/// The version that the previous release reports.
pub(crate) const PREVIOUS_VERSION: &str = "0.5.0";
/// The newest wire protocol that the previous release speaks.
pub(crate) const PREVIOUS_PROTOCOL: u8 = 5;

/// Turns each `async fn(&Release)` into one test per release, such as `embedded_store_is_readable::d87af99`. The form
/// `since b06a88b: test` leaves out the first release.
macro_rules! test_each_release {
    (since b06a88b: $test:ident $(, $earlier:ident = $release:ident)?) => {
        mod $test {
            $(
                #[tokio::test]
                async fn $earlier() {
                    super::$test(&crate::released::$release).await;
                }
            )?

            #[tokio::test]
            async fn b06a88b() {
                super::$test(&crate::released::B06A88B).await;
            }

            #[tokio::test]
            async fn a67791e1() {
                super::$test(&crate::released::A67791E1).await;
            }

            #[tokio::test]
            async fn v0_3_0() {
                super::$test(&crate::released::V0_3_0).await;
            }

            #[tokio::test]
            async fn v0_4_0() {
                super::$test(&crate::released::V0_4_0).await;
            }

            #[tokio::test]
            async fn v0_5_0() {
                super::$test(&crate::released::V0_5_0).await;
            }
        }
    };
    ($($test:ident),+) => {$(
        $crate::released::test_each_release!(since b06a88b: $test, d87af99 = D87AF99);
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
    pub(crate) fn program(&self) -> String {
        let mut script = Command::new(compat_dir().join("released"));
        let built = script.arg(self.name).env("CARGO_TARGET_DIR", target_dir()).output().unwrap();
        assert!(built.status.success(), "{}", stderr(&built));
        String::from_utf8(built.stdout).unwrap().trim_end().to_owned()
    }
}

/// Returns the path of the previous release's program.
pub(crate) fn previous_program() -> &'static str {
    static PATH: OnceLock<String> = OnceLock::new();
    PATH.get_or_init(|| PREVIOUS.program())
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
