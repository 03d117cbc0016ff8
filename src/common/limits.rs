//! Every limit and fixed interval in the system. The relations between them are checked at compile time.
//!
//! When a user exceeds a limit, the code that enforces the limit returns a specific error. Full queues and buffers are
//! visible in the metrics. Sizes are in bytes unless the name says otherwise.

use std::time::Duration;

// Keys, values and names.

/// Maximum length of a key.
pub const KEY_MAX: usize = 4 * 1024;
/// Maximum length of a value.
pub const VALUE_MAX: usize = 8 * 1024 * 1024;
/// Maximum number of members in a collection. A collection is stored as one value.
pub const COLLECTION_MEMBERS_MAX: usize = 128 * 1024;
/// Maximum number of siblings (concurrent versions) of a key. A put that would exceed it is rejected.
pub const SIBLINGS_MAX: usize = 32;
/// Number of tombstones that a write leaves among the siblings of a key. The write supersedes any older tombstones.
pub const TOMBSTONE_SIBLINGS_MAX: usize = 4;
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
/// Maximum length of a site name.
pub const SITE_NAME_MAX: usize = 32;
/// Maximum length of a cluster name.
pub const CLUSTER_NAME_MAX: usize = 64;

// Placement and ownership changes.

/// Maximum replication factor, summed over all sites.
pub const REPLICAS_MAX: usize = 16;
/// Maximum number of sites in a cluster.
pub const SITES_MAX: usize = 8;
/// Maximum number of replica counts that apply to a single site, summed over all namespaces.
pub const SITE_COPIES_MAX: usize = 64;
/// Number of hash trees whose data a node copies or drops concurrently during an ownership change.
pub const CONCURRENT_COPIES_MAX: usize = 4;

/// Maximum length of a task ID in a request.
pub const TASK_ID_MAX: usize = 128;
/// Number of finished tasks that a node still reports.
pub const FINISHED_TASKS_MAX: usize = 16;
/// Maximum number of paused tasks on one node.
pub const TASKS_PAUSED_MAX: usize = 64;

/// Maximum number of nodes in a cluster.
pub const MEMBERS_MAX: usize = 1024;
/// Maximum number of namespaces in a cluster.
pub const NAMESPACES_MAX: usize = 1024;
/// Number of dropped namespaces that the catalog remembers, so that a node that was down during a drop still deletes
/// the namespace's data when it returns.
pub const DROPPED_NAMESPACES_MAX: usize = 1024;
/// Maximum encoded size of the catalog.
pub const CATALOG_BYTES_MAX: usize = 1024 * 1024;
/// Minimum partition count.
pub const PARTITIONS_MIN: u32 = 16;
/// Maximum partition count.
pub const PARTITIONS_MAX: u32 = 65_536;
/// Default partition count.
pub const PARTITIONS_DEFAULT: u32 = 1024;
/// Maximum weight of a node.
pub const WEIGHT_MAX: u32 = 1_000;
/// Maximum number of times that placement may search in vain for a node with spare capacity. Placement then gives up
/// and leaves some nodes with more than their share. Failed searches are expensive but rare: none occurred in tens of
/// thousands of random rings.
pub const RING_SEARCHES_FAILED_MAX: u32 = 8;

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
/// Number of unsent bytes that a lane may buffer. When the buffer is full, senders wait.
pub const LANE_BUFFER_MAX: usize = 1024 * 1024;
/// Maximum number of requests in flight on a connection. At this limit, the node stops reading from the connection.
pub const REQUESTS_PER_CONNECTION_MAX: usize = 8 * 1024;
/// Maximum total size of the requests in flight on a connection. At this limit, the node stops reading from the
/// connection.
pub const REQUEST_BYTES_PER_CONNECTION_MAX: usize = 128 * 1024 * 1024;
/// Maximum total size of the bulk requests that an endpoint reads or serves at once. Requests from nodes and requests
/// from clients each have a budget of this size. When a budget is used up, further streams are not read until there is
/// space.
pub const BULK_REQUEST_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Requested size of a UDP socket's send and receive buffers.
pub const SOCKET_BUFFER: usize = 4 * 1024 * 1024;
/// Maximum number of lanes that a peer may open on a connection.
pub const LANES_MAX: u32 = 16;
/// Maximum number of open bulk streams per connection.
pub const BULK_STREAMS_MAX: u32 = 64;
/// Maximum number of long polls for the cluster view on one node: one per connection.
pub const WATCHERS_MAX: usize = CONNECTIONS_MAX;
/// Maximum duration of a long poll for the cluster view.
pub const WATCH_MAX: Duration = Duration::from_secs(30);
/// Maximum number of long polls for key changes on one node. A client has one long poll for each prefix that it
/// watches.
pub const KEY_WATCHERS_MAX: usize = 256;
/// Size of the journal of recent changes that a node keeps while keys are watched. If a watcher needs changes that are
/// no longer in the journal, the node scans its stored records instead.
pub const JOURNAL_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Maximum number of changes in one reply.
pub const CHANGES_MAX: usize = 256;
/// Number of keys for which a watch remembers the last delivered state, to drop the duplicates from other owners.
pub const WATCHED_KEYS_MAX: usize = 64 * 1024;
/// Maximum length of a watch's resume token.
pub const RESUME_TOKEN_MAX: usize = 256 * 1024;
/// Maximum number of operations that a client has in flight. Further operations wait. A large request counts as one
/// operation for every [`CLIENT_OPERATION_BYTES`] of its size.
pub const CLIENT_OPERATIONS_MAX: usize = 16 * 1024;
/// Request size that counts as one operation towards [`CLIENT_OPERATIONS_MAX`].
pub const CLIENT_OPERATION_BYTES: usize = 16 * 1024;
/// Maximum number of concurrent attempts of one operation, on different nodes.
pub const CLIENT_ATTEMPTS_MAX: usize = 3;
/// Maximum number of non-owner nodes that a client tries in one pass over the nodes, after all owners of the key have
/// failed.
pub const CLIENT_NON_OWNERS_MAX: usize = 4;
/// Number of keys for which a session remembers a context. The least recently used ones are evicted.
pub const SESSION_KEYS_MAX: usize = 64 * 1024;
/// Maximum number of connections that a node accepts, from clients and peers together.
pub const CONNECTIONS_MAX: usize = 10_000;

