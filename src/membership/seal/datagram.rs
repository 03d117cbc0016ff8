//! Encryption (sealing) and decryption (opening) of datagrams with ChaCha20-Poly1305.
//!
//! A datagram consists of a header, the ciphertext and a 16-byte authentication tag. The header holds the version (1
//! byte), a cluster tag (2 bytes), the key ID (4 bytes), the sender (8 bytes), the sender's process ID (8 bytes) and a
//! counter (6 bytes). The header and the full cluster ID are authenticated as associated data. Each sender process has
//! its own key, derived from the shared key with HKDF, and uses the counter as the nonce.

use std::collections::BTreeMap;
use std::time::Duration;

use dynamomini_model::types::{ClusterName, NodeId};
use ring::aead::{self, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::{digest, hkdf};

use crate::limits;
use crate::seal::keyring::{Key, KeyId, Keyring};
use crate::seal::window::ReplayWindow;

const VERSION: u8 = 1;
const HEADER_LEN: usize = 1 + 2 + 4 + 8 + 8 + 6;
const TAG_LEN: usize = 16;
/// Number of bytes that sealing adds to a message.
pub const OVERHEAD: usize = HEADER_LEN + TAG_LEN;
/// The largest counter that fits in the header.
const COUNTER_MAX: u64 = (1 << 48) - 1;
static ALGORITHM: &aead::Algorithm = &aead::CHACHA20_POLY1305;

/// Identifies one run of a node's process; called `boot` in messages and metrics. Later runs have higher IDs, so
/// datagrams from an earlier run can be recognized.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub struct ProcessId(pub u64);

impl ProcessId {
    /// Returns the ID for a process that starts at wall time `wall_ms`. The ID is always greater than `last`, the ID of
    /// the previous run. The `random` bits make it unlikely that two runs get the same ID, even if `last` was lost with
    /// the disk and the clock has moved backwards.
    pub fn after(last: Option<Self>, wall_ms: u64, random: u16) -> Self {
        let now = (wall_ms << 16) | u64::from(random);
        Self(last.map_or(now, |last| now.max(last.0.saturating_add(1))))
    }
}

/// A hash of the cluster name. It goes into the key derivation and the associated data, so a datagram is valid only in
/// its own cluster.
#[derive(Debug, Clone)]
struct ClusterBinding {
    id: [u8; 32],
}

impl ClusterBinding {
    fn new(cluster: &ClusterName) -> Self {
        let mut hash = digest::Context::new(&digest::SHA256);
        hash.update(b"dynamomini gossip cluster 1");
        hash.update(cluster.as_str().as_bytes());
        let mut id = [0; 32];
        id.copy_from_slice(hash.finish().as_ref());
        Self { id }
    }

    fn cluster_tag(&self) -> [u8; 2] {
        [self.id[0], self.id[1]]
    }

    /// Derives the encryption key for one process of one sender.
    fn derive(&self, key: &Key, sender: NodeId, process_id: ProcessId) -> LessSafeKey {
        let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, &self.id).extract(&key.0);
        let sender = sender.0.to_be_bytes();
        let process_id = process_id.0.to_be_bytes();
        let info = [b"dynamomini gossip seal 1".as_slice(), &sender, &process_id];
        let okm = secret.expand(&info, ALGORITHM).expect("the output length is the algorithm's key length");
        LessSafeKey::new(UnboundKey::from(okm))
    }

    fn associated_data(&self, header: &[u8]) -> Aad<Vec<u8>> {
        Aad::from([self.id.as_slice(), header].concat())
    }
}

fn nonce(counter: u64) -> Nonce {
    let mut bytes = [0; aead::NONCE_LEN];
    bytes[4..].copy_from_slice(&counter.to_be_bytes());
    Nonce::assume_unique_for_key(bytes)
}

/// Encrypts outgoing datagrams. Each process must have exactly one sealer, or nonces would be reused.
#[derive(Debug)]
pub struct Sealer {
    binding: ClusterBinding,
    sender: NodeId,
    process_id: ProcessId,
    counter: u64,
    active: Option<(KeyId, LessSafeKey)>,
    /// The time at which each key in the keyring was first seen.
    first_seen: BTreeMap<KeyId, Duration>,
}

impl Sealer {
    /// Creates a sealer for one process of one node.
    pub fn new(cluster: &ClusterName, sender: NodeId, process_id: ProcessId) -> Self {
        Self {
            binding: ClusterBinding::new(cluster),
            sender,
            process_id,
            counter: 0,
            active: None,
            first_seen: BTreeMap::new(),
        }
    }

