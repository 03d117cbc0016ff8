//! A client deletes a key with the context of an earlier read or write, or with none. The delete must remove exactly the
//! values that its context has seen.

use bytes::Bytes;
use dynamomini::client::{Client, ClientError, PutOptions};
use rand::RngExt;
use rand::rngs::StdRng;

use crate::swarm::applications::{Application, Round, RoundResult, Verdict, ensure};
use crate::swarm::plan::{SHARED, namespace};

/// The source of a delete's context.
#[derive(Debug, Clone, Copy)]
enum Source {
    /// A read that found nothing.
    EmptyRead,
    /// A read that found the first value.
    Read,
    /// The write of the first value.
    Write,
    None,
}

/// A key on which all requests have succeeded.
struct Case {
    key: String,
    source: Source,
    expected: &'static [&'static str],
}

pub(super) struct Deletes {
    client: Client,
    attempts: usize,
    cases: Vec<Case>,
}

impl Deletes {
    pub(super) fn new(client: &Client) -> Self {
        Self { client: client.in_namespace(namespace(SHARED)), attempts: 0, cases: Vec::new() }
    }

    async fn step(&mut self, rng: &mut StdRng) -> Result<Case, ClientError> {
        self.attempts += 1;
        let (client, key) = (&self.client, format!("deleted {}", self.attempts));
        let empty = client.get(key.clone()).await?.context;
        // Neither a read nor a delete can know of a put that only fallback nodes have stored.
        let on_owners = || PutOptions::default().sloppy(false);
        let written = client.put(key.clone(), "first", on_owners()).await?;
        let read = client.get(key.clone()).await?.context;
        client.put(key.clone(), "second", on_owners()).await?;

        let (source, options, expected): (_, _, &[&str]) = match rng.random_range(0..4) {
            0 => (Source::EmptyRead, PutOptions::after(&empty), &["first", "second"]),
            1 => (Source::Read, PutOptions::after(&read), &["second"]),
            2 => (Source::Write, PutOptions::after(&written.context), &["second"]),
            _ => (Source::None, PutOptions::default(), &[]),
        };
        client.delete(key.clone(), options).await?;
        Ok(Case { key, source, expected })
    }
}

impl Application for Deletes {
    fn run<'a>(&'a mut self, round: &'a Round) -> Verdict<'a> {
        Box::pin(async move {
            let mut rng = round.rng("deletes");
            while round.next_burst(&mut rng).await {
                // After an error, the key's final state is unknown.
                let case = self.step(&mut rng).await;
                self.cases.extend(case.ok());
            }
            Ok(())
        })
    }

    fn verify<'a>(&'a mut self, round: &'a Round, _: RoundResult) -> Verdict<'a> {
        Box::pin(async move {
            for Case { key, source, expected } in &self.cases {
                let found = round.retry("read a deleted key", async || self.client.get(key.clone()).await).await?;
                let mut values: Vec<Bytes> = found.siblings.into_iter().map(|sibling| sibling.value).collect();
                values.sort();
                ensure(values == *expected, || format!("{key} has {values:?} after a delete with context {source:?}"))?;
            }
            Ok(())
        })
    }
}
