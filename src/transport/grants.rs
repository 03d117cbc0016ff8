//! Client authorization: the operations that a certificate grants on namespaces and key prefixes.
//!
//! This module only evaluates grants. It does not parse certificates or map requests to permissions.

use std::fmt;
use std::str::FromStr;

use dynamomini_common::escape::escape;
pub use dynamomini_model::permission::Permission;
use dynamomini_model::types::{Invalid, Namespace};

use crate::limits;

/// Prefix of a grant URI in a certificate.
pub(crate) const GRANT_URI: &str = "dynamomini://grant/";
/// Prefix of the URI of an *extended* grant. A grant is extended if it has a permission outside [`Permissions::ALL`].
pub(crate) const EXTENDED_GRANT_URI: &str = "dynamomini-v2://grant/";

/// Returns the bit that represents a permission in [`Permissions`].
fn bit(permission: Permission) -> u8 {
    match permission {
        Permission::Get => 1,
        Permission::Put => 2,
        Permission::Delete => 4,
        Permission::Scan => 8,
        Permission::Script => 16,
    }
}

/// A set of permissions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Permissions(u8);

impl Permissions {
    /// The permissions that `*` stands for: get, put, delete and scan.
    pub const ALL: Self = Self(15);

    /// Creates a set from the given permissions.
    pub fn from_permissions(permissions: &[Permission]) -> Self {
        Self(permissions.iter().fold(0, |bits, permission| bits | bit(*permission)))
    }

    /// Returns whether the set contains the permission.
    pub fn contains(self, permission: Permission) -> bool {
        self.0 & bit(permission) != 0
    }

    /// Returns the set with one more permission.
    pub fn with(self, permission: Permission) -> Self {
        Self(self.0 | bit(permission))
    }

    /// Returns the permissions of this set that `*` includes.
    fn basic(self) -> Self {
        Self(self.0 & Self::ALL.0)
    }
}

impl fmt::Display for Permissions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let has_all = self.basic() == Self::ALL;
        let is_listed =
            |permission: &Permission| self.contains(*permission) && !(has_all && Self::ALL.contains(*permission));
        let listed = Permission::ALL.into_iter().filter(is_listed).map(|permission| permission.to_string());
        let names: Vec<_> = has_all.then(|| "*".to_owned()).into_iter().chain(listed).collect();
        f.write_str(&names.join("+"))
    }
}

impl FromStr for Permissions {
    type Err = Invalid;
    fn from_str(text: &str) -> Result<Self, Invalid> {
        text.split('+').try_fold(Self(0), |set, name| match name {
            "*" => Ok(Self(set.0 | Self::ALL.0)),
            name => Ok(set.with(name.parse()?)),
        })
    }
}

/// A set of permissions on the keys with a given prefix, in one namespace or in all namespaces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Grant {
    /// The namespace, or `None` for all namespaces.
    pub namespace: Option<Namespace>,
    /// The allowed operations.
    pub permissions: Permissions,
    /// The required key prefix. An empty prefix matches every key.
    pub prefix: Vec<u8>,
}

impl Grant {
    fn covers(&self, permission: Permission, namespace: &Namespace) -> bool {
        self.permissions.contains(permission) && self.namespace.as_ref().is_none_or(|granted| granted == namespace)
    }

    fn is_extended(&self) -> bool {
        self.permissions != self.permissions.basic()
    }

    /// Returns a copy of an extended grant with only the permissions of [`Permissions::ALL`]. Returns `None` if
    /// the grant is not extended, or if no permission would remain.
    fn fallback(&self) -> Option<Self> {
        let permissions = self.permissions.basic();
        (self.is_extended() && permissions.0 != 0).then(|| Self { permissions, ..self.clone() })
    }
}

impl Grant {
    /// Formats the grant as users write it: `NAMESPACE:PERMISSIONS[:PREFIX]`.
    fn to_short_form(&self) -> String {
        let namespace = self.namespace.as_ref().map_or("*", Namespace::as_str);
        let separator = if self.prefix.is_empty() { "" } else { ":" };
        format!("{namespace}:{}{separator}{}", self.permissions, escape(&self.prefix))
    }
}

