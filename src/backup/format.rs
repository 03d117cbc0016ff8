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
    let first_line = start.split(|byte| *byte == b'\n').next().unwrap_or_default().trim_ascii();
    match first_line {
        // Binary data, or UTF-16 without a byte order mark.
        _ if first_line.contains(&0) => None,
        [b'{'] => Some(JsonLayout::Indented),
        [] | [b'{', ..] => Some(JsonLayout::Lines),
        [b'[', ..] if matches!(start[1..].trim_ascii_start(), [] | [b'{' | b']', ..]) => Some(JsonLayout::Array),
        _ => None,
    }
}
