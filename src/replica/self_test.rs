//! Tests the store at regular intervals, so that an idle node notices a failure too.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::env::Env;
use dynamomini_storage::{Mutation, StoreError};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::system::self_test_key;
use crate::{Replica, limits};

/// The interval between two tests while they pass.
const INTERVAL: Duration = Duration::from_secs(10);
/// The interval after a test that has failed.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The error with which the latest tests have failed.
#[derive(Debug, Default)]
pub(crate) struct SelfTestResult {
    /// Whether `error` is set. Requests read only this flag while the store works.
    has_failed: AtomicBool,
    error: Mutex<Option<String>>,
}

impl SelfTestResult {
    pub(crate) fn error(&self) -> Option<String> {
        if self.has_failed.load(Ordering::Acquire) { self.error.lock().clone() } else { None }
    }

    fn set(&self, error: Option<String>) {
        let mut current = self.error.lock();
        self.has_failed.store(error.is_some(), Ordering::Release);
        *current = error;
    }
}

impl Replica {
    /// Runs the loop that tests the store. A test needs no timeout, because the engine reports a call that hangs.
    pub async fn run_self_tests(self, env: Env) {
        let mut due = Instant::now() + INTERVAL;
        let mut has_failed_before = false;
        for number in 0_u64.. {
            while Instant::now() < due {
                env.idle_tick(limits::POLL_INTERVAL).await;
            }

            let error = match self.self_test(Bytes::copy_from_slice(&number.to_be_bytes())).await {
                // The engine's own health covers a store that rejects writes.
                Ok(()) | Err(StoreError::EpochChanged | StoreError::Full(_) | StoreError::ReadOnly(_)) => None,
                Err(error) => Some(error.to_string()),
            };
            let has_failed = error.is_some();
            if has_failed && !has_failed_before {
                tracing::warn!(error, "storage self-test failed; will retry");
            }
            if has_failed {
                env.record_activity();
            }

            // A single error does not take the store out of service.
            self.self_test_result.set(error.filter(|_| has_failed_before));
            has_failed_before = has_failed;
            due = Instant::now() + if has_failed { RETRY_INTERVAL } else { INTERVAL };
        }
    }

    /// Writes a small system record and reads it back.
    async fn self_test(&self, value: Bytes) -> Result<(), StoreError> {
        let storage_key = self_test_key(self.node);
        let epoch = self.engine.epoch();
        self.engine.write(epoch, vec![Mutation::Put { slot: storage_key.clone(), value: value.clone() }]).await?;

        let read = self.engine.get_many(&[storage_key]).await?;
        match read.as_slice() {
            [Some(found)] if *found == value => Ok(()),
            _ if self.engine.epoch() != epoch => Err(StoreError::EpochChanged),
            _ => Err(StoreError::Corrupt("the self-test read back different data than it wrote".to_owned())),
        }
    }
}
