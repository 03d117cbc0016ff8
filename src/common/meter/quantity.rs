//! Human-readable formatting of quantities.

use std::time::Duration;

/// Formats a byte count in the largest binary unit that fits.
pub fn bytes(count: u64) -> String {
    let units = ["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    let unit = usize::try_from(count.max(1).ilog2() / 10).unwrap_or(0);
    match unit.checked_sub(1).and_then(|unit| Some((unit, units.get(unit)?))) {
        Some((index, name)) => {
            let tenths = (u128::from(count) * 10) >> (10 * (index + 1));
            format!("{}.{} {name}", tenths / 10, tenths % 10)
        }
        None => format!("{count} B"),
    }
}

/// Formats a latency, given in microseconds, as milliseconds.
pub fn latency(micros: u64) -> String {
    format!("{}.{:02} ms", micros / 1_000, micros % 1_000 / 10)
}

/// Formats a duration using its two largest units.
pub fn span(span: Duration) -> String {
    let seconds = span.as_secs();
    let units = [("d", 86_400), ("h", 3_600), ("m", 60), ("s", 1)];
    let first = units.iter().position(|(_, size)| seconds >= *size).unwrap_or(units.len() - 1);
    let mut remaining = seconds;
    let parts = units[first..].iter().take(2).map(|(name, size)| {
        let count = remaining / size;
        remaining %= size;
        format!("{count}{name}")
    });
    parts.collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_are_short() {
        assert_eq!(bytes(0), "0 B");
        assert_eq!(bytes(1023), "1023 B");
        assert_eq!(bytes(1536), "1.5 KiB");
        assert_eq!(bytes(8 << 20), "8.0 MiB");
        assert_eq!(bytes(u64::MAX), "15.9 EiB");
        assert_eq!(span(Duration::from_millis(10)), "0s");
        assert_eq!(span(Duration::from_secs(65)), "1m 5s");
        assert_eq!(span(Duration::from_secs(90_000)), "1d 1h");
    }
}
