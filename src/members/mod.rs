//! The members of the cluster: who is there, how they are reached, and the cluster as this node knows it.
//!
//! `gossip` finds out who is there and how they are, `peers` connects to them and passes requests, `peer` says whether
//! one can be used, `views` keeps what follows for the cluster. What the requests are about, records above all, is not
//! known here.

mod explains;
pub mod gossip;
pub mod keys;
pub(crate) mod lately;
mod losses;
pub(crate) mod peer;
pub(crate) mod peers;
pub(crate) mod views;

pub(crate) use explains::Note;
