//! The keys that administrators have revoked.
//!
//! A revocation identifies a public key, not a certificate. A renewed certificate has the same key as the old one, so
//! anyone who has a leaked private key can use every certificate that was ever issued for that key.

use std::collections::BTreeMap;

use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};

use crate::catalog::error::CatalogError;
use crate::limits;

/// The role of a node's certificate.
const NODE_ROLE: &str = "node";

/// The revoked keys of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocations {
    /// The revocations, indexed by the SHA-256 hash of the revoked public key.
    pub keys: BTreeMap<[u8; 32], Revocation>,
    /// Increases whenever a node's key is revoked. Members replace all gossip keys when this epoch changes.
    pub gossip_epoch: u64,
}

/// The description of a revoked key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocation {
    /// The role in the certificate: `node`, `client` or `admin`.
    pub role: String,
    /// The name in the certificate.
    pub name: String,
    /// The expiry of the certificate, in milliseconds since the Unix epoch.
    pub expires_ms: u64,
    /// The time of the revocation, in milliseconds since the Unix epoch.
    pub revoked_ms: u64,
    /// The name of the administrator who revoked the key.
    pub revoked_by: String,
}

/// A change to the revoked keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RevocationChange {
    /// Revokes a key. If the key is already revoked and the new certificate expires later, only the recorded expiry is
    /// extended.
    Revoke {
        /// The SHA-256 of the public key.
        key: [u8; 32],
        /// The description of the key.
        revocation: Revocation,
    },
    /// Deletes the revocations whose certificates have expired.
    Prune {
        /// The current time, in milliseconds since the Unix epoch.
        now_ms: u64,
    },
}

impl Revocation {
    /// Returns whether the key belongs to a node.
    pub fn is_node(&self) -> bool {
        self.role == NODE_ROLE
    }

    /// Returns whether the certificate has expired. A certificate is valid throughout its last second.
    pub fn has_expired(&self, now_ms: u64) -> bool {
        self.expires_ms / 1_000 < now_ms / 1_000
    }

    fn is_sound(&self) -> bool {
        [NODE_ROLE, "client", "admin"].contains(&self.role.as_str())
            && [&self.name, &self.revoked_by].iter().all(|name| name.len() <= limits::CLIENT_NAME_MAX)
    }
}

impl Revocations {
    /// Checks the invariants of revocations that were received or read from disk.
    pub fn is_sound(&self) -> bool {
        self.keys.values().all(Revocation::is_sound)
    }

    fn revoke(&mut self, key: [u8; 32], revocation: &Revocation) -> Result<(), CatalogError> {
        if !revocation.is_sound() {
            return Err(CatalogError::Invalid("the role or name of the certificate is invalid".to_owned()));
        }

        let is_full = self.keys.len() >= limits::REVOCATIONS_MAX;
        let rotates_gossip_key = match self.keys.get_mut(&key) {
            Some(known) => {
                // The same key may be used in certificates with different roles. If it now turns out to be a node's
                // key, the gossip keys must be replaced.
                let becomes_node = revocation.is_node() && !known.is_node();
                if known.expires_ms >= revocation.expires_ms && !becomes_node {
                    return Err(CatalogError::NoChange(format!(
                        "the key of {} {} is already revoked",
                        known.role, known.name
                    )));
                }
                let expires_ms = known.expires_ms.max(revocation.expires_ms);
                *known = Revocation { expires_ms, ..if becomes_node { revocation.clone() } else { known.clone() } };
                becomes_node
            }
            None if is_full => {
                return Err(CatalogError::Limit(format!(
                    "the limit of {} revocations is reached; delete expired ones with `dynamomini certs revocations \
                     --prune`, or use a CRL",
                    limits::REVOCATIONS_MAX
                )));
            }
            None => {
                self.keys.insert(key, revocation.clone());
                revocation.is_node()
            }
        };
        self.gossip_epoch = self.gossip_epoch.saturating_add(rotates_gossip_key.into());
        Ok(())
    }
}

impl RevocationChange {
    /// Applies the change.
    ///
    /// # Errors
    /// Fails if the change has no effect, is malformed, or would exceed [`limits::REVOCATIONS_MAX`]. `revocations` is
    /// then left unmodified.
    pub fn apply(&self, revocations: &mut Revocations) -> Result<(), CatalogError> {
        match self {
            Self::Revoke { key, revocation } => revocations.revoke(*key, revocation),
            Self::Prune { now_ms } => {
                let before = revocations.keys.len();
                revocations.keys.retain(|_, revocation| !revocation.has_expired(*now_ms));
                if revocations.keys.len() == before {
                    return Err(CatalogError::NoChange("no revoked certificate has expired".to_owned()));
                }
                Ok(())
            }
        }
    }

