//! A cluster inside a test's own process, with nodes that can be killed and links that can be cut.
//!
//! ```
//! use dynamomini::testkit::Cluster;
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! // In a #[tokio::test]:
//! let cluster = Cluster::start(3).await?;
//! let strings = cluster.client().strings();
//!
//! strings.set("greeting", "hello").await?;
//! cluster.kill("n1").await?;
//! assert_eq!(strings.get("greeting").await?.as_deref(), Some("hello"));
//! # Ok(())
//! # }
//! ```
//!
//! The feature `testkit` enables this module, usually in `[dev-dependencies]`. The nodes run the production code, with
//! their data in memory, and talk over QUIC on free loopback ports. They need no privileges and no installed program.
//! Clusters share nothing, so tests can run in parallel. The nodes use real time, so a test must not pause tokio's clock.
//!
//! Start reading at [`Cluster`].

#![deny(missing_docs, rustdoc::private_intra_doc_links)]

mod cluster;
mod error;
mod member;
mod process;
mod settle;

// `dynamomini dev` and `dynamomini demo` use these modules too.
#[doc(hidden)]
pub mod node_state;
#[doc(hidden)]
pub mod relay;

pub use cluster::Cluster;
pub use error::Error;