/// Maximum number of concurrent handshakes. Further connections are refused.
pub const HANDSHAKES_MAX: usize = 512;
/// Number of concurrent handshakes above which a new peer must first validate its address.
pub const UNVALIDATED_HANDSHAKES_MAX: usize = 64;
/// Number of (node, direction) pairs for which an endpoint counts connections separately.
pub const CONNECTION_COUNTERS_MAX: usize = 2 * MEMBERS_MAX;
/// Number of (address, reason) pairs that a node remembers in order to log each rejected peer only once.
pub const LOGGED_REJECTIONS_MAX: usize = 1024;
/// Maximum size of the file of certificate revocation lists, `tls.crl`.
pub const CRL_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Maximum number of keys that are revoked with `certs revoke`.
pub const REVOCATIONS_MAX: usize = 2_000;
/// Maximum length of an action's description in the audit log, in characters. Longer descriptions are truncated.
pub const AUDIT_ACTION_MAX: usize = 512;
/// Number of (identity, action) pairs that the audit log remembers in order to log a repeated action only once.
pub const AUDIT_REPEATS_MAX: usize = 1024;
/// Timeout of a handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Keepalive interval of a connection without requests in flight. Firewalls typically track UDP flows for two minutes.
/// A NAT that drops its mapping sooner does no harm, because QUIC connections survive a change of the client's address.
pub const IDLE_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(100);
/// Idle timeout of a connection without requests in flight.
pub const IDLE_CONNECTION_TIMEOUT: Duration = Duration::from_secs(330);
/// Time that a draining peer has to answer its outstanding requests.
pub const DRAIN_MAX: Duration = Duration::from_secs(10);
/// Minimum interval between checks of the connections that have requests in flight.
pub const KEEPALIVE_PAUSE_MIN: Duration = Duration::from_millis(20);
/// The earlier name of [`KEEPALIVE_PAUSE_MIN`].
#[deprecated(note = "use `KEEPALIVE_PAUSE_MIN`")]
pub const VIGIL_PAUSE_MIN: Duration = KEEPALIVE_PAUSE_MIN;
/// Size of a connection's buffer for keepalive datagrams, including overhead. The datagrams are never read.
pub const KEEPALIVE_BUFFER: usize = 256;
/// QUIC flow control window of a connection.
pub const RECEIVE_WINDOW: u32 = 32 * 1024 * 1024;
/// QUIC flow control window of a stream.
pub const STREAM_RECEIVE_WINDOW: u32 = 8 * 1024 * 1024;
/// Maximum number of unacknowledged bytes on a connection: the size of the largest frame, plus headroom for the lanes.
pub const SEND_WINDOW: usize = FRAME_MAX + 8 * 1024 * 1024;
/// Initial congestion window. It lets a new connection send about twenty small requests before the first
/// acknowledgement.
pub const INITIAL_WINDOW: u64 = 48 * 1024;
/// Maximum number of grants in a client certificate.
pub const GRANTS_MAX: usize = 64;
/// Maximum length of the name of a client or administrator.
pub const CLIENT_NAME_MAX: usize = 64;
/// Maximum number of addresses of one peer.
pub const ADDRESSES_MAX: usize = 16;

// Batches, scans and backups.

/// Maximum number of keys in a multi-get or multi-put.
pub const BATCH_KEYS_MAX: usize = 1_000;
/// Maximum total size of the keys and values in a multi-put.
pub const BATCH_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Maximum length of a line in an import file. A line must be able to hold a key whose siblings have the maximum total
/// size. Each value may appear twice: as a JSON string with a six-byte escape for every byte, and in base64.
pub const BATCH_LINE_MAX: usize = 8 * (SIBLINGS_BYTES_MAX + KEY_MAX) + RECORD_OVERHEAD_MAX;
/// Maximum number of bytes that an import skips while it searches for the end of a line that is too long.
pub const BATCH_LINE_SKIPPED_MAX: usize = 4 * BATCH_LINE_MAX;
/// Maximum number of keys in a scan page.
pub const SCAN_PAGE_MAX: usize = 1_000;
/// Size after which a scan page ends early.
pub const SCAN_PAGE_BYTES: usize = 1024 * 1024;
/// Number of deleted or expired records that a replica skips before it ends its part of a scan page early.
pub const SCAN_REPLICA_SKIPPED_MAX: usize = 4 * 1024;
/// Number of deleted or expired records that a coordinator skips before it ends a scan page early.
pub const SCAN_SKIPPED_MAX: usize = 16 * 1024;
/// Maximum number of records in one restore request.
pub const RESTORED_RECORDS_MAX: usize = STORE_BATCH_MAX;
/// Size after which a restore request ends early.
pub const RESTORED_BYTES: usize = 256 * 1024;
/// Size after which a block of a backup file ends.
pub const BACKUP_BLOCK_BYTES: usize = 256 * 1024;
/// Maximum size of a backup block. A block can exceed `BACKUP_BLOCK_BYTES`, because its last record is never split.
pub const BACKUP_BLOCK_MAX: usize = BACKUP_BLOCK_BYTES + RECORD_MAX + 2 * STORE_KEY_MAX;
/// Size after which a backup starts a new file.
pub const BACKUP_FILE_BYTES: u64 = 64 * 1024 * 1024;
/// Maximum size of a backup manifest.
pub const BACKUP_MANIFEST_MAX: u64 = 64 * 1024 * 1024;
/// Maximum length of a chain of incremental backups. When a chain has this length, the next backup must be a full
/// backup.
pub const BACKUP_CHAIN_MAX: usize = 1_000;
/// Maximum memory for decoding one key of a Redis dump. This is enough for a value of the maximum size with the maximum
/// number of members. A key that needs more memory could not be stored anyway, and is skipped.
pub const RDB_ENTRY_MAX: usize = 4 * VALUE_MAX;
/// Maximum number of databases in a Redis dump.
pub const RDB_DATABASES_MAX: usize = 1024 * 1024;

// Storage engines.

