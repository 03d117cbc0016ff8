//! Who may come with a name and a password, and what they may do then.
//!
//! A file has a line for each user: the name, the SHA-256 of the password in hexadecimal or `nopass`, and the grants as
//! `dynamomini certs client` takes them: `NAMESPACE:VERBS[:PREFIX]`. The user `default` is whoever gives no name.
//! A `#` starts a comment only at the start of a field.

use std::collections::BTreeMap;
use std::path::Path;
use std::str::FromStr;

use ring::digest;

use crate::net::certs::subject::parse_grant;
use crate::net::{Grants, Identity};

/// Who a client is that gives no name.
pub(super) const DEFAULT: &str = "default";

/// Users with passwords.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Users(BTreeMap<String, User>);

#[derive(Debug, Clone, PartialEq, Eq)]
struct User {
    /// The hash of the password; `None` needs none.
    password: Option<Vec<u8>>,
    identity: Identity,
}

/// Why a file of users cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum UsersError {
    /// It cannot be read.
    #[error("redis.users {0}: {1}")]
    Unreadable(String, std::io::Error),
    /// A line is wrong.
    #[error("redis.users, line {line}: {problem}; a line is NAME SHA256|nopass NAMESPACE:VERBS[:PREFIX]...")]
    Line {
        /// Which, from 1.
        line: usize,
        /// What is wrong.
        problem: String,
    },
}

impl Users {
    /// Reads a file.
    ///
    /// # Errors
    /// [`UsersError`] says which line is wrong, and how.
    pub fn load(path: &Path) -> Result<Self, UsersError> {
        let text = std::fs::read_to_string(path);
        text.map_err(|error| UsersError::Unreadable(path.display().to_string(), error))?.parse()
    }

    /// Who comes with this name and password. Passwords are compared by their hashes, so that the time it takes tells
    /// nothing.
    pub(super) fn identify(&self, name: &str, password: &[u8]) -> Option<&Identity> {
        let given = digest::digest(&digest::SHA256, password);
        let user = self.0.get(name)?;
        let fits = user.password.as_ref().is_none_or(|hash| hash == given.as_ref());
        fits.then_some(&user.identity)
    }

    /// Who comes without a name and a password, if somebody may.
    pub(super) fn nobody(&self) -> Option<&Identity> {
        self.0.get(DEFAULT).filter(|user| user.password.is_none()).map(|user| &user.identity)
    }
}

impl FromStr for Users {
    type Err = UsersError;

    fn from_str(text: &str) -> Result<Self, UsersError> {
        let mut users = BTreeMap::new();
        for (at, line) in text.lines().enumerate() {
            // A key prefix may contain `#`. Cutting the prefix there would grant access to more keys.
            let mut words = line.split_whitespace().take_while(|word| !word.starts_with('#'));
            let Some(name) = words.next() else { continue };
            let wrong = |problem: String| UsersError::Line { line: at + 1, problem };

            let password = match words.next() {
                Some("nopass") => None,
                Some(hash) => Some(hash_of(hash).ok_or_else(|| wrong(format!("{hash:?} is no SHA-256")))?),
                None => return Err(wrong("the password is missing".to_owned())),
            };

            let grants = words.map(parse_grant);
            let grants = grants.collect::<Result<Vec<_>, _>>().and_then(Grants::new);
            let identity = grants.and_then(|grants| Identity::client(name, grants));
            let identity = identity.map_err(|invalid| wrong(invalid.to_string()))?;
            if users.insert(name.to_owned(), User { password, identity }).is_some() {
                return Err(wrong(format!("{name} is there twice")));
            }
        }
        Ok(Self(users))
    }
}

fn hash_of(hex: &str) -> Option<Vec<u8>> {
    let is_hash = hex.len() == 2 * digest::SHA256_OUTPUT_LEN && hex.is_ascii();
    let byte = |at: usize| u8::from_str_radix(&hex[at..at + 2], 16).ok();
    is_hash.then(|| (0..hex.len()).step_by(2).map(byte).collect()).flatten()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::types::Namespace;
    use crate::net::Permission;

    /// The hash of "secret".
    const SECRET: &str = "2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b";

    #[test]
    fn a_user_comes_with_the_right_password_only_and_has_its_grants() {
        let users: Users = format!("# name password grants\napp {SECRET} default:get+put:app:\n").parse().unwrap();
        assert!(users.identify("app", b"wrong").is_none() && users.identify("other", b"secret").is_none());
        let Some(Identity::Client { grants, .. }) = users.identify("app", b"secret") else { panic!("no client") };
        assert!(grants.allows(Permission::Get, &Namespace::default(), b"app:1"));
        assert!(!grants.allows(Permission::Delete, &Namespace::default(), b"app:1"));
        assert!(users.nobody().is_none());
        assert!("default nopass *:*".parse::<Users>().unwrap().nobody().is_some());
    }

    #[test]
    fn hash_sign_in_prefix_is_not_a_comment() {
        let users: Users = "  #first\nseven nopass default:get:user#7/ #default:get *:*".parse().unwrap();
        let Some(Identity::Client { grants, .. }) = users.identify("seven", b"") else { panic!("no client") };
        assert!(grants.allows(Permission::Get, &Namespace::default(), b"user#7/mail"));
        assert!(!grants.allows(Permission::Get, &Namespace::default(), b"user#8/mail"));
    }

    #[test]
    fn a_line_that_is_wrong_is_named() {
        for (text, says) in [
            ("a", "line 1: the password is missing"),
            ("\na xyz", "line 2: \"xyz\" is no SHA-256"),
            ("a nopass x", "line 1: "),
            ("a nopass\na nopass", "line 2: a is there twice"),
        ] {
            let error = text.parse::<Users>().unwrap_err().to_string();
            assert!(error.contains(says), "{error}");
        }
    }
}
