//! Single-key and multi-key writes. Each write is validated, assigned a request ID that stays the same across retries,
//! and sent as part of a batch.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use dynamomini_common::limits;
use dynamomini_model::types::{ConflictPolicy, Consistency};
use dynamomini_model::version::RequestId;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::rpc;
use dynamomini_wire::rpc::{PutItem, WriteMode};
use futures_util::{StreamExt, stream};
use tokio::time::Instant;

use crate::batch::{BatchOperation, CONCURRENT_REQUESTS_MAX, Puts};
use crate::call::unexpected;
use crate::choose::Strategy;
use crate::{BatchPut, BatchSet, CausalContext, Client, ClientError, PutOptions, SetOptions, Written};

impl Client {
    /// Writes a value that replaces the versions covered by `options.context`. Other versions remain as siblings,
    /// unless the namespace is `last-write-wins`. To overwrite a key, use [`Client::set`].
    ///
    /// ```no_run
    /// # async fn example(client: dynamomini::client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use std::time::Duration;
    /// use dynamomini::client::{ErrorKind, PutOptions};
    ///
    /// // Reserve a name for an hour. At most one of several concurrent callers gets it.
    /// let reservation = PutOptions::if_absent().ttl(Duration::from_secs(3600));
    /// match client.put("name:ada", "user 7", reservation).await {
    ///     Ok(_) => println!("reserved the name"),
    ///     Err(error) if error.kind() == ErrorKind::Condition => println!("the name is taken"),
    ///     Err(error) => return Err(error.into()),
    /// }
    ///
    /// // Increment a counter, unless it was written after the read.
    /// let found = client.get("visits").await?;
    /// let visits = found.value()?.map_or(Ok(0), |text| String::from_utf8_lossy(&text).parse::<u64>())?;
    /// client.put("visits", (visits + 1).to_string(), PutOptions::if_current(&found.context)).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// The [`ClientError`] indicates whether a retry may succeed and whether the write may have been applied.
    pub async fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        options: PutOptions,
    ) -> Result<Written, ClientError> {
        self.write(key.into(), Some(value.into()), false, options).await
    }

    /// Deletes the versions of a key that `options.context` covers. Without a context or a condition, deletes all
    /// versions, like `remove`. With the context of a read that found nothing, deletes nothing.
    ///
    /// # Errors
    /// As [`Client::put`].
    pub async fn delete(&self, key: impl Into<Bytes>, options: PutOptions) -> Result<Written, ClientError> {
        let deletes_all = options.context.is_unset() && options.condition.is_none();
        self.write(key.into(), None, deletes_all, options).await
    }

    /// Writes a key, or deletes it if `value` is `None`. If `replaces` is set, the write overwrites all versions known
    /// to a quorum of the key's owners.
    pub(super) async fn write(
        &self,
        key: Bytes,
        value: Option<Bytes>,
        replaces: bool,
        options: PutOptions,
    ) -> Result<Written, ClientError> {
        self.write_in_mode(key, value, WriteMode { replaces, expires_at: None }, options).await
    }

    /// Like [`Self::write`], but can also set an absolute expiry.
    pub(super) async fn write_in_mode(
        &self,
        key: Bytes,
        value: Option<Bytes>,
        mode: WriteMode,
        options: PutOptions,
    ) -> Result<Written, ClientError> {
        let PutOptions { context, ttl, condition, w, sloppy, timeout } = options;
        // Validate locally, to avoid sending a request that the node would reject.
        rpc::check_key(&key)?;
        rpc::check_value(value.as_ref().map_or(0, Bytes::len))?;

        let deadline = self.deadline(timeout);
        let conflict = self.view().policy(&self.namespace).map(|policy| policy.conflict);
        let overwrites = mode.replaces || conflict == Some(ConflictPolicy::LastWriteWins);
        let strategy = if overwrites { self.overwrite_strategy(w) } else { Strategy::First };

        let put = BatchPut { key: key.clone(), value, context, ttl, condition };
        let puts = Puts { namespace: self.namespace.clone(), w: w.or(self.inner.w), sloppy, mode };
        let operation = BatchOperation::new(puts, [self.new_put_item(put)]);
        self.run_batch(operation, &key, strategy, deadline).await.pop().unwrap_or_else(|| Err(unexpected()))
    }

    /// Returns the strategy that chooses the coordinator of an overwrite.
    ///
    /// Consensus orders an overwrite that needs a majority, so the nearest owner can coordinate it. With a smaller W,
    /// all overwrites of a key go to the same coordinator. The coordinator of the previous write already knows the
    /// versions to replace, and timestamps from one node's clock order the writes more reliably.
    fn overwrite_strategy(&self, w: Option<Consistency>) -> Strategy {
        let needs_majority = self.view().policy(&self.namespace).is_some_and(|policy| {
            w.or(self.inner.w).unwrap_or(policy.w).needed(policy.n).is_ok_and(|needed| needed > policy.n / 2)
        });
        if needs_majority { Strategy::Nearest } else { Strategy::Sticky }
    }

    /// Writes several keys, grouped by owner into as few requests as the size limits allow. Returns one result per
    /// item, in order; items succeed or fail independently.
    ///
    /// Each item has its own context, TTL and condition. If `options` sets one of them and an item does not, nothing is
    /// written, and every item fails with [`ClientError::Config`].
    pub async fn multi_put(&self, puts: Vec<BatchPut>, options: PutOptions) -> Vec<Result<Written, ClientError>> {
        if let Some(option) = puts.iter().find_map(|put| ignored_option(&options, put)) {
            let message =
                format!("multi_put would ignore the {option} in its options; set it in each BatchPut instead");
            return vec![Err(ClientError::Config(message)); puts.len()];
        }
        let PutOptions { w, sloppy, timeout, .. } = options;
        self.write_all(&puts, false, w, sloppy, self.deadline(timeout)).await.into_values().collect()
    }

    /// Like [`Client::multi_set`], with options.
    pub async fn multi_set_with<S: Into<BatchSet>>(
        &self,
        sets: impl IntoIterator<Item = S>,
        options: SetOptions,
    ) -> Vec<Result<Written, ClientError>> {
        let SetOptions { ttl, w, sloppy, timeout } = options;
        let deadline = self.deadline(timeout);

        // Requests run concurrently, so duplicate keys would race. Keep only the last write of each key; `put_indices`
        // maps each input to its entry in `puts`.
        let mut puts = Vec::new();
        let mut put_indices = Vec::new();
        let mut index_by_key: BTreeMap<Bytes, usize> = BTreeMap::new();
        for set in sets {
            let BatchSet { key, value, ttl: item_ttl } = set.into();
            let put_index = *index_by_key.entry(key.clone()).or_insert(puts.len());
            let context = CausalContext::default();
            let put = BatchPut { key, value, context, ttl: item_ttl.or(ttl), condition: None };
            if put_index < puts.len() {
                puts[put_index] = put
            } else {
                puts.push(put)
            }
            put_indices.push(put_index);
        }

        let outcomes = self.write_all(&puts, true, w, sloppy, deadline).await;
        put_indices.into_iter().map(|put_index| outcomes[&put_index].clone()).collect()
    }

    /// Writes the items, and returns their outcomes by index.
    async fn write_all(
        &self,
        puts: &[BatchPut],
        replaces: bool,
        w: Option<Consistency>,
        sloppy: Option<bool>,
        deadline: Instant,
    ) -> BTreeMap<usize, Result<Written, ClientError>> {
        let mut outcomes = BTreeMap::new();
        let mut sendable = Vec::with_capacity(puts.len());
        for (index, put) in puts.iter().enumerate() {
            let value_len = put.value.as_ref().map_or(0, Bytes::len);
            match rpc::check_key(&put.key).and_then(|()| rpc::check_value(value_len)) {
                Ok(()) => sendable.push((index, &put.key, put.key.len() + value_len)),
                Err(error) => drop(outcomes.insert(index, Err(error.into()))),
            }
        }

        let w = w.or(self.inner.w);
        let strategy = if replaces { self.overwrite_strategy(w) } else { Strategy::Sticky };
        let groups = self.group_by_owner(sendable.into_iter(), strategy, limits::BATCH_KEYS_MAX);
        let requests = groups.into_iter().map(|group| async move {
            let mode = WriteMode { replaces, expires_at: None };
            let batch = Puts { namespace: self.namespace.clone(), w, sloppy, mode };
            let operation =
                BatchOperation::new(batch, group.iter().map(|index| self.new_put_item(puts[*index].clone())));
            let written = self.run_batch(operation, &puts[group[0]].key, strategy, deadline).await;
            group.into_iter().zip(written)
        });

        let mut responses = stream::iter(requests).buffer_unordered(CONCURRENT_REQUESTS_MAX);
        while let Some(written) = responses.next().await {
            outcomes.extend(written);
        }
        outcomes
    }

    /// Converts a write to its wire format and assigns it a new request ID.
    pub(super) fn new_put_item(&self, put: BatchPut) -> PutItem {
        let BatchPut { key, value, mut context, ttl, condition } = put;
        // A node treats a delete with an empty context as a delete of all versions. An ID that no write uses makes the
        // context non-empty without covering anything.
        if value.is_none() && condition.is_none() && context.is_empty() && !context.is_unset() {
            context.0.record_write(self.next_request_id());
        }
        let request = self.next_request_id();
        PutItem { key: Blob(key), value: value.map(Blob), context: context.0, request, ttl, condition }
    }

    pub(super) fn next_request_id(&self) -> RequestId {
        RequestId { client: self.inner.client_id, sequence: self.inner.sequence.fetch_add(1, Ordering::Relaxed) }
    }
}

/// Returns the name of an option that a batch's options set, but that only the item itself could apply.
fn ignored_option(options: &PutOptions, put: &BatchPut) -> Option<&'static str> {
    if options.condition.is_some() && put.condition.is_none() {
        Some("condition")
    } else if !options.context.is_unset() && put.context.is_unset() {
        Some("context")
    } else if options.ttl.is_some() && put.ttl.is_none() && put.value.is_some() {
        Some("TTL")
    } else {
        None
    }
}