/// Maximum number of operations that the replica combines into one storage batch.
pub const STORE_BATCH_MAX: usize = 256;
/// Maximum length of a storage key: the user's key, its keyspace and a prefix.
pub const STORE_KEY_MAX: usize = KEY_MAX + KEYSPACE_MAX + 16;
/// Maximum number of reads or mutations in one storage call.
pub const STORE_CALL_MAX: usize = 4 * STORE_BATCH_MAX;
/// Average latency of storage calls above which the store is reported as slow.
pub const STORE_SLOW: Duration = Duration::from_millis(250);
/// Time after which a store that has calls in flight, but completes none, is reported as down.
pub const STORE_STALLED: Duration = Duration::from_secs(10);
/// Interval of a storage engine's maintenance, such as retries and server checks. It is a multiple of the timer slot
/// (see `Env::align_timer`), so that an idle process wakes up once rather than twice.
pub const STORE_MAINTENANCE_INTERVAL: Duration = Duration::from_millis(16 * 64);
/// Interval at which a node records its store's position, which is used to detect a rollback. Each update syncs two
/// files, a large part of an idle node's work.
pub const STORE_POSITION_FILE_INTERVAL: Duration = Duration::from_secs(30);
/// Interval at which the settings and the position of a Redis server are checked.
pub const REDIS_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Sync interval of the embedded engine when syncing is set to `never`.
pub const STORE_UNSYNCED_MAX: Duration = Duration::from_secs(60);
/// Minimum sync interval of the embedded engine.
pub const STORE_SYNC_INTERVAL_MIN: Duration = Duration::from_millis(1);
/// Number of keys of a bucket that the embedded engine deletes before it yields to other writes.
pub const STORE_DELETE_STEP: usize = 1_000;
/// Minimum size of a log file of the embedded engine.
pub const STORE_FILE_MIN: u64 = 1024 * 1024;
/// Maximum size of a log file. As an exception, a write batch that exceeds this size gets a file that is large enough
/// for the batch.
pub const STORE_FILE_MAX: u64 = 512 * 1024 * 1024;
/// Target number of log files. The file size is chosen to give this number, within `STORE_FILE_MIN` and
/// `STORE_FILE_MAX`.
pub const STORE_FILES_SHARE: u64 = 16;
/// Log cleaning (compaction) starts when the size of the garbage exceeds half the size of the live data plus the size
/// of this many log files.
pub const STORE_FILES_SLACK: u64 = 4;
/// Number of bytes of the oldest log file that are cleaned (compacted) for each byte that a write batch appends.
pub const STORE_CLEAN_SHARE: u64 = 3;
/// Number of bytes that are cleaned with each write batch, in addition to the amount given by [`STORE_CLEAN_SHARE`].
pub const STORE_CLEAN_MIN: u64 = 1024;
/// Size of one step of background log cleaning.
pub const STORE_CLEAN_PIECE: u64 = 256 * 1024;
/// Maximum number of background log cleaning steps per maintenance interval.
pub const STORE_CLEAN_PIECES: usize = 64;
/// Number of spaced attempts in a row that must fail before the embedded engine treats unreadable data as corrupt. They
/// span at least three minutes.
pub const STORE_READ_TRIES: u32 = 19;
/// Minimum time between two of the attempts that [`STORE_READ_TRIES`] counts.
pub const STORE_READ_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of unreadable values whose attempts are counted at the same time.
pub const STORE_FAILING_VALUES_MAX: usize = 16_384;
/// Maximum number of unreadable values that are read again per maintenance interval.
pub const STORE_READ_RETRIES_PER_TICK: usize = 256;
/// Immediate retries of a read that failed with EIO.
pub const STORE_MEDIA_ERROR_RETRIES: u32 = 2;
/// Bytes of the next log file that are preallocated between two syncs.
pub const STORE_FILL_PIECE: u64 = 1024 * 1024;
/// Bytes by which a log file is truncated in one step.
pub const STORE_TRIM_PIECE: u64 = 8 * 1024 * 1024;
/// Amount of unsynced data above which the embedded engine syncs without waiting for the end of the sync interval.
pub const STORE_UNSYNCED_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// Maximum size of a value in the embedded engine's cache.
pub const STORE_CACHED_VALUE_MAX: usize = 1024 * 1024;
/// Maximum delay between attempts to write to a failed disk, in maintenance intervals. The node rejects writes for
/// up to this long after an operator has freed space.
pub const STORE_RECOVERY_PAUSE_MAX: u32 = 7;
/// Maximum number of records in a page of a header scan with the Redis engine. The server reads whole records in a
/// script, which blocks its other commands for several microseconds per record.
pub const REDIS_HEADER_PAGE_MAX: usize = TREE_PAGE_MAX;
/// Maximum delay between attempts to reconnect to Redis.
pub const REDIS_BACKOFF_MAX: Duration = Duration::from_secs(2);
/// Initial delay between attempts to reconnect to Redis.
pub const REDIS_BACKOFF_MIN: Duration = Duration::from_millis(50);
/// Maximum size of the file in which a node records its store's position.
pub const STORE_POSITION_FILE_MAX: u64 = 4 * 1024;

// Admission control.

/// Number of keys that a node coordinates for clients concurrently.
pub const CLIENT_WORK_MAX: usize = 2 * 1024;
/// Number of keys that may wait for admission. Further requests are rejected.
pub const CLIENT_WORK_WAITING_MAX: usize = 16 * 1024;
/// Number of keys that a node reads or writes for other nodes concurrently. Further requests are rejected.
pub const NODE_WORK_MAX: usize = 64 * 1024;
/// Maximum total size of the admitted and waiting requests. Requests from nodes and requests from clients each have a
/// budget of this size.
pub const WORK_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Capacity of a rate limit's token bucket. The bucket holds as many tokens as are refilled in this time.
pub const RATE_BURST: Duration = Duration::from_secs(1);
/// Maximum time for which a rate limit rejects requests because of earlier traffic. Traffic above the limit puts the
/// token bucket into debt, and the debt is capped at the amount that is refilled in this time.
pub const RATE_DEBT_MAX: Duration = Duration::from_secs(60);
/// Number of recently active clients that have their own token buckets on a node. Further clients share one bucket.
pub const RATE_LIMITED_NAMES_MAX: usize = 16 * 1024;
/// Capacity of the replica's queue. When the queue is full, callers wait.
pub const REPLICA_QUEUE_MAX: usize = 4 * 1024;
/// Maximum number of write loops in a node. The loops share one log, which limits the gain from further loops.
pub const WRITE_LOOPS_MAX: usize = 8;

// Gossip transport and keys.

