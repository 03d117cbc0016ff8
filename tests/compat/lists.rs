//! Reads, writes and checks the files that list what each release offers, such as its flags and settings. Every line of
//! a list states one fact that users can rely on.

use std::collections::BTreeSet;

use crate::released::{PREVIOUS, RELEASES};

/// Returns whether the tests should rewrite the newest release's lists from the current code, instead of checking them.
pub(crate) fn recording() -> bool {
    std::env::var_os("DYNAMOMINI_RECORD").is_some()
}

/// Writes a list of the newest release.
pub(crate) fn record(name: &str, lines: impl IntoIterator<Item = impl AsRef<str>>) {
    let text: String = lines.into_iter().map(|line| format!("{}\n", line.as_ref())).collect();
    std::fs::write(PREVIOUS.file(name), text).unwrap();
}

/// Reads the list file called `name` of every release, and returns the union of their lines.
pub(crate) fn read(name: &str) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for release in RELEASES {
        let file = release.file(name);
        let text = std::fs::read_to_string(&file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        assert!(!text.is_empty(), "{} is empty", file.display());
        lines.extend(text.lines().map(str::to_owned));
    }
    lines
}

/// Reads the list file called `name` of every release, and asserts that `offered` contains all of their lines. If
/// `DYNAMOMINI_RECORD` is set, overwrites the newest release's file with `offered` instead.
pub(crate) fn assert_compatible(name: &str, offered: &BTreeSet<String>) {
    if recording() {
        return record(name, offered);
    }
    let released = read(name);
    let missing: Vec<&str> = released.difference(offered).map(String::as_str).collect();
    assert!(
        missing.is_empty(),
        "{} of {} lines of tests/compat/*/{name} no longer hold. Programs and scripts rely on them, so keep the old name \
         next to the new one.\n{}",
        missing.len(),
        released.len(),
        missing.join("\n")
    );
}
