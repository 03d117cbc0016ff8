//! Loads `tls.crl`, and never replaces a revocation list with an older one, which could readmit a revoked certificate.
//!
//! The lists in force are copied to the data directory, so that this also holds across restarts.

use std::io::ErrorKind;
use std::path::PathBuf;

use dynamomini_common::files::replace_file;
use dynamomini_config::NodeConfig;
use dynamomini_transport::crl::{Crl, CrlError};
use dynamomini_transport::{TlsError, TlsMaterial, crl};

/// The name of the copy in the data directory.
const COPY_NAME: &str = "accepted.crl";

/// The configured file of revocation lists.
#[derive(Clone)]
pub(super) struct CrlFile {
    path: PathBuf,
    copy: PathBuf,
}

impl CrlFile {
    pub(super) fn of(config: &NodeConfig) -> Option<Self> {
        Some(Self { path: config.crl.clone()?, copy: config.data_dir.join(COPY_NAME) })
    }

    /// Adds the lists to `material` at startup. Fails if the file is unusable.
    pub(super) fn load(&self, material: TlsMaterial) -> Result<TlsMaterial, TlsError> {
        let material = material.with_crl_file(&self.path)?;
        let previous = match crl::read_file(&self.copy) {
            Err(CrlError::Io(error)) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            read => read.and_then(|bytes| material.trusted_crls(&bytes)),
        };
        let previous = previous.unwrap_or_else(|error| {
            tracing::warn!(%error, file = %self.copy.display(), "failed to read the previous CRLs; ignoring them");
            Vec::new()
        });
        Ok(self.accept(material, previous))
    }

    /// Adds the lists to `material` while the node is running. If the file is unusable, the lists of `current` stay in
    /// force, so that the certificates can still be renewed.
    pub(super) fn reload(&self, material: TlsMaterial, current: &TlsMaterial) -> TlsMaterial {
        let mut previous = current.crls().to_vec();
        previous.retain(|crl| material.trusted_crls(&crl.der).is_ok_and(|trusted| !trusted.is_empty()));
        match material.clone().with_crl_file(&self.path) {
            Ok(material) => self.accept(material, previous),
            Err(error) => keep(material, previous, &error.to_string()),
        }
    }

    /// Adds those of the `previous` lists that the file does not replace, and saves the result.
    fn accept(&self, mut material: TlsMaterial, mut previous: Vec<Crl>) -> TlsMaterial {
        previous.retain(|crl| !crl.is_replaced_by(material.crls()));
        if let Some(issuer) = previous.first().map(|crl| crl.issuer_name.clone()) {
            let path = self.path.display();
            let reason = format!("{path}: the CRL of {issuer} is missing, or is older than the one in force");
            material = keep(material, previous, &reason);
        }

        let der: Vec<&[u8]> = material.crls().iter().map(|crl| &crl.der[..]).collect();
        if let Err(error) = replace_file(&self.copy, &der.concat()) {
            tracing::warn!(%error, "failed to save a copy of the CRLs; an older list may go undetected after a restart");
        }
        material
    }
}

/// Adds the `previous` lists to `material`, in place of any older ones.
fn keep(material: TlsMaterial, mut previous: Vec<Crl>, reason: &str) -> TlsMaterial {
    tracing::error!(error = reason, "failed to load the CRLs; keeping the previous ones");
    let others: Vec<Crl> =
        material.crls().iter().filter(|crl| !previous.iter().any(|kept| crl.is_older_than(kept))).cloned().collect();
    previous.extend(others);
    material.with_kept_crls(previous, reason)
}
