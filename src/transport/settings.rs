//! Transport settings, and the construction of all quinn and rustls configuration.
//!
//! All randomness derives from one seed, so that a simulation can reproduce a run byte for byte. In production the seed
//! comes from system entropy. The caller is responsible for persisting the `EndpointKeys`, which must survive a
//! restart.
//!
//! QUIC acknowledges every second packet, so each batch of writes would get a packet of its own before its response.
//! That costs a system call on one node and a wakeup on the other. Nodes and clients therefore use QUIC's
//! acknowledgement frequency extension: a peer may leave 10 packets unacknowledged for up to 5 ms, unless it notices a
//! loss. The usual minimum congestion window is larger than that, so a bulk transfer does not wait for the timer.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::env::Env;
use parking_lot::Mutex;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{
    AckFrequencyConfig, ConnectionId, ConnectionIdGenerator, IdleTimeout, MtuDiscoveryConfig, TransportConfig, VarInt,
};
use quinn_proto::InvalidCid;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use ring::{hkdf, hmac};
use rustls::crypto::CryptoProvider;
use siphasher::sip::SipHasher13;

use crate::congestion::LossTolerantFactory;
use crate::limits;
use crate::tls::{ALPN, DUPLEX, TlsError, TlsMaterial, WallClock};

/// Settings for all connections of one endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransportSettings {
    /// Interval between keepalive probes while a request is awaiting a reply. Idle connections send a keepalive every
    /// [`limits::IDLE_KEEPALIVE_INTERVAL`].
    pub keep_alive: Duration,
    /// Time without incoming packets after which a connection with pending requests is closed. It also limits how long
    /// a peer may leave replies unread. Idle connections time out after [`limits::IDLE_CONNECTION_TIMEOUT`].
    pub idle_timeout: Duration,
    /// The round-trip time that is assumed before the first measurement. If the first packet of a connection is lost,
    /// it is retransmitted after three times this duration.
    pub initial_rtt: Duration,
    /// Largest UDP payload that path MTU discovery tries, in bytes (1200 to 65,527). It is announced in the handshake,
    /// so it limits the peer too. Large values greatly reduce CPU usage on loopback and jumbo-frame networks, but each
    /// additional byte of this limit enlarges the receive buffer by 2 KiB.
    pub mtu_upper_bound: u16,
    /// Number of packets that the peer may receive without acknowledging them immediately. The acknowledgement can
    /// then share a packet with the response. 0 keeps QUIC's default of acknowledging every second packet.
    pub ack_every: u32,
}

impl Default for TransportSettings {
    fn default() -> Self {
        Self {
            keep_alive: Duration::from_secs(1),
            idle_timeout: Duration::from_secs(3),
            initial_rtt: Duration::from_millis(100),
            mtu_upper_bound: 1452,
            ack_every: limits::ACK_EVERY,
        }
    }
}

/// The keys with which an endpoint recognizes its own connections. A node persists them across restarts. After a
/// restart, the node can therefore reset the connections of its previous run. Its peers then learn immediately that
/// those connections are gone.
#[derive(Clone)]
pub struct EndpointKeys {
    /// Key for stateless reset tokens.
    pub reset: [u8; 64],
    /// Key that authenticates the connection IDs issued by this node.
    pub connection_id: [u8; 16],
}

impl fmt::Debug for EndpointKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("EndpointKeys(..)")
    }
}

impl EndpointKeys {
    /// Generates new keys, for a node's first start or for a client. Clients do not need to persist them.
    pub fn generate(env: &Env) -> Self {
        let mut rng = env.rng("net/endpoint-keys");
        let mut keys = Self { reset: [0; 64], connection_id: [0; 16] };
        rng.fill_bytes(&mut keys.reset);
        rng.fill_bytes(&mut keys.connection_id);
        keys
    }
}

/// The complete quinn configuration of an endpoint.
#[derive(Clone)]
pub(crate) struct QuicConfig {
    pub(crate) endpoint: quinn::EndpointConfig,
    pub(crate) server: quinn::ServerConfig,
    pub(crate) client: quinn::ClientConfig,
    /// Client configuration that proposes a duplex connection.
    pub(crate) duplex: quinn::ClientConfig,
}

