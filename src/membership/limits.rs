//! The limits of gossip, together with the [shared limits](dynamomini_common::limits).

use std::time::Duration;

pub use dynamomini_common::limits::*;

// Gossip transport and keys.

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

// Diagnostics and the admin listener.

/// Maximum number of requests that a node explains (traces step by step for the client) concurrently.
pub const EXPLAINED_MAX: usize = 64;
/// Maximum number of calls to peers that are recorded for one request that is traced step by step.
pub const EXPLAINED_PEERS_MAX: usize = 256;

// Anti-entropy and background work.

/// Minimum time between two runs of the tasks that poll with `Env::idle_tick`. There are five such tasks, so each task
/// runs once per `POLL_INTERVAL`.
pub const POLL_SPACING: Duration = Duration::from_millis(200);

// The SWIM protocol.

/// Maximum size of an outgoing gossip datagram, after encryption. This size avoids fragmentation on common networks.
/// Among them, WireGuard has the smallest MTU, 1420 bytes, of which the IPv6 and UDP headers take 48.
pub const GOSSIP_DATAGRAM_SENT_MAX: usize = 1_372;
/// Maximum size of an incoming gossip datagram.
pub const GOSSIP_DATAGRAM_MAX: usize = 1_400;
/// Maximum overhead of encrypting a gossip datagram.
pub const GOSSIP_SEAL_MAX: usize = 64;
/// Maximum number of messages in one gossip datagram.
pub const GOSSIP_PARTS_MAX: usize = 256;
/// Maximum incarnation number. It is far above any wall-clock time in microseconds.
pub const INCARNATION_MAX: u64 = 1 << 56;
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

const _: () = assert!(REPLAY_WINDOW.is_multiple_of(64) && GOSSIP_SENDERS_MAX >= MEMBERS_MAX);
const _: () = assert!(GOSSIP_PLAIN_MIN <= GOSSIP_DATAGRAM_SENT_MAX - GOSSIP_SEAL_MAX, "a record must fit a datagram");
const _: () = assert!(GOSSIP_DATAGRAM_SENT_MAX <= GOSSIP_DATAGRAM_MAX, "every outgoing datagram must be accepted");
const _: () = assert!(GOSSIP_SYNC_RECORDS + MEMBERS_REMEMBERED_MAX * 96 <= GOSSIP_SYNC_MAX);