    /// Sets the change's timestamp to this node's time, and its author to the authenticated name of the caller. The
    /// values that the client supplied are not trusted.
    pub fn attribute(&mut self, author: &str, wall_ms: u64) {
        match self {
            Self::Revoke { revocation, .. } => {
                (revocation.revoked_by, revocation.revoked_ms) = (author.to_owned(), wall_ms)
            }
            Self::Prune { now_ms } => *now_ms = wall_ms,
        }
    }

    /// Describes the change for logs.
    pub fn describe(&self) -> String {
        match self {
            Self::Revoke { key, revocation } => {
                let key = HEXLOWER.encode(key);
                format!("revoke {} {} with the public key {key}", revocation.role, revocation.name)
            }
            Self::Prune { .. } => "prune expired revocations".to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::Catalog;

    fn revoke(key: usize, role: &str, expires_ms: u64) -> RevocationChange {
        let name = "x".repeat(limits::CLIENT_NAME_MAX);
        let revocation = Revocation {
            role: role.to_owned(),
            name: name.clone(),
            expires_ms,
            revoked_ms: u64::MAX,
            revoked_by: name,
        };
        let mut bytes = [0; 32];
        bytes[..size_of::<usize>()].copy_from_slice(&key.to_le_bytes());
        RevocationChange::Revoke { key: bytes, revocation }
    }

    fn after(changes: &[RevocationChange]) -> Revocations {
        let mut revocations = Revocations::default();
        changes.iter().for_each(|change| change.apply(&mut revocations).unwrap());
        revocations
    }

    #[test]
    fn only_a_new_node_key_advances_the_epoch() {
        let mut revocations = after(&[revoke(1, "client", 5), revoke(2, "node", 5), revoke(2, "node", 6)]);
        assert_eq!((revocations.keys.len(), revocations.gossip_epoch), (2, 1));
        assert!(matches!(revoke(2, "node", 6).apply(&mut revocations), Err(CatalogError::NoChange(_))));
        assert!(matches!(revoke(3, "king", 6).apply(&mut revocations), Err(CatalogError::Invalid(_))));
        revoke(1, "node", 1).apply(&mut revocations).unwrap();
        assert_eq!(revocations.gossip_epoch, 2);
    }

    #[test]
    fn pruning_keeps_valid_certificates_and_the_epoch() {
        let mut revocations =
            after(&[revoke(1, "node", 1_000), revoke(2, "client", 1_000), revoke(2, "client", 2_000)]);
        let prune = RevocationChange::Prune { now_ms: 2_999 };
        prune.apply(&mut revocations).unwrap();
        assert_eq!((revocations.keys.len(), revocations.gossip_epoch), (1, 1));
        assert!(matches!(prune.apply(&mut revocations), Err(CatalogError::NoChange(_))));
    }

    #[test]
    fn newer_catalog_ends_only_expired_revocations() {
        let catalog = |version, changes: &[RevocationChange]| Catalog {
            version,
            revocations: after(changes),
            ..Catalog::default()
        };
        let known = catalog(1, &[revoke(1, "client", 1_000), revoke(2, "client", 5_000), revoke(3, "client", 5_000)]);
        let received = catalog(2, &[revoke(3, "client", 1), revoke(4, "client", 5_000)]);
        let expected = catalog(2, &[2, 3, 4].map(|key| revoke(key, "client", 5_000)));
        assert_eq!(received.with_revocations_of(&known, 2_000).as_ref(), Some(&expected));
        assert_eq!(expected.with_revocations_of(&known, 2_000), None);
        assert_eq!(received.with_revocations_of(&known, 6_000), None);
    }

    #[test]
    fn new_revocations_do_not_displace_known_ones() {
        let full_list = |round: usize| {
            let keys = round * limits::REVOCATIONS_MAX..(round + 1) * limits::REVOCATIONS_MAX;
            let changes: Vec<_> = keys.map(|key| revoke(key, "client", u64::MAX)).collect();
            Catalog { revocations: after(&changes), ..Catalog::default() }
        };
        let mut known = full_list(0);
        for round in 1..8 {
            let merged = full_list(round).with_revocations_of(&known, 0).unwrap();
            assert!(
                merged.is_sound() && known.revocations.keys.keys().all(|key| merged.revocations.keys.contains_key(key))
            );
            known = merged;
        }
    }

    #[test]
    fn full_list_is_rejected_and_fits_the_catalog() {
        let changes: Vec<_> = (0..limits::REVOCATIONS_MAX).map(|key| revoke(key, "client", u64::MAX)).collect();
        let mut revocations = after(&changes);
        assert!(matches!(revoke(usize::MAX, "client", 1).apply(&mut revocations), Err(CatalogError::Limit(_))));
        assert!(postcard::to_stdvec(&revocations).unwrap().len() < limits::CATALOG_BYTES_MAX / 2);
    }
}
