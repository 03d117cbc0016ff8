//! Runs Cargo from a test.

use std::path::PathBuf;
use std::process::Command;

/// Returns the target directory that contains the running test binary.
pub(crate) fn target_dir() -> PathBuf {
    // target/debug/deps/TEST-HASH
    std::env::current_exe().unwrap().ancestors().nth(3).unwrap().to_owned()
}

/// Runs Cargo on the test's package. Panics if it fails.
pub(crate) fn cargo(arguments: &[&str]) {
    let mut cargo = Command::new(env!("CARGO"));
    // Build scripts depend on these variables, which Cargo and tests/run set for a test. If the nested Cargo inherited
    // them, it would compile the library again, and so would the next build.
    let is_test_variable = |name: &str| {
        ["CARGO_PKG_", "CARGO_MANIFEST_", "OUT_DIR", "RUSTC_BOOTSTRAP"].iter().any(|prefix| name.starts_with(prefix))
    };
    for (name, _) in std::env::vars().filter(|(name, _)| is_test_variable(name)) {
        cargo.env_remove(name);
    }
    cargo.current_dir(env!("CARGO_MANIFEST_DIR")).env("CARGO_TARGET_DIR", target_dir());
    let output = cargo.args(arguments).output().unwrap();
    assert!(output.status.success(), "cargo {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
}
