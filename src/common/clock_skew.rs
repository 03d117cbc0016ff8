//! The threshold and the wording for reports of a wrong clock.

/// Clock skew above this is reported.
pub const SKEW_WARNING_MS: i64 = 1_000;

/// Describes a clock's offset from the other clocks, if it is large enough to report.
pub fn describe_clock_skew(offset_ms: impl Into<i64>) -> Option<String> {
    let offset_ms = offset_ms.into();
    (offset_ms.saturating_abs() > SKEW_WARNING_MS).then(|| describe_offset(offset_ms))
}

/// Describes an offset in words, such as "3 s behind".
pub fn describe_offset(offset_ms: i64) -> String {
    let direction = if offset_ms > 0 { "ahead of" } else { "behind" };
    format!("{} s {direction}", offset_ms.unsigned_abs() / 1_000)
}