/// Requested size of the gossip socket's send and receive buffers.
pub const GOSSIP_SOCKET_BUFFER: usize = 1024 * 1024;
/// Maximum number of gossip requests in flight over QUIC. Further pings and state synchronisations fail.
pub const GOSSIP_STREAMS_MAX: usize = 256;
/// Capacity of the gossip task's command queue. When the queue is full, callers wait.
pub const GOSSIP_QUEUE_MAX: usize = 1024;
/// Number of consecutive datagrams that the gossip task handles while commands are waiting.
pub const GOSSIP_RECEIVE_BURST: usize = 64;
/// Timeout of a query to the gossip task.
pub const GOSSIP_QUERY_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of gossip messages that are deferred until a missing certificate arrives. Beyond this, the oldest
/// messages are dropped.
pub const GOSSIP_DEFERRED_MAX: usize = 64;
/// Maximum number of concurrent gossip handshakes.
pub const GOSSIP_HANDSHAKES_MAX: usize = 16;
/// Number of member certificates that a node remembers.
pub const CREDENTIALS_MAX: usize = 4 * MEMBERS_MAX;
/// Maximum number of certificates that one handshake requests.
pub const CREDENTIALS_WANTED_MAX: usize = 64;
/// Maximum size of the files that store the members, their certificates and the gossip keys.
pub const MEMBERS_FILE_MAX: u64 = 64 * 1024 * 1024;
/// Maximum number of keys in the gossip keyring. Removed keys count, because they must be remembered.
pub const KEYS_MAX: usize = 256;
/// Time that a node waits before it encrypts with a new key, so that the key can reach the other members first.
pub const KEY_ACTIVATION_DELAY: Duration = Duration::from_secs(10);
/// Size of the replay window for one sender's datagrams. Older datagrams count as replays. Must be a multiple of 64.
pub const REPLAY_WINDOW: usize = 1024;
/// Number of senders for which a node keeps a replay window. Beyond this, the sender that has been silent longest is
/// evicted.
pub const GOSSIP_SENDERS_MAX: usize = 2 * MEMBERS_MAX;
/// A gossip datagram is normally rejected as old if its process ID is lower than the last ID seen from its sender. But
/// the sender may have restarted with its clock set back, so the lower ID is accepted once the sender has been silent
/// for this long.
pub const PROCESS_ID_RESET_TIMEOUT: Duration = Duration::from_secs(10);

// Requests, consensus, garbage collection and hints.

/// Maximum timeout of a request.
pub const DEADLINE_MAX: Duration = Duration::from_secs(300);
/// Maximum number of writes and read repairs that a node completes in the background after it has replied to the
/// client. At this limit, a request waits for its slow replicas instead of leaving that work to the background.
pub const BACKGROUND_MAX: usize = 4 * 1024;
/// Maximum number of writes that a node sends to another site in the background at one time. Further writes are
/// delivered by hinted handoff.
pub const SITE_TRANSIT_WRITES_MAX: usize = 8 * 1024;
/// Maximum total size of the writes that a node sends to another site in the background at one time.
pub const SITE_TRANSIT_BYTES_MAX: usize = 32 << 20;
/// Maximum size of a record whose value every owner returns in a direct read. Only the nearest owner returns a larger
/// value.
pub const DIRECT_READ_BYTES_MAX: usize = 4 << 10;
/// Maximum number of open Paxos promises on one node. Beyond this, the node discards all promises, just as it does when
/// it restarts.
pub const PROMISES_MAX: usize = 64 * 1024;
/// Maximum number of operations that one consensus round applies to a key.
pub const ROUND_OPERATIONS_MAX: usize = 256;
/// Maximum number of requests that one consensus proposal applies. It is half of `SUPERSEDED_MAX`, because the next
/// proposal must have space both for its own request IDs and for those of the previous proposal.
pub const PROPOSAL_REQUESTS_MAX: usize = SUPERSEDED_MAX / 2;
/// Maximum number of proposals in one message.
pub const PROPOSALS_PER_MESSAGE_MAX: usize = 64;
/// Timeout of a fence request, which makes another node reject all ballots up to a given ballot.
pub const FENCE_TIMEOUT: Duration = Duration::from_secs(10);
/// The assumed time since the first attempt of a retried write, if the client does not report that time.
pub const RETRY_AGE_ASSUMED: Duration = Duration::from_secs(10);
/// Lowest valid `storage.reap_after_ms`. When a tombstone reaches this age, every request that started before the
/// tombstone was written has ended.
pub const REAP_AFTER_MIN: Duration = Duration::from_secs(2 * DEADLINE_MAX.as_secs());
/// How long a round of garbage collection waits for delayed messages, which may still arrive after their senders have
/// timed out.
pub const GC_GRACE: Duration = DEADLINE_MAX;
/// How long a round of garbage collection waits for a member to finish the work that it has in flight.
pub const GC_DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of hash trees in one round of garbage collection.
pub const GC_TREES_MAX: usize = 4 * PARTITIONS_MAX as usize;
/// Interval between two passes that count tombstones and look for values that expire soon.
pub const SURVEY_INTERVAL: Duration = Duration::from_secs(120);
/// How long before its expiry a value enters the queue of expiring values. When a queued value expires, its record is
/// rewritten without the value, which is called stripping.
pub const EXPIRY_HORIZON: Duration = Duration::from_secs(300);
/// Maximum memory of the queue of expiring values.
pub const EXPIRY_QUEUE_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Minimum total size of an expired record's values for the record to be stripped (rewritten without them). Below this
/// size, the rewrite costs more than it saves.
pub const STRIPPED_VALUE_MIN: usize = 64;
/// The highest dot counter that garbage collection accepts. When a node removes a record, it looks up its own counter
/// in the record's context, and from then on assigns only higher counters, for all keys. Clients can put any counter
/// into a context, so an implausibly high counter must not affect all keys in this way. A node therefore does not
/// remove a record in which its own counter exceeds this limit.
pub const REAP_COUNT_MAX: u64 = 1 << 60;
/// Each time a node starts, it takes a new range of dot counters. This is the base-2 logarithm of the size of that
/// range, which bounds the number of versions that the node can create for one key before it restarts.
pub const COUNTS_PER_START_BITS: u32 = 32;
/// Maximum number of times that a node can start on the same store and still get a new range of dot counters.
pub const STARTS_MAX: u64 = (1 << 26) - 1;
/// Maximum number of keys in one request that asks another owner which versions it has already removed.
pub const DROPPED_KEYS_MAX: usize = 256;
/// Time for which a node remembers that a write request was superseded, in order to discard delayed duplicates. The
/// node may forget a request sooner if it has more than [`REPLACED_MIN`] requests to remember.
pub const REPLACED_RETENTION: Duration = Duration::from_secs(2 * DEADLINE_MAX.as_secs());
/// Maximum number of retry markers that may wait to be stored. A retry marker records the request ID of a retried
/// write. At this limit, further retried requests are rejected.
pub const PENDING_RETRY_MARKERS_MAX: usize = 65_536;
/// Number of stored retry markers above which a node warns that it is unable to delete old markers.
pub const RETRY_MARKERS_WARNING: usize = 1_000_000;
/// Number of superseded requests that a node is guaranteed to remember. A table of this many requests takes about 36
/// MiB.
pub const REPLACED_MIN: usize = 1_600_000;
/// Maximum number of individual hints for one unreachable node. Beyond this, only the bucket of a missed write is
/// recorded, and the whole bucket is repaired later.
pub const HINTS_PER_TARGET_MAX: u64 = 1_000_000;
/// If a node holds at most this many hints for a peer, anti-entropy with that peer waits until the hints are delivered.
/// If there are more hints, anti-entropy and hint delivery run concurrently.
pub const HINTS_BEFORE_SYNC_MAX: u64 = 10_000;
/// Number of hints that are read, delivered and deleted together.
pub const HINT_PAGE_MAX: usize = 256;
/// Maximum number of hints in one message. A message also ends when its records reach [`SYNC_BYTES`].
pub const HINTS_IN_MESSAGE_MAX: usize = 256;
/// If a message of hinted records is larger than this, the sender first asks the target which of the records it already
/// has.
pub const HINTS_PROBE_BYTES: usize = 256 * 1024;

