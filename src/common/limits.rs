//! The limits and fixed intervals that several modules share. A limit that only one directory uses is in that
//! directory's `limits.rs`. The relations between limits are checked at compile time.
//!
//! When a user exceeds a limit, the code that enforces the limit returns a specific error. Full queues and buffers are
//! visible in the metrics. Sizes are in bytes unless the name says otherwise.

use std::time::Duration;

// Keys, values and names.

/// Maximum length of a key.
pub const KEY_MAX: usize = 4 * 1024;
/// Maximum time limit of a Lua script, in milliseconds.
pub const SCRIPT_TIMEOUT_MS_MAX: u64 = 120_000;
/// Maximum length of a value.
pub const VALUE_MAX: usize = 8 * 1024 * 1024;
/// Maximum number of members in a collection. A collection is stored as one value.
pub const COLLECTION_MEMBERS_MAX: usize = 128 * 1024;
/// Maximum number of siblings (concurrent versions) of a key. A put that would exceed it is rejected.
pub const SIBLINGS_MAX: usize = 32;
/// Maximum total size of a key's siblings. A put that would exceed it is rejected.
pub const SIBLINGS_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Maximum number of request IDs that a version stores for the earlier writes that it superseded. The most recent IDs
/// are kept.
pub const SUPERSEDED_MAX: usize = 8;
/// Maximum number of actors (pairs of a node and a storage epoch) in a causal context. Each owner of the key adds one
/// actor per storage epoch, so a healthy cluster stays far below this limit.
pub const CONTEXT_ACTORS_MAX: usize = 512;
/// Maximum length of a namespace name.
pub const NAMESPACE_NAME_MAX: usize = 64;
/// Maximum length of a keyspace, which consists of a namespace name, a separator and the namespace's generation number
/// in decimal.
pub const KEYSPACE_MAX: usize = NAMESPACE_NAME_MAX + 1 + 20;
/// Maximum length of a node name, which must be a DNS label.
pub const NODE_NAME_MAX: usize = 63;
/// Maximum length of a zone name, including the prefix that names its site.
pub const ZONE_NAME_MAX: usize = 64;

// Placement and ownership changes.

/// Maximum replication factor, summed over all sites.
pub const REPLICAS_MAX: usize = 16;
/// The default replication factor, which is the lowest one that tolerates the loss of a node. A cluster with fewer nodes
/// may aim for it without `--force`.
pub const REPLICAS_DEFAULT: u8 = 3;
/// Maximum number of nodes in a cluster.
pub const MEMBERS_MAX: usize = 1024;
/// Maximum number of namespaces in a cluster.
pub const NAMESPACES_MAX: usize = 1024;
/// Maximum partition count.
pub const PARTITIONS_MAX: u32 = 65_536;
/// Maximum weight of a node.
pub const WEIGHT_MAX: u32 = 1_000;

// Records.

/// Maximum size of a record without its values: context, dots, timestamps and header.
pub const RECORD_OVERHEAD_MAX: usize = 64 * 1024;
/// Maximum size of an encoded record. During a network partition, several coordinators can each fill the same key up to
/// the sibling limit. This size leaves space for merging the siblings of three such coordinators.
pub const RECORD_MAX: usize = 3 * SIBLINGS_BYTES_MAX + RECORD_OVERHEAD_MAX;

// Connections and clients.

