//! The ledger's transactions through the native client, which appends to a list by rewriting it.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{AtomicWrite, BoxError, Codec, Transaction, TypedError};
use dynamomini_collections::Value;
use rand::RngExt;
use rand::rngs::StdRng;

use super::{KEYS, Ledger, element, key_name};
use crate::serializability::{self, Status, Step};
use crate::swarm::applications::CLIENT_TIMEOUT;
use crate::swarm::faults::CLIENT_HOSTS;
use crate::swarm::journal::Entry;
use crate::swarm::summary::{Situation, encountered};

/// The size from which a list is only read. Rewriting larger lists would keep slow links busy.
const REWRITTEN_BYTES_MAX: usize = 4096;

/// Stores a list as Redis commands do.
struct List {
    width: usize,
}

impl Codec for List {
    type Value = Vec<u64>;
    type Borrowed = [u64];

    fn encode(&self, elements: &[u64]) -> Result<Vec<u8>, BoxError> {
        let texts = elements.iter().map(|element| format!("{element:0>width$}", width = self.width).into());
        Ok(Value::List(texts.collect()).encode()?.to_vec())
    }

    fn decode(&self, bytes: &[u8]) -> Result<Vec<u64>, BoxError> {
        let Value::List(texts) = Value::decode(&Bytes::copy_from_slice(bytes))? else { panic!("not a list") };
        Ok(texts.iter().map(|text| element(text)).collect())
    }
}

enum Failure {
    /// The closure has failed on purpose.
    Refused,
    Store(TypedError),
}

impl From<TypedError> for Failure {
    fn from(error: TypedError) -> Self {
        Self::Store(error)
    }
}

/// The observations of one run of a closure.
#[derive(Default)]
struct Run {
    steps: Vec<Step>,
    /// The first read of each list, which the run's own appends have not affected.
    snapshot: Vec<Step>,
}

fn has_key(step: &Step, wanted: usize) -> bool {
    matches!(step, Step::Append { key, .. } | Step::Read { key, .. } if *key == wanted)
}

impl Ledger {
    pub(super) async fn transact_natively(&self, rng: &mut StdRng) {
        if rng.random_bool(0.3) { self.commit(rng).await } else { self.run_closure(rng).await }
    }

    fn may_rewrite(&self, list: &[u64]) -> bool {
        list.len() * self.width < REWRITTEN_BYTES_MAX
    }

    /// Records a transaction that has written `steps`, or has tried to.
    fn record_native(&self, invoked: Duration, mut steps: Vec<Step>, error: Option<&TypedError>) {
        let status = match error {
            None => Status::Committed(self.simulation.elapsed()),
            Some(error) if error.may_have_applied() => Status::Unknown,
            Some(TypedError::Client(_) | TypedError::Contended { .. } | TypedError::ConditionFailed { .. }) => {
                Status::Aborted
            }
            Some(error) => panic!("{error}"),
        };
        steps.retain(|step| error.is_none() || matches!(step, Step::Append { .. }));
        self.history.borrow_mut().push(serializability::Transaction { invoked, status, steps, after: None });
    }

    /// Runs random steps in a closure, which sometimes fails at its end.
    async fn run_closure(&self, rng: &mut StdRng) {
        let planned: Vec<Step> = (0..rng.random_range(1..=4)).map(|_| self.random_step(rng)).collect();
        let refuses = rng.random_bool(0.15);
        let runs = Cell::new(0);
        let latest = RefCell::new(Run::default());
        let invoked = self.simulation.elapsed();

        let client = self.client.with_timeout(CLIENT_TIMEOUT);
        let result = client.transaction(async |tx| {
            runs.set(runs.get() + 1);
            let mut run = Run::default();
            let result = self.take_steps(tx, &planned, &mut run).await;
            latest.replace(run);
            result?;
            if refuses { Err(Failure::Refused) } else { Ok(()) }
        });
        let result = result.await;

        let Run { steps, snapshot } = latest.take();
        match result {
            Ok(()) => {
                self.record_native(invoked, steps, None);
                if runs.get() > 1 {
                    encountered(Situation::RepeatedNativeTransaction);
                }
            }
            // The application has acted on these reads. Its appends would be unknown elements if they appeared.
            Err(Failure::Refused) => self.record_reads(invoked, snapshot),
            Err(Failure::Store(error)) => self.record_native(invoked, steps, Some(&error)),
        }
    }

    async fn take_steps(&self, tx: &mut Transaction, planned: &[Step], run: &mut Run) -> Result<(), TypedError> {
        let lists = self.client.typed(List { width: self.width });
        for step in planned {
            let (Step::Append { key, .. } | Step::Read { key, .. }) = *step;
            let mut list = tx.get(&lists, key_name(key)).await?.unwrap_or_default();
            let read = Step::Read { key, elements: list.clone() };
            if !run.snapshot.iter().any(|earlier| has_key(earlier, key)) {
                run.snapshot.push(read.clone());
            }
            run.steps.push(read);

            if let Step::Append { element, .. } = *step
                && self.may_rewrite(&list)
            {
                list.push(element);
                tx.set(&lists, key_name(key), &list)?;
                run.steps.push(Step::Append { key, element, length: Some(list.len()) });
            }
        }
        Ok(())
    }

    /// Reads two lists separately, and appends to the first on the condition that neither has changed.
    async fn commit(&self, rng: &mut StdRng) {
        let codec = List { width: self.width };
        let key = rng.random_range(0..KEYS);
        let other = (key + rng.random_range(1..KEYS)) % KEYS;
        // The context of a read from before the conversion has no version.
        if !self.client.view().is_atomic(self.client.namespace()) {
            return;
        }

        let client = self.client.with_timeout(CLIENT_TIMEOUT);
        let mut write = AtomicWrite::new();
        let mut steps = Vec::new();
        let mut list = Vec::new();
        for key in [other, key] {
            let Ok(found) = client.get(key_name(key)).await else { return };
            list = found.value().unwrap().map_or_else(Vec::new, |bytes| codec.decode(&bytes).unwrap());
            write = write.if_current(key_name(key), &found.context);
            steps.push(Step::Read { key, elements: list.clone() });
        }
        if !self.may_rewrite(&list) {
            return;
        }
        let element = self.elements.replace(self.elements.get() + 1);
        list.push(element);
        steps.push(Step::Append { key, element, length: Some(list.len()) });

        let entry = self.journal.begin(0, &key_name(key), &format!("commit of {element}"));
        let invoked = entry.invoked;
        let result = client.commit(write.set(key_name(key), codec.encode(&list).unwrap())).await;
        if !self.converts && self.width == 1 {
            let error = result.as_ref().err().filter(|error| !matches!(error, TypedError::ConditionFailed { .. }));
            self.journal.record(Entry {
                node: None,
                client_host: Some(CLIENT_HOSTS[0]),
                completed: self.journal.now(),
                error: error.map(TypedError::to_string),
                ..entry
            });
        }
        self.record_native(invoked, steps, result.as_ref().err());
    }
}
