//! The key with the most siblings that was written here of late: a sign of writers that never read.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::common::env::millis;
use crate::wire::examine::SiblingWarning;

/// Siblings from which on a key is noted: writers that meet now and then leave two or three.
pub(crate) const MANY: usize = 8;
/// How long a key counts after it was written. One that still has them is written again, or harms nobody.
const LATE: Duration = Duration::from_secs(600);

/// The worst key of late.
#[derive(Debug, Default)]
pub(crate) struct Crowds(Mutex<Option<Noted>>);

#[derive(Debug)]
struct Noted {
    at: Instant,
    namespace: String,
    siblings: usize,
}

impl Crowds {
    /// A key with many siblings was written.
    pub(crate) fn note(&self, namespace: &str, siblings: usize) {
        let mut noted = self.0.lock();
        if noted.as_ref().is_none_or(|noted| siblings >= noted.siblings || noted.at.elapsed() > LATE) {
            *noted = Some(Noted { at: Instant::now(), namespace: namespace.to_owned(), siblings });
        }
    }

    /// It, if there is one.
    pub(crate) fn read(&self) -> Option<SiblingWarning> {
        let noted = self.0.lock();
        let Noted { at, namespace, siblings } = noted.as_ref().filter(|noted| noted.at.elapsed() <= LATE)?;
        let siblings = u64::try_from(*siblings).unwrap_or(u64::MAX);
        Some(SiblingWarning { namespace: namespace.clone(), siblings, ago_ms: millis(at.elapsed()) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_worst_of_late_is_told_until_it_is_long_ago() {
        let crowds = Crowds::default();
        assert_eq!(crowds.read(), None);
        [("a", 9), ("b", 20), ("c", 10)].into_iter().for_each(|(namespace, count)| crowds.note(namespace, count));
        let crowd = crowds.read().unwrap();
        assert_eq!((crowd.namespace.as_str(), crowd.siblings), ("b", 20));
        tokio::time::advance(LATE + Duration::from_secs(1)).await;
        assert_eq!(crowds.read(), None);
        crowds.note("c", 8);
        assert_eq!(crowds.read().unwrap().siblings, 8);
    }
}