// Diagnostics and the admin listener.

/// Maximum length of the log filters that can be set at run time.
pub const LOG_FILTER_MAX: usize = 4 * 1024;
/// Number of slow requests that are logged per second. The rest are only counted.
pub const SLOW_LOGGED_PER_SECOND: u32 = 10;
/// Maximum number of namespaces whose settings a node reports for comparison with other nodes. Gossip compares a hash
/// of the settings of all namespaces.
pub const REPORTED_NAMESPACES_MAX: usize = 32;
/// Maximum number of requests that a node explains (traces step by step for the client) concurrently.
pub const EXPLAINED_MAX: usize = 64;
/// Maximum number of calls to peers that are recorded for one request that is traced step by step.
pub const EXPLAINED_PEERS_MAX: usize = 256;
/// The open-file limit that a process requests if its current limit is lower.
pub const OPEN_FILES: u64 = 65_536;
/// A node warns at startup if its open-file limit is below this, because a large store may need more.
pub const OPEN_FILES_MIN: u64 = 4_096;
/// Number of connections that the admin listener serves at once. Further ones wait in the listen backlog.
pub const ADMIN_CONNECTIONS_MAX: usize = 64;
/// Maximum size of a request to the admin listener, including headers.
pub const ADMIN_REQUEST_MAX: usize = 16 * 1024;
/// Maximum number of headers in a request to the admin listener.
pub const ADMIN_HEADERS_MAX: usize = 64;
/// Timeout for reading the headers of a request to the admin listener.
pub const ADMIN_HEADERS_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum lifetime of a connection to the admin listener, which serves one request.
pub const ADMIN_CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for querying the size of the store for metrics and status.
pub const STORE_SIZE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which the size of the store is cached.
pub const STORE_SIZE_CACHE_TTL: Duration = Duration::from_secs(1);

// The Redis listener.

/// Maximum number of connections. Further ones receive an error and are closed.
pub const REDIS_CONNECTIONS_MAX: usize = 10_240;
/// Maximum number of commands of one connection that run concurrently. Further commands are not read until one
/// finishes.
pub const REDIS_IN_FLIGHT_MAX: usize = 128;
/// Maximum length of an inline command.
pub const REDIS_INLINE_MAX: usize = 64 * 1024;
/// Maximum number of arguments of a command.
pub const REDIS_ARGS_MAX: usize = 1024 * 1024;
/// Maximum size of a command.
pub const REDIS_COMMAND_MAX: usize = BATCH_BYTES_MAX + 1024 * 1024;
/// Maximum number of arguments of a command before authentication.
pub const REDIS_UNAUTHENTICATED_ARGS_MAX: usize = 10;
/// Maximum length of an argument before authentication.
pub const REDIS_UNAUTHENTICATED_ARG_MAX: usize = 16 * 1024;
/// Maximum size of an incomplete command before authentication.
pub const REDIS_UNAUTHENTICATED_BYTES: usize = 20 * 1024;
/// Time in which a client must complete the TLS handshake and authenticate.
pub const REDIS_LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Idle time after which TCP keepalive probes a client. Three probes follow at a third of this interval, as in Redis.
pub const REDIS_KEEPALIVE: Duration = Duration::from_secs(300);
/// Maximum size of the commands that a connection accepts while it waits for the client to read replies.
pub const REDIS_BACKLOG_MAX: usize = 64 * 1024 * 1024;
/// Time after which a connection with a full backlog is closed if the client reads nothing.
pub const REDIS_UNREAD_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after which a closing connection drops its last replies if the client reads nothing.
pub const REDIS_CLOSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Buffer budget of one connection for commands and replies. A single command or reply may exceed it.
pub const REDIS_CONNECTION_BYTES: usize = 16 * 1024 * 1024;
/// Buffer budget of all connections together. When this budget is used up, large values are rejected, and a connection
/// that keeps sending is closed.
pub const REDIS_BUFFERS_MAX: usize = 256 * 1024 * 1024;
/// Size up to which replies are coalesced before they are sent.
pub const REDIS_FLUSH_BYTES: usize = 64 * 1024;
/// Maximum size of a reply.
pub const REDIS_REPLY_MAX: usize = 64 * 1024 * 1024;
/// Maximum number of commands in a transaction.
pub const REDIS_TRANSACTION_COMMANDS_MAX: usize = 100_000;
/// A transaction with at most this many commands on one key runs directly on a network thread. A longer transaction
/// runs on a worker thread, like a script.
pub const REDIS_TRANSACTION_INLINE_MAX: usize = 32;
/// Maximum size of the commands in a transaction. Each argument counts for 32 bytes more than its length.
pub const REDIS_TRANSACTION_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Maximum size of the replies to the commands in a transaction.
pub const REDIS_TRANSACTION_REPLY_MAX: usize = 32 * 1024 * 1024;
/// Maximum number of bytes that a transaction scans or copies for one key. Each command is charged the size of the
/// key's whole value.
pub const REDIS_TRANSACTION_WORK_MAX: u64 = 2 * 1024 * 1024 * 1024;
/// How long a `WATCH` stays valid if the watched key has no record.
pub const REDIS_WATCH_ABSENT_MAX: Duration = Duration::from_secs(120);
/// The longest time for which an `EXEC` that has already started may keep running after its `WATCH` has expired.
pub const REDIS_WATCH_COMMIT_MAX: Duration = Duration::from_secs(30);
/// Number of databases that exist even if `redis.databases` lists fewer.
pub const REDIS_DATABASES: usize = 16;
/// Maximum number of entries in a node's `SLOWLOG`.
pub const REDIS_SLOWLOG_MAX: usize = 1024;
/// Maximum number of times that `RENAME` starts over because one of its keys has changed.
pub const REDIS_RENAME_ATTEMPTS_MAX: usize = 16;
/// The time for which a node reports a limitation after a Redis client last hit it.
pub const REDIS_LIMITATION_RETENTION: Duration = Duration::from_secs(3600);
/// Maximum number of different commands or scripts that a node lists for one limitation. The rest are counted together.
pub const REDIS_LIMITATION_SUBJECTS_MAX: usize = 16;
/// Maximum number of clients that a node lists for each of those commands or scripts.
pub const REDIS_LIMITATION_CLIENTS_MAX: usize = 3;
/// Maximum number of bytes that are kept of the name of such a command or client.
pub const REDIS_LIMITATION_NAME_MAX: usize = 64;
/// Number of records of a namespace that `INFO` examines before it extrapolates the number of keys.
pub const REDIS_KEYSPACE_SAMPLE: u64 = 10_000;
/// Maximum number of keys in a reply.
pub const REDIS_LISTED_MAX: usize = 1_000_000;

