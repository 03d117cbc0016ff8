//! One command on its way to the store: reading keys, replacing them, and changing them exactly.
//!
//! All that reads, changes and writes a key goes through [`CommandScope::change`]: the value is read at a majority of
//! the owners and stored under the condition that nobody has written it since; whoever was faster is followed by
//! another try.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use tokio::time::sleep;
use tokio::time::timeout_at;

use crate::collection::Kind;
use crate::collection::Stored;
use crate::collection::Value;
use crate::env::Backoff;
use crate::env::join_all;
use crate::limits;
use crate::node::Party;
use crate::resp::reply::Refusal;
use crate::resp::reply::may_have_happened;
use crate::resp::room::Room;
use crate::resp::server::Server;
use crate::resp::standing::Standing;
use crate::types::Condition;
use crate::types::Consistency;
use crate::types::Namespace;
use crate::wire::blob::Blob;
use crate::wire::rpc::GetDone;
use crate::wire::rpc::GetRequest;
use crate::wire::rpc::KeyContext;
use crate::wire::rpc::PutItem;
use crate::wire::rpc::PutRequest;
use crate::wire::rpc::ServeError;
use crate::wire::rpc::WriteMode;

/// First pause, at most, before a change is tried again that somebody else was faster with; doubled each time.
const PAUSE: Duration = Duration::from_millis(2);
/// Longest such pause.
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// Keys that one command writes at the same time.
const AT_ONCE: usize = 64;

/// A command of a client.
#[derive(Debug, Clone)]
pub(super) struct CommandScope {
    pub(super) server: Arc<Server>,
    pub(super) standing: Arc<Standing>,
    pub(super) deadline: Instant,
    pub(super) room: Arc<Room>,
    /// Its place among the commands of its connection.
    pub(super) number: u64,
}

/// What a key holds.
#[derive(Debug, Default)]
pub(super) struct Held {
    /// The value; of several that were written at the same time, the newest.
    pub(super) value: Option<Stored>,
    /// Milliseconds since the Unix epoch from which on it is gone.
    pub(super) expires_at: Option<u64>,
    /// The value as it is stored.
    pub(super) stored: Bytes,
    context: KeyContext,
}

/// How long a value is to live.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Life {
    /// As its namespace says.
    Usual,
    /// Until this moment, in milliseconds since the Unix epoch.
    Until(u64),
    /// For ever.
    Endless,
}

/// What is to become of a key.
#[derive(Debug)]
pub(super) enum Write {
    Nothing,
    /// It is deleted.
    Delete,
    /// It holds this, for as long as what it held before.
    Value(Value),
    /// It holds this for so long.
    Lasting(Value, Life),
    /// It holds the same as before, for so long.
    Same(Life),
}

impl Life {
    fn until(self) -> Option<Option<u64>> {
        match self {
            Self::Usual => None,
            Self::Until(at) => Some(Some(at)),
            Self::Endless => Some(None),
        }
    }
}

impl Held {
    fn new(found: GetDone) -> Result<Self, Refusal> {
        let GetDone { siblings, context } = found;
        let Some(newest) = siblings.into_iter().max_by_key(|sibling| (sibling.stamp, sibling.dot)) else {
            return Ok(Self { context, ..Self::default() });
        };
        let value = Some(Stored::new(&newest.value.0)?);
        let stored = newest.value.0;
        Ok(Self { value, expires_at: newest.expires_at, stored, context })
    }

    /// Bytes of several.
    fn bytes_of(all: &[Self]) -> usize {
        all.iter().map(|held| held.stored.len()).sum()
    }

    /// The life that it has.
    pub(super) fn life(&self) -> Life {
        match (&self.value, self.expires_at) {
            (None, _) => Life::Usual,
            (_, None) => Life::Endless,
            (_, Some(at)) => Life::Until(at),
        }
    }
}

