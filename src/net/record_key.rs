//! How the key with which a node signs what it says follows from the key of its certificate: the same for as long as
//! that one is.

use ring::hkdf;

/// What the certificate's key signs begins with this, so that it can be taken for nothing else.
pub(crate) const LABEL: &[u8] = b"dynamomini record key 1\0";

/// The seed of that key.
pub(crate) fn seed(private_key: &[u8]) -> [u8; 32] {
    let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, LABEL).extract(private_key);
    let mut seed = [0; 32];
    let okm = secret.expand(&[b"ed25519 seed"], hkdf::HKDF_SHA256).expect("32 bytes are the hash's own length");
    okm.fill(&mut seed).expect("32 bytes were asked for");
    seed
}
