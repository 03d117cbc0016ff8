//! Runs Cargo from a test.

use std::path::{Path, PathBuf};
use std::process::Command;

/// Returns the target directory that contains the running test binary.
pub(crate) fn target_dir() -> PathBuf {
    // target/debug/deps/TEST-HASH
    std::env::current_exe().unwrap().ancestors().nth(3).unwrap().to_owned()
}

/// Runs Cargo on the test's package. Panics if it fails.
pub(crate) fn cargo(arguments: &[&str], environment: &[(&str, &Path)]) {
    let mut cargo = Command::new(env!("CARGO"));
    // If the nested Cargo inherited the `CARGO_PKG_*` and `CARGO_MANIFEST_*` variables, it would rerun build scripts
    // and rebuild every crate that depends on those scripts.
    let is_package_variable = |name: &str| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_");
    for (name, _) in std::env::vars().filter(|(name, _)| is_package_variable(name)) {
        cargo.env_remove(name);
    }
    cargo.current_dir(env!("CARGO_MANIFEST_DIR")).env("CARGO_TARGET_DIR", target_dir());
    let output = cargo.envs(environment.iter().copied()).args(arguments).output().unwrap();
    assert!(output.status.success(), "cargo {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
}
