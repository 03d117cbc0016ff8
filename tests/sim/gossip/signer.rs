//! Fake signatures for the simulation: a keyed hash, padded to the length of a real signature.

use std::hash::Hasher;

use dynamomini::types::NodeName;
use dynamomini_membership::swim::{Record, Signer};

/// Signs as one member, and verifies the signatures of all members.
pub(crate) struct SimSigner(pub(crate) NodeName);

fn sign(name: &NodeName, bytes: &[u8]) -> Vec<u8> {
    let mut hasher = siphasher::sip::SipHasher13::new_with_keys(7, 9);
    hasher.write(name.as_str().as_bytes());
    hasher.write(bytes);
    hasher.finish().to_le_bytes().repeat(8)
}

impl Signer for SimSigner {
    fn sign(&self, bytes: &[u8]) -> Vec<u8> {
        sign(&self.0, bytes)
    }

    fn verify(&self, record: &Record, bytes: &[u8], signature: &[u8]) -> bool {
        sign(&record.name, bytes) == signature
    }
}
