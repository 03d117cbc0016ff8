//! Formats arbitrary bytes, such as keys, and lists of names for people to read.

/// Formats bytes as a single line of text. Backslashes, control characters and invalid UTF-8 are escaped as `\\`, `\t`,
/// `\n`, `\u{7f}` or `\xff`.
pub fn escape(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\'' | '"' => text.push(character),
                other => text.extend(other.escape_debug()),
            }
        }
        for byte in chunk.invalid() {
            text.push_str(&format!("\\x{byte:02x}"));
        }
    }
    text
}

/// Formats names as a comma-separated list.
pub fn join<T: ToString>(names: impl IntoIterator<Item = T>) -> String {
    names.into_iter().map(|name| name.to_string()).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escaping_is_single_line_and_unambiguous() {
        assert_eq!(escape("größe \"a\"/'b'".as_bytes()), "größe \"a\"/'b'");
        assert_eq!(escape(b"a\tb\nc\\\xff\x00"), "a\\tb\\nc\\\\\\xff\\0");
        assert_eq!(escape(b"\x1b[31m"), "\\u{1b}[31m");
    }
}
