//! The limits of placement, together with the [shared limits](dynamomini_common::limits).

pub use dynamomini_common::limits::*;

// Placement and ownership changes.

/// Maximum number of sites in a cluster.
pub const SITES_MAX: usize = 8;
/// Maximum number of replica counts that apply to a single site, summed over all namespaces.
pub const SITE_COPIES_MAX: usize = 64;
/// Maximum number of different sets of owners over which the atomic namespaces with one replica count are spread.
pub const ATOMIC_ANCHORS_MAX: u8 = 16;
/// Number of dropped namespaces that the catalog remembers, so that a node that was down during a drop still deletes
/// the namespace's data when it returns.
pub const DROPPED_NAMESPACES_MAX: usize = 1024;
/// Maximum encoded size of the catalog.
pub const CATALOG_BYTES_MAX: usize = 1024 * 1024;
/// Maximum number of times that placement may search in vain for a node with spare capacity. Placement then gives up
/// and leaves some nodes with more than their share. Failed searches are expensive but rare: none occurred in tens of
/// thousands of random rings.
pub const RING_SEARCHES_FAILED_MAX: u32 = 8;

// Connections and clients.

/// Maximum number of keys that are revoked with `certs revoke`.
pub const REVOCATIONS_MAX: usize = 2_000;
/// Maximum encoded size of the users in the catalog. A user with one password and one grant takes about 130 bytes.
pub const USERS_BYTES_MAX: usize = 256 * 1024;
/// Number of removed users that the catalog remembers, so that users of the same names in a file stay disabled.
pub const REMOVED_USERS_MAX: usize = 4_096;

const _: () = assert!(2 * CATALOG_BYTES_MAX <= FRAME_MAX, "a catalog with a layout must fit a frame");
