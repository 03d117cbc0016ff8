//! DynamoMini is a leaderless, replicated key-value store in the Dynamo family. These pages document its client
//! library. The `client` feature builds the library without the server, the storage engines or the command line.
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
//! // This write replaces the versions that were read. Concurrent writes remain as siblings.
//! let found = client.get("cart:7").await?;
//! client.put("cart:7", "3 apples", PutOptions::after(&found.context)).await?;
//! client.close().await;
//! # Ok(())
//! # }
//! ```
//!
//! | Task | API |
//! |---|---|
//! | Write, read, delete and scan keys | [`Client`](client::Client), or its batch methods `multi_set` and `multi_get` |
//! | Connect without a configuration file | [`Client::builder`](client::Client::builder) |
//! | Write only if the key is absent | [`PutOptions::if_absent`](client::PutOptions::if_absent) |
//! | Write only if the key is unchanged | [`PutOptions::if_current`](client::PutOptions::if_current) |
//! | Read your own writes on any node | [`Session`](client::Session) |
//! | Merge siblings | [`Resolve`](client::Resolve), or a built-in such as [`UnionOfSets`](client::UnionOfSets) |
//! | Decide whether to retry | [`ClientError`](client::ClientError) |
//! | Monitor the client | [`Client::metrics`](client::Client::metrics), and `tracing` [spans](client#watching-it) |
//! | Inspect and administer the cluster | [`Client`](client::Client) methods and the types in [`cluster`] |
//!
//! The API documented here stays compatible in later releases. Modules that are public but undocumented are internal
//! and may change in any release.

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

/// The client's TLS certificates and connection settings.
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

/// Types for inspecting and administering a cluster through a [`Client`](client::Client).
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

/// Compiles the examples in the client manual as doctests.
#[cfg(all(doctest, feature = "client"))]
#[doc = include_str!("../docs/client.md")]
struct Manual;
