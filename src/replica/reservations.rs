//! Who may write a key under a condition now: the promises this owner has given to coordinators of conditional puts.
//!
//! A coordinator reserves a key at a majority of its owners, each of which then checks the condition against its own
//! record, and writes there only while the reservation stands. Two writes that both succeed share an owner, where one
//! was checked and stored before the other was checked; so the later one was checked against the earlier. Reservations
//! are memory only: one that is lost with the process makes its write fail, never succeed twice. They hold up no write
//! that has no condition.
//!
//! A coordinator that falls silent holds up nobody for long: another attempt at the same write takes its place at once,
//! another write once the reservation has lapsed. While nobody has, an owner still takes what comes late: nothing was
//! granted against it.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use crate::limits;
use crate::store::StorageKey;
use crate::version::RequestId;
use crate::wire::rpc::ServeError;

/// The reservations that stand.
#[derive(Debug, Default)]
pub(crate) struct Reservations {
    table: Mutex<BTreeMap<StorageKey, Reservation>>,
}

#[derive(Debug)]
struct Reservation {
    /// The write that it is for.
    request: RequestId,
    /// The attempt at it.
    token: u64,
    /// When it lapses, unless its write has begun.
    until: Instant,
    writing: bool,
}

impl Reservation {
    fn stands(&self) -> bool {
        self.writing || Instant::now() < self.until
    }
}

impl Reservations {
    fn table(&self) -> MutexGuard<'_, BTreeMap<StorageKey, Reservation>> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reserves a key for an attempt at a write, named by its token, for so long.
    ///
    /// False while another write holds it, or another attempt at the same that is being carried out here.
    ///
    /// # Errors
    /// `Unavailable` when too many keys are reserved.
    pub(crate) fn reserve(
        &self,
        storage_key: &StorageKey,
        (request, token): (RequestId, u64),
        lease: Duration,
    ) -> Result<bool, ServeError> {
        let mut table = self.table();
        if let Some(held) = table.get(storage_key)
            && held.stands()
            && held.token != token
            && (held.writing || held.request != request)
        {
            return Ok(false);
        }

        if table.len() >= limits::RESERVATIONS_MAX {
            table.retain(|_, held| held.stands());
            if table.len() >= limits::RESERVATIONS_MAX {
                return Err(ServeError::Unavailable("too many conditional writes are under way here".to_owned()));
            }
        }

        let until = Instant::now() + lease.min(limits::RESERVATION_LEASE_MAX);
        table.insert(storage_key.clone(), Reservation { request, token, until, writing: false });
        Ok(true)
    }

    /// Begins the write of a reserved key at its coordinator: the reservation stands until the returned value is
    /// dropped, which ends it.
    ///
    /// # Errors
    /// `Unavailable` when it has lapsed: nothing must be written then.
    pub(crate) fn begin(&self, storage_key: StorageKey, token: u64) -> Result<Writing<'_>, ServeError> {
        self.begin_if(storage_key, token, Reservation::stands)
    }

    /// The same at another owner, to which the coordinator sends what it has written: also after the time, while nobody
    /// else has reserved the key.
    ///
    /// # Errors
    /// `Unavailable` when somebody has.
    pub(crate) fn go_on(&self, storage_key: StorageKey, token: u64) -> Result<Writing<'_>, ServeError> {
        self.begin_if(storage_key, token, |_| true)
    }

    fn begin_if(
        &self,
        storage_key: StorageKey,
        token: u64,
        may: impl Fn(&Reservation) -> bool,
    ) -> Result<Writing<'_>, ServeError> {
        let mut table = self.table();
        match table.get_mut(&storage_key) {
            Some(held) if held.token == token && may(held) => {
                held.writing = true;
                Ok(Writing { reservations: self, storage_key, token })
            }
            _ => Err(ServeError::Unavailable("the reservation of the key has lapsed".to_owned())),
        }
    }

    /// Ends a reservation that is not needed any more.
    pub(crate) fn release(&self, storage_key: &StorageKey, token: u64) {
        let mut table = self.table();
        if table.get(storage_key).is_some_and(|held| held.token == token && !held.writing) {
            table.remove(storage_key);
        }
    }
}

