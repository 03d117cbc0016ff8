//! DynamoMini is a leaderless, replicated key-value store in the Dynamo family. This is its client library: feature
//! `client`, which brings no server, no storage engine and no command line.
//!
//! ```no_run
//! use dynamomini::client::{Client, PutOptions};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! // `dynamomini dev` writes this file, and the command line reads it.
//! let client = Client::from_config(".dynamomini/client.toml").await?;
//!
//! client.set("cart:7", "2 apples").await?;
//!
//! // With the context of the read, this write replaces what was read, and nothing that others write meanwhile.
//! let found = client.get("cart:7").await?;
//! client.put("cart:7", "3 apples", PutOptions::after(&found.context)).await?;
//! client.close().await;
//! # Ok(())
//! # }
//! ```
//!
//! | to | there is |
//! |---|---|
//! | write, read, delete and list keys | [`Client`](client::Client), and its `multi_set` and `multi_get` for many at once |
//! | connect without a file | [`Client::builder`](client::Client::builder) |
//! | write only if nobody else did | [`PutOptions::if_absent`](client::PutOptions::if_absent), [`if_current`](client::PutOptions::if_current) |
//! | read your own writes, whichever node answers | [`Session`](client::Session) |
//! | settle concurrent writes | [`Resolve`](client::Resolve), with [`UnionOfSets`](client::UnionOfSets) and others ready-made |
//! | know whether to try again | [`ClientError`](client::ClientError) |
//! | see what the client does | [`Client::metrics`](client::Client::metrics), and [spans](client#watching-it) of `tracing` |
//! | watch and administer the cluster | what [`cluster`] has, by functions of [`Client`](client::Client) |
//!
//! What these pages show works in all later versions. Other modules can be reached, but belong to the store, and change
//! with it.

#[doc(hidden)]
pub mod limits;

#[doc(hidden)]
pub mod hash;
#[doc(hidden)]
pub mod meter;
pub mod types;

#[doc(hidden)]
pub mod collection;
#[doc(hidden)]
pub mod layout;
#[doc(hidden)]
pub mod record;
#[doc(hidden)]
pub mod ring;
#[doc(hidden)]
pub mod version;
#[doc(hidden)]
pub mod wire;

#[cfg(feature = "server")]
#[doc(hidden)]
pub mod merkle;
#[doc(hidden)]
pub mod quorum;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod seal;
#[doc(hidden)]
pub mod swim;
#[doc(hidden)]
pub mod view;

#[cfg(feature = "server")]
#[doc(hidden)]
pub mod doctor;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod plan;

#[doc(hidden)]
pub mod env;

/// What a program connects with: its certificate, and settings of connections.
#[cfg(feature = "client")]
pub mod net;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod store;

#[cfg(feature = "server")]
mod stats;

#[cfg(feature = "server")]
mod replica;

#[cfg(feature = "server")]
#[doc(hidden)]
pub mod members;

#[cfg(feature = "server")]
mod base;
#[cfg(feature = "server")]
mod coordinate;
#[cfg(feature = "server")]
mod repair;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod transfer;

#[cfg(feature = "client")]
pub mod client;

#[cfg(feature = "server")]
#[doc(hidden)]
pub mod node;

#[cfg(feature = "cli")]
#[doc(hidden)]
pub mod admin;
#[cfg(feature = "cli")]
#[doc(hidden)]
pub mod backup;
#[cfg(feature = "cli")]
#[doc(hidden)]
pub mod certs;
#[cfg(feature = "cli")]
#[doc(hidden)]
pub mod config;
#[cfg(feature = "cli")]
#[doc(hidden)]
pub mod rdb;
#[cfg(feature = "cli")]
#[doc(hidden)]
pub mod resp;

#[cfg(feature = "cli")]
#[doc(hidden)]
pub mod cli;

/// What a [`Client`](client::Client) tells about a cluster, and the orders that it gives to one.
#[cfg(feature = "client")]
pub mod cluster {
    #[doc(inline)]
    pub use crate::layout::{Change, ChangeError, Layout, Next, Obstacle, Placement, Report, Role, Stage};
    #[doc(inline)]
    pub use crate::meter::Distribution;
    #[doc(inline)]
    pub use crate::ring::{Balance, NodeLoad, Ring};
    #[doc(inline)]
    pub use crate::version::{Actor, Dot, Stamp};
    #[doc(inline)]
    pub use crate::view::{ClusterView, ViewError};
    #[doc(inline)]
    pub use crate::wire::gossip::{KeyOrder, KeyStatus, KeysReport, MemberState, MemberStatus, MembersReport};
    #[doc(inline)]
    pub use crate::wire::hints::HintsFor;
    #[doc(inline)]
    pub use crate::wire::layout::{Despite, Shown};
    #[doc(inline)]
    pub use crate::wire::rpc::{QuorumError, ServeError, Verb};
    #[doc(inline)]
    pub use crate::wire::status::{ChangeStatus, LayoutStatus, NodeStatus, PeerStatus, ProcessUsage};
    #[doc(inline)]
    pub use crate::wire::sync::{PeerSync, RepairProgress, RepairRequest, SyncStatus, TreeAge, TreeId};
    #[doc(inline)]
    pub use crate::wire::tasks::{Task, TaskKind, TaskOrder, TaskState, TasksReport};
}

/// The examples in the manual, which are compiled with the documentation's tests.
#[cfg(all(doctest, feature = "client"))]
#[doc = include_str!("../docs/client.md")]
struct Manual;
