//! Tests that credentials work with every supported key type, and that invalid credentials are rejected.

use std::io::Write;
use std::process::Command;

use dynamomini_model::types::ClusterName;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, SanType};

use super::*;
use crate::credential::CredentialError;
use crate::{Credential, RecordSigner};

const NOW_MS: u64 = 1_800_000_000_000;

fn cluster(name: &str) -> ClusterName {
    name.parse().unwrap()
}

fn check(credential: &Credential, verifier: &TlsMaterial) -> Result<crate::VerifiedCredential, CredentialError> {
    credential.verify(&cluster("a"), verifier, &ring_provider(), NOW_MS)
}

#[test]
fn signatures_verify_with_credential() {
    let material = material(NODE);
    let signer = RecordSigner::new(&material, &cluster("a")).unwrap();
    let verified = check(signer.credential(), &material).unwrap();
    assert_eq!(verified.certificate, *material.certificate());
    let signature = signer.sign(b"record");
    assert_eq!(signature.len(), 64);
    assert!(verified.verify(b"record", &signature) && !verified.verify(b"another", &signature));
    let again = RecordSigner::new(&material, &cluster("a")).unwrap();
    assert_eq!(again.public_key(), signer.public_key(), "the key is derived from the certificate, not per process");
}

#[test]
fn foreign_credentials_are_rejected() {
    let material = material(NODE);
    let other = RecordSigner::new(&material, &cluster("b")).unwrap();
    assert!(matches!(check(other.credential(), &material), Err(CredentialError::InvalidProof(_))));

    let foreign = Authority::new("somebody else");
    let foreign = load(&foreign.issue(&[NODE]), &foreign.root).unwrap();
    let signer = RecordSigner::new(&foreign, &cluster("a")).unwrap();
    assert!(matches!(check(signer.credential(), &material), Err(CredentialError::Untrusted(..))));

    let client = RecordSigner::new(&self::material(CLIENT), &cluster("a")).unwrap();
    assert!(matches!(check(client.credential(), &material), Err(CredentialError::NotANode(_))));
}

#[test]
fn expired_credential_is_rejected() {
    let issued = authority().issue_with(&[NODE], |params| {
        params.not_before = rcgen::date_time_ymd(2020, 1, 1);
        params.not_after = rcgen::date_time_ymd(2021, 1, 1);
    });
    let material = load(&issued, &authority().root).unwrap();
    let signer = RecordSigner::new(&material, &cluster("a")).unwrap();
    assert!(matches!(check(signer.credential(), &material), Err(CredentialError::Untrusted(..))));
}

#[test]
fn corrupt_credential_is_rejected() {
    let material = material(NODE);
    let signer = RecordSigner::new(&material, &cluster("a")).unwrap();
    let encoded = postcard::to_stdvec(signer.credential()).unwrap();
    for offset in (0..encoded.len()).step_by(7) {
        let mut corrupt = encoded.clone();
        corrupt[offset] ^= 0x10;
        if let Ok(credential) = postcard::from_bytes::<Credential>(&corrupt) {
            assert!(check(&credential, &material).is_err(), "corruption at {offset} was not detected");
        }
    }
}

/// Returns the TLS material of a node whose certificate uses the given key.
fn with_key(key: &KeyPair) -> TlsMaterial {
    let root_key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let root = params.self_signed(&root_key).unwrap().pem();
    let issuer = Issuer::new(params, root_key);
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.subject_alt_names = vec![SanType::URI(NODE.try_into().unwrap())];
    let issued = IssuedCert { chain: params.signed_by(key, &issuer).unwrap().pem(), key: key.serialize_pem() };
    load(&issued, &root).unwrap()
}

#[test]
fn ecdsa_credentials_verify() {
    for algorithm in [&rcgen::PKCS_ECDSA_P256_SHA256, &rcgen::PKCS_ECDSA_P384_SHA384] {
        let material = with_key(&KeyPair::generate_for(algorithm).unwrap());
        let signer = RecordSigner::new(&material, &cluster("a")).unwrap();
        assert!(check(signer.credential(), &material).is_ok());
    }
}

#[test]
fn rsa_credentials_verify() {
    let output =
        Command::new("openssl").args(["genpkey", "-algorithm", "RSA", "-pkeyopt", "rsa_keygen_bits:2048"]).output();
    let Ok(output) = output else {
        return writeln!(std::io::stderr(), "SKIPPED: openssl is not installed: RSA keys were not tested").unwrap();
    };
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let key = KeyPair::from_pem(&String::from_utf8(output.stdout).unwrap()).unwrap();
    let material = with_key(&key);
    let signer = RecordSigner::new(&material, &cluster("a")).unwrap();
    assert!(check(signer.credential(), &material).is_ok());
    assert_eq!(signer.sign(b"record").len(), 64, "the signature size does not depend on the key type");
}