// Pub/sub.

/// Maximum size of the messages that a node keeps for the other nodes to read.
pub const PUBSUB_LOG_BYTES: usize = 64 * 1024 * 1024;
/// Minimum age at which a message that is kept for the other nodes may be freed.
pub const PUBSUB_RETENTION: Duration = Duration::from_secs(10);
/// Size at which a batch of messages between two nodes ends.
pub const PUBSUB_BATCH_BYTES: usize = 1024 * 1024;
/// Time for which a publisher or a query waits for another node.
pub const PUBSUB_ACK_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time for which a node keeps another node's long poll open. If no message arrives in this time, the node
/// sends an empty reply.
pub const PUBSUB_HEARTBEAT: Duration = Duration::from_secs(1);
/// Time without a reply from a peer after which a node disconnects its subscribers.
pub const PUBSUB_SILENCE_MAX: Duration = Duration::from_secs(4);
/// Time after which a subscription fails if most nodes are unreachable.
pub const PUBSUB_SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum size of the unread messages of one subscriber. Beyond it, the subscriber is disconnected.
pub const PUBSUB_SUBSCRIBER_BYTES: usize = 32 * 1024 * 1024;
/// Maximum memory of the unread messages of all subscribers on a node. Beyond this limit, the slowest subscribers are
/// disconnected.
pub const PUBSUB_QUEUED_BYTES: usize = 256 * 1024 * 1024;
/// Maximum memory of the subscriptions on a node.
pub const PUBSUB_SUBSCRIPTION_BYTES: usize = 64 * 1024 * 1024;
/// Maximum total length of the distinct subscription patterns on a node. Only the part of each pattern from its first
/// to its last wildcard is counted. Matching a message takes at most this many steps for each byte of the channel name.
pub const PUBSUB_PATTERN_BYTES: usize = 8 * 1024;
/// Maximum number of steps that matching the pattern of `PUBSUB CHANNELS` could take on one node.
pub const PUBSUB_QUERY_STEPS: usize = 128 * 1024 * 1024;

const _: () = assert!(PUBSUB_BATCH_BYTES + 2 * VALUE_MAX <= FRAME_MAX && PUBSUB_SUBSCRIPTION_BYTES <= FRAME_MAX);
const _: () = assert!(2 * VALUE_MAX <= PUBSUB_SUBSCRIBER_BYTES && 2 * REDIS_CONNECTION_BYTES <= PUBSUB_LOG_BYTES);
const _: () = assert!(2 * PUBSUB_HEARTBEAT.as_secs() < PUBSUB_SILENCE_MAX.as_secs());

// Lua scripts.

/// Maximum size of a script's source code.
pub const SCRIPT_SOURCE_MAX: usize = 256 * 1024;
/// Maximum number of scripts that a node runs at a time. Further ones wait.
pub const SCRIPT_THREADS_MAX: usize = 16;
/// Time after which a consensus round starts no further script. The remaining scripts wait for the next round.
pub const SCRIPT_BATCH_TIME: Duration = Duration::from_millis(50);
/// Maximum size of a script's reply, and of the messages that the script publishes.
pub const SCRIPT_OUTPUT_MAX: usize = 16 * 1024 * 1024;
/// Maximum nesting depth of a table that a script returns, encodes or decodes.
pub const SCRIPT_NESTING_MAX: usize = 128;
/// Maximum number of nested repetitions and captures in a Lua pattern.
pub const SCRIPT_PATTERN_DEPTH_MAX: usize = 200;
/// Maximum number of scripts in a node's cache. The least recently used script is evicted.
pub const SCRIPT_CACHE_COUNT_MAX: usize = 4096;
/// Maximum total size of the scripts in a node's cache.
pub const SCRIPT_CACHE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Memory that a thread's Lua state may keep between scripts, mostly as compiled code. A larger state is discarded.
pub const SCRIPT_IDLE_STATE_MAX: usize = 2 * 1024 * 1024;
/// Maximum number of messages from `redis.log` that a node logs per second.
pub const SCRIPT_LOGGED_PER_SECOND: u32 = 10;
/// Timeout of a request to the script cache of another node.
pub const SCRIPT_PEER_TIMEOUT: Duration = Duration::from_millis(500);

// Anti-entropy and background work.

/// Total number of hash tree leaves on a node, per replication factor. A leaf takes 16 bytes.
pub const TREE_LEAVES_MAX: u32 = 1 << 18;
/// Minimum number of leaves of a hash tree.
pub const TREE_LEAVES_MIN: u32 = 4;
/// A node builds a partition's hash trees by reading its records page by page, and tracks the writes that happen during
/// each read. This is the maximum number of tracked writes. If there are more, the page is read again.
pub const TREE_WRITTEN_MAX: usize = 16 * 1024;
/// Maximum number of records in a page that is read to build the hash trees.
pub const TREE_PAGE_MAX: usize = 256;
/// Size after which a page that is read to build the hash trees ends early.
pub const TREE_PAGE_BYTES: usize = 256 * 1024;
/// Interval at which each partition is rescanned to verify its trees.
pub const TREE_CHECK_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// Maximum size of the file that stores the trees while the node is down.
pub const TREE_FILE_MAX: u64 = 128 * 1024 * 1024;
/// Interval at which an idle node checks for changes that raise no event: the state of its store and its connections,
/// and whether work is due. Most of the cost of a check is waking up the process, so the checks run when the process is
/// already awake (see `Env::idle_tick`).
pub const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time between two runs of the tasks that poll with `Env::idle_tick`. There are five such tasks, so each task
/// runs once per `POLL_INTERVAL`.
pub const POLL_SPACING: Duration = Duration::from_millis(200);
/// Interval at which each tree is compared with the tree of each other owner.
pub const SYNC_INTERVAL: Duration = Duration::from_secs(30);
/// The comparison interval if the local tree has not changed. If the peer's tree has changed, the peer starts the
/// comparison.
pub const SYNC_INTERVAL_UNCHANGED: Duration = Duration::from_secs(300);
/// Maximum number of tree roots in one message.
pub const SYNC_ROOTS_MAX: usize = 512;
/// Maximum number of tree node hashes in one message.
pub const SYNC_SUMS_MAX: usize = 1024;
/// Maximum number of record digests in one request.
pub const SYNC_DIGESTS_MAX: usize = 2 * 1024;
/// Number of records that a responder examines before it ends its reply early.
pub const SYNC_SCANNED_MAX: usize = 4 * 1024;
/// Size after which a message of records ends early.
pub const SYNC_BYTES: usize = 64 * 1024;
/// Maximum number of records in one message.
pub const SYNC_RECORDS_MAX: usize = 64;
/// Number of records that background work writes before it yields to requests. An exchange that restores a missing
/// replica writes up to [`SYNC_RECORDS_MAX`] records instead.
pub const BACKGROUND_WRITE_STEP: usize = 16;
/// Number of records that background work drops before it yields to requests. Dropping is cheaper than writing.
pub const BACKGROUND_DROP_STEP: usize = 64;
/// Number of recent writes for which a node remembers when they were sent. If more writes than this arrive while an
/// overwrite is delayed, the overwrite may leave siblings.
pub const SEND_TIMES_MAX: usize = 4096;
/// Number of record pages that a node assembles for its peers concurrently.
pub const SYNC_CONCURRENT_PAGES_MAX: usize = 4;

