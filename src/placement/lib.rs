//! Decides which nodes own which keys. Nothing here performs I/O.
//!
//! A [`layout`] records the members' roles and the stage of an ownership change. The [`ring`] assigns partitions to
//! members from those roles. Start with [`view`], which combines both into the routing table of nodes and clients.
//! [`site_copies`] divides the copies of a key among the sites, and [`quorum`] decides which owners form a quorum.
//! The [`catalog`] holds the namespaces and other cluster-wide state that is agreed together with the layout.

pub mod anchor;
pub mod catalog;
pub mod cluster_info;
pub mod layout;
pub mod limits;
#[cfg(feature = "server")]
pub mod plan;
pub mod quorum;
pub mod redis_databases;
pub mod redis_mapping;
pub mod redis_routes;
pub mod ring;
pub mod site_copies;
pub mod view;
