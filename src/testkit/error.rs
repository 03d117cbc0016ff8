//! The errors of the test kit.

use std::time::Duration;

use dynamomini_client::{BoxError, ClientError};

/// An error from starting or controlling a [`Cluster`](crate::Cluster).
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// An argument is invalid, such as the name of a node that does not exist.
    #[error("{0}")]
    Invalid(String),
    /// A node or the network failed to start, usually because the process has run out of threads or open files.
    #[error("failed to set up the test cluster: {0}")]
    Setup(BoxError),
    /// A request to the cluster failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The nodes did not adapt to a change in time.
    #[error("the test cluster did not settle within {timeout:?}: {pending}")]
    Timeout {
        /// The time that the nodes had.
        timeout: Duration,
        /// The condition that was still unmet.
        pending: String,
    },
}

impl Error {
    pub(crate) fn setup(error: impl Into<BoxError>) -> Self {
        Self::Setup(error.into())
    }
}