/// Formats the grant as its certificate URI: `dynamomini://grant/NAMESPACE/PERMISSIONS/PREFIX`.
impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let namespace = self.namespace.as_ref().map_or("*", Namespace::as_str);
        let start = if self.is_extended() { EXTENDED_GRANT_URI } else { GRANT_URI };
        write!(f, "{start}{namespace}/{}/{}", self.permissions, percent_encode(&self.prefix))
    }
}

impl FromStr for Grant {
    type Err = Invalid;

    fn from_str(uri: &str) -> Result<Self, Invalid> {
        let malformed = || Invalid::new("grant", uri, format!("{GRANT_URI}NAMESPACE-or-*/PERMISSIONS-or-*/KEY-PREFIX"));
        let rest =
            uri.strip_prefix(GRANT_URI).or_else(|| uri.strip_prefix(EXTENDED_GRANT_URI)).ok_or_else(malformed)?;
        let mut parts = rest.split('/');
        let (Some(namespace), Some(permissions), Some(prefix), None) =
            (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(malformed());
        };

        let namespace = if namespace == "*" { None } else { Some(Namespace::new(namespace)?) };
        Ok(Self { namespace, permissions: permissions.parse()?, prefix: percent_decode(prefix)? })
    }
}

/// All grants of one client. A client without grants is denied everything.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Grants(Vec<Grant>);

impl Grants {
    /// Creates the set from the grants of one certificate.
    ///
    /// # Errors
    /// Fails if there are more than [`limits::GRANTS_MAX`] grants.
    pub fn new(grants: Vec<Grant>) -> Result<Self, Invalid> {
        if grants.len() > limits::GRANTS_MAX {
            let allowed = format!("at most {} in one certificate", limits::GRANTS_MAX);
            return Err(Invalid::new("number of grants", grants.len().to_string(), allowed));
        }
        Ok(Self(grants))
    }

    /// Creates the set from the grants in a certificate. Certificates that were issued by 0.5.0 or earlier follow each
    /// extended grant with a redundant fallback grant, which is dropped.
    ///
    /// # Errors
    /// Fails in the same case as [`Self::new`].
    pub(crate) fn from_certificate(mut grants: Vec<Grant>) -> Result<Self, Invalid> {
        let fallbacks: Vec<Grant> = grants.iter().filter_map(Grant::fallback).collect();
        grants.retain(|grant| !fallbacks.contains(grant));
        Self::new(grants)
    }

    /// Returns the grant URIs to put in a certificate.
    pub fn uris(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(Grant::to_string)
    }

    /// Returns whether there are no grants, in which case every request is denied.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over the grants.
    pub fn iter(&self) -> impl Iterator<Item = &Grant> {
        self.0.iter()
    }

    /// Returns whether the operation is allowed on this key.
    pub fn allows(&self, permission: Permission, namespace: &Namespace, key: &[u8]) -> bool {
        // An empty prefix is tested separately, because `memcmp` is slow for the dangling pointer of an empty vector.
        let has_prefix = |prefix: &[u8]| prefix.is_empty() || key.starts_with(prefix);
        self.0.iter().any(|grant| grant.covers(permission, namespace) && has_prefix(&grant.prefix))
    }

    /// Returns whether the operation is allowed on at least one key of any namespace.
    pub fn allows_anywhere(&self, permission: Permission) -> bool {
        self.0.iter().any(|grant| grant.permissions.contains(permission))
    }

    /// Returns whether the client may list all keys with this prefix.
    pub fn allows_scan(&self, namespace: &Namespace, prefix: &[u8]) -> bool {
        self.allows(Permission::Scan, namespace, prefix)
    }

    /// Returns the error message for a denied request.
    pub fn denial_message(&self, client: &str, permission: Permission, namespace: &Namespace) -> String {
        if self.is_empty() {
            return format!(
                "client {client} has no permissions: add grants to its certificate or to its line in redis.users"
            );
        }
        let granted: Vec<_> = self.0.iter().map(Grant::to_short_form).collect();
        format!(
            "client {client} may not {permission} this key in namespace {namespace}; its grants are {}",
            granted.join(", ")
        )
    }
}

fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'~')
}

fn percent_encode(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for &byte in bytes {
        if is_unreserved(byte) {
            text.push(char::from(byte));
        } else {
            text.push_str(&format!("%{byte:02X}"));
        }
    }
    text
}

