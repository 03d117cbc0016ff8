//! The users file: names, password hashes and grants for `AUTH`.
//!
//! Each line holds a user's name, the SHA-256 of the password in hexadecimal or `nopass`, and grants in the format of
//! `dynamomini certs client`: `NAMESPACE:PERMISSIONS[:PREFIX]`. Clients that give no name are the user `default`. A `#`
//! starts a comment only at the start of a field.

use std::collections::BTreeMap;
use std::path::Path;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use dynamomini_common::text;
use dynamomini_placement::catalog::password::{PasswordDigest, PasswordHash};
use dynamomini_placement::catalog::users;
use dynamomini_transport::certs::subject::parse_grant;
use dynamomini_transport::{Grants, Identity};
use parking_lot::RwLock;
use tokio::sync::Notify;

use crate::limits;

/// The users of a file. Clones share the users, so [`Users::replace`] also applies to a running listener.
#[derive(Debug, Clone, Default)]
pub struct Users(Arc<UserTable>);

#[derive(Debug, Default)]
struct UserTable {
    users: RwLock<BTreeMap<String, User>>,
    /// The number of times that `Users::replace` has been called.
    version: AtomicU64,
    changed: Notify,
}

#[derive(Debug, Clone)]
struct User {
    /// The digest of the password, or `None` if no password is required.
    password: Option<PasswordDigest>,
    identity: Identity,
    /// The grants as the file has them.
    grants: Vec<String>,
}

/// An error from loading the users file.
#[derive(Debug, thiserror::Error)]
pub enum UsersError {
    /// The file could not be read.
    #[error("redis.users {0}: {1}")]
    Unreadable(String, std::io::Error),
    /// No client could do anything with these users, which suggests that the file was truncated.
    #[error("redis.users {0} has no user with a grant; add one, or remove the setting if the file is not needed")]
    NoUsers(String),
    /// A line is invalid.
    #[error("redis.users, line {line}: {problem}; expected NAME SHA256|nopass NAMESPACE:PERMISSIONS[:PREFIX]...")]
    Line {
        /// The 1-based line number.
        line: usize,
        /// A description of the problem.
        problem: String,
    },
}

impl Users {
    /// Loads a users file.
    ///
    /// # Errors
    /// Fails if the file is unreadable, a line is invalid, or no user has a grant.
    pub fn load(path: &Path) -> Result<Self, UsersError> {
        let name = || path.display().to_string();
        let text = text::read_file(path, limits::USERS_FILE_MAX);
        let users: Self = text.map_err(|error| UsersError::Unreadable(name(), error))?.parse()?;
        if users.0.users.read().values().all(|user| user.grants.is_empty()) {
            return Err(UsersError::NoUsers(name()));
        }
        Ok(users)
    }

    /// Converts the users to entries of the catalog.
    ///
    /// # Errors
    /// Returns the first error of `hash`.
    pub fn to_catalog<E>(
        &self,
        hash: impl Fn(&PasswordDigest) -> Result<PasswordHash, E>,
    ) -> Result<BTreeMap<String, users::User>, E> {
        let mut converted = BTreeMap::new();
        for (name, user) in self.0.users.read().iter() {
            let password = user.password.as_ref().map(&hash).transpose()?;
            converted.insert(name.clone(), users::User::new(password, user.grants.clone()));
        }
        Ok(converted)
    }

    /// Replaces all users with those of `other`. Open connections get the new grants, and are closed if their user is
    /// gone or has a new password.
    pub fn replace(&self, other: &Self) {
        let users = other.0.users.read().clone();
        *self.0.users.write() = users;
        self.0.version.fetch_add(1, Ordering::Release);
        self.0.changed.notify_waiters();
    }

    pub(super) fn version(&self) -> u64 {
        self.0.version.load(Ordering::Acquire)
    }

    /// Waits until [`Users::version`] differs from `known`.
    pub(super) async fn changed_from(&self, known: u64) {
        let mut changed = std::pin::pin!(self.0.changed.notified());
        // Register before reading the version, so that no change is missed.
        changed.as_mut().enable();
        if self.version() == known {
            changed.await;
        }
    }

    /// Returns the identity of a user that needs no password or has this one. Only digests are compared, so the timing of
    /// the comparison reveals nothing about the password.
    pub(super) fn identify(&self, name: &str, password: Option<&PasswordDigest>) -> Option<Identity> {
        let users = self.0.users.read();
        let user = users.get(name).filter(|user| user.password.is_none() || user.password.as_ref() == password)?;
        Some(user.identity.clone())
    }

    /// Returns whether a user has this name.
    pub(super) fn contains(&self, name: &str) -> bool {
        self.0.users.read().contains_key(name)
    }

    pub(super) fn names(&self) -> Vec<String> {
        self.0.users.read().keys().cloned().collect()
    }
}

impl FromStr for Users {
    type Err = UsersError;

