//! Histogram buckets for durations. From 32 µs to 8.4 s there are two buckets for each doubling of the duration, and
//! longer durations go into an overflow bucket. Within that range, an estimate is off by less than 50%.

/// Number of buckets that have an upper bound.
pub(crate) const BOUNDED_BUCKETS: usize = 37;
/// Upper bound of the first bucket, in microseconds.
const FIRST_US: u64 = 32;

/// Returns the index of the first bucket whose upper bound is at least `nanos` nanoseconds.
pub(super) fn bucket(nanos: u64) -> usize {
    let below = nanos.div_ceil(1_000).saturating_sub(1);
    let Some(octave) = (below / FIRST_US).checked_ilog2() else { return 0 };
    let start = FIRST_US << octave;
    let upper = usize::from(below >= start + start / 2);
    usize::try_from(octave).map_or(BOUNDED_BUCKETS, |octave| (1 + 2 * octave + upper).min(BOUNDED_BUCKETS))
}

/// Returns a bucket's upper bound in microseconds, or `None` for the overflow bucket.
pub(crate) fn bound_us(bucket: usize) -> Option<u64> {
    let octave = bucket.checked_sub(1).map(|index| index / 2);
    match octave {
        _ if bucket >= BOUNDED_BUCKETS => None,
        None => Some(FIRST_US),
        Some(octave) if bucket % 2 == 1 => Some((FIRST_US + FIRST_US / 2) << octave),
        Some(octave) => Some((FIRST_US * 2) << octave),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn bounds_rise_from_32_microseconds_to_8_seconds() {
        let bounds: Vec<u64> = (0..BOUNDED_BUCKETS).filter_map(bound_us).collect();
        assert_eq!(bounds[..5], [32, 48, 64, 96, 128]);
        assert_eq!(bounds.last(), Some(&8_388_608));
        assert!(bounds.is_sorted_by(|a, b| a < b) && bounds.len() == BOUNDED_BUCKETS);
        assert_eq!(bound_us(BOUNDED_BUCKETS), None);
    }

    proptest! {
        #[test]
        fn duration_falls_into_the_first_bucket_that_fits(nanos in prop_oneof![
            0u64..100_000_000, 0u64..20_000_000_000, any::<u64>(),
            (0..BOUNDED_BUCKETS, 0..3u64).prop_map(|(index, by)| bound_us(index).unwrap() * 1_000 + by - 1),
        ]) {
            let fits = |index: usize| bound_us(index).is_none_or(|bound| nanos <= bound * 1_000);
            let index = bucket(nanos);
            prop_assert!(fits(index), "{nanos} ns are not within bucket {index}");
            prop_assert!(index == 0 || !fits(index - 1), "{nanos} ns belong into a bucket below {index}");
        }
    }
}
