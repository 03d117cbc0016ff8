//! The rule for when a certificate is overdue for renewal.

/// An upcoming expiry is reported at most this many seconds in advance.
pub const EXPIRES_SOON_S: i64 = 14 * 86_400;

/// Returns the time by which a certificate should have been renewed. All times are in seconds since the Unix epoch.
///
/// The deadline is two weeks before expiry, or the start of the last quarter of the validity period, whichever is
/// later. The second rule is for short-lived certificates, some of which are valid for only hours. Automatic renewal
/// normally meets the deadline, because it replaces a certificate when about a third of the validity period is left.
pub fn renewal_deadline(not_before_s: i64, not_after_s: i64) -> i64 {
    let validity_s = not_after_s.saturating_sub(not_before_s);
    not_after_s.saturating_sub((validity_s / 4).clamp(0, EXPIRES_SOON_S))
}