    fn from_str(text: &str) -> Result<Self, UsersError> {
        let mut users = BTreeMap::new();
        for (index, line) in text.lines().enumerate() {
            // Errors are logged, and a password may have been typed into any field, so they quote nothing from the file.
            let line_error = |problem: &str| UsersError::Line { line: index + 1, problem: problem.to_owned() };
            // An editor may show a lone CR as a line end. The next user would become part of this line or its comment.
            if line.contains('\r') {
                return Err(line_error("a carriage return has no line feed after it (end lines with LF or CR LF)"));
            }

            // `#` starts a comment only at the start of a field, because a key prefix may contain `#`. Truncating the
            // prefix at that character would grant access to more keys.
            let mut fields = line.split_whitespace().take_while(|field| !field.starts_with('#'));
            let Some(name) = fields.next() else { continue };

            let password = match fields.next() {
                Some("nopass") => None,
                Some(hash) => {
                    Some(PasswordDigest::from_hex(hash).ok_or_else(|| line_error("field 2 is not a SHA-256 hash"))?)
                }
                None => return Err(line_error("the password is missing")),
            };

            let texts: Vec<String> = fields.map(str::to_owned).collect();
            let mut grants = Vec::new();
            for (number, field) in (3..).zip(&texts) {
                grants
                    .push(parse_grant(field).map_err(|_| line_error(&format!("field {number} is not a valid grant")))?);
            }
            // This error holds only the number of grants.
            let grants = Grants::new(grants).map_err(|too_many| line_error(&too_many.to_string()))?;
            let identity =
                Identity::client(name, grants).map_err(|_| line_error("field 1 is not a valid user name"))?;
            if users.insert(name.to_owned(), User { password, identity, grants: texts }).is_some() {
                return Err(line_error("an earlier line has the same user name"));
            }
        }
        Ok(Self(Arc::new(UserTable { users: RwLock::new(users), ..UserTable::default() })))
    }
}

#[cfg(test)]
mod tests {
    use dynamomini_model::types::Namespace;
    use dynamomini_transport::Permission;

    use super::*;

    /// The hash of "secret".
    const SECRET: &str = "2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b";

    fn log_in(users: &Users, name: &str, password: &[u8]) -> Option<Identity> {
        users.identify(name, Some(&PasswordDigest::of(password)))
    }

    #[test]
    fn loads_every_text_encoding() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for bytes in text::encodings("# Users\r\ndefault nopass *:*\r\n") {
            std::fs::write(file.path(), bytes).unwrap();
            assert!(Users::load(file.path()).unwrap().identify("default", None).is_some());
        }
    }

    #[test]
    fn file_that_admits_nobody_is_rejected() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for text in ["", "# Users\n\n", "app nopass\n"] {
            std::fs::write(file.path(), text).unwrap();
            assert!(matches!(Users::load(file.path()), Err(UsersError::NoUsers(_))), "{text}");
        }
    }

    #[test]
    fn password_is_checked_and_grants_apply() {
        let users: Users = format!("# name password grants\napp {SECRET} default:get+put:app:\n").parse().unwrap();
        assert!(log_in(&users, "app", b"wrong").is_none() && log_in(&users, "other", b"secret").is_none());
        let Some(Identity::Client { grants, .. }) = log_in(&users, "app", b"secret") else { panic!("no client") };
        assert!(grants.allows(Permission::Get, &Namespace::default(), b"app:1"));
        assert!(!grants.allows(Permission::Delete, &Namespace::default(), b"app:1"));
        assert!(users.identify("default", None).is_none());
        assert!("default nopass *:*".parse::<Users>().unwrap().identify("default", None).is_some());
    }

    #[test]
    fn hash_sign_in_prefix_is_not_a_comment() {
        let users: Users = "  #first\nseven nopass default:get:user#7/ #default:get *:*".parse().unwrap();
        let Some(Identity::Client { grants, .. }) = log_in(&users, "seven", b"") else { panic!("no client") };
        assert!(grants.allows(Permission::Get, &Namespace::default(), b"user#7/mail"));
        assert!(!grants.allows(Permission::Get, &Namespace::default(), b"user#8/mail"));
    }

    #[test]
    fn errors_name_the_line() {
        for (text, expected) in [
            ("a", "line 1: the password is missing"),
            ("\na xyz", "line 2: field 2 is not a SHA-256 hash"),
            ("a nopass *:get x", "line 1: field 4 is not a valid grant"),
            ("# Users\ra nopass *:*\r", "line 1: a carriage return has no line feed"),
            ("a nopass\r\nb nopass # old\rc nopass\n", "line 2: a carriage return has no line feed"),
            ("a nopass\na nopass", "line 2: an earlier line has the same user name"),
        ] {
            let error = text.parse::<Users>().unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn errors_quote_no_field() {
        for text in [
            "hunter2",
            "app hunter2 *:*",
            "app nopass hunter2",
            "app nopass hunter2!:get",
            "app nopass *:hunter2",
            "app:hunter2 nopass *:*",
            "hunter2 nopass\nhunter2 nopass",
        ] {
            let error = text.parse::<Users>().unwrap_err().to_string();
            assert!(!error.contains("hunter2"), "{error}");
        }
    }
}