// Configuration and certificates.

/// Maximum size of a configuration file.
pub const CONFIG_FILE_MAX: u64 = 1024 * 1024;
/// Maximum size of the file `redis.users`.
pub const USERS_FILE_MAX: u64 = 64 * 1024 * 1024;
/// Maximum validity of an issued certificate, in days.
pub const CERTIFICATE_DAYS_MAX: u32 = 36_500;
/// Maximum number of host names and addresses in a node certificate, in addition to the node's name.
pub const CERTIFICATE_HOSTS_MAX: usize = 64;
/// Maximum size of a certificate or key file.
pub const PEM_FILE_MAX: u64 = 1024 * 1024;

// The SWIM protocol.

/// Maximum size of an outgoing gossip datagram, after encryption. This size avoids fragmentation on common networks.
/// Among them, WireGuard has the smallest MTU, 1420 bytes, of which the IPv6 and UDP headers take 48.
pub const GOSSIP_DATAGRAM_SENT_MAX: usize = 1_372;
/// Maximum size of an incoming gossip datagram. Earlier releases send larger datagrams than this release does.
pub const GOSSIP_DATAGRAM_MAX: usize = 1_400;
/// Maximum overhead of encrypting a gossip datagram.
pub const GOSSIP_SEAL_MAX: usize = 64;
/// Minimum plaintext capacity of a gossip datagram: the header and one signed member record.
pub const GOSSIP_PLAIN_MIN: usize = GOSSIP_RECORD_MAX + GOSSIP_HEADER_MAX + 32;
/// Maximum size of a gossip datagram's header, which identifies the sender and the receiver.
pub const GOSSIP_HEADER_MAX: usize = 64;
/// Maximum number of messages in one gossip datagram.
pub const GOSSIP_PARTS_MAX: usize = 256;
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
/// Maximum incarnation number. It is far above any wall-clock time in microseconds.
pub const INCARNATION_MAX: u64 = 1 << 56;
/// Number of members that are remembered, including those that are dead or have left. The members that have been absent
/// longest are evicted.
pub const MEMBERS_REMEMBERED_MAX: usize = 2 * MEMBERS_MAX;
/// Maximum number of accusers (members that reported a failed probe) that are listed for a suspect member.
pub const ACCUSERS_MAX: usize = 4;
/// Maximum number of members that a node probes concurrently.
pub const PROBES_MAX: usize = 128;
/// Maximum number of concurrent indirect probes that a node performs on behalf of other members.
pub const RELAYS_MAX: usize = 256;
/// Maximum size of one state synchronisation message.
pub const GOSSIP_SYNC_MAX: usize = 512 * 1024;
/// Maximum total size of the member records in one state synchronisation message. The remaining records follow in
/// further messages.
pub const GOSSIP_SYNC_RECORDS: usize = 256 * 1024;
/// Maximum number of messages of one state synchronisation, in each direction.
pub const GOSSIP_SYNC_ROUNDS: u32 = 16;
/// Maximum number of seed addresses.
pub const SEEDS_MAX: usize = 64;

// The `dev` and `bench` commands.

/// Maximum number of nodes that `dynamomini dev` runs.
pub const DEV_NODES_MAX: u16 = 32;
/// Bytes at the end of a log file that are searched for its last lines.
pub const LOG_TAIL_MAX: u64 = 16 * 1024;
/// Maximum size of a reply that `dynamomini dev` reads from its Redis servers.
pub const DEV_REDIS_REPLY_MAX: u64 = 64 * 1024;

/// Maximum number of clients of `dynamomini bench`. Each has its own connections.
pub const BENCH_CLIENTS_MAX: usize = 256;
/// Maximum number of operations in flight in `dynamomini bench`.
pub const BENCH_IN_FLIGHT_MAX: usize = 64 * 1024;
/// Maximum open-loop rate of `dynamomini bench`, in operations per second.
pub const BENCH_RATE_MAX: u64 = 10_000_000;
/// Maximum number of keys in a data set of `dynamomini bench`. Key numbers have twelve digits, and inserts may double
/// the count.
pub const BENCH_KEYS_MAX: u64 = 500_000_000_000;
/// Number of keys whose causal contexts `dynamomini bench` remembers. Writes to other keys are sent without a context,
/// and the benchmark report says so.
pub const BENCH_CONTEXTS_MAX: usize = 1_000_000;
/// Maximum latency that the histograms of `dynamomini bench` resolve.
pub const BENCH_LATENCY_MAX: Duration = Duration::from_secs(600);
/// Maximum number of intervals in the time series of `dynamomini bench`. Later intervals are omitted.
pub const BENCH_POINTS_MAX: usize = 10_000;

const _: () = assert!(DEADLINE_MAX.as_secs() < BENCH_LATENCY_MAX.as_secs(), "the histograms must cover every timeout");
const _: () = assert!(BENCH_CLIENTS_MAX <= CONNECTIONS_MAX && BENCH_CLIENTS_MAX <= BENCH_IN_FLIGHT_MAX);
const _: () = assert!(FRAME_MAX <= BULK_REQUEST_BYTES_MAX && BULK_REQUEST_BYTES_MAX <= WORK_BYTES_MAX);
const _: () = assert!(FRAME_MAX <= WORK_BYTES_MAX, "the largest request must be admitted");
const _: () = assert!(BATCH_KEYS_MAX <= CLIENT_WORK_MAX && BATCH_KEYS_MAX <= NODE_WORK_MAX);
const _: () =
    assert!(CLIENT_WORK_MAX < NODE_WORK_MAX, "a request that one node admitted must not be rejected by the next");