impl CommandScope {
    /// Milliseconds since the Unix epoch.
    pub(super) fn now_ms(&self) -> u64 {
        self.server.env.wall_ms()
    }

    pub(super) fn party(&self) -> Result<&Party, Refusal> {
        self.standing.party.as_ref().ok_or(Refusal::of("NOAUTH Authentication required."))
    }

    pub(super) fn namespace(&self, key: &[u8]) -> &Namespace {
        self.server.namespace(self.standing.database, key)
    }

    /// Reads a key, to answer with what it holds.
    pub(super) async fn read(&self, key: &Bytes) -> Result<Held, Refusal> {
        let held = self.read_at(key, self.standing.r).await?;
        if self.room.has(held.stored.len()) {
            return Ok(held);
        }

        drop(held);
        let ask = self.in_turn().await;
        let held = ask.read_at(key, self.standing.r).await?;
        self.room.check(held.stored.len())?;
        Ok(held)
    }

    /// Reads a key that holds something of this kind, if anything.
    pub(super) async fn find(&self, key: &Bytes, kind: Kind) -> Result<Option<Stored>, Refusal> {
        let found = self.read(key).await?.value;
        if found.as_ref().is_some_and(|found| found.kind() != kind) { Err(Refusal::WRONG_TYPE) } else { Ok(found) }
    }

    /// This one when all commands before it are answered, with time of its own.
    async fn in_turn(&self) -> Self {
        self.room.turn(self.number).await;
        Self { deadline: Instant::now() + self.server.settings.patience, ..self.clone() }
    }

    async fn read_at(&self, key: &Bytes, r: Option<Consistency>) -> Result<Held, Refusal> {
        let keys = vec![Blob(key.clone())];
        let outcome = self.get(self.namespace(key).clone(), keys, r).await?.pop();
        let found = outcome.unwrap_or_else(|| Err(ServeError::Internal("an answer is missing".to_owned())));
        Held::new(found.map_err(|error| Refusal::from_store(&error, false))?)
    }

    async fn get(
        &self,
        namespace: Namespace,
        keys: Vec<Blob>,
        r: Option<Consistency>,
    ) -> Result<Vec<Result<GetDone, ServeError>>, Refusal> {
        let request = GetRequest { namespace, keys, r, strict: false };
        let outcomes = self.server.local.get(self.party()?, request, self.deadline).await;
        outcomes.map_err(|error| Refusal::from_store(&error, false))
    }

    /// Reads several keys, to answer with what they hold; one outcome each, in order.
    pub(super) async fn read_all(&self, keys: &[Bytes]) -> Result<Vec<Held>, Refusal> {
        let all = self.read_each(keys).await?;
        if self.room.has(Held::bytes_of(&all)) {
            return Ok(all);
        }
        drop(all);
        let all = self.in_turn().await.read_each(keys).await?;
        self.room.check(Held::bytes_of(&all))?;
        Ok(all)
    }

    async fn read_each(&self, keys: &[Bytes]) -> Result<Vec<Held>, Refusal> {
        let Some(namespace) = keys.first().map(|key| self.namespace(key)) else { return Ok(Vec::new()) };
        let is_one = keys.iter().all(|key| self.namespace(key) == namespace);
        if !is_one || keys.len() > limits::BATCH_KEYS_MAX {
            let mut all = Vec::with_capacity(keys.len());
            for some in keys.chunks(16) {
                let held = join_all(some.iter().map(|key| self.read_at(key, self.standing.r))).await;
                all.extend(held.into_iter().collect::<Result<Vec<_>, _>>()?);
                if Held::bytes_of(&all) > limits::REDIS_ANSWER_MAX {
                    let most = limits::REDIS_ANSWER_MAX;
                    return Err(Refusal::err(format!("the values hold over {most} bytes: ask for fewer keys")));
                }
            }
            return Ok(all);
        }

        let blobs = keys.iter().cloned().map(Blob).collect();
        let outcomes = self.get(namespace.clone(), blobs, self.standing.r).await?;
        let held = |found: Result<GetDone, _>| Held::new(found.map_err(|error| Refusal::from_store(&error, false))?);
        outcomes.into_iter().map(held).collect()
    }

