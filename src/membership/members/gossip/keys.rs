//! The local gossip keyring: its in-memory state, its persistence and the operations available to operators.
//!
//! The `seal` module merges keyrings and selects the encryption key. The `handshake` module distributes the keyring.

use std::io;
use std::path::Path;
use std::sync::Arc;

use dynamomini_common::disk_wait::DiskWait;
use dynamomini_common::env::Env;
use dynamomini_common::state_file::StateFile;
use dynamomini_wire::gossip::KeyStatus;
use parking_lot::{Mutex, MutexGuard};
use rand::Rng;

use crate::seal::{EpochKeyring, Key, KeyId, Keyring, KeyringError};

/// The keyring and its backing file.
#[derive(Debug)]
pub(crate) struct KeyringStore {
    state: Mutex<KeyringState>,
    file: StateFile,
    /// Held while the file is written, so that an older keyring never replaces a newer one.
    saving: Arc<tokio::sync::Mutex<()>>,
    disk: DiskWait,
}

#[derive(Debug)]
struct KeyringState {
    keys: EpochKeyring,
    digest: u64,
    saved_digest: u64,
}

impl KeyringState {
    fn replace(&mut self, keys: EpochKeyring) {
        self.digest = keys.digest();
        self.keys = keys;
    }
}

impl KeyringStore {
    /// Loads the keyring from `data_dir`. Without a data directory, the keyring is kept in memory only. A file that has
    /// a valid checksum but cannot be decoded is an error. If the node started with an empty keyring instead, it would
    /// forget which keys were removed.
    pub(crate) fn open(data_dir: Option<&Path>) -> io::Result<Self> {
        let file = StateFile::secret(data_dir, "gossip.keys", b"DMKEYS01");
        let keys = match file.load()? {
            Some(bytes) => EpochKeyring::decode(&bytes).map_err(|error| {
                let message =
                    format!("failed to decode gossip.keys ({error}); remove the file to start with an empty keyring");
                io::Error::new(io::ErrorKind::InvalidData, message)
            })?,
            None => EpochKeyring::default(),
        };

        let digest = keys.digest();
        Ok(Self {
            state: Mutex::new(KeyringState { keys, digest, saved_digest: digest }),
            file,
            saving: Arc::default(),
            disk: DiskWait::default(),
        })
    }