/// A write under a reservation, which ends with it.
#[derive(Debug)]
pub(crate) struct Writing<'a> {
    reservations: &'a Reservations,
    storage_key: StorageKey,
    token: u64,
}

impl Drop for Writing<'_> {
    fn drop(&mut self) {
        let mut table = self.reservations.table();
        if table.get(&self.storage_key).is_some_and(|held| held.token == self.token) {
            table.remove(&self.storage_key);
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::types::Bucket;

    const LEASE: Duration = Duration::from_secs(1);

    /// The token of an attempt at a write of its own.
    fn at(token: u64) -> (RequestId, u64) {
        (RequestId { client: 1, sequence: token }, token)
    }

    fn storage_key(key: &'static str) -> StorageKey {
        StorageKey { bucket: Bucket(0), key: Bytes::from_static(key.as_bytes()) }
    }

    #[tokio::test(start_paused = true)]
    async fn a_key_is_reserved_for_one_until_it_lapses_or_is_released() {
        let table = Reservations::default();
        let key = storage_key("k");
        let reserve = |key: &StorageKey, token| table.reserve(key, at(token), LEASE).unwrap();
        assert!(reserve(&key, 1) && reserve(&key, 1));
        assert!(!reserve(&key, 2));
        assert!(reserve(&storage_key("l"), 2));
        table.release(&key, 2);
        assert!(!reserve(&key, 2), "only its holder releases it");
        table.release(&key, 1);
        assert!(reserve(&key, 2));
        tokio::time::advance(LEASE).await;
        assert!(table.begin(key.clone(), 2).is_err(), "it has lapsed");
        assert!(reserve(&key, 3));
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_that_has_begun_keeps_its_reservation_and_ends_it() {
        let table = Reservations::default();
        let key = storage_key("k");
        assert!(table.reserve(&key, at(1), LEASE).unwrap());
        let writing = table.begin(key.clone(), 1).unwrap();
        tokio::time::advance(LEASE * 2).await;
        table.release(&key, 1);
        assert!(!table.reserve(&key, at(2), LEASE).unwrap(), "the write is not done");
        drop(writing);
        assert!(table.begin(key.clone(), 1).is_err(), "a reservation is for one write");
        assert!(table.reserve(&key, at(2), LEASE).unwrap());
    }

    #[tokio::test(start_paused = true)]
    async fn another_attempt_at_the_same_write_takes_the_place_of_one_that_has_not_begun() {
        let table = Reservations::default();
        let key = storage_key("k");
        let write = RequestId { client: 1, sequence: 1 };
        assert!(table.reserve(&key, (write, 1), LEASE).unwrap() && table.reserve(&key, (write, 2), LEASE).unwrap());
        assert!(table.begin(key.clone(), 1).is_err() && table.go_on(key.clone(), 1).is_err());
        let _writing = table.begin(key.clone(), 2).unwrap();
        assert!(!table.reserve(&key, (write, 3), LEASE).unwrap(), "it is being written");
    }

    #[tokio::test(start_paused = true)]
    async fn what_comes_late_is_taken_while_nobody_else_has_reserved_the_key() {
        let table = Reservations::default();
        let key = storage_key("k");
        assert!(table.reserve(&key, at(1), LEASE).unwrap());
        tokio::time::advance(LEASE * 2).await;
        assert!(table.begin(key.clone(), 1).is_err(), "its coordinator must not begin so late");
        drop(table.go_on(key.clone(), 1).unwrap());
        assert!(table.reserve(&key, at(2), LEASE).unwrap());
        tokio::time::advance(LEASE * 2).await;
        assert!(table.reserve(&key, at(3), LEASE).unwrap());
        assert!(table.go_on(key, 2).is_err(), "the key was granted to another");
    }

    #[tokio::test(start_paused = true)]
    async fn lapsed_reservations_make_room() {
        let table = Reservations::default();
        for number in 0..limits::RESERVATIONS_MAX {
            let key = Bytes::from(number.to_string());
            assert!(table.reserve(&StorageKey { bucket: Bucket(0), key }, at(1), LEASE).unwrap());
        }
        assert!(table.reserve(&storage_key("k"), at(1), LEASE).is_err());
        tokio::time::advance(LEASE).await;
        assert!(table.reserve(&storage_key("k"), at(1), LEASE).unwrap());
        assert_eq!(table.table().len(), 1);
    }
}
