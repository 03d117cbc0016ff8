//! The lists of what a released version offered, in the folder of its commit: one thing a line, each as text that says
//! all that a user relies on.

use std::collections::BTreeSet;
use std::path::PathBuf;

/// The version that everything is compared with.
pub(crate) const RELEASED: &str = "d87af99";
/// Set to write the lists from this very version, as is done once at a release, instead of comparing with them.
const RECORD: &str = "DYNAMOMINI_RECORD";

/// Whether lists are written, not compared.
pub(crate) fn recording() -> bool {
    std::env::var_os(RECORD).is_some()
}

fn file(name: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/compat").join(RELEASED).join(name)
}

/// The text of a list.
pub(crate) fn read(name: &str) -> String {
    let file = file(name);
    std::fs::read_to_string(&file).unwrap_or_else(|error| panic!("{}: {error}", file.display()))
}

/// Writes a list.
pub(crate) fn write(name: &str, text: &str) {
    std::fs::write(file(name), text).unwrap();
}

/// Everything on the list must be among what is offered now; more is welcome. Returns what is new.
pub(crate) fn hold(name: &str, offered: &BTreeSet<String>) -> BTreeSet<String> {
    if recording() {
        write(name, &offered.iter().map(|line| format!("{line}\n")).collect::<String>());
    }
    let released: BTreeSet<String> = read(name).lines().map(str::to_owned).collect();
    assert!(!released.is_empty(), "{name} is empty");
    let gone: Vec<&str> = released.difference(offered).map(String::as_str).collect();
    assert!(
        gone.is_empty(),
        "{} of {} lines of {RELEASED}/{name} hold no more. Programs and scripts rely on them: keep the old name beside the \
         new one.\n{}",
        gone.len(),
        released.len(),
        gone.join("\n")
    );
    offered.difference(&released).cloned().collect()
}
