//! Normalization of hand-assembled PEM files.

/// Returns the text with each PEM block starting on a new line.
///
/// Vault writes files without a trailing newline, so `cat` joins them in the middle of a line. PEM parsers then
/// silently skip the second block.
pub(crate) fn separate_blocks(text: &str) -> String {
    // Each of the joined files may have started with a byte order mark.
    text.replace('\u{feff}', "").replace("----------BEGIN ", "-----\n-----BEGIN ")
}
