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
//! feature adds `Client::json`, and `testkit` adds a module of that name, which runs a cluster inside a test.
//!
//! | Task | API |
//! |---|---|
//! | Read, write, scan and watch strings, bytes or serde types | [`Typed`](client::Typed) |
//! | Read keys in order, page by page | [`Typed::range`](client::Typed::range) |
//! | Change a value that can be merged | [`Typed::update`](client::Typed::update), [`OrMap`](client::OrMap) |
//! | Change any other value | [`Typed::compare_and_update`](client::Typed::compare_and_update) |
//! | Change several keys together | [`Client::transaction`](client::Client::transaction), [`Client::commit`](client::Client::commit) |
//! | Count, limit a rate, or extend a TTL | [`Client::incr`](client::Client::incr), [`Client::incr_in_window`](client::Client::incr_in_window), [`Client::expire`](client::Client::expire) |
//! | Count on both sides of a network partition | [`Counter`](client::Counter) |
//! | Take a lock, or elect a leader | [`Lease`](client::Lease) |
//! | Work with siblings, causal contexts and conditions | [`Client::get`](client::Client::get), [`Client::put`](client::Client::put) |
//! | Read your own writes on any node | [`Session`](client::Session) |
//! | Connect without a configuration file | [`ClientBuilder`](client::ClientBuilder) |
//! | Decide whether to retry | [`TypedError`](client::TypedError), [`ClientError`](client::ClientError) |
//! | Monitor the client | [`Client::metrics`](client::Client::metrics), and `tracing` [spans](client#observability) |
//! | Inspect and administer the cluster | [`Client`](client::Client) methods and the types in [`cluster`] |
//!
//! A program that uses the items that the manual or the examples name also works with the next release.

#![deny(missing_docs, rustdoc::private_intra_doc_links)]

// This crate only exports the public API of the crates in `src`. ARCHITECTURE.md describes those crates.

#[cfg(feature = "client")]
#[doc(inline)]
pub use dynamomini_client as client;
#[cfg(feature = "testkit")]
#[doc(inline)]
pub use dynamomini_testkit as testkit;

/// Names, consistency levels and namespace policies.
pub mod types {
    #[doc(inline)]
    pub use dynamomini_model::types::{
        Bucket, ClusterName, Condition, ConflictPolicy, Consistency, Copies, Epoch, EvictionPolicy, Invalid, Namespace,
        NamespacePolicy, NamespaceUsage, NodeId, NodeName, PartitionId, Partitions, Quota, RateLimit, Site, TraceId,
        Zone,
    };
}

/// The certificates and transport settings of a [`ClientBuilder`](client::ClientBuilder).
#[cfg(feature = "client")]
pub mod net {
    #[doc(inline)]
    pub use dynamomini_transport::{LinkSettings, TlsError, TlsFiles, TlsMaterial, TransportSettings};
}

/// Types for inspecting and administering a cluster through a [`Client`](client::Client).
#[cfg(feature = "client")]
pub mod cluster {
    #[doc(inline)]
    pub use dynamomini_common::meter::Distribution;
    #[doc(inline)]
    pub use dynamomini_model::version::{Actor, Dot, Stamp};
    #[doc(inline)]
    pub use dynamomini_placement::catalog::NamespaceSettings;
    #[doc(inline)]
    pub use dynamomini_placement::layout::{
        Change, ChangeError, Layout, Next, Obstacle, Placement, Report, Role, Stage,
    };
    #[doc(inline)]
    pub use dynamomini_placement::ring::{Balance, NodeLoad, Ring, SiteSpan};
    #[doc(inline)]
    pub use dynamomini_placement::site_copies::SiteCopies;
    #[doc(inline)]
    pub use dynamomini_placement::view::{ClusterView, ViewError};
    #[doc(inline)]
    pub use dynamomini_wire::catalog::{CatalogOutcome, NamespaceInfo, NamespacesReport};
    #[doc(inline)]
    pub use dynamomini_wire::error::{ErrorCode, QuorumError, Reason, ServeError, Verb};
    #[doc(inline)]
    pub use dynamomini_wire::gossip::{
        KeyStatus, KeyringCommand, KeysReport, MemberState, MemberStatus, MembersReport,
    };
    #[doc(inline)]
    pub use dynamomini_wire::hints::HintsFor;
    #[doc(inline)]
    pub use dynamomini_wire::layout::{LayoutReport, SafetyOverride};
    #[doc(inline)]
    pub use dynamomini_wire::status::{ChangeStatus, LayoutStatus, NodeStatus, PeerStatus, ProcessUsage};
    #[doc(inline)]
    pub use dynamomini_wire::sync::{PeerSync, RepairProgress, RepairRequest, SyncStatus, TreeAge, TreeId};
    #[doc(inline)]
    pub use dynamomini_wire::tasks::{Task, TaskKind, TaskOrder, TaskState, TasksReport};
}

/// Compiles the README's example as a doctest.
#[cfg(all(doctest, feature = "json"))]
#[doc = include_str!("../README.md")]
struct Readme;

/// Compiles the examples in the client manual as doctests.
#[cfg(all(doctest, feature = "json", feature = "testkit"))]
#[doc = include_str!("../docs/applications/rust.md")]
struct Manual;

/// Compiles the Rust recipes as doctests.
#[cfg(all(doctest, feature = "json"))]
#[doc = include_str!("../docs/applications/recipes.md")]
struct Recipes;

/// Compiles the programs in the manual of the previous release as doctests.
#[cfg(all(doctest, feature = "json"))]
#[doc = include_str!("../tests/compat/2181b37b/programs.md")]
struct PreviousManual;
