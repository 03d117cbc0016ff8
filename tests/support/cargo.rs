//! Cargo, called by a test.

use std::path::{Path, PathBuf};
use std::process::Command;

/// Where cargo builds: the folder that this test came out of.
pub(crate) fn target() -> PathBuf {
    // target/debug/deps/TEST-HASH
    std::env::current_exe().unwrap().ancestors().nth(3).unwrap().to_owned()
}

/// Runs cargo on the package of the test, and must succeed.
pub(crate) fn cargo(arguments: &[&str], environment: &[(&str, &Path)]) {
    let mut cargo = Command::new(env!("CARGO"));
    // Build scripts, and all that needs them, would run again because of these.
    let of_this_test = |name: &str| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_");
    for (name, _) in std::env::vars().filter(|(name, _)| of_this_test(name)) {
        cargo.env_remove(name);
    }
    cargo.current_dir(env!("CARGO_MANIFEST_DIR")).env("CARGO_TARGET_DIR", target());
    let done = cargo.envs(environment.iter().copied()).args(arguments).output().unwrap();
    assert!(done.status.success(), "cargo {arguments:?}: {}", String::from_utf8_lossy(&done.stderr));
}
