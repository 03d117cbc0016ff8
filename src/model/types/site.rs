//! Site names within zone and namespace names.
//!
//! Layouts and gossip records have fixed encodings without a field for the site. A node's site is therefore a prefix
//! of its zone (`SITE/ZONE`), and a replica count for one site is listed under `NAMESPACE@SITE`. A cluster that uses
//! only the default site has neither prefixes nor such entries.
//!
//! In the same way, a layout marks an atomic namespace with an entry under `NAMESPACE@*`.

use std::sync::Arc;

use crate::types::{Invalid, Namespace, Site, Zone};

const ANCHOR: &str = "*";

impl Site {
    /// The name of the site of all nodes that do not name one.
    pub const DEFAULT: &'static str = "default";

    /// Returns the pseudo-site under which a layout lists the anchor of an atomic namespace. No real site has this name.
    #[doc(hidden)]
    pub fn anchor() -> Self {
        Self(Arc::from(ANCHOR))
    }

    #[doc(hidden)]
    pub fn is_anchor(&self) -> bool {
        self.as_str() == ANCHOR
    }
}

impl Default for Site {
    fn default() -> Self {
        Self(Arc::from(Self::DEFAULT))
    }
}

impl Zone {
    /// Returns the zone of the same name in `site`.
    ///
    /// # Errors
    /// Fails if the two names together are too long.
    pub fn in_site(&self, site: &Site) -> Result<Self, Invalid> {
        match site.as_str() {
            Site::DEFAULT => Self::new(self.without_site()),
            site => Self::new(format!("{site}/{}", self.without_site())),
        }
    }

    /// Returns the site that the zone belongs to.
    pub fn site(&self) -> Site {
        Site(Arc::from(self.0.split_once('/').map_or(Site::DEFAULT, |(site, _)| site)))
    }

    /// Returns the name of the zone within its site.
    pub fn without_site(&self) -> &str {
        self.0.split_once('/').map_or(&self.0, |(_, zone)| zone)
    }

    /// Returns whether the zone is outside the default site.
    #[doc(hidden)]
    pub fn names_site(&self) -> bool {
        self.0.contains('/')
    }
}

impl Namespace {
    /// Returns the name under which a layout lists the replica count of this namespace in one site. Use the result with
    /// `Change::Copies`. It is not valid in requests for keys.
    #[must_use]
    pub fn in_site(&self, site: &Site) -> Self {
        Self(Arc::from(format!("{}@{site}", self.split_site().0)))
    }

    /// Splits a name from [`Namespace::in_site`] into its parts. Any other name is returned without a site.
    pub fn split_site(&self) -> (Self, Option<Site>) {
        match self.0.split_once('@') {
            Some((namespace, site)) => (Self(Arc::from(namespace)), Some(Site(Arc::from(site)))),
            None => (self.clone(), None),
        }
    }
}

/// Deserializers for the fields that may hold `NAMESPACE@SITE`. All other fields reject such a name.
pub mod site_qualified {
    use std::collections::BTreeMap;

    use serde::de::Error;
    use serde::{Deserialize, Deserializer};

    use super::ANCHOR;
    use crate::types::{Invalid, Namespace, Site};

    fn parse(text: &str) -> Result<Namespace, Invalid> {
        match text.split_once('@') {
            Some((namespace, ANCHOR)) => Ok(Namespace::new(namespace)?.in_site(&Site::anchor())),
            Some((namespace, site)) => Ok(Namespace::new(namespace)?.in_site(&site.parse()?)),
            None => Namespace::new(text),
        }
    }

    #[doc(hidden)]
    pub fn name<'de, D: Deserializer<'de>>(from: D) -> Result<Namespace, D::Error> {
        parse(&String::deserialize(from)?).map_err(D::Error::custom)
    }

    #[doc(hidden)]
    pub fn keys<'de, D: Deserializer<'de>>(from: D) -> Result<BTreeMap<Namespace, u8>, D::Error> {
        let entries = BTreeMap::<String, u8>::deserialize(from)?.into_iter();
        entries.map(|(name, count)| Ok((parse(&name).map_err(D::Error::custom)?, count))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Consistency;

    #[test]
    fn zone_carries_its_site() {
        let (rack, site): (Zone, Site) = ("rack1".parse().unwrap(), "eu".parse().unwrap());
        let in_eu = rack.in_site(&site).unwrap();
        assert_eq!((in_eu.as_str(), in_eu.site(), in_eu.without_site()), ("eu/rack1", site.clone(), "rack1"));
        assert_eq!((rack.site(), in_eu.in_site(&Site::default())), (Site::default(), Ok(rack)));
        assert!(Zone::new("z".repeat(64)).unwrap().in_site(&site).is_err());
        for invalid in ["default/rack1", "/rack1", "eu/", "eu/a/b"] {
            assert!(Zone::new(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn requests_reject_site_qualified_namespace() {
        let qualified = Namespace::default().in_site(&"eu".parse().unwrap());
        assert_eq!(qualified.split_site(), (Namespace::default(), "eu".parse().ok()));
        assert!(postcard::from_bytes::<Namespace>(&postcard::to_stdvec(&qualified).unwrap()).is_err());
    }

    #[test]
    fn per_site_levels_are_not_counts() {
        for text in ["local-quorum", "each-quorum"] {
            let level: Consistency = text.parse().unwrap();
            assert_eq!((level.to_string().as_str(), level.within(3), level.needed(3)), (text, level, Ok(2)));
        }
        assert!("255".parse::<Consistency>().is_err());
    }
}
