//! Optimistic transactions on typed values, modelled on etcd's STM.
//!
//! A run of the closure remembers the version of each key that it reads, and buffers its writes. Every later read and the
//! commit carry those versions as conditions. All values that the closure has seen were therefore current at its latest
//! read, which is the point at which a run without a commit takes effect.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::env::Backoff;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::transact::{Expected, KeyCondition, Mutation};
use tokio::time::{Instant, sleep};

use crate::call::latest_start;
use crate::typed::{Codec, Typed, TypedError, owned};
use crate::{Client, ClientError, Unreachable};

/// The upper bound of the first backoff after a conflict. It doubles with each further conflict.
const BACKOFF: Duration = Duration::from_millis(10);
/// Maximum backoff.
const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// Transactions in an atomic namespace.
impl Client {
    /// Runs `body` as a strictly serializable transaction on any keys of this client's namespace, which must be atomic.
    /// Its writes take effect together if it returns `Ok`, and not at all if it returns an error.
    ///
    /// ```no_run
    /// # async fn example(client: dynamomini::client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use dynamomini::client::BoxError;
    ///
    /// let stock = client.json::<u32>();
    /// let carts = client.json::<Vec<String>>();
    /// let orders = client.json::<Vec<String>>();
    ///
    /// let checkout = client.transaction(async |tx| {
    ///     let cart = tx.get(&carts, "cart:ann").await?.ok_or("the cart is empty")?;
    ///     for item in &cart {
    ///         let key = format!("stock:{item}");
    ///         let count = tx.get(&stock, &key).await?.unwrap_or(0);
    ///         tx.set(&stock, &key, &count.checked_sub(1).ok_or("sold out")?)?;
    ///     }
    ///     tx.set(&orders, "order:ann:42", &cart)?;
    ///     tx.remove("cart:ann");
    ///     Ok::<_, BoxError>(cart.len())
    /// });
    /// match checkout.await {
    ///     Ok(items) => println!("ordered {items} items"),
    ///     Err(error) => println!("the checkout failed: {error}"),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// If another client changes a key that `body` has read, a clone of `body` runs again, until the
    /// [timeout](Client::with_timeout). It should therefore have no other effects. Even a run that is later discarded sees
    /// only values that were current at the same moment. Each read takes one request, and all writes share one more.
    ///
    /// # Errors
    /// Returns the error of `body`, which can be of any type that a [`TypedError`] converts to. Returns
    /// [`TypedError::Contended`] if the conflicts last until the timeout. Otherwise as [`Client::commit`], where each key
    /// that was read counts as a condition. A commit that [may have been applied](TypedError::may_have_applied) is never
    /// followed by another run.
    // With `AsyncFnMut`, the compiler could not prove that the future is `Send` if `body` borrows anything.
    pub async fn transaction<T, E: From<TypedError>>(
        &self,
        body: impl AsyncFnOnce(&mut Transaction) -> Result<T, E> + Clone,
    ) -> Result<T, E> {
        self.inner.calls.check_runtime().map_err(TypedError::from)?;
        let deadline = self.deadline(None);
        let last_commit = latest_start(deadline);
        let mut backoff = Backoff::new(BACKOFF, BACKOFF_MAX);
        loop {
            let started = Instant::now();
            let mut transaction = Transaction::new(self.clone(), deadline);
            let result = body.clone()(&mut transaction).await;

            // The result of a run with a conflict is void, whatever the closure has made of the failed read.
            let key = match transaction.conflict.take() {
                Some(key) => key,
                None => {
                    let output = result?;
                    match transaction.commit(last_commit).await {
                        Ok(()) => return Ok(output),
                        Err(TypedError::ConditionFailed { key }) => key,
                        Err(error) => return Err(error.into()),
                    }
                }
            };

            let delay = backoff.next(&mut self.inner.env.rng("client-transaction"));
            if Instant::now() + delay + started.elapsed() >= last_commit {
                return Err(TypedError::Contended { key }.into());
            }
            sleep(delay).await;
        }
    }
}

/// The reads and writes of one run of a [`Client::transaction`].
///
/// The methods take a [`Typed`] handle for its codec, so the keys may have different types. A read sees the earlier
/// writes of the transaction.
#[derive(Debug)]
pub struct Transaction {
    client: Client,
    deadline: Instant,
    /// The state in which each key was read.
    conditions: Vec<KeyCondition>,
    /// The values of those keys.
    reads: BTreeMap<Bytes, Option<Blob>>,
    writes: BTreeMap<Bytes, Mutation>,
    /// A key that has changed since it was read.
    conflict: Option<Bytes>,
}

impl Transaction {
    fn new(client: Client, deadline: Instant) -> Self {
        Self {
            client,
            deadline,
            conditions: Vec::new(),
            reads: BTreeMap::new(),
            writes: BTreeMap::new(),
            conflict: None,
        }
    }

