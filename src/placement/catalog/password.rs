//! Salted password hashes.
//!
//! A hash is the HMAC-SHA256 of the password's SHA-256 digest, with the salt as the key. The inner digest is what
//! `redis.users` stores, so that file can be imported without knowing the passwords.
//!
//! The hash is fast on purpose. Anyone who reaches the Redis port can make a node compute it, so a slow one would need a
//! rate limit, with which an attacker could lock other clients out. A generated password has 192 random bits, which no
//! search can find at any speed.

use std::fmt;
use std::str::FromStr;

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use ring::{digest, hmac};
use serde::{Deserialize, Serialize};

/// The name of the algorithm, with which the text of a hash starts.
const SCHEME: &str = "hmac-sha256";

/// The random bytes that make each hash unique.
pub type Salt = [u8; 16];

/// The unsalted SHA-256 digest of a password.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct PasswordDigest([u8; digest::SHA256_OUTPUT_LEN]);

impl PasswordDigest {
    /// Computes the digest of a password.
    pub fn of(password: &[u8]) -> Self {
        let mut bytes = [0; digest::SHA256_OUTPUT_LEN];
        bytes.copy_from_slice(digest::digest(&digest::SHA256, password).as_ref());
        Self(bytes)
    }

    /// Parses the output of `sha256sum`.
    pub fn from_hex(hex: &str) -> Option<Self> {
        decode_hex(hex).map(Self)
    }
}

impl fmt::Debug for PasswordDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PasswordDigest(..)")
    }
}

/// A salted hash. Messages and files hold its text, `hmac-sha256:SALT:HASH`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct PasswordHash {
    salt: Salt,
    tag: [u8; digest::SHA256_OUTPUT_LEN],
}

/// The text of a [`PasswordHash`] is malformed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected a password hash of the form {SCHEME}:SALT:HASH")]
pub struct InvalidHash;

impl PasswordHash {
    /// Hashes a password. The salt must be random.
    pub fn new(password: &PasswordDigest, salt: Salt) -> Self {
        let mut tag = [0; digest::SHA256_OUTPUT_LEN];
        tag.copy_from_slice(hmac::sign(&key(&salt), &password.0).as_ref());
        Self { salt, tag }
    }

    /// Checks a password in constant time.
    pub fn matches(&self, password: &PasswordDigest) -> bool {
        hmac::verify(&key(&self.salt), &password.0, &self.tag).is_ok()
    }
}

impl fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PasswordHash(..)")
    }
}

impl From<PasswordHash> for String {
    fn from(hash: PasswordHash) -> Self {
        format!("{SCHEME}:{}:{}", HEXLOWER.encode(&hash.salt), HEXLOWER.encode(&hash.tag))
    }
}

impl FromStr for PasswordHash {
    type Err = InvalidHash;

    fn from_str(text: &str) -> Result<Self, InvalidHash> {
        let Some((SCHEME, rest)) = text.split_once(':') else { return Err(InvalidHash) };
        let (salt, tag) = rest.split_once(':').ok_or(InvalidHash)?;
        Ok(Self { salt: decode_hex(salt).ok_or(InvalidHash)?, tag: decode_hex(tag).ok_or(InvalidHash)? })
    }
}

impl TryFrom<String> for PasswordHash {
    type Error = InvalidHash;

    fn try_from(text: String) -> Result<Self, InvalidHash> {
        text.parse()
    }
}

fn key(salt: &Salt) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, salt)
}

fn decode_hex<const N: usize>(hex: &str) -> Option<[u8; N]> {
    HEXLOWER_PERMISSIVE.decode(hex.as_bytes()).ok()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_hash_matches_only_its_password() {
        // Computed with the modules `hmac` and `hashlib` of Python.
        let text = "hmac-sha256:07070707070707070707070707070707:fe10ca9de556a1d18aa42df60625c50048d56f1bdd56f9648b680ac9dbef5d07";
        let hash: PasswordHash = text.parse().unwrap();
        let password = PasswordDigest::of(b"secret");
        assert!(hash.matches(&password) && !hash.matches(&PasswordDigest::of(b"Secret")));
        assert_eq!(String::from(PasswordHash::new(&password, [7; 16])), text);
        assert_ne!(PasswordHash::new(&password, [8; 16]).tag, hash.tag);
    }

    #[test]
    fn malformed_hash_is_rejected() {
        let valid = String::from(PasswordHash::new(&PasswordDigest::of(b""), [0; 16]));
        for text in ["", "secret", "hmac-sha256:00:00", &valid.replace(SCHEME, "md5"), &format!("{valid}00")] {
            assert_eq!(text.parse::<PasswordHash>(), Err(InvalidHash), "{text}");
        }
    }
}
