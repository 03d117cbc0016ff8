//! Session tokens, with which another process continues a session.

use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use dynamomini_model::types::{ClusterName, Invalid, Namespace};
use dynamomini_model::version::Context;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::rpc;
use dynamomini_wire::rpc::KeyContext;
use serde::{Deserialize, Serialize};

use crate::session::Session;
use crate::{CausalContext, Client, ClientError, limits};

/// The versions that a [`Session`] has seen of its [`limits::SESSION_TOKEN_KEYS_MAX`] most recently used keys. Use
/// `Display` and `FromStr` to pass it to another process, which continues with [`Client::resume_session`].
///
/// A token contains the names of those keys, and is neither encrypted nor signed. Sign it before you give it to a
/// party that you do not trust.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionToken(Contents);

/// The encoded form of a token. A new format needs a new variant, because applications store tokens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Contents {
    V1 {
        cluster: ClusterName,
        namespace: Namespace,
        /// The least recently used key comes first.
        keys: Vec<TokenKey>,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct TokenKey {
    key: Blob,
    min_context: Context,
    write_context: KeyContext,
}

impl TokenKey {
    fn is_valid(&self) -> bool {
        rpc::check_key(&self.key).is_ok() && self.min_context.is_valid() && self.write_context.is_valid()
    }
}

impl fmt::Display for SessionToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = postcard::to_stdvec(&self.0).map_err(|_| fmt::Error)?;
        f.write_str(&URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl FromStr for SessionToken {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let invalid =
            |allowed: String| Invalid::new("session token", text.chars().take(64).collect::<String>(), allowed);
        if text.len() > limits::SESSION_TOKEN_MAX {
            return Err(invalid(format!("at most {} bytes", limits::SESSION_TOKEN_MAX)));
        }

        let is_valid = |Contents::V1 { keys, .. }: &Contents| {
            keys.len() <= limits::SESSION_TOKEN_KEYS_MAX && keys.iter().all(TokenKey::is_valid)
        };
        let bytes = URL_SAFE_NO_PAD.decode(text).ok();
        let contents = bytes.and_then(|bytes| postcard::from_bytes(&bytes).ok()).filter(is_valid);
        contents
            .map(Self)
            .ok_or_else(|| invalid("expected the complete text of a token from Session::token".to_owned()))
    }
}

impl Session {
    /// Returns a token with which another process can continue this session.
    pub fn token(&self) -> SessionToken {
        let state = self.lock();
        let mut keys = Vec::new();
        for key in state.lru.values().rev().take(limits::SESSION_TOKEN_KEYS_MAX) {
            let entry = &state.keys[key];
            keys.push(TokenKey {
                key: Blob(key.clone()),
                min_context: entry.min_context.clone(),
                write_context: entry.write_context.0.clone(),
            });
        }
        keys.reverse();

        let cluster = self.client.view().info().cluster.clone();
        SessionToken(Contents::V1 { cluster, namespace: self.client.namespace.clone(), keys })
    }
}

impl Client {
    /// Continues the session that returned `token`, which may have run in another process.
    ///
    /// # Errors
    /// Fails if the token belongs to another cluster or namespace.
    pub fn resume_session(&self, token: &SessionToken) -> Result<Session, ClientError> {
        let Contents::V1 { cluster, namespace, keys } = &token.0;
        let view = self.view();
        if *cluster != view.info().cluster || *namespace != self.namespace {
            return Err(ClientError::Config(format!(
                "the session token belongs to namespace {namespace} of cluster {cluster}, but this client uses \
                 namespace {} of cluster {}",
                self.namespace,
                view.info().cluster
            )));
        }

        let session = self.session();
        let mut state = session.lock();
        for TokenKey { key, min_context, write_context } in keys {
            let entry = state.key_state(&key.0);
            entry.min_context = min_context.clone();
            entry.write_context = CausalContext(write_context.clone());
        }
        drop(state);
        Ok(session)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn token(keys: usize) -> SessionToken {
        let key = TokenKey { key: Blob::copy(b"k"), min_context: Context::new(), write_context: KeyContext::default() };
        let cluster = "c".parse().unwrap();
        SessionToken(Contents::V1 { cluster, namespace: "n".parse().unwrap(), keys: vec![key; keys] })
    }

    #[test]
    fn encoding_is_stable() {
        assert_eq!(token(1).to_string(), "AAFjAW4BAWsAAAAA");
        assert_eq!("AAFjAW4BAWsAAAAA".parse(), Ok(token(1)));
    }

    #[test]
    fn limits_are_enforced() {
        assert!(token(limits::SESSION_TOKEN_KEYS_MAX).to_string().parse::<SessionToken>().is_ok());
        assert!(token(limits::SESSION_TOKEN_KEYS_MAX + 1).to_string().parse::<SessionToken>().is_err());
        let error = "A".repeat(limits::SESSION_TOKEN_MAX + 4).parse::<SessionToken>().unwrap_err();
        assert!(error.to_string().contains(&limits::SESSION_TOKEN_MAX.to_string()), "{error}");
    }

    proptest! {
        #[test]
        fn corrupt_token_never_panics(index in any::<prop::sample::Index>(), byte in any::<u8>()) {
            let mut bytes = postcard::to_stdvec(&token(2).0).unwrap();
            *index.get_mut(&mut bytes) = byte;
            drop(URL_SAFE_NO_PAD.encode(bytes).parse::<SessionToken>());
        }
    }
}