    /// Returns the value of a key, or `None` if the key does not exist.
    ///
    /// # Errors
    /// Returns [`TypedError::ConditionFailed`] if a key that was read earlier has changed. Pass that error on: the
    /// transaction then runs again. Also fails if `handle` belongs to another namespace, and otherwise as [`Typed::get`].
    pub async fn get<C: Codec>(
        &mut self,
        handle: &Typed<C>,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<C::Value>, TypedError> {
        Ok(self.multi_get(handle, [key]).await?.pop().flatten())
    }

    /// Like [`Self::get`], for several keys in one request. Returns one value per key, in order.
    ///
    /// # Errors
    /// As [`Self::get`], or if the values exceed 16 MiB.
    pub async fn multi_get<C: Codec, K: AsRef<[u8]>>(
        &mut self,
        handle: &Typed<C>,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<Option<C::Value>>, TypedError> {
        self.check_namespace(&handle.client)?;
        let keys: Vec<Bytes> = keys.into_iter().map(owned).collect();
        self.fetch(&keys).await?;

        let mut values = Vec::with_capacity(keys.len());
        for key in keys {
            let decoded = self.known(&key).and_then(Option::as_ref).map(|bytes| handle.codec.decode(bytes));
            values.push(decoded.transpose().map_err(|cause| TypedError::Decode { key, cause })?);
        }
        Ok(values)
    }

    /// Overwrites a key when the transaction commits. As with [`Typed::set`], the value gets the namespace's TTL, if there
    /// is one, and not the key's earlier expiry.
    ///
    /// # Errors
    /// Fails if the value does not encode, or if `handle` belongs to another namespace.
    pub fn set<C: Codec>(
        &mut self,
        handle: &Typed<C>,
        key: impl AsRef<[u8]>,
        value: &C::Borrowed,
    ) -> Result<(), TypedError> {
        self.set_with_ttl(handle, key, value, None)
    }

    /// Like [`Self::set`], for a value that expires `ttl` after the commit.
    ///
    /// # Errors
    /// As [`Self::set`].
    pub fn set_with_ttl<C: Codec>(
        &mut self,
        handle: &Typed<C>,
        key: impl AsRef<[u8]>,
        value: &C::Borrowed,
        ttl: impl Into<Option<Duration>>,
    ) -> Result<(), TypedError> {
        self.check_namespace(&handle.client)?;
        let key = owned(key);
        let value = Some(Blob(handle.encode(&key, value)?));
        self.writes.insert(key.clone(), Mutation { key: Blob(key), value, ttl: ttl.into() });
        Ok(())
    }

    /// Removes a key when the transaction commits, whether or not it exists.
    pub fn remove(&mut self, key: impl AsRef<[u8]>) {
        let key = owned(key);
        self.writes.insert(key.clone(), Mutation { key: Blob(key), value: None, ttl: None });
    }

    fn check_namespace(&self, other: &Client) -> Result<(), ClientError> {
        if other.namespace == self.client.namespace {
            return Ok(());
        }
        Err(ClientError::Config(format!(
            "the handle belongs to namespace {}, but the transaction runs in namespace {}; a transaction cannot span \
             namespaces",
            other.namespace, self.client.namespace
        )))
    }

    /// Returns the state of a key, if this run has written or read it.
    fn known(&self, key: &Bytes) -> Option<&Option<Blob>> {
        self.writes.get(key).map(|write| &write.value).or_else(|| self.reads.get(key))
    }

    /// Reads the keys that are not known yet, on the condition that the earlier reads are still current.
    async fn fetch(&mut self, keys: &[Bytes]) -> Result<(), TypedError> {
        let unknown: BTreeSet<Bytes> = keys.iter().filter(|key| self.known(key).is_none()).cloned().collect();
        if unknown.is_empty() {
            return Ok(());
        }

        let requested = unknown.iter().cloned().map(Blob).collect();
        let result = self.client.read_if(&self.conditions, requested, self.deadline).await;
        if let Err(TypedError::ConditionFailed { key }) = &result {
            self.conflict = Some(key.clone());
        }
        for (key, found) in unknown.into_iter().zip(result?) {
            let expected = found.as_ref().map_or(Expected::Absent, |found| Expected::Version(found.version));
            self.conditions.push(KeyCondition { key: Blob(key.clone()), expected });
            self.reads.insert(key, found.map(|found| found.value));
        }
        Ok(())
    }

    /// Applies the writes if the reads are still current. Sends nothing after `last_commit`.
    async fn commit(self, last_commit: Instant) -> Result<(), TypedError> {
        if self.writes.is_empty() {
            return Ok(());
        }
        if Instant::now() >= last_commit {
            let reason = "the transaction was not applied, because it has left too little time for its commit";
            let tried = vec![("this client".to_owned(), reason.to_owned())];
            let error = Unreachable { timed_out: true, maybe: false, tried, trace: None };
            return Err(ClientError::Unreachable(error).into());
        }
        self.client.write_if(&self.conditions, self.writes.into_values().collect(), self.deadline).await
    }
}
