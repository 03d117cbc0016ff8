//! Recognizes the format of an input file from its first bytes, so that an unsupported file gets one clear error
//! instead of an error for each line.

/// The arrangement of JSON objects in a text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum JsonLayout {
    /// One object per line.
    Lines,
    /// The elements of an array.
    Array,
    /// Objects that span several lines each, as `jq` prints them.
    Indented,
}

pub(super) const GZIP_MAGIC: &[u8] = b"\x1f\x8b";

/// The binary formats that cannot be imported. Each entry holds the offset of the format's signature, the signature's
/// bytes, and a description that tells the user what to do.
const SIGNATURES: &[(usize, &[u8], &str)] = &[
    (0, b"DMBACKUP", "a backup; use `dynamomini backup restore` or `dynamomini export --backup`"),
    (0, GZIP_MAGIC, "compressed with gzip twice; decompress it once with `gunzip`"),
    (0, b"\x28\xb5\x2f\xfd", "compressed with zstd; decompress it with `zstd -d`"),
    (0, b"\xfd7zXZ\0", "compressed with xz; decompress it with `xz -d`"),
    (0, b"BZh", "compressed with bzip2; decompress it with `bzip2 -d`"),
    (0, b"\x04\x22\x4d\x18", "compressed with LZ4; decompress it with `lz4 -d`"),
    (0, b"PK\x03\x04", "a zip archive or a spreadsheet; extract it, or convert it to JSON lines"),
    (0, b"7z\xbc\xaf\x27\x1c", "a 7z archive; extract it first"),
    (257, b"ustar", "a tar archive; extract it first"),
    (0, b"SQLite format 3\0", "an SQLite database; convert it with `sqlite3 -json`"),
    (0, b"PAR1", "a Parquet file; convert it to JSON lines"),
];

const APPEND_ONLY: &str = "a Redis append-only file or a list of Redis commands, which cannot be imported; create a \
                           dump with `BGSAVE` or `redis-cli --rdb dump.rdb`";

/// Describes the file if it starts with the signature of an unsupported binary format.
pub(super) fn unsupported_binary(start: &[u8]) -> Option<&'static str> {
    let matches = |offset: usize, magic| start.get(offset..).is_some_and(|rest| rest.starts_with(magic));
    SIGNATURES.iter().find(|(offset, magic, _)| matches(*offset, magic)).map(|(.., description)| *description)
}

/// Detects the layout of a JSON text from its first bytes, `start`. If the text is not in a supported layout, the error
/// describes the text and tells the user what to do.
pub(super) fn json_layout(start: &[u8]) -> Result<JsonLayout, String> {
    let start = start.trim_ascii_start();
    let mut lines = start.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
    let first_line = lines.next().unwrap_or_default();
    match first_line {
        [b'{'] => Ok(JsonLayout::Indented),
        [] | [b'{', ..] => Ok(JsonLayout::Lines),
        [b'[', ..] if matches!(start[1..].trim_ascii_start(), [] | [b'{' | b']', ..]) => Ok(JsonLayout::Array),
        // Detect a Redis append-only file before the next arm looks for JSON in later lines, because the values stored
        // in such a file may themselves be JSON.
        [b'*', b'0'..=b'9', ..] | [b'#', b'T', b'S', b':', ..] => Err(APPEND_ONLY.to_owned()),
        // If a later line looks like JSON, treat the input as JSON lines. The first line may be a title or a log
        // message. The import reports it like any other invalid line, and continues.
        _ if !start.contains(&0) && lines.any(|line| line.starts_with(b"{\"")) => Ok(JsonLayout::Lines),
        _ => Err(describe_text(first_line, start)),
    }
}

fn describe_text(first_line: &[u8], start: &[u8]) -> String {
    let table = |name: &str, separator: &str| {
        format!(
            "{name}, which cannot be imported; if it has two unquoted columns and no header, convert it with \
             jq -cR 'split(\"{separator}\") | {{key: .[0], value: .[1]}}'"
        )
    };
    let expected = "expected JSON objects such as {\"key\": \"k\", \"value\": \"v\"}, or a Redis dump";
    match first_line {
        _ if start.contains(&0) => format!("binary data in an unknown format; {expected}"),
        // The manifest of a multi-part append-only file.
        _ if first_line.starts_with(b"file ") && first_line.windows(5).any(|word| word == b" seq ") => {
            APPEND_ONLY.to_owned()
        }
        [b'[', ..] => format!("not JSON, or a JSON array whose elements are not objects; {expected}"),
        [b'<', ..] => format!("XML or HTML; {expected}"),
        _ if first_line.contains(&b'\t') => table("tab-separated text (TSV)", "\\t"),
        _ if first_line.contains(&b';') => table("semicolon-separated text (CSV)", ";"),
        _ if first_line.contains(&b',') => table("comma-separated text (CSV)", ","),
        _ => format!("text in an unknown format; {expected}"),
    }
}
