//! Two clients take a lock with a conditional write, and release it with a delete that has the context of that write. At
//! most one may hold it, and neither may ever reach a limit.

use std::cell::Cell;
use std::time::Duration;

use dynamomini::client::{CausalContext, Client, ClientError, ErrorKind, GetOptions, PutOptions};
use futures_util::future::try_join_all;
use tokio::time::sleep;

use crate::swarm::applications::{Application, CLIENT_TIMEOUT, Round, Verdict, ensure};
use crate::swarm::plan::{SHARED, namespace};
use crate::swarm::violation::Violation;

const KEY: &str = "lock";
const CYCLES_PER_BURST: usize = 3;

pub(super) struct Locks {
    client: Client,
    /// The client that has been granted the lock and has not begun to release it.
    holder: Cell<Option<usize>>,
    attempts: Cell<u64>,
}

impl Locks {
    pub(super) fn new(client: &Client) -> Self {
        Self { client: client.in_namespace(namespace(SHARED)), holder: Cell::new(None), attempts: Cell::new(0) }
    }

    async fn compete(&self, round: &Round, number: usize) -> Result<(), Violation> {
        let mut rng = round.rng(&format!("lock {number}"));
        while round.next_burst(&mut rng).await {
            for _ in 0..CYCLES_PER_BURST {
                let Some(context) = self.acquire(number).await? else { break };
                if let Some(other) = self.holder.replace(Some(number)) {
                    return ensure(false, || format!("clients {other} and {number} hold the lock together"));
                }
                sleep(Duration::from_millis(5)).await;
                self.holder.set(None);

                let options = || PutOptions { timeout: Some(CLIENT_TIMEOUT), ..PutOptions::after(&context) };
                let release = async || match self.client.delete(KEY, options()).await {
                    Err(error) if error.kind() != ErrorKind::Limit => Err(error),
                    result => Ok(result.map(drop)),
                };
                check_limit(round.retry("release the lock", release).await?)?;
            }
        }
        Ok(())
    }

    /// Tries to take the lock, and returns the context with which to release it.
    async fn acquire(&self, number: usize) -> Result<Option<CausalContext>, Violation> {
        let attempt = self.attempts.replace(self.attempts.get() + 1);
        let options = PutOptions { timeout: Some(CLIENT_TIMEOUT), ..PutOptions::if_absent() };
        match self.client.put(KEY, format!("{number}/{attempt}"), options).await {
            Ok(written) => return Ok(Some(written.context)),
            Err(error) => check_limit(Err(error))?,
        }

        // An uncertain attempt of this client may have taken the lock.
        let strict = GetOptions { strict: true, timeout: Some(CLIENT_TIMEOUT), r: None };
        let Ok(found) = self.client.get_with(KEY, strict).await else { return Ok(None) };
        let is_own = found.single().is_some_and(|value| value.starts_with(format!("{number}/").as_bytes()));
        Ok(is_own.then_some(found.context))
    }
}

fn check_limit(result: Result<(), ClientError>) -> Result<(), Violation> {
    let is_limit = result.as_ref().is_err_and(|error| error.kind() == ErrorKind::Limit);
    ensure(!is_limit, || format!("a lock has reached a limit: {result:?}"))
}

impl Application for Locks {
    fn run<'a>(&'a mut self, round: &'a Round) -> Verdict<'a> {
        Box::pin(async move { try_join_all((1..=2).map(|number| self.compete(round, number))).await.map(drop) })
    }
}