/// Maximum size of a frame on a lane. Larger frames use a bulk stream, which has a lower priority.
pub const LANE_FRAME_MAX: usize = 64 * 1024;
/// Maximum size of any frame.
pub const FRAME_MAX: usize = 64 * 1024 * 1024;
/// Maximum size of a frame that is compressed. Compressing a larger frame would block a thread for too long.
pub const COMPRESSED_FRAME_MAX: usize = 1024 * 1024;
/// Maximum total size of the bulk requests that an endpoint reads or serves at once. Requests from nodes and requests
/// from clients each have a budget of this size. When a budget is used up, further streams are not read until there is
/// space.
pub const BULK_REQUEST_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Maximum number of lanes that a peer may open on a connection.
pub const LANES_MAX: u32 = 16;
/// Maximum duration of a long poll for the cluster view or for changes to keys.
pub const WATCH_MAX: Duration = Duration::from_secs(30);
/// Maximum number of watches of one client, and therefore of the prefixes in a poll that they share.
pub const CLIENT_WATCHES_MAX: usize = 1024;
/// Maximum number of connections that a node accepts, from clients and peers together.
pub const CONNECTIONS_MAX: usize = 10_000;
/// Minimum interval between checks of the connections that have requests in flight.
pub const KEEPALIVE_PAUSE_MIN: Duration = Duration::from_millis(20);
/// Maximum length of the name of a client or administrator.
pub const CLIENT_NAME_MAX: usize = 64;
/// Maximum number of addresses of one peer.
pub const ADDRESSES_MAX: usize = 16;
/// Number of unanswered requests from which a client holds back further ones. A coordinator collects at most this many
/// writes for a message, because it would otherwise wait for requests that the client is holding back.
pub const BUSY_REQUESTS: usize = 16;

// Batches, scans and backups.

/// Maximum number of keys in a multi-get or multi-put.
pub const BATCH_KEYS_MAX: usize = 1_000;
/// Maximum number of keys that a single `KEYS` command lists atomically in an atomic namespace.
pub const ATOMIC_LISTED_MAX: usize = 20_000;
/// Maximum size of the keys and values that one transaction in an atomic namespace changes. Each key counts with
/// [`ATOMIC_KEY_OVERHEAD`] extra bytes.
pub const ATOMIC_CHANGED_BYTES_MAX: usize = 20 * 1024 * 1024;
/// The bytes that count for each key in addition to its name and value.
pub const ATOMIC_KEY_OVERHEAD: usize = 64;
/// Maximum total size of the keys and values in a multi-put.
pub const BATCH_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Maximum number of conditions in a native transaction, and of the keys that one of its requests reads or writes.
pub const TRANSACTION_KEYS_MAX: usize = BATCH_KEYS_MAX;
/// Maximum total size of the keys and values in one request of a native transaction, and of the values in its reply.
pub const TRANSACTION_BYTES_MAX: usize = BATCH_BYTES_MAX;
/// Maximum number of increments and expiry changes in one request. Their outcomes must stay small enough for the owners
/// to keep them for a retry.
pub const MODIFICATIONS_MAX: usize = 256;
/// Maximum number of keys in a scan page.
pub const SCAN_PAGE_MAX: usize = 1_000;
/// Size after which a scan page ends early.
pub const SCAN_PAGE_BYTES: usize = 1024 * 1024;
/// Maximum number of records in one restore request.
pub const RESTORED_RECORDS_MAX: usize = STORE_BATCH_MAX;

// Storage engines.

/// Maximum number of operations that the replica combines into one storage batch.
pub const STORE_BATCH_MAX: usize = 256;
/// Maximum length of a storage key: the user's key, its keyspace and a prefix.
pub const STORE_KEY_MAX: usize = KEY_MAX + KEYSPACE_MAX + 16;
/// Maximum number of reads or mutations in one storage call.
pub const STORE_CALL_MAX: usize = 4 * STORE_BATCH_MAX;
/// Time after which a store with an unfinished call is reported as down.
pub const STORE_STALLED: Duration = Duration::from_secs(10);
/// Number of spaced attempts in a row that must fail before the embedded engine treats unreadable data as corrupt. They
/// span at least three minutes.
pub const STORE_READ_TRIES: u32 = 19;
/// Minimum time between two of the attempts that [`STORE_READ_TRIES`] counts.
pub const STORE_READ_RETRY_INTERVAL: Duration = Duration::from_secs(10);

// Admission control.

/// Maximum total size of the admitted and waiting requests. Requests from nodes and requests from clients each have a
/// budget of this size.
pub const WORK_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Capacity of the replica's queue. When the queue is full, callers wait.
pub const REPLICA_QUEUE_MAX: usize = 4 * 1024;
/// Maximum number of write loops in a node. The loops share one log, which limits the gain from further loops.
pub const WRITE_LOOPS_MAX: usize = 8;

// Requests, consensus, garbage collection and hints.