    /// Writes a key in place of whatever it holds; what is empty deletes it.
    pub(super) async fn set(&self, key: &Bytes, value: Value, life: Life) -> Result<(), Refusal> {
        let value = if value.is_empty() { None } else { Some(value.encode()?) };
        let written = self.write(self.namespace(key), key, value, life, None).await;
        written.map_err(|error| Refusal::from_store(&error, true))
    }

    /// Writes several keys, each in place of whatever it holds, or deletes those without a value. Each stands and fails
    /// alone.
    pub(super) async fn replace_all(&self, pairs: Vec<(Bytes, Option<Bytes>)>) -> Result<(), Refusal> {
        let mut groups: BTreeMap<&Namespace, Vec<_>> = BTreeMap::new();
        for (key, value) in pairs {
            groups.entry(self.namespace(&key)).or_default().push((key, value));
        }
        for (namespace, pairs) in groups {
            self.replace_in(namespace, pairs).await?;
        }
        Ok(())
    }

    /// The same with keys of one namespace.
    pub(super) async fn replace_in(
        &self,
        namespace: &Namespace,
        pairs: Vec<(Bytes, Option<Bytes>)>,
    ) -> Result<(), Refusal> {
        let mode = WriteMode { replaces: true, until: None };
        for pairs in pairs.chunks(AT_ONCE) {
            let item = |(key, value): &(Bytes, Option<Bytes>)| PutItem {
                key: Blob(key.clone()),
                value: value.clone().map(Blob),
                context: KeyContext::default(),
                request: self.server.local.next_request(),
                ttl: None,
                condition: None,
            };

            let items = pairs.iter().map(item).collect();
            let put =
                PutRequest { namespace: namespace.clone(), items, w: self.standing.w, sloppy: None, retry: false };

            // Many keys take their time.
            let deadline = Instant::now() + self.server.settings.patience;
            let outcomes = self.server.local.put(self.party()?, put, mode, deadline).await.unwrap_or_default();
            let ask = Self { deadline, ..self.clone() };

            for (at, (key, value)) in pairs.iter().enumerate() {
                if !outcomes.get(at).is_some_and(Result::is_ok) {
                    let written = ask.write(namespace, key, value.clone(), Life::Usual, None).await;
                    written.map_err(|error| Refusal::from_store(&error, true))?;
                }
            }
        }
        Ok(())
    }

    /// Writes a key if it does not exist. Returns whether it did not.
    pub(super) async fn create(&self, key: &Bytes, value: Value, life: Life) -> Result<bool, Refusal> {
        let value = Some(value.encode()?);
        match self
            .write(self.namespace(key), key, value, life, Some((Condition::IfAbsent, KeyContext::default())))
            .await
        {
            Ok(()) => Ok(true),
            Err(ServeError::Condition(_)) => Ok(false),
            Err(error) => Err(Refusal::from_store(&error, true)),
        }
    }

    /// Changes a key: `decide` is told what it holds and says what is to become of it, and what to answer. It is asked
    /// again when somebody else wrote the key meanwhile. Nothing was changed when it refuses.
    pub(super) async fn change<T: Send>(
        &self,
        key: &Bytes,
        mut decide: impl FnMut(Held) -> Result<(Write, T), Refusal> + Send,
    ) -> Result<T, Refusal> {
        let mut answer = None;
        let mut keep_answer = |held| {
            let (write, told) = decide(held)?;
            answer = Some(told);
            Ok(write)
        };

        self.change_as(key, &mut keep_answer).await?;
        answer.ok_or_else(|| Refusal::of("ERR nothing was decided"))
    }