fn percent_decode(text: &str) -> Result<Vec<u8>, Invalid> {
    let invalid = || {
        let allowed = format!("letters, digits and -._~, with other bytes as %XX, at most {} bytes", limits::KEY_MAX);
        Invalid::new("key prefix", text, allowed)
    };

    let mut bytes = Vec::new();
    let mut rest = text.bytes();
    while let Some(byte) = rest.next() {
        let decoded = if byte == b'%' {
            let (high, low) = (rest.next().and_then(hex_digit), rest.next().and_then(hex_digit));
            high.zip(low).map(|(high, low)| high << 4 | low).ok_or_else(invalid)?
        } else if is_unreserved(byte) {
            byte
        } else {
            return Err(invalid());
        };
        bytes.push(decoded);
    }

    if bytes.len() > limits::KEY_MAX { Err(invalid()) } else { Ok(bytes) }
}

fn hex_digit(byte: u8) -> Option<u8> {
    char::from(byte).to_digit(16).and_then(|digit| u8::try_from(digit).ok())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn grants(uris: &[&str]) -> Grants {
        Grants::new(uris.iter().map(|uri| uri.parse().unwrap()).collect()).unwrap()
    }

    #[test]
    fn grant_covers_only_its_namespace_permissions_and_prefix() {
        let grants = grants(&["dynamomini://grant/app/get+scan/user%2F"]);
        let app = Namespace::new("app").unwrap();
        assert!(grants.allows(Permission::Get, &app, b"user/1"));
        assert!(!grants.allows(Permission::Put, &app, b"user/1"), "the permission was not granted");
        assert!(!grants.allows(Permission::Get, &app, b"users"), "the key lies outside the prefix");
        assert!(!grants.allows(Permission::Get, &Namespace::default(), b"user/1"), "the namespace was not granted");
        assert!(grants.allows_scan(&app, b"user/1"));
        assert!(!grants.allows_scan(&app, b"use"), "a shorter prefix would list keys that were not granted");
        assert!(grants.denial_message("app", Permission::Put, &app).ends_with("its grants are app:get+scan:user/"));
    }

    #[test]
    fn wildcard_does_not_include_scripts() {
        assert!(!grants(&["dynamomini://grant/*/*/"]).allows_anywhere(Permission::Script));
        assert_eq!("script+*".parse::<Permissions>().unwrap().to_string(), "*+script");
    }

    #[test]
    fn fallback_grants_are_read_but_not_written() {
        let uris = ["dynamomini-v2://grant/app/*+script/a", "dynamomini-v2://grant/*/script/"];
        let issued = [uris[0], "dynamomini://grant/app/*/a", uris[1]];
        let read = Grants::from_certificate(issued.iter().map(|uri| uri.parse().unwrap()).collect()).unwrap();
        assert_eq!(read, grants(&uris));
        assert_eq!(read.uris().collect::<Vec<_>>(), uris);
    }

    #[test]
    fn client_without_grants_is_denied() {
        let grants = Grants::default();
        assert!(!grants.allows(Permission::Get, &Namespace::default(), b""));
        assert!(grants.denial_message("app", Permission::Get, &Namespace::default()).contains("has no permissions"));
    }

    #[test]
    fn malformed_grants_are_rejected() {
        for bad in [
            "dynamomini://grant/app",
            "dynamomini://grant/app/get",
            "dynamomini://grant/app/get/a/b",
            "dynamomini://grant/APP/get/",
            "dynamomini://grant/app//",
            "dynamomini://grant/app/fly/",
            "dynamomini://grant/app/get/%4",
            "dynamomini://grant/app/get/%zz",
            "dynamomini://grant/app/get/a b",
            "https://example.org/app/get/",
        ] {
            assert!(bad.parse::<Grant>().is_err(), "{bad:?} was accepted");
        }
        let many = vec!["dynamomini://grant/*/*/".parse::<Grant>().unwrap(); limits::GRANTS_MAX + 1];
        assert!(Grants::new(many).is_err());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn grant_round_trips(bits in 1u8..32, prefix in prop::collection::vec(any::<u8>(), 0..40)) {
            let grant = Grant { namespace: None, permissions: Permissions(bits), prefix };
            prop_assert_eq!(grant.to_string().parse::<Grant>().unwrap(), grant);
        }
    }
}