/// Maximum timeout of a request.
pub const DEADLINE_MAX: Duration = Duration::from_secs(300);
/// Maximum number of writes and read repairs that a node completes in the background after it has replied to the
/// client. At this limit, a request waits for its slow replicas instead of leaving that work to the background.
pub const BACKGROUND_MAX: usize = 4 * 1024;
/// Maximum number of requests that one consensus proposal applies. It is half of `SUPERSEDED_MAX`, because the next
/// proposal must have space both for its own request IDs and for those of the previous proposal.
pub const PROPOSAL_REQUESTS_MAX: usize = SUPERSEDED_MAX / 2;
/// Lowest valid `storage.reap_after_ms`. When a tombstone reaches this age, every request that started before the
/// tombstone was written has ended.
pub const REAP_AFTER_MIN: Duration = Duration::from_secs(2 * DEADLINE_MAX.as_secs());
/// How long a round of garbage collection waits for delayed messages, which may still arrive after their senders have
/// timed out.
pub const GC_GRACE: Duration = DEADLINE_MAX;
/// Each time a node starts, it takes a new range of dot counters. This is the base-2 logarithm of the size of that
/// range, which bounds the number of versions that the node can create for one key before it restarts.
pub const COUNTS_PER_START_BITS: u32 = 32;
/// Maximum number of keys in one request that asks another owner which versions it has already removed.
pub const DROPPED_KEYS_MAX: usize = 256;
/// Maximum number of individual hints for one unreachable node. Beyond this, only the bucket of a missed write is
/// recorded, and the whole bucket is repaired later.
pub const HINTS_PER_TARGET_MAX: u64 = 1_000_000;

// Diagnostics and the admin listener.

/// Maximum length of the log filters that can be set at run time.
pub const LOG_FILTER_MAX: usize = 4 * 1024;
/// The open-file limit that a process requests if its current limit is lower.
pub const OPEN_FILES: u64 = 65_536;
/// A node warns at startup if its open-file limit is below this, because a large store may need more.
pub const OPEN_FILES_MIN: u64 = 4_096;

// The Redis listener.

/// The default of `redis.max_connections`. Further connections receive an error and are closed.
pub const REDIS_CONNECTIONS_DEFAULT: usize = 10_240;
/// Buffer budget of one connection for commands and replies. A single command or reply may exceed it.
pub const REDIS_CONNECTION_BYTES: usize = 16 * 1024 * 1024;
/// How long a `WATCH` stays valid if the watched key has no record.
pub const REDIS_WATCH_ABSENT_MAX: Duration = Duration::from_secs(120);
/// The longest time for which an `EXEC` that has already started may keep running after its `WATCH` has expired.
pub const REDIS_WATCH_COMMIT_MAX: Duration = Duration::from_secs(30);

// Pub/sub.

/// Maximum size of the messages that a node keeps for the other nodes to read.
pub const PUBSUB_LOG_BYTES: usize = 64 * 1024 * 1024;
/// Size at which a batch of messages between two nodes ends.
pub const PUBSUB_BATCH_BYTES: usize = 1024 * 1024;
/// Maximum size of the unread messages of one subscriber. Beyond it, the subscriber is disconnected.
pub const PUBSUB_SUBSCRIBER_BYTES: usize = 32 * 1024 * 1024;
/// Maximum memory of the subscriptions on a node.
pub const PUBSUB_SUBSCRIPTION_BYTES: usize = 64 * 1024 * 1024;

const _: () = assert!(PUBSUB_BATCH_BYTES + 2 * VALUE_MAX <= FRAME_MAX && PUBSUB_SUBSCRIPTION_BYTES <= FRAME_MAX);
const _: () = assert!(2 * VALUE_MAX <= PUBSUB_SUBSCRIBER_BYTES && 2 * REDIS_CONNECTION_BYTES <= PUBSUB_LOG_BYTES);

// Anti-entropy and background work.

/// Maximum number of records in a page that is read to build the hash trees.
pub const TREE_PAGE_MAX: usize = 256;
/// Interval at which an idle node checks for changes that raise no event: the state of its store and its connections,
/// and whether work is due. Most of the cost of a check is waking up the process, so the checks run when the process is
/// already awake (see `Env::idle_tick`).
pub const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Size after which a message of records ends early.
pub const SYNC_BYTES: usize = 64 * 1024;

