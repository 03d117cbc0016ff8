//! The users of the Redis listeners. They take precedence over the users in a node's `redis.users` file.

use std::collections::BTreeMap;

use dynamomini_common::escape::escape;
use serde::{Deserialize, Serialize};

use crate::catalog::error::CatalogError;
use crate::catalog::password::{PasswordDigest, PasswordHash};
use crate::limits;

/// The user name of a client that gives none.
pub const DEFAULT_USER: &str = "default";

/// The users of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Users {
    /// The users by name.
    pub active: BTreeMap<String, User>,
    /// The names of the removed users, oldest first. Without this list, a removal would uncover the user of the same name
    /// in a file, whose password may have leaked.
    removed: Vec<String>,
}

/// The credentials and permissions of a user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// The current password, or `None` if the user needs none.
    pub password: Option<PasswordHash>,
    /// The password that is still accepted during a rotation.
    pub previous_password: Option<PasswordHash>,
    /// The grants, each as `NAMESPACE:PERMISSIONS[:PREFIX]`.
    pub grants: Vec<String>,
}

/// A change to the users. A change that is repeated has no further effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum UserChange {
    /// Adds a user, whose name may have been removed earlier.
    Add { name: String, user: User },
    /// Adds those of the users whose names the catalog does not [know](Users::knows).
    Import(BTreeMap<String, User>),
    /// Replaces the grants of a user.
    SetGrants { name: String, grants: Vec<String> },
    /// Starts a rotation, during which the previous password is accepted too.
    Rotate {
        name: String,
        password: PasswordHash,
        /// Whether the new password of an unfinished rotation is replaced. Otherwise, such a rotation is an error.
        force: bool,
    },
    /// Ends a rotation.
    RetirePassword { name: String },
    /// Removes a user.
    Remove { name: String },
}

impl User {
    /// Creates a user with at most one password.
    pub fn new(password: Option<PasswordHash>, grants: Vec<String>) -> Self {
        Self { password, previous_password: None, grants }
    }

    /// Checks the password of a client, which is `None` if the client has not sent one.
    pub fn accepts(&self, given: Option<&PasswordDigest>) -> bool {
        match (&self.password, given) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(current), Some(given)) => {
                current.matches(given) || self.previous_password.as_ref().is_some_and(|hash| hash.matches(given))
            }
        }
    }

    fn rotate(&mut self, name: &str, password: &PasswordHash, force: bool) -> Result<(), CatalogError> {
        if self.password.as_ref() == Some(password) {
            return Ok(());
        }
        if self.previous_password.is_none() {
            self.previous_password = self.password.take();
        } else if !force {
            return Err(CatalogError::Invalid(format!(
                "user {name} already has two passwords; end that rotation with `dynamomini user retire {name}`, or \
                 pass --force to replace the newer password"
            )));
        }
        self.password = Some(password.clone());
        Ok(())
    }
}

impl Users {
    /// Checks whether the catalog has ever had a user.
    pub fn is_in_use(&self) -> bool {
        !self.active.is_empty() || !self.removed.is_empty()
    }

    /// Checks whether a user with this name exists or was removed.
    pub fn knows(&self, name: &str) -> bool {
        self.active.contains_key(name) || self.removed.iter().any(|removed| removed == name)
    }

    /// Checks the limits of users that were received or read from disk.
    pub(super) fn is_sound(&self) -> bool {
        self.check_size().is_ok() && self.removed.len() <= limits::REMOVED_USERS_MAX
    }

    fn check_size(&self) -> Result<(), CatalogError> {
        let size = postcard::to_stdvec(&self.active).map_or(usize::MAX, |encoded| encoded.len());
        if size > limits::USERS_BYTES_MAX {
            let max = limits::USERS_BYTES_MAX;
            return Err(CatalogError::Limit(format!("the users would take {size} bytes, the limit is {max}")));
        }
        if self.active.keys().chain(&self.removed).any(|name| name.len() > limits::CLIENT_NAME_MAX) {
            return Err(CatalogError::Limit(format!("a user name has at most {} bytes", limits::CLIENT_NAME_MAX)));
        }
        Ok(())
    }

    fn get_mut(&mut self, name: &str) -> Result<&mut User, CatalogError> {
        self.active.get_mut(name).ok_or_else(|| {
            CatalogError::Invalid(format!(
                "the cluster has no user {}; see `dynamomini user list`, and import the users of a redis.users file \
                 before you change them",
                escape(name.as_bytes())
            ))
        })
    }

    fn add(&mut self, name: &str, user: &User) -> Result<(), CatalogError> {
        if self.active.get(name).is_some_and(|existing| existing != user) {
            return Err(CatalogError::Invalid(format!(
                "user {name} already exists; change it with `dynamomini user grants` or `dynamomini user rotate`"
            )));
        }
        self.removed.retain(|removed| removed != name);
        self.active.insert(name.to_owned(), user.clone());
        Ok(())
    }

    fn remove(&mut self, name: &str) -> Result<(), CatalogError> {
        if self.removed.iter().any(|removed| removed == name) {
            return Ok(());
        }
        self.get_mut(name)?;
        self.active.remove(name);
        // If the default user were forgotten, a founding member would create it again with its first password.
        if self.removed.len() >= limits::REMOVED_USERS_MAX
            && let Some(oldest) = self.removed.iter().position(|removed| removed != DEFAULT_USER)
        {
            self.removed.remove(oldest);
        }
        self.removed.push(name.to_owned());
        Ok(())
    }
}

