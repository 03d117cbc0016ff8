//! The certificates that the cluster no longer accepts.

use serde::{Deserialize, Serialize};

use crate::placement::catalog::error::CatalogError;

/// The revoked certificates.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocations {}

impl Revocations {
    /// Validates revocations from an external source.
    pub fn is_sound(&self) -> bool {
        true
    }
}

/// A change of the revocations.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RevocationChange {}

impl RevocationChange {
    /// Applies the change.
    ///
    /// # Errors
    /// Fails if the change has no effect.
    pub fn apply(&self, _revocations: &mut Revocations) -> Result<(), CatalogError> {
        match *self {}
    }

    /// Returns a short description for logs.
    pub fn describe(&self) -> String {
        match *self {}
    }
}
