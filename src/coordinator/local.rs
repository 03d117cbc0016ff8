//! Carries out the calls of one shard to the local replica.

use std::sync::Arc;
use std::task::Poll;

use dynamomini_membership::members::peers::PeerError;
use dynamomini_replica::{Proposal, Replica, op};
use dynamomini_storage::{Extent, Health, StorageKey};
use dynamomini_wire::consensus::Vote;
use dynamomini_wire::error::ServeError;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use smallvec::SmallVec;
use tracing::{Instrument, Span};

use crate::call::{LocalCall, Response};
use crate::limits;
use crate::machine::{Input, Output, Token};
use crate::shared::Shared;

/// The local calls that wait for the disk, for a server or for another thread.
#[derive(Default)]
pub(crate) struct LocalCalls(FuturesUnordered<BoxFuture<'static, Vec<Input>>>);

impl LocalCalls {
    /// Starts calls. The responses that need no waiting are appended to `inputs`.
    pub(crate) fn start(&mut self, shared: &Arc<Shared>, output: &mut Output, inputs: &mut Vec<Input>) {
        let (node, replica, calls) = (shared.id, &shared.replica, &mut output.local);
        if calls.len() > 1 {
            prefetch(replica, calls);
        }
        for (token, call, span) in calls.drain(..) {
            let _entered = span.enter();
            let response = match call {
                LocalCall::Fetch { key, options, small_only, deadline } => {
                    if let Some(fetched) = replica.fetch_cached(&key, options) {
                        Ok(Response::Fetched(Ok(fetched)))
                    } else if small_only && let Some(bytes) = replica.large_record_bytes(&key) {
                        Ok(Response::LargeRecord(bytes))
                    } else {
                        let shared = shared.clone();
                        let fetched = async move { Ok(shared.replica.fetch_one(key, options, deadline).await?) };
                        Err(fetched.map(Response::Fetched).boxed())
                    }
                }
                LocalCall::ReadBase { key, header_only } => match replica.read_cached_base(&key, header_only) {
                    Some(base) => Ok(Response::Base(base)),
                    None => {
                        let shared = shared.clone();
                        Err(async move { Response::Base(shared.replica.read_base(&key, header_only).await) }.boxed())
                    }
                },
                LocalCall::Run(future) => Err(future),
                LocalCall::Mint(mint, reply) => {
                    self.0.extend(replica.mint(mint, reply).map(|queueing| queueing.map(|()| Vec::new()).boxed()));
                    continue;
                }
            };
            match response {
                Ok(response) => inputs.push(Input::Response(token, node, response)),
                Err(future) => {
                    let input = future.map(move |response| vec![Input::Response(token, node, response)]);
                    self.0.push(input.instrument(span.clone()).boxed());
                }
            }
        }

        let mut votes = Votes::default();
        let count = output.votes.len();
        for (index, (token, proposal)) in output.votes.drain(..).enumerate() {
            if !votes.has_space_for(&proposal, replica) {
                self.vote(shared, std::mem::take(&mut votes));
            }
            votes.push(token, proposal, count - index);
        }
        self.vote(shared, votes);
    }

    /// Submits this node's votes on its own proposals as one operation of the write loop.
    fn vote(&mut self, shared: &Arc<Shared>, Votes { tokens, proposals, .. }: Votes) {
        if proposals.is_empty() {
            return;
        }
        let shared = shared.clone();
        self.0.push(Box::pin(async move {
            let input = |(token, vote): (Token, Result<Vote, ServeError>)| {
                Input::Response(token, shared.id, Response::Voted(vote.map_err(PeerError::from)))
            };
            tokens.into_iter().zip(shared.replica.vote(proposals).await).map(input).collect()
        }));
    }

    /// Appends the responses of the calls that have finished to `inputs`.
    pub(crate) fn poll(&mut self, context: &mut std::task::Context<'_>, inputs: &mut Vec<Input>) {
        while let Poll::Ready(Some(responses)) = self.0.poll_next_unpin(context) {
            inputs.extend(responses);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Loads the records that some calls read into the CPU cache.
fn prefetch(replica: &Replica, calls: &[(Token, LocalCall, Span)]) {
    let mut keys: SmallVec<[&StorageKey; 32]> = SmallVec::new();
    let mut extent = Extent::Header;
    for (_, call, _) in calls {
        match call {
            LocalCall::Fetch { key, options, .. } => {
                keys.push(key);
                if !options.digest_only && !options.header_only {
                    extent = Extent::Values;
                }
            }
            LocalCall::ReadBase { key, .. } => keys.push(key),
            LocalCall::Mint(..) | LocalCall::Run(_) => {}
        }
    }
    if keys.len() > 1 {
        replica.prefetch(keys.into_iter(), extent);
    }
}

/// Proposals that share one operation of the write loop.
#[derive(Default)]
struct Votes {
    tokens: op::BatchVec<Token>,
    proposals: Vec<Proposal>,
    bytes: usize,
}

impl Votes {
    fn has_space_for(&self, proposal: &Proposal, replica: &Replica) -> bool {
        // A full store accepts only deletes, which must not fail together with other writes.
        self.proposals.len() < limits::PROPOSALS_PER_MESSAGE_MAX
            && self.bytes + proposal.apply.record.len() <= op::OP_BYTES_MAX
            && !matches!(replica.health(), Health::ReadOnly { .. })
    }

    /// Adds a proposal. `remaining` counts this proposal and those that follow it.
    fn push(&mut self, token: Token, proposal: Proposal, remaining: usize) {
        if self.proposals.is_empty() {
            let capacity = remaining.min(limits::PROPOSALS_PER_MESSAGE_MAX);
            self.tokens.reserve_exact(capacity);
            self.proposals.reserve_exact(capacity);
        }
        self.bytes += proposal.apply.record.len();
        self.tokens.push(token);
        self.proposals.push(proposal);
    }
}
