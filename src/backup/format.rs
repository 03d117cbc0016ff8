//! Recognizes the layout of JSON input from its first bytes, so that an unsupported file gets one clear error instead of
//! an error for each line.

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

/// Returns the layout of the JSON text that begins with `start`, or `None` if the input is something else.
pub(super) fn json_layout(start: &[u8]) -> Option<JsonLayout> {
    let start = start.trim_ascii_start();
    let mut lines = start.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
    let first_line = lines.next().unwrap_or_default();
    match first_line {
        // Binary data, or UTF-16 without a byte order mark.
        _ if first_line.contains(&0) => None,
        [b'{'] => Some(JsonLayout::Indented),
        [] | [b'{', ..] => Some(JsonLayout::Lines),
        [b'[', ..] if matches!(start[1..].trim_ascii_start(), [] | [b'{' | b']', ..]) => Some(JsonLayout::Array),
        // The values in a Redis append-only file may be lines of JSON, which the next arm would import as keys.
        [b'*', b'0'..=b'9', ..] | [b'#', b'T', b'S', b':', ..] => None,
        // An invalid first line fails on its own, like any other line.
        _ if !start.contains(&0) && lines.any(|line| line.starts_with(b"{\"")) => Some(JsonLayout::Lines),
        _ => None,
    }
}