/// The inputs for building a [`QuicConfig`].
pub(crate) struct QuicSource<'a> {
    pub(crate) material: &'a TlsMaterial,
    pub(crate) provider: &'a Arc<CryptoProvider>,
    pub(crate) keys: &'a EndpointKeys,
    pub(crate) settings: &'a TransportSettings,
    /// ALPN protocol names, newest first. Always [`ALPN`], except in negotiation tests.
    pub(crate) alpn: &'a [&'a [u8]],
    /// Source of wall-clock time and randomness.
    pub(crate) env: &'a Env,
}

impl<'a> QuicSource<'a> {
    /// Creates a source that offers this build's protocol versions.
    pub(crate) fn new(
        material: &'a TlsMaterial,
        provider: &'a Arc<CryptoProvider>,
        keys: &'a EndpointKeys,
        settings: &'a TransportSettings,
        env: &'a Env,
    ) -> Self {
        Self { material, provider, keys, settings, alpn: ALPN, env }
    }

    /// Builds the quinn and rustls configuration.
    pub(crate) fn build(&self) -> Result<QuicConfig, TlsError> {
        let mut seeds = self.env.rng("net/quic");
        let clock = Arc::new(WallClock(self.env.clone()));
        let setup_error = |error: &dyn fmt::Display| TlsError::Setup(error.to_string());

        let with_duplex = [DUPLEX, self.alpn].concat();
        let tls = self.material.server(self.provider, clock.clone(), &with_duplex)?;
        let crypto = QuicServerConfig::try_from(tls).map_err(|error| setup_error(&error))?;
        let mut token_key = [0; 64];
        seeds.fill_bytes(&mut token_key);
        let token_key = hkdf::Salt::new(hkdf::HKDF_SHA256, &[]).extract(&token_key);
        let mut server = quinn::ServerConfig::new(Arc::new(crypto), Arc::new(token_key));
        server.transport_config(Arc::new(self.transport(Side::Server)?));
        server.migration(true).max_incoming(limits::HANDSHAKES_MAX).time_source(clock.clone());

        let transport = Arc::new(self.transport(Side::Client)?);
        let ids = initial_ids(seed(&mut seeds));
        let client_config = |alpn| -> Result<_, TlsError> {
            let tls = self.material.client(self.provider, clock.clone(), alpn)?;
            let crypto = QuicClientConfig::try_from(tls).map_err(|error| setup_error(&error))?;
            let mut client = quinn::ClientConfig::new(Arc::new(crypto));
            client.transport_config(transport.clone()).initial_dst_cid_provider(ids.clone());
            Ok(client)
        };

        let (client, duplex) = (client_config(self.alpn)?, client_config(&with_duplex)?);
        Ok(QuicConfig { endpoint: self.endpoint(&mut seeds)?, server, client, duplex })
    }

    fn endpoint(&self, seeds: &mut StdRng) -> Result<quinn::EndpointConfig, TlsError> {
        let reset = hmac::Key::new(hmac::HMAC_SHA256, &self.keys.reset);
        let mut endpoint = quinn::EndpointConfig::new(Arc::new(reset));
        endpoint.rng_seed(Some(seed(seeds)));

        let key = self.keys.connection_id;
        let ids = seed(seeds);
        endpoint.cid_generator(move || Box::new(KeyedIdGenerator { key, rng: StdRng::from_seed(ids) }));

        endpoint
            .max_udp_payload_size(self.settings.mtu_upper_bound)
            .map_err(|error| TlsError::Setup(format!("mtu_upper_bound: {error}")))?;
        Ok(endpoint)
    }