    /// Selects the key to encrypt with. When the keyring prefers a new key, the sealer switches to it only after it has
    /// known that key for [`limits::KEY_ACTIVATION_DELAY`]. The delay gives peers time to receive the key. If the
    /// sealer has no key or its key was removed, it switches immediately.
    ///
    /// Call this periodically and whenever the keyring changes. `now` is monotonic time from any fixed origin.
    pub fn select_key(&mut self, keyring: &Keyring, now: Duration) {
        self.first_seen.retain(|id, _| keyring.key(*id).is_some());
        for (id, _) in keyring.entries().filter(|(_, entry)| entry.key.is_some()) {
            self.first_seen.entry(id).or_insert(now);
        }
        let preferred = keyring.preferred();
        let active = self.active.as_ref().map(|(id, _)| *id);
        if preferred == active {
            return;
        }
        let has_propagated =
            |id: KeyId| self.first_seen.get(&id).is_some_and(|since| now >= *since + limits::KEY_ACTIVATION_DELAY);
        let is_revoked = active.is_none_or(|id| keyring.key(id).is_none());
        self.active = match preferred {
            Some(id) if is_revoked || has_propagated(id) => keyring.key(id).map(|key| {
                let derived = self.binding.derive(key, self.sender, self.process_id);
                (id, derived)
            }),
            Some(_) => return,
            None => None,
        };
    }

    /// Returns the ID of the key in use.
    pub fn key_id(&self) -> Option<KeyId> {
        self.active.as_ref().map(|(id, _)| *id)
    }

    /// Returns the local process ID.
    pub fn boot(&self) -> ProcessId {
        self.process_id
    }

    /// Encrypts a message. Returns `None` if there is no key or the counter is exhausted.
    pub fn seal(&mut self, message: &[u8]) -> Option<Vec<u8>> {
        let (id, key) = self.active.as_ref()?;
        if self.counter > COUNTER_MAX {
            return None;
        }
        let counter = self.counter;
        self.counter += 1;
        let mut datagram = Vec::with_capacity(OVERHEAD + message.len());
        datagram.push(VERSION);
        datagram.extend_from_slice(&self.binding.cluster_tag());
        datagram.extend_from_slice(&id.short());
        datagram.extend_from_slice(&self.sender.0.to_be_bytes());
        datagram.extend_from_slice(&self.process_id.0.to_be_bytes());
        datagram.extend_from_slice(&counter.to_be_bytes()[2..]);
        let associated_data = self.binding.associated_data(&datagram);
        datagram.extend_from_slice(message);
        let (_, body) = datagram.split_at_mut(HEADER_LEN);
        let tag = key.seal_in_place_separate_tag(nonce(counter), associated_data, body).ok()?;
        datagram.extend_from_slice(tag.as_ref());
        Some(datagram)
    }
}

/// The reason that a datagram was dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum DropReason {
    /// The datagram belongs to another protocol or has an unknown version.
    #[error("not a gossip datagram")]
    Junk,
    /// The datagram is too short to hold a header and a tag.
    #[error("truncated")]
    Truncated,
    /// The datagram belongs to another cluster.
    #[error("belongs to another cluster")]
    WrongCluster,
    /// The datagram is encrypted with a key that is not in the keyring.
    #[error("encrypted with a key that is not in the keyring")]
    UnknownKey,
    /// The datagram is a duplicate, or is older than the replay window.
    #[error("replayed")]
    Replayed,
    /// The datagram comes from an earlier process of its sender.
    #[error("sent by an earlier process of its sender")]
    OldBoot,
    /// Authentication failed: the datagram is forged, corrupt or truncated.
    #[error("authentication failed")]
    Forged,
    /// The datagram names the local node as its sender.
    #[error("names this node as its sender")]
    OwnName,
}

/// An authenticated and decrypted datagram.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Opened {
    /// The sender's node ID.
    pub sender: NodeId,
    /// The sender's process ID.
    pub boot: ProcessId,
    /// The plaintext payload.
    pub message: Vec<u8>,
}

/// Decrypts incoming datagrams and rejects replays.
#[derive(Debug)]
pub struct Opener {
    binding: ClusterBinding,
    own: NodeId,
    senders: BTreeMap<NodeId, SenderState>,
}

#[derive(Debug)]
struct SenderState {
    process_id: ProcessId,
    window: ReplayWindow,
    last_heard: Duration,
    key: Option<(KeyId, LessSafeKey)>,
}

impl SenderState {
    fn new(process_id: ProcessId, last_heard: Duration) -> Self {
        Self { process_id, window: ReplayWindow::default(), last_heard, key: None }
    }
}

struct Header {
    key: [u8; 4],
    sender: NodeId,
    process_id: ProcessId,
    counter: u64,
}

