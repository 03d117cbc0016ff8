//! Checks passwords against the users in the catalog and in the node's users file. If the catalog knows a name, the
//! file's user of that name is ignored.

use dynamomini_node::LocalClient;
use dynamomini_placement::catalog::password::PasswordDigest;
use dynamomini_placement::catalog::users::{DEFAULT_USER, User};
use dynamomini_transport::certs::subject::parse_grant;
use dynamomini_transport::{Grants, Identity};

use crate::users::Users;

/// The credentials that a client has presented. They stay valid for as long as their user accepts the password.
#[derive(Debug, Clone)]
pub(super) struct Login {
    name: String,
    password: PasswordDigest,
}

/// The users that a listener accepts.
#[derive(Debug)]
pub(super) struct Logins {
    local: LocalClient,
    file: Option<Users>,
}

impl Logins {
    pub(super) fn new(local: LocalClient, file: Option<Users>) -> Self {
        Self { local, file }
    }

    /// Checks whether there is a source of users. Removing the last user does not open the listener.
    pub(super) fn has_users(&self) -> bool {
        self.file.is_some() || self.local.view().catalog().users.is_in_use()
    }

    /// Checks whether the catalog or the file has this name.
    pub(super) fn knows(&self, name: &str) -> bool {
        self.local.view().catalog().users.knows(name) || self.file.as_ref().is_some_and(|file| file.contains(name))
    }

    /// Returns a login if the password is correct.
    pub(super) fn authenticate(&self, name: &str, password: &[u8]) -> Option<Login> {
        let password = PasswordDigest::of(password);
        self.identify(name, Some(&password)).map(|_| Login { name: name.to_owned(), password })
    }

    /// Returns the current identity of a login, or `None` if its user is gone or no longer accepts its password.
    pub(super) fn identity_of(&self, login: &Login) -> Option<Identity> {
        self.identify(&login.name, Some(&login.password))
    }

    /// Checks whether the user of a login has a password.
    pub(super) fn needs_password(&self, login: &Login) -> bool {
        self.identify(&login.name, None).is_none()
    }

    /// Returns the identity of unauthenticated clients: the `default` user, if it exists and has no password.
    pub(super) fn anonymous(&self) -> Option<Identity> {
        self.identify(DEFAULT_USER, None)
    }

    fn identify(&self, name: &str, password: Option<&PasswordDigest>) -> Option<Identity> {
        let view = self.local.view();
        let users = &view.catalog().users;
        if !users.knows(name) {
            return self.file.as_ref()?.identify(name, password);
        }
        let user = users.active.get(name).filter(|user| user.accepts(password))?;
        catalog_identity(name, user)
    }

    /// Waits until the users of the file or of the catalog differ from those at the time of this call.
    pub(super) fn changed(&self) -> impl Future<Output = ()> {
        let file = self.file.clone().unwrap_or_default();
        let file_version = file.version();
        let known = self.local.view().catalog().clone();
        async move {
            tokio::select! {
                biased;
                () = file.changed_from(file_version) => {}
                () = self.local.wait_for_catalog(|catalog| catalog.users != known.users) => {}
            }
        }
    }

    /// Warns about the users in the file that have no effect, because an operator may try to change their passwords there.
    pub(super) fn warn_about_ignored_users(&self) {
        let view = self.local.view();
        let mut ignored = self.file.as_ref().map(Users::names).unwrap_or_default();
        ignored.retain(|name| view.catalog().users.knows(name));
        if !ignored.is_empty() {
            tracing::warn!(
                users = ignored.join(", "),
                "ignoring users in redis.users that are managed with `dynamomini user`; delete them from the file"
            );
        }
    }
}

/// Returns the identity of a user in the catalog. A grant that this release cannot parse allows nothing.
fn catalog_identity(name: &str, user: &User) -> Option<Identity> {
    let grants = user.grants.iter().filter_map(|grant| parse_grant(grant).ok()).collect();
    Identity::client(name, Grants::new(grants).ok()?).ok()
}