    /// The part of [`CommandScope::change`] that is the same for all commands, and so is compiled once.
    async fn change_as(
        &self,
        key: &Bytes,
        decide: &mut (dyn FnMut(Held) -> Result<Write, Refusal> + Send),
    ) -> Result<(), Refusal> {
        let late = || Refusal::of("TRYAGAIN others change this key all the time; nothing was done");
        let turn = self.server.turn(self.namespace(key), key);
        let _turn = timeout_at(self.deadline, turn.lock()).await.map_err(|_| late())?;
        let mut backoff = Backoff::new(PAUSE, PAUSE_MAX);

        loop {
            let held = self.read_at(key, Some(Consistency::Quorum)).await?;
            let context = held.context.clone();
            let life_before = held.life();
            let stored = held.stored.clone();
            let write = decide(held)?;

            let (value, life) = match write {
                Write::Nothing => return Ok(()),
                Write::Delete => (None, Life::Usual),
                Write::Value(value) | Write::Lasting(value, _) if value.is_empty() => (None, Life::Usual),
                Write::Value(value) => (Some(value.encode()?), life_before),
                Write::Lasting(value, life) => (Some(value.encode()?), life),
                Write::Same(life) => (Some(stored), life),
            };

            match self.write(self.namespace(key), key, value, life, Some((Condition::IfCurrent, context))).await {
                Ok(()) => return Ok(()),
                Err(ServeError::Condition(_)) if Instant::now() + backoff.longest() < self.deadline => {}
                Err(ServeError::Condition(_)) => return Err(late()),
                Err(error) => return Err(Refusal::from_store(&error, true)),
            }
            sleep(backoff.next(&mut self.server.env.rng("redis"))).await;
        }
    }

    /// Writes a key, in place of whatever it holds or under a condition, until it is known what became of it, or the
    /// time is up. Where an attempt may have succeeded, a condition that does not hold any more says nothing of it.
    async fn write(
        &self,
        namespace: &Namespace,
        key: &Bytes,
        value: Option<Bytes>,
        life: Life,
        condition: Option<(Condition, KeyContext)>,
    ) -> Result<(), ServeError> {
        let local = &self.server.local;
        let request = self.server.local.next_request();
        let Ok(party) = self.party() else { return Err(ServeError::Forbidden("nobody asks".to_owned())) };

        let (condition, context) = condition.unzip();
        let until = life.until();
        let replaces = condition.is_none();

        // Whether an attempt may have succeeded although its answer says otherwise.
        let mut maybe = false;
        let mut backoff = Backoff::new(PAUSE, PAUSE_MAX);

        loop {
            let ttl = until.flatten().map(|at| Duration::from_millis(at.saturating_sub(self.now_ms())));
            let key = Blob(key.clone());
            let value = value.clone().map(Blob);
            let context = context.clone().unwrap_or_default();
            let item = PutItem { key, value, context, request, ttl, condition };

            let put = PutRequest {
                namespace: namespace.clone(),
                items: vec![item],
                w: self.standing.w,
                sloppy: None,
                retry: maybe,
            };

            let outcome =
                local.put(party, put, WriteMode { replaces, until }, self.deadline).await.and_then(|mut done| {
                    done.pop().unwrap_or_else(|| Err(ServeError::Internal("an answer is missing".to_owned())))
                });
            let error = match outcome {
                Ok(_) => return Ok(()),
                Err(ServeError::Condition(text)) if maybe => return Err(ServeError::Uncertain(text)),
                Err(error) => error,
            };

            if !error.is_retryable() || Instant::now() + 2 * backoff.longest() > self.deadline {
                return Err(if maybe { ServeError::Uncertain(error.to_string()) } else { error });
            }

            tracing::debug!(%error, "a write of a Redis client is tried again");
            maybe |= may_have_happened(&error);
            sleep(backoff.next(&mut self.server.env.rng("redis"))).await;
        }
    }
}