fn header(datagram: &[u8], binding: &ClusterBinding) -> Result<Header, DropReason> {
    let mut rest = datagram;
    if datagram.first() != Some(&VERSION) {
        return Err(DropReason::Junk);
    }
    if datagram.len() < OVERHEAD {
        return Err(DropReason::Truncated);
    }
    rest = &rest[1..];
    if take::<2>(&mut rest)? != binding.cluster_tag() {
        return Err(DropReason::WrongCluster);
    }
    let key = take::<4>(&mut rest)?;
    let sender = NodeId(u64::from_be_bytes(take(&mut rest)?));
    let process_id = ProcessId(u64::from_be_bytes(take(&mut rest)?));
    let mut counter = [0; 8];
    counter[2..].copy_from_slice(&take::<6>(&mut rest)?);
    Ok(Header { key, sender, process_id, counter: u64::from_be_bytes(counter) })
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Result<[u8; N], DropReason> {
    let (first, rest) = bytes.split_first_chunk::<N>().ok_or(DropReason::Truncated)?;
    *bytes = rest;
    Ok(*first)
}

impl Opener {
    /// Creates an opener for the local node `own`.
    pub fn new(cluster: &ClusterName, own: NodeId) -> Self {
        Self { binding: ClusterBinding::new(cluster), own, senders: BTreeMap::new() }
    }

    /// Sets a sender's current process ID from a trusted source. The ID may be lower than the previous one, which
    /// happens if the sender's clock has moved backwards.
    pub fn set_process_id(&mut self, sender: NodeId, process_id: ProcessId, now: Duration) {
        if sender != self.own && self.senders.get(&sender).is_none_or(|known| known.process_id != process_id) {
            self.evict_if_full();
            self.senders.insert(sender, SenderState::new(process_id, now));
        }
    }

    /// Discards each cached per-sender key whose shared key has been removed from the keyring. Call this after the
    /// keyring changes.
    pub fn keys_changed(&mut self, keyring: &Keyring) {
        for sender in self.senders.values_mut() {
            sender.key.take_if(|(id, _)| keyring.key(*id).is_none());
        }
    }

    /// Authenticates and decrypts a datagram. `now` is monotonic time from any fixed origin.
    ///
    /// # Errors
    /// Returns the reason to drop the datagram. The opener's state is then unchanged.
    pub fn open(&mut self, datagram: &[u8], keyring: &Keyring, now: Duration) -> Result<Opened, DropReason> {
        let header = header(datagram, &self.binding)?;
        if header.sender == self.own {
            return Err(DropReason::OwnName);
        }
        let known = self.senders.get(&header.sender);
        match known {
            Some(known) if known.process_id == header.process_id && !known.window.is_fresh(header.counter) => {
                return Err(DropReason::Replayed);
            }
            // A lower process ID may come from a sender that restarted with its clock set back. Accept it only after
            // the process with the higher ID has been silent for a while.
            Some(known)
                if header.process_id < known.process_id
                    && now < known.last_heard + limits::PROCESS_ID_RESET_TIMEOUT =>
            {
                return Err(DropReason::OldBoot);
            }
            _ => {}
        }
        let cached = known.filter(|known| known.process_id == header.process_id).and_then(|known| known.key.as_ref());
        let cached = cached.filter(|(id, _)| id.short() == header.key && keyring.key(*id).is_some());
        let (message, derived) = match cached {
            Some((_, key)) => (self.unseal(datagram, &header, key)?, None),
            None => self.unseal_with_any(datagram, &header, keyring)?,
        };
        self.record_accepted(&header, derived, now);
        Ok(Opened { sender: header.sender, boot: header.process_id, message })
    }

    fn unseal(&self, datagram: &[u8], header: &Header, key: &LessSafeKey) -> Result<Vec<u8>, DropReason> {
        let (head, sealed) = datagram.split_at(HEADER_LEN);
        let mut message = sealed.to_vec();
        let associated_data = self.binding.associated_data(head);
        let opened = key.open_in_place(nonce(header.counter), associated_data, &mut message);
        let length = opened.map_err(|_| DropReason::Forged)?.len();
        message.truncate(length);
        Ok(message)
    }

    /// Tries to decrypt the datagram with every key that matches the header's short key ID. Several keys match only if
    /// their short IDs collide.
    #[expect(clippy::type_complexity, reason = "the plaintext and the key that decrypted it")]
    fn unseal_with_any(
        &self,
        datagram: &[u8],
        header: &Header,
        keyring: &Keyring,
    ) -> Result<(Vec<u8>, Option<(KeyId, LessSafeKey)>), DropReason> {
        let mut reason = DropReason::UnknownKey;
        for (id, entry) in keyring.entries().filter(|(id, _)| id.short() == header.key) {
            let Some(key) = &entry.key else { continue };
            let derived = self.binding.derive(key, header.sender, header.process_id);
            match self.unseal(datagram, header, &derived) {
                Ok(message) => return Ok((message, Some((id, derived)))),
                Err(error) => reason = error,
            }
        }
        Err(reason)
    }

    fn record_accepted(&mut self, header: &Header, derived: Option<(KeyId, LessSafeKey)>, now: Duration) {
        if !self.senders.contains_key(&header.sender) {
            self.evict_if_full();
        }
        let sender = self.senders.entry(header.sender).or_insert_with(|| SenderState::new(header.process_id, now));
        if sender.process_id != header.process_id {
            *sender = SenderState::new(header.process_id, now);
        }
        sender.last_heard = now;
        sender.window.mark(header.counter);
        if derived.is_some() {
            sender.key = derived;
        }
    }

    /// If the sender table is full, evicts the sender that has been silent the longest.
    fn evict_if_full(&mut self) {
        if self.senders.len() >= limits::GOSSIP_SENDERS_MAX
            && let Some(silent) = self.senders.iter().min_by_key(|(_, sender)| sender.last_heard).map(|(id, _)| *id)
        {
            self.senders.remove(&silent);
        }
    }

    /// Returns the number of tracked senders.
    pub fn senders(&self) -> usize {
        self.senders.len()
    }
}