// Configuration and certificates.

/// Maximum size of a configuration file.
pub const CONFIG_FILE_MAX: u64 = 1024 * 1024;
/// Maximum size of a certificate or key file.
pub const PEM_FILE_MAX: u64 = 1024 * 1024;

// The SWIM protocol.

/// Minimum plaintext capacity of a gossip datagram: the header and one signed member record.
pub const GOSSIP_PLAIN_MIN: usize = GOSSIP_RECORD_MAX + GOSSIP_HEADER_MAX + 32;
/// Maximum size of a gossip datagram's header, which identifies the sender and the receiver.
pub const GOSSIP_HEADER_MAX: usize = 64;
/// Maximum size of a member record, including its signature.
pub const GOSSIP_RECORD_MAX: usize = 1_024;
/// Maximum length of an address (host name and port) in a member record.
pub const GOSSIP_ADDRESS_MAX: usize = 200;
/// Maximum length of the software version in a member record.
pub const GOSSIP_SOFTWARE_MAX: usize = 32;
/// Maximum length of the public key in a member record.
pub const GOSSIP_KEY_MAX: usize = 96;
/// Maximum length of a member record's signature.
pub const GOSSIP_SIGNATURE_MAX: usize = 128;
/// Number of members that are remembered, including those that are dead or have left. The members that have been absent
/// longest are evicted.
pub const MEMBERS_REMEMBERED_MAX: usize = 2 * MEMBERS_MAX;
/// Maximum number of seed addresses.
pub const SEEDS_MAX: usize = 64;

const _: () = assert!(FRAME_MAX <= BULK_REQUEST_BYTES_MAX && BULK_REQUEST_BYTES_MAX <= WORK_BYTES_MAX);
const _: () = assert!(FRAME_MAX <= WORK_BYTES_MAX, "the largest request must be admitted");
const _: () = assert!(
    REDIS_WATCH_ABSENT_MAX.as_secs() + REDIS_WATCH_COMMIT_MAX.as_secs() <= GC_GRACE.as_secs() / 2,
    "a tombstone that is written after a WATCH must still exist at its EXEC"
);
const _: () = assert!(VALUE_MAX <= SIBLINGS_BYTES_MAX, "one value must fit among the siblings");
const _: () = assert!(RECORD_MAX + KEY_MAX + 1024 <= FRAME_MAX, "a record with its key must fit a frame");
const _: () = assert!(BATCH_BYTES_MAX + BATCH_KEYS_MAX * 64 <= FRAME_MAX, "a batch must fit a frame");
const _: () = assert!(STORE_CALL_MAX >= BATCH_KEYS_MAX, "a multi-get must fit one call to the storage");
const _: () = assert!(STORE_CALL_MAX < 7_000, "a script in Redis can unpack only about 8,000 arguments");
const _: () = assert!(
    SYNC_BYTES <= COMPRESSED_FRAME_MAX && COMPRESSED_FRAME_MAX <= FRAME_MAX,
    "anti-entropy messages must be compressible"
);
const _: () = assert!(RESTORED_RECORDS_MAX <= DROPPED_KEYS_MAX && RESTORED_RECORDS_MAX <= STORE_BATCH_MAX);
const _: () = assert!(SCAN_PAGE_BYTES + RECORD_MAX <= FRAME_MAX, "a page ends after the record that fills it");
const _: () = assert!(
    NODE_NAME_MAX
        + ZONE_NAME_MAX
        + 2 * GOSSIP_ADDRESS_MAX
        + GOSSIP_SOFTWARE_MAX
        + GOSSIP_KEY_MAX
        + GOSSIP_SIGNATURE_MAX
        <= GOSSIP_RECORD_MAX - 192,
    "a record must fit every field at its maximum length, plus 192 bytes of numbers"
);
const _: () = assert!(REAP_AFTER_MIN.as_secs() > DEADLINE_MAX.as_secs(), "a tombstone must outlive older requests");
const _: () = assert!(REAP_AFTER_MIN.as_secs() >= 2 * GC_GRACE.as_secs(), "every round gets the full grace period");
