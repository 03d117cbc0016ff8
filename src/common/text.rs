//! Reads the text files that users supply. They are UTF-8, unless a byte order mark says that they are UTF-16, which
//! Windows PowerShell writes by default.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

use encoding_rs::UTF_8;

/// Reads a text file of at most `max_bytes`.
///
/// # Errors
/// Fails like [`read`], or if the file cannot be opened.
pub fn read_file(path: &Path, max_bytes: u64) -> io::Result<String> {
    read(File::open(path)?, max_bytes)
}

/// Reads a text of at most `max_bytes`.
///
/// # Errors
/// Fails with [`ErrorKind::FileTooLarge`] if the input is longer, with [`ErrorKind::InvalidData`] if it is not text in a
/// supported encoding, or with the error of `input`.
pub fn read(input: impl Read, max_bytes: u64) -> io::Result<String> {
    let mut bytes = Vec::new();
    input.take(max_bytes.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > max_bytes {
        let message = format!("the file is larger than the limit of {max_bytes} bytes");
        return Err(io::Error::new(ErrorKind::FileTooLarge, message));
    }

    let (text, _, is_malformed) = UTF_8.decode(&bytes);
    // UTF-16 without a mark can be valid UTF-8, but then has a NUL beside every ASCII character.
    if is_malformed || text.contains('\0') {
        let valid = text.split(['\0', char::REPLACEMENT_CHARACTER]).next().unwrap_or_default();
        let line = valid.matches('\n').count() + 1;
        let message = format!("the file is neither UTF-8 nor UTF-16 with a byte order mark (line {line})");
        return Err(io::Error::new(ErrorKind::InvalidData, message));
    }
    Ok(text.into_owned())
}

/// Decodes text in memory, and replaces invalid bytes instead of failing.
pub fn decode_lossy(bytes: &[u8]) -> String {
    UTF_8.decode(bytes).0.into_owned()
}

/// Returns `text` in every supported encoding.
#[cfg(any(test, feature = "testing"))]
pub fn encodings(text: &str) -> Vec<Vec<u8>> {
    let marked = format!("\u{feff}{text}");
    let utf16 = |to_bytes: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(to_bytes).collect();
    vec![text.as_bytes().to_vec(), marked.as_bytes().to_vec(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)]
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn rejects_other_encodings() {
        let cases: [(&str, &[u8], usize); 6] = [
            ("Latin-1", b"a\ngr\xf6\xdfe", 2),
            ("UTF-16LE without a mark", b"a\0=\0", 1),
            ("UTF-16BE without a mark", b"\0a\0=", 1),
            ("UTF-32", b"\xff\xfe\0\0a\0\0\0", 1),
            ("truncated UTF-16", b"\xff\xfea\0b", 1),
            ("a lone surrogate", b"\xff\xfe\n\0\0\xd8", 2),
        ];
        for (case, bytes, line) in cases {
            let error = read(bytes, 100).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidData, "{case}");
            assert!(error.to_string().ends_with(&format!("byte order mark (line {line})")), "{case}: {error}");
        }
        assert_eq!(decode_lossy(b"a\xff"), "a\u{fffd}");
    }

    #[test]
    fn rejects_oversized_input() {
        assert_eq!(read(io::repeat(b'a'), 100).unwrap_err().kind(), ErrorKind::FileTooLarge);
        assert_eq!(read(&b"\xef\xbb\xbf"[..], 3).unwrap(), "");
    }

    proptest! {
        #[test]
        fn all_encodings_give_the_same_text(text in "\\PC{0,50}") {
            for bytes in encodings(&text) {
                prop_assert_eq!(&read(&bytes[..], u64::MAX).unwrap(), &text);
            }
        }
    }
}