impl UserChange {
    /// Returns the users after the change.
    ///
    /// # Errors
    /// Fails if the change has no effect, is not possible, or would exceed [`limits::USERS_BYTES_MAX`].
    pub fn apply(&self, before: &Users) -> Result<Users, CatalogError> {
        let mut users = before.clone();
        match self {
            Self::Add { name, user } => users.add(name, user)?,
            Self::Import(imported) => {
                for (name, user) in imported.iter().filter(|(name, _)| !before.knows(name)) {
                    users.add(name, user)?;
                }
            }
            Self::SetGrants { name, grants } => users.get_mut(name)?.grants.clone_from(grants),
            Self::Rotate { name, password, force } => users.get_mut(name)?.rotate(name, password, *force)?,
            Self::RetirePassword { name } => users.get_mut(name)?.previous_password = None,
            Self::Remove { name } => users.remove(name)?,
        }
        if users == *before {
            return Err(CatalogError::NoChange("the users already have this state".to_owned()));
        }
        users.check_size()?;
        Ok(users)
    }

    /// Describes the change for logs.
    pub fn describe(&self) -> String {
        let text = match self {
            Self::Add { name, user } => format!("add user {name} with the grants {}", user.grants.join(" ")),
            Self::Import(users) => format!("import {} users", users.len()),
            Self::SetGrants { name, grants } => format!("set the grants of user {name} to {}", grants.join(" ")),
            Self::Rotate { name, .. } => format!("add a password to user {name}"),
            Self::RetirePassword { name } => format!("retire the previous password of user {name}"),
            Self::Remove { name } => format!("remove user {name}"),
        };
        escape(text.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hash(password: &str) -> PasswordHash {
        PasswordHash::new(&PasswordDigest::of(password.as_bytes()), [1; 16])
    }

    fn user(password: &str) -> User {
        User::new(Some(hash(password)), vec!["*:*".to_owned()])
    }

    fn add(name: &str, password: &str) -> UserChange {
        UserChange::Add { name: name.to_owned(), user: user(password) }
    }

    fn rotate(password: &str, force: bool) -> UserChange {
        UserChange::Rotate { name: "app".to_owned(), password: hash(password), force }
    }

    fn remove(name: &str) -> UserChange {
        UserChange::Remove { name: name.to_owned() }
    }

    /// Applies a change, and checks that a retry changes nothing.
    fn apply(users: &mut Users, change: &UserChange) {
        *users = change.apply(users).unwrap();
        assert!(matches!(change.apply(users), Err(CatalogError::NoChange(_))), "{change:?}");
    }

    /// Returns those of the passwords `a`, `b` and `c` that the user `app` accepts.
    fn accepted(users: &Users) -> String {
        let is_accepted = |password: &&str| users.active["app"].accepts(Some(&PasswordDigest::of(password.as_bytes())));
        ["a", "b", "c"].into_iter().filter(is_accepted).collect()
    }

    #[test]
    fn rotation_accepts_two_passwords() {
        let mut users = Users::default();
        apply(&mut users, &add("app", "a"));
        assert!(!users.active["app"].accepts(None));
        assert!(matches!(add("app", "b").apply(&users), Err(CatalogError::Invalid(_))));

        apply(&mut users, &rotate("b", false));
        assert_eq!(accepted(&users), "ab");
        assert!(matches!(rotate("c", false).apply(&users), Err(CatalogError::Invalid(_))));
        apply(&mut users, &rotate("c", true));
        assert_eq!(accepted(&users), "ac");
        apply(&mut users, &UserChange::RetirePassword { name: "app".to_owned() });
        assert_eq!(accepted(&users), "c");
    }

    #[test]
    fn import_neither_replaces_nor_revives_a_user() {
        let mut users = Users::default();
        for change in [add("app", "a"), add("old", "a"), remove("old")] {
            apply(&mut users, &change);
        }
        apply(&mut users, &UserChange::Import(["app", "new", "old"].map(|name| (name.to_owned(), user("b"))).into()));
        assert_eq!(Vec::from_iter(users.active.keys()), ["app", "new"]);
        assert_eq!(accepted(&users), "a");

        assert!(matches!(remove("typo").apply(&users), Err(CatalogError::Invalid(_))));
        apply(&mut users, &add("old", "c"));
        assert!(users.removed.is_empty());
    }

    #[test]
    fn oldest_removal_is_forgotten_except_the_default_user() {
        let others = (1..limits::REMOVED_USERS_MAX).map(|number| number.to_string());
        let mut users =
            Users { removed: [DEFAULT_USER.to_owned()].into_iter().chain(others).collect(), ..Users::default() };
        apply(&mut users, &add("app", "a"));
        apply(&mut users, &remove("app"));
        assert_eq!([DEFAULT_USER, "1", "2", "app"].map(|name| users.knows(name)), [true, false, true, true]);
        assert!(users.is_sound());
    }

    #[test]
    fn size_is_limited() {
        let import =
            |count: usize| UserChange::Import((0..count).map(|number| (number.to_string(), user("a"))).collect());
        assert!(import(2_000).apply(&Users::default()).is_ok());
        assert!(matches!(import(3_000).apply(&Users::default()), Err(CatalogError::Limit(_))));
    }
}
