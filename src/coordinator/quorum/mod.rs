//! Quorum state machines for a single request. They decide which nodes to contact, and when the request has succeeded
//! or can no longer succeed.
//!
//! The state machines are pure: they take the known liveness of nodes and then each reply, and return the next action.
//! They know nothing of the network, time or records, and the operations of the coordinator drive them. This separation
//! follows Riak's `riak_kv_put_core` and `riak_kv_get_core`.

mod gather;
mod get;
mod put;
mod tally;

pub(crate) use gather::GatherQuorum;
pub use get::{Candidates, GetQuorum, GetStep, Role};
pub use put::{PutQuorum, PutStep, SendTo};
pub use tally::{ReplicaFailure, Tally, Verdict};
