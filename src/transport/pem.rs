//! Normalization of hand-assembled PEM files, and the description of their errors.

use rustls::pki_types::pem::Error;

/// Returns the text with each PEM block starting on a new line.
///
/// HashiCorp Vault writes files without a trailing newline. If two such files are joined with `cat`, the second block
/// starts in the middle of a line, and PEM parsers silently skip it.
pub fn separate_blocks(text: &str) -> String {
    // Each of the joined files may have started with a byte order mark.
    text.replace('\u{feff}', "").replace("----------BEGIN ", "-----\n-----BEGIN ")
}

/// Describes an error without quoting the file. If a file has lost its line breaks, its first line is the whole key.
pub fn describe_error(error: &Error) -> String {
    match error {
        Error::IllegalSectionStart { .. } => "a BEGIN line is malformed".to_owned(),
        Error::MissingSectionEnd { .. } => "a block has no END line".to_owned(),
        other => other.to_string(),
    }
}
