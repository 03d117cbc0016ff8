//! Writes of several keys that take effect together, modelled on DynamoDB's `TransactWriteItems` and etcd's `Txn`.

use std::time::Duration;

use bytes::Bytes;
use dynamomini_model::version::Actor;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::rpc::{Reply, Request};
use dynamomini_wire::transact::{Action, Expected, KeyCondition, Mutation, TransactReply, TransactRequest, Versioned};
use tokio::time::Instant;

use crate::call::unexpected;
use crate::typed::TypedError;
use crate::{CausalContext, Client, ClientError};

/// Conditions, writes and removals for [`Client::commit`]. All conditions are checked before the first write, and may
/// concern any keys. If a key is written more than once, its last write wins.
#[derive(Debug, Clone, Default)]
#[must_use = "pass it to `Client::commit`"]
pub struct AtomicWrite {
    conditions: Vec<KeyCondition>,
    changes: Vec<Mutation>,
}

impl AtomicWrite {
    /// Returns a write without conditions or changes.
    pub fn new() -> Self {
        Self::default()
    }

    /// Requires that a key has no value.
    pub fn if_absent(self, key: impl Into<Bytes>) -> Self {
        self.expect(key.into(), Expected::Absent)
    }

    /// Requires that a key has a value.
    pub fn if_present(self, key: impl Into<Bytes>) -> Self {
        self.expect(key.into(), Expected::Present)
    }

    /// Requires that a key has neither been written nor expired since the read or write that returned `context`.
    pub fn if_current(self, key: impl Into<Bytes>, context: &CausalContext) -> Self {
        self.expect(key.into(), Expected::Version(context.0.context.count(Actor::ATOMIC)))
    }

    /// Overwrites a key. The value gets the namespace's TTL, if there is one.
    pub fn set(self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        self.change(key.into(), Some(value.into()), None)
    }

    /// Like [`Self::set`], for a value that expires `ttl` after the commit.
    pub fn set_with_ttl(self, key: impl Into<Bytes>, value: impl Into<Bytes>, ttl: Duration) -> Self {
        self.change(key.into(), Some(value.into()), Some(ttl))
    }

    /// Removes a key, whether or not it exists.
    pub fn remove(self, key: impl Into<Bytes>) -> Self {
        self.change(key.into(), None, None)
    }

    fn expect(mut self, key: Bytes, expected: Expected) -> Self {
        self.conditions.push(KeyCondition { key: Blob(key), expected });
        self
    }

    fn change(mut self, key: Bytes, value: Option<Bytes>, ttl: Option<Duration>) -> Self {
        self.changes.push(Mutation { key: Blob(key), value: value.map(Blob), ttl });
        self
    }
}

/// Writes of several keys in an atomic namespace.
impl Client {
    /// Applies all changes of `write` if all of its conditions hold, and otherwise none. This takes one request, which is
    /// applied at most once, however often the client has to retry it. To compute the changes from typed values, use
    /// [`Client::transaction`].
    ///
    /// ```no_run
    /// # async fn example(client: dynamomini::client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use dynamomini::client::{AtomicWrite, TypedError};
    ///
    /// let signup = AtomicWrite::new()
    ///     .if_absent("user:ann")
    ///     .if_absent("email:ann@example.org")
    ///     .set("user:ann", "ann@example.org")
    ///     .set("email:ann@example.org", "ann");
    /// match client.commit(signup).await {
    ///     Ok(()) => println!("welcome"),
    ///     Err(TypedError::ConditionFailed { key }) => println!("{} is taken", String::from_utf8_lossy(&key)),
    ///     Err(error) => return Err(error.into()),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// Each change needs the same grant as a single write. A condition on a key that is not changed needs `get`.
    ///
    /// # Errors
    /// Returns [`TypedError::ConditionFailed`] with the key of the first condition that does not hold. Also fails if the
    /// namespace is not atomic, if there are more than 1,000 conditions or changes, or if the keys and values exceed
    /// 16 MiB. Otherwise as [`Client::set`].
    pub async fn commit(&self, write: AtomicWrite) -> Result<(), TypedError> {
        self.write_if(&write.conditions, write.changes, self.deadline(None)).await
    }

    /// Applies changes if the conditions hold.
    pub(super) async fn write_if(
        &self,
        conditions: &[KeyCondition],
        changes: Vec<Mutation>,
        deadline: Instant,
    ) -> Result<(), TypedError> {
        let action = Action::Write { changes, id: self.next_request_id(), is_retry: false };
        match self.transact(conditions, action, deadline).await? {
            TransactReply::Committed => Ok(()),
            _ => Err(unexpected().into()),
        }
    }

    /// Reads keys if the conditions hold. Returns one result per key, in order.
    pub(super) async fn read_if(
        &self,
        conditions: &[KeyCondition],
        keys: Vec<Blob>,
        deadline: Instant,
    ) -> Result<Vec<Option<Versioned>>, TypedError> {
        let count = keys.len();
        match self.transact(conditions, Action::Read(keys), deadline).await? {
            TransactReply::Read(values) if values.len() == count => Ok(values),
            _ => Err(unexpected().into()),
        }
    }

    /// Sends a transaction, and turns a failed condition into an error.
    async fn transact(
        &self,
        conditions: &[KeyCondition],
        action: Action,
        deadline: Instant,
    ) -> Result<TransactReply, TypedError> {
        let request = TransactRequest { namespace: self.namespace.clone(), conditions: conditions.to_vec(), action };
        request.validate().map_err(ClientError::from)?;

        // All keys of an atomic namespace have the same owners.
        let key = request.keys().next().cloned().unwrap_or_default();
        let bytes = request.size();
        // Boxed to keep the futures of the application's transactions small.
        match Box::pin(self.send_once(Request::Transact(request), &key, bytes, deadline)).await? {
            Reply::Transact(TransactReply::Failed(index)) => {
                let condition = conditions.get(index).ok_or_else(unexpected)?;
                Err(TypedError::ConditionFailed { key: condition.key.0.clone() })
            }
            Reply::Transact(reply) => Ok(reply),
            _ => Err(unexpected().into()),
        }
    }
}