    fn transport(&self, side: Side) -> Result<TransportConfig, TlsError> {
        let settings = self.settings;
        let idle = IdleTimeout::try_from(settings.idle_timeout.max(limits::IDLE_CONNECTION_TIMEOUT))
            .map_err(|error| TlsError::Setup(format!("idle_timeout: {error}")))?;

        let mut mtu = MtuDiscoveryConfig::default();
        mtu.upper_bound(settings.mtu_upper_bound);

        let mut transport = TransportConfig::default();
        transport
            .max_idle_timeout(Some(idle))
            .initial_rtt(settings.initial_rtt)
            .mtu_discovery_config(Some(mtu))
            .stream_receive_window(VarInt::from_u32(limits::STREAM_RECEIVE_WINDOW))
            .receive_window(VarInt::from_u32(limits::RECEIVE_WINDOW))
            .send_window(u64::try_from(limits::SEND_WINDOW).unwrap_or(u64::MAX))
            .congestion_controller_factory(Arc::new(LossTolerantFactory))
            // Datagrams are only keepalive probes (see `keepalive`). They are never read; new ones evict old ones.
            .datagram_receive_buffer_size(Some(limits::KEEPALIVE_BUFFER));

        // The client opens bidirectional streams for lanes and bulk requests. The server opens only unidirectional
        // streams, for large replies. `duplex` raises these limits when both sides send requests.
        let (bidirectional, unidirectional) = match side {
            Side::Server => (limits::LANES_MAX + limits::BULK_STREAMS_MAX, 0),
            Side::Client => (0, limits::BULK_STREAMS_MAX),
        };
        transport.max_concurrent_bidi_streams(VarInt::from_u32(bidirectional));
        transport.max_concurrent_uni_streams(VarInt::from_u32(unidirectional));

        if settings.ack_every > 0 {
            let mut acks = AckFrequencyConfig::default();
            acks.ack_eliciting_threshold(VarInt::from_u32(settings.ack_every));
            // Report every gap at once, as QUIC does without this extension.
            acks.reordering_threshold(VarInt::from_u32(1));
            acks.max_ack_delay(Some(limits::ACK_DELAY_MAX));
            transport.ack_frequency_config(Some(acks));
        }
        Ok(transport)
    }
}

#[derive(Clone, Copy)]
enum Side {
    Server,
    Client,
}

fn seed(seeds: &mut StdRng) -> [u8; 32] {
    let mut seed = [0; 32];
    seeds.fill_bytes(&mut seed);
    seed
}

/// Number of random bytes in a connection ID. The remaining bytes are a keyed hash of them.
const ID_NONCE: usize = 6;
/// Length of a connection ID in bytes.
const ID_LEN: usize = 10;

/// Generates connection IDs that this node can recognize as its own, even after a restart. Stray packets with other IDs
/// are dropped cheaply.
struct KeyedIdGenerator {
    key: [u8; 16],
    rng: StdRng,
}

impl KeyedIdGenerator {
    fn tag(&self, nonce: &[u8]) -> [u8; ID_LEN - ID_NONCE] {
        let tag = SipHasher13::new_with_key(&self.key).hash(nonce).to_le_bytes();
        [tag[0], tag[1], tag[2], tag[3]]
    }
}

impl ConnectionIdGenerator for KeyedIdGenerator {
    fn generate_cid(&mut self) -> ConnectionId {
        let mut id = [0; ID_LEN];
        self.rng.fill_bytes(&mut id[..ID_NONCE]);
        let tag = self.tag(&id[..ID_NONCE]);
        id[ID_NONCE..].copy_from_slice(&tag);
        ConnectionId::new(&id)
    }

    fn validate(&self, id: &ConnectionId) -> Result<(), InvalidCid> {
        let (nonce, tag) = id.split_at(ID_NONCE.min(id.len()));
        if tag == self.tag(nonce) { Ok(()) } else { Err(InvalidCid) }
    }

    fn cid_len(&self) -> usize {
        ID_LEN
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

/// Returns a generator of a client's initial destination connection IDs, which must be unpredictable (RFC 9000 section
/// 7.2).
fn initial_ids(seed: [u8; 32]) -> Arc<dyn Fn() -> ConnectionId + Send + Sync> {
    let rng = Mutex::new(StdRng::from_seed(seed));
    Arc::new(move || {
        let mut id = [0; 16];
        rng.lock().fill_bytes(&mut id);
        ConnectionId::new(&id)
    })
}
