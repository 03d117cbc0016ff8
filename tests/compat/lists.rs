//! Reads, writes and checks the files that list what the previous release offers, such as its flags and settings. Every
//! line of a list states one fact that users can rely on. The current code may offer more.

use std::collections::BTreeSet;

use crate::released::PREVIOUS;

/// Returns whether the tests should rewrite the lists from the current code, instead of checking them.
pub(crate) fn recording() -> bool {
    std::env::var_os("DYNAMOMINI_RECORD").is_some()
}

/// Writes a list.
pub(crate) fn record(name: &str, lines: impl IntoIterator<Item = impl AsRef<str>>) {
    let text: String = lines.into_iter().map(|line| format!("{}\n", line.as_ref())).collect();
    std::fs::write(PREVIOUS.file(name), text).unwrap();
}

/// Returns the lines of a list.
pub(crate) fn read(name: &str) -> BTreeSet<String> {
    let file = PREVIOUS.file(name);
    let text = std::fs::read_to_string(&file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
    assert!(!text.is_empty(), "{} is empty", file.display());
    text.lines().map(str::to_owned).collect()
}

/// Asserts that `offered` contains all lines of a list. If `DYNAMOMINI_RECORD` is set, overwrites the list with
/// `offered` instead.
pub(crate) fn assert_compatible(name: &str, offered: &BTreeSet<String>) {
    if recording() {
        return record(name, offered);
    }
    let released = read(name);
    let missing: Vec<&str> = released.difference(offered).map(String::as_str).collect();
    assert!(
        missing.is_empty(),
        "{} of {} lines of {} no longer hold. Users of that release may rely on them; see \"Change a released interface\" \
         in docs/development.md.\n{}",
        missing.len(),
        released.len(),
        PREVIOUS.file(name).display(),
        missing.join("\n")
    );
}
