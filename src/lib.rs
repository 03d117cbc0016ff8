//! DynamoMini is a leaderless, replicated key-value store in the Dynamo family. These pages document its client
//! library. This program keeps a shopping cart that stays available during a network partition:
//!
//! ```no_run
//! use dynamomini::client::{Client, OrMap};
//!
//! /// The quantity of each item. Concurrent changes merge, and a removed item stays removed.
//! type Cart = OrMap<String, u32>;
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     // `dynamomini dev` writes this file.
//!     let client = Client::from_config(".dynamomini/client.toml").await?;
//!     let carts = client.json::<Cart>().mergeable();
//!
//!     // Each update reads the cart, merges concurrent versions, and writes the result.
//!     carts.update("cart:7", |cart| cart.insert("milk".into(), 2)).await?;
//!     carts.update("cart:7", |cart| cart.insert("apples".into(), 6)).await?;
//!     carts.update("cart:7", |cart| cart.remove("milk")).await?;
//!
//!     let cart = carts.get("cart:7").await?.unwrap_or_default();
//!     for (item, quantity) in cart.iter() {
//!         println!("{quantity} {item}");
//!     }
//!     client.close().await;
//!     Ok(())
//! }
//! ```
//!
//! The `client` feature builds the library without the server, the storage engines or the command line. The `json`
//! feature adds `Client::json`.
//!
//! | Task | API |
//! |---|---|
//! | Read, write, scan and watch strings, bytes or serde types | [`Typed`](client::Typed) |
//! | Change a value that can be merged | [`Typed::update`](client::Typed::update), [`OrMap`](client::OrMap) |
//! | Change any other value | [`Typed::compare_and_update`](client::Typed::compare_and_update) |
//! | Count | [`Client::incr`](client::Client::incr) |
//! | Work with siblings, causal contexts and conditions | [`Client::get`](client::Client::get), [`Client::put`](client::Client::put) |
//! | Read your own writes on any node | [`Session`](client::Session) |
//! | Connect without a configuration file | [`ClientBuilder`](client::ClientBuilder) |
//! | Decide whether to retry | [`TypedError`](client::TypedError), [`ClientError`](client::ClientError) |
//! | Monitor the client | [`Client::metrics`](client::Client::metrics), and `tracing` [spans](client#observability) |
//! | Inspect and administer the cluster | [`Client`](client::Client) methods and the types in [`cluster`] |
//!
//! A program that uses the API documented here also works with the next release. Deprecated items, and modules that are
//! public but undocumented, may change in any release.

#![deny(missing_docs, rustdoc::private_intra_doc_links)]

// This crate only exports the crates in `src` under their released paths. ARCHITECTURE.md describes those crates.

#[cfg(feature = "client")]
#[doc(inline)]
pub use dynamomini_client as client;
#[cfg(feature = "client")]
#[doc(hidden)]
pub use dynamomini_config as config;
#[cfg(feature = "client")]
#[doc(inline)]
pub use dynamomini_transport as net;
#[cfg(feature = "cli")]
#[doc(hidden)]
pub use {dynamomini_backup as backup, dynamomini_cli as cli, dynamomini_daemon as daemon, dynamomini_resp as resp};
#[doc(hidden)]
pub use {
    dynamomini_common as common, dynamomini_model as model, dynamomini_placement as placement, dynamomini_wire as wire,
};
#[cfg(feature = "server")]
#[doc(hidden)]
pub use {
    dynamomini_doctor as doctor, dynamomini_membership as membership, dynamomini_node as node,
    dynamomini_storage as storage,
};

/// The public parts of the crates that replicate data.
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod replication {
    pub use dynamomini_coordinator::quorum;
    pub use dynamomini_ownership as transfer;
    pub use dynamomini_replica::merkle;

    /// The limits of those crates.
    pub mod limits {
        pub use dynamomini_atomic::limits::*;
        pub use dynamomini_ownership::limits::*;
    }
}

#[doc(inline)]
pub use model::types;
#[doc(hidden)]
pub use {
    common::{env, meter},
    model::{hash, version},
    placement::{layout, ring, view},
};
#[cfg(feature = "server")]
#[doc(hidden)]
pub use {
    membership::{members, seal, swim},
    model::{collection, record},
    placement::plan,
    replication::{merkle, quorum, transfer},
    storage as store,
};
// The paths under which earlier releases exported these modules.
#[cfg(feature = "cli")]
#[doc(hidden)]
pub use {model::rdb, net::certs, node::admin};

/// The limits of all modules.
#[doc(hidden)]
pub mod limits {
    #[cfg(feature = "cli")]
    pub use crate::backup::limits::*;
    #[cfg(feature = "cli")]
    pub use crate::cli::limits::*;
    #[cfg(feature = "client")]
    pub use crate::client::limits::*;
    #[cfg(feature = "server")]
    pub use crate::membership::limits::*;
    pub use crate::model::limits::*;
    #[cfg(feature = "client")]
    pub use crate::net::limits::*;
    #[cfg(feature = "server")]
    pub use crate::node::limits::*;
    pub use crate::placement::limits::*;
    #[cfg(feature = "server")]
    pub use crate::replication::limits::*;
    #[cfg(feature = "cli")]
    pub use crate::resp::limits::*;
    #[cfg(feature = "server")]
    pub use crate::storage::limits::*;
}

/// Types for inspecting and administering a cluster through a [`Client`](client::Client).
#[cfg(feature = "client")]
pub mod cluster {
    #[doc(inline)]
    pub use crate::common::meter::Distribution;
    #[doc(inline)]
    pub use crate::model::version::{Actor, Dot, Stamp};
    #[doc(inline)]
    pub use crate::placement::catalog::NamespaceSettings;
    #[doc(inline)]
    pub use crate::placement::layout::{Change, ChangeError, Layout, Next, Obstacle, Placement, Report, Role, Stage};
    #[doc(inline)]
    pub use crate::placement::ring::{Balance, NodeLoad, Ring, SiteSpan};
    #[doc(inline)]
    pub use crate::placement::site_copies::SiteCopies;
    #[doc(inline)]
    pub use crate::placement::view::{ClusterView, ViewError};
    #[doc(inline)]
    pub use crate::wire::catalog::{CatalogOutcome, NamespaceInfo, NamespacesReport};
    /// The earlier name of [`KeyringCommand`].
    #[allow(deprecated)]
    pub use crate::wire::gossip::KeyOrder;
    #[doc(inline)]
    pub use crate::wire::gossip::{KeyStatus, KeyringCommand, KeysReport, MemberState, MemberStatus, MembersReport};
    #[doc(inline)]
    pub use crate::wire::hints::HintsFor;
    /// The earlier names of [`SafetyOverride`] and [`LayoutReport`].
    #[allow(deprecated)]
    pub use crate::wire::layout::{Despite, Shown};
    #[doc(inline)]
    pub use crate::wire::layout::{LayoutReport, SafetyOverride, SafetyOverride as Force};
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
#[cfg(all(doctest, feature = "json"))]
#[doc = include_str!("../docs/applications/rust.md")]
struct Manual;