    fn lock(&self) -> MutexGuard<'_, KeyringState> {
        self.state.lock()
    }

    /// Returns the current keyring.
    pub(crate) fn ring(&self) -> Arc<Keyring> {
        self.lock().keys.ring.clone()
    }

    /// Returns the current keyring with its epoch.
    pub(crate) fn current(&self) -> EpochKeyring {
        self.lock().keys.clone()
    }

    /// Switches the keyring to the key epoch `epoch`, and returns whether the epoch changed. A change of epoch discards
    /// all keys.
    pub(crate) fn set_epoch(&self, epoch: u64) -> bool {
        let mut state = self.lock();
        let is_new = state.keys.epoch != epoch;
        if is_new {
            state.replace(EpochKeyring { epoch, ring: Arc::default() });
        }
        is_new
    }

    /// Merges a peer's keyring, and returns whether the local keyring changed.
    pub(crate) fn merge(&self, other: &EpochKeyring) -> Result<bool, KeyringError> {
        let mut state = self.lock();
        let mut keys = state.keys.clone();
        let is_new = keys.merge(other)?;
        if is_new {
            state.replace(keys);
        }
        Ok(is_new)
    }

    /// Returns the digest that nodes compare to check whether their keyrings are equal.
    pub(crate) fn digest(&self) -> u64 {
        self.lock().digest
    }

    /// Applies `change` to the keyring. Returns the result of `change` and whether the keyring changed. If `change`
    /// fails, the keyring is left as it was.
    pub(crate) fn change<T>(
        &self,
        change: impl FnOnce(&mut Keyring) -> Result<T, KeyringError>,
    ) -> Result<(T, bool), KeyringError> {
        let mut state = self.lock();
        let mut ring = Keyring::clone(&state.keys.ring);
        let result = change(&mut ring)?;

        let is_new = ring != *state.keys.ring;
        if is_new {
            let epoch = state.keys.epoch;
            state.replace(EpochKeyring { epoch, ring: Arc::new(ring) });
        }
        Ok((result, is_new))
    }

    /// Generates a key and adds it to the keyring without activating it.
    pub(crate) fn generate(&self, env: &Env) -> Result<KeyId, KeyringError> {
        let mut bytes = [0; 32];
        env.rng("gossip/key").fill_bytes(&mut bytes);
        self.change(|ring| ring.add(Key::new(bytes), env.wall_ms())).map(|(id, _)| id)
    }

    /// Saves the keyring if it has changed since the last successful save. Does not wait for a disk that hangs.
    pub(crate) async fn save(self: &Arc<Self>, env: &Env) {
        let is_saved = {
            let state = self.lock();
            state.saved_digest == state.digest
        };
        if is_saved {
            return;
        }

        let keys = self.clone();
        let scope = env.clone();
        if let Err(error) = self.disk.run(env, "gossip/keys", async move { keys.write(&scope).await }).await {
            tracing::debug!(%error, "failed to save the gossip keyring; will retry");
        }
    }

    async fn write(&self, env: &Env) {
        let guard = self.saving.clone().lock_owned().await;
        let (keys, digest) = {
            let state = self.lock();
            if state.saved_digest == state.digest {
                return;
            }
            (state.keys.clone(), state.digest)
        };

        match self.file.save_value(&keys, guard, env).await {
            Ok(_guard) => self.lock().saved_digest = digest,
            Err(error) => {
                tracing::warn!(file = %self.file.path().display(), %error, "failed to save the gossip keyring; will retry");
            }
        }
    }

    /// Describes the keys in order of creation. `active` is the key that the local node currently encrypts with.
    pub(crate) fn report(&self, active: Option<KeyId>) -> Vec<KeyStatus> {
        let ring = self.ring();
        let preferred = ring.preferred();

        let mut keys: Vec<KeyStatus> = ring
            .entries()
            .map(|(id, entry)| KeyStatus {
                id: id.0,
                made_ms: entry.made_ms,
                preferred: preferred == Some(id),
                seals: active == Some(id),
                removed: entry.key.is_none(),
            })
            .collect();
        keys.sort_by_key(|key| (key.made_ms, key.id));
        keys
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn keys_and_removals_survive_restart() {
        let dir = tempfile::tempdir().unwrap();
        let env = Env::real();
        let keys = Arc::new(KeyringStore::open(Some(dir.path())).unwrap());
        let (first, second) = (keys.generate(&env).unwrap(), keys.generate(&env).unwrap());
        keys.change(|ring| ring.use_key(second)).unwrap();
        keys.change(|ring| ring.remove(first)).unwrap();
        keys.write(&env).await;
        let reopened = KeyringStore::open(Some(dir.path())).unwrap();
        assert_eq!((reopened.ring(), reopened.digest()), (keys.ring(), keys.digest()));
        assert_eq!(reopened.ring().preferred(), Some(second));
        assert!(reopened.ring().key(first).is_none());
        let report = reopened.report(Some(second));
        assert_eq!(report.iter().filter(|key| key.removed).count(), 1);
    }

    #[tokio::test]
    async fn new_epoch_discards_keys_and_survives_restart() {
        let dir = tempfile::tempdir().unwrap();
        let env = Env::real();
        let keys = Arc::new(KeyringStore::open(Some(dir.path())).unwrap());
        keys.generate(&env).unwrap();
        assert!(keys.set_epoch(1) && keys.ring().is_empty());
        let new = keys.generate(&env).unwrap();
        keys.write(&env).await;
        let reopened = KeyringStore::open(Some(dir.path())).unwrap();
        assert!(!reopened.set_epoch(1));
        assert_eq!(reopened.ring().preferred(), Some(new));
    }

    #[tokio::test]
    async fn concurrent_saves_keep_the_latest_keyring() {
        let dir = tempfile::tempdir().unwrap();
        let env = Env::real();
        let keys = Arc::new(KeyringStore::open(Some(dir.path())).unwrap());
        let saves = (0..20).map(|_| {
            keys.generate(&env).unwrap();
            keys.write(&env)
        });
        futures_util::future::join_all(saves).await;
        assert_eq!(KeyringStore::open(Some(dir.path())).unwrap().digest(), keys.digest());
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1, "a temporary file was left behind");
    }

    #[tokio::test(start_paused = true)]
    async fn save_does_not_wait_for_a_hung_write() {
        let env = Env::real();
        let keys = Arc::new(KeyringStore::open(None).unwrap());
        keys.generate(&env).unwrap();
        let hung_write = keys.saving.lock().await;
        keys.save(&env).await;
        let digest = keys.digest();
        assert_ne!(keys.lock().saved_digest, digest);

        drop(hung_write);
        // The lock is fair, so the save that has been waiting comes first.
        drop(keys.saving.lock().await);
        assert_eq!(keys.lock().saved_digest, digest);
    }

    #[test]
    fn undecodable_keyring_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        StateFile::secret(dir.path(), "gossip.keys", b"DMKEYS01").save(&[0xff; 40]).unwrap();
        assert!(KeyringStore::open(Some(dir.path())).unwrap_err().to_string().contains("failed to decode gossip.keys"));
    }
}
