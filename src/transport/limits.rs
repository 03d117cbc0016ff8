//! The limits of the transport, together with the [shared limits](dynamomini_common::limits).

use std::time::Duration;

pub use dynamomini_common::limits::*;

// Connections and clients.

/// Number of unsent bytes that a lane may buffer. When the buffer is full, senders wait.
pub(crate) const LANE_BUFFER_MAX: usize = 1024 * 1024;
/// Maximum number of requests in flight on a connection. At this limit, the node stops reading from the connection.
pub(crate) const REQUESTS_PER_CONNECTION_MAX: usize = 8 * 1024;
/// Maximum total size of the requests in flight on a connection. At this limit, the node stops reading from the
/// connection.
pub(crate) const REQUEST_BYTES_PER_CONNECTION_MAX: usize = 128 * 1024 * 1024;
/// Requested size of a UDP socket's send and receive buffers.
pub(crate) const SOCKET_BUFFER: usize = 4 * 1024 * 1024;
/// Maximum number of open bulk streams per connection.
pub(crate) const BULK_STREAMS_MAX: u32 = 64;
/// Maximum time by which a large frame that makes progress postpones the deadline of its request.
pub(crate) const TRANSFER_TIME_MAX: Duration = Duration::from_secs(120);
/// Maximum number of such postponed requests per connection. Further ones time out, so that an overloaded link still
/// completes some transfers.
pub(crate) const TRANSFERS_EXTENDED_MAX: usize = 16;
/// Maximum number of concurrent handshakes. Further connections are refused.
pub(crate) const HANDSHAKES_MAX: usize = 512;
/// Number of concurrent handshakes above which a new peer must first validate its address.
pub(crate) const UNVALIDATED_HANDSHAKES_MAX: usize = 64;
/// Number of (node, direction) pairs for which an endpoint counts connections separately.
pub(crate) const CONNECTION_COUNTERS_MAX: usize = 2 * MEMBERS_MAX;
/// Number of (address, reason) pairs that a node remembers in order to log each rejected peer only once.
pub(crate) const LOGGED_REJECTIONS_MAX: usize = 1024;
/// Number of nodes whose release an endpoint remembers.
pub(crate) const CHECKED_NODES_MAX: usize = 2 * MEMBERS_MAX;
/// Maximum size of the file of certificate revocation lists, `tls.crl`.
pub const CRL_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Timeout of a handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Keepalive interval of a connection without requests in flight. Firewalls typically track UDP flows for two minutes.
/// A NAT that drops its mapping sooner does no harm, because QUIC connections survive a change of the client's address.
pub const IDLE_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(100);
/// Idle timeout of a connection without requests in flight.
pub const IDLE_CONNECTION_TIMEOUT: Duration = Duration::from_secs(330);
/// Time that a draining peer has to answer its outstanding requests.
pub(crate) const DRAIN_MAX: Duration = Duration::from_secs(10);
/// Size of a connection's buffer for keepalive datagrams, including overhead. The datagrams are never read.
pub(crate) const KEEPALIVE_BUFFER: usize = 256;
/// QUIC flow control window of a connection.
pub(crate) const RECEIVE_WINDOW: u32 = 32 * 1024 * 1024;
/// QUIC flow control window of a stream.
pub(crate) const STREAM_RECEIVE_WINDOW: u32 = 8 * 1024 * 1024;
/// Maximum number of unacknowledged bytes on a connection: the size of the largest frame, plus headroom for the lanes.
pub(crate) const SEND_WINDOW: usize = FRAME_MAX + 8 * 1024 * 1024;
/// Initial congestion window. It lets a new connection send about twenty small requests before the first
/// acknowledgement.
pub const INITIAL_WINDOW: u64 = 48 * 1024;
/// The default number of packets that a peer may leave unacknowledged. A larger number slows recovery from loss:
/// at 3% loss, a bulk transfer takes more than twice as long if the number is 24.
pub(crate) const ACK_EVERY: u32 = 10;
/// The longest time for which a peer may delay an acknowledgement. It covers a typical disk sync.
pub(crate) const ACK_DELAY_MAX: Duration = Duration::from_millis(5);
/// Maximum number of grants in a client certificate.
pub const GRANTS_MAX: usize = 64;

// Gossip transport and keys.

/// Requested size of the gossip socket's send and receive buffers.
pub(crate) const GOSSIP_SOCKET_BUFFER: usize = 1024 * 1024;

// Configuration and certificates.

/// Maximum validity of an issued certificate, in days.
pub const CERTIFICATE_DAYS_MAX: u32 = 36_500;
/// Maximum number of host names and addresses in a node certificate, in addition to the node's name.
pub const CERTIFICATE_HOSTS_MAX: usize = 64;

const _: () = assert!(LANE_FRAME_MAX < LANE_BUFFER_MAX, "a lane must hold more than one frame");
const _: () = assert!(FRAME_MAX <= REQUEST_BYTES_PER_CONNECTION_MAX, "the largest request must be admitted");
const _: () = assert!(
    3 * IDLE_KEEPALIVE_INTERVAL.as_secs() < IDLE_CONNECTION_TIMEOUT.as_secs(),
    "a connection must survive two lost keepalives"
);
const _: () = assert!(
    2 * TRANSFER_TIME_MAX.as_secs() < GC_GRACE.as_secs(),
    "garbage collection must outwait a transfer whose operation has ended"
);
const _: () = assert!(UNVALIDATED_HANDSHAKES_MAX < HANDSHAKES_MAX && HANDSHAKES_MAX < CONNECTIONS_MAX);