const _: () = assert!(2 * CATALOG_BYTES_MAX <= FRAME_MAX, "a catalog with a layout must fit a frame");
const _: () = assert!(REDIS_TRANSACTION_BYTES_MAX <= FRAME_MAX / 2 && REDIS_TRANSACTION_REPLY_MAX <= FRAME_MAX / 2);
const _: () = assert!(
    REDIS_WATCH_ABSENT_MAX.as_secs() + REDIS_WATCH_COMMIT_MAX.as_secs() <= GC_GRACE.as_secs() / 2,
    "a tombstone that is written after a WATCH must still exist at its EXEC"
);
const _: () = assert!(VALUE_MAX <= SIBLINGS_BYTES_MAX, "one value must fit among the siblings");
const _: () = assert!(RECORD_MAX + KEY_MAX + 1024 <= FRAME_MAX, "a record with its key must fit a frame");
const _: () = assert!(BATCH_BYTES_MAX + BATCH_KEYS_MAX * 64 <= FRAME_MAX, "a batch must fit a frame");
const _: () = assert!(STORE_CALL_MAX >= BATCH_KEYS_MAX, "a multi-get must fit one call to the storage");
const _: () = assert!(STORE_CALL_MAX < 7_000, "a script in Redis can unpack only about 8,000 arguments");
const _: () = assert!(STORE_CACHED_VALUE_MAX <= RECORD_MAX, "the cache limit must not exceed the record limit");
const _: () = assert!(BATCH_BYTES_MAX / CLIENT_OPERATION_BYTES < CLIENT_OPERATIONS_MAX, "a batch must be admitted");
const _: () = assert!(
    SYNC_BYTES <= COMPRESSED_FRAME_MAX && COMPRESSED_FRAME_MAX <= FRAME_MAX,
    "anti-entropy messages must be compressible"
);
const _: () = assert!(LANE_FRAME_MAX < LANE_BUFFER_MAX, "a lane must hold more than one frame");
const _: () = assert!(FRAME_MAX <= REQUEST_BYTES_PER_CONNECTION_MAX, "the largest request must be admitted");
const _: () = assert!(
    3 * IDLE_KEEPALIVE_INTERVAL.as_secs() < IDLE_CONNECTION_TIMEOUT.as_secs(),
    "a connection must survive two lost keepalives"
);
const _: () = assert!(UNVALIDATED_HANDSHAKES_MAX < HANDSHAKES_MAX && HANDSHAKES_MAX < CONNECTIONS_MAX);
const _: () = assert!(REPLAY_WINDOW.is_multiple_of(64) && GOSSIP_SENDERS_MAX >= MEMBERS_MAX);
const _: () = assert!(
    ADMIN_HEADERS_TIMEOUT.as_secs() < ADMIN_CONNECTION_TIMEOUT.as_secs(),
    "reading the headers must leave time for the response"
);
const _: () = assert!(PARTITIONS_MIN.is_power_of_two() && PARTITIONS_MAX.is_power_of_two());
const _: () = assert!(RESTORED_BYTES + RECORD_MAX + RESTORED_RECORDS_MAX * (KEY_MAX + 64) <= FRAME_MAX);
const _: () = assert!(RESTORED_RECORDS_MAX <= DROPPED_KEYS_MAX && RESTORED_RECORDS_MAX <= STORE_BATCH_MAX);
const _: () = assert!(SCAN_PAGE_BYTES + RECORD_MAX <= FRAME_MAX, "a page ends after the record that fills it");
const _: () = assert!(GOSSIP_PLAIN_MIN <= GOSSIP_DATAGRAM_SENT_MAX - GOSSIP_SEAL_MAX, "a record must fit a datagram");
const _: () = assert!(GOSSIP_DATAGRAM_SENT_MAX <= GOSSIP_DATAGRAM_MAX, "every outgoing datagram must be accepted");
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
const _: () = assert!(GOSSIP_SYNC_RECORDS + MEMBERS_REMEMBERED_MAX * 96 <= GOSSIP_SYNC_MAX);
const _: () = assert!(TREE_LEAVES_MAX.is_power_of_two() && TREE_LEAVES_MIN.is_power_of_two());
const _: () = assert!(TREE_LEAVES_MIN * PARTITIONS_MAX <= TREE_LEAVES_MAX, "all trees of a node stay within bounds");
const _: () = assert!(TREE_PAGE_MAX <= SCAN_PAGE_MAX && SYNC_RECORDS_MAX <= BATCH_KEYS_MAX);
const _: () = assert!(BACKGROUND_WRITE_STEP <= SYNC_RECORDS_MAX && BACKGROUND_WRITE_STEP <= STORE_BATCH_MAX);
const _: () = assert!(BACKGROUND_WRITE_STEP <= BACKGROUND_DROP_STEP && BACKGROUND_DROP_STEP <= STORE_BATCH_MAX);
const _: () = assert!(
    SYNC_BYTES + RECORD_MAX + SYNC_DIGESTS_MAX * 16 <= FRAME_MAX,
    "a reply ends after the record that fills it"
);
const _: () = assert!(SYNC_ROOTS_MAX * 32 <= LANE_FRAME_MAX && SYNC_SUMS_MAX * 32 <= LANE_FRAME_MAX);
const _: () = assert!(REAP_AFTER_MIN.as_secs() > DEADLINE_MAX.as_secs(), "a tombstone must outlive older requests");
const _: () = assert!(SYNC_INTERVAL.as_secs() < SYNC_INTERVAL_UNCHANGED.as_secs());
const _: () =
    assert!(STARTS_MAX << COUNTS_PER_START_BITS < REAP_COUNT_MAX, "the records of every start must be removable");
const _: () = assert!(REAP_AFTER_MIN.as_secs() >= 2 * GC_GRACE.as_secs(), "every round gets the full grace period");
const _: () = assert!(GC_TREES_MAX * 16 <= FRAME_MAX, "the trees of a round must fit in a frame");
const _: () = assert!(SURVEY_INTERVAL.as_secs() < EXPIRY_HORIZON.as_secs(), "a value is queued before it expires");
const _: () = assert!(2 * SCRIPT_OUTPUT_MAX < FRAME_MAX, "the reply and the messages of a script must fit in a frame");
const _: () = assert!(SCRIPT_SOURCE_MAX <= SCRIPT_CACHE_BYTES_MAX, "the largest script must fit in the cache");
