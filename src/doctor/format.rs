//! Formats node lists and durations for the text of findings.

use std::time::Duration;

use dynamomini_common::meter::quantity;
use dynamomini_model::types::NodeName;

/// The number of names kept when a long list is truncated. The rest are shown as a count.
const NAMES_MAX: usize = 6;

/// Formats node names as a list: `n1, n2 and n3`.
pub(super) fn names<'a>(nodes: impl IntoIterator<Item = &'a NodeName>) -> String {
    list(nodes.into_iter().map(ToString::to_string))
}

/// Like `names`, for arbitrary strings.
pub(super) fn list(items: impl IntoIterator<Item = String>) -> String {
    let mut items_shown: Vec<String> = items.into_iter().collect();
    if items_shown.len() > NAMES_MAX + 1 {
        let more = items_shown.len() - NAMES_MAX;
        items_shown.truncate(NAMES_MAX);
        items_shown.push(format!("{more} more"));
    }
    match items_shown.pop() {
        Some(last) if items_shown.is_empty() => last,
        Some(last) => format!("{} and {last}", items_shown.join(", ")),
        None => String::new(),
    }
}

/// Formats a duration given in milliseconds.
pub(super) fn duration(ms: u64) -> String {
    quantity::span(Duration::from_millis(ms))
}

/// Chooses the singular or plural form of a verb to agree with `count`.
pub(super) fn verb<'a>(count: usize, singular: &'a str, plural: &'a str) -> &'a str {
    if count == 1 { singular } else { plural }
}
