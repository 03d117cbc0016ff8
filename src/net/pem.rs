//! PEM files as people put them together.

/// The same text with each block on lines of its own. Files without a last line break, as Vault writes them, are joined
/// by `cat` in the middle of a line, and readers of PEM pass over the second block in silence.
pub(crate) fn separated(text: &str) -> String {
    // Editors on Windows begin a file with a byte order mark.
    text.replace('\u{feff}', "").replace("----------BEGIN ", "-----\n-----BEGIN ")
}
