//! The local gossip keyring: its in-memory state, its persistence and the operations available to operators.
//!
//! The `seal` module merges keyrings and selects the encryption key. The `greet` module distributes the keyring.

use std::io;
use std::path::Path;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use rand::Rng;

use crate::common::env::Env;
use crate::membership::seal::{Key, KeyId, Keyring, KeyringError};
use crate::storage::StateFile;
use crate::wire::gossip::KeyStatus;

/// The keyring and its backing file.
#[derive(Debug)]
pub(crate) struct Keys {
    state: Mutex<State>,
    file: StateFile,
    /// Held while the file is written, so that an older keyring never replaces a newer one.
    saving: tokio::sync::Mutex<()>,
}

#[derive(Debug)]
struct State {
    ring: Arc<Keyring>,
    digest: u64,
    saved: u64,
}

impl Keys {
    /// Loads the keyring from `data_dir`. Without a data directory, the keyring is kept in memory only. A file that is
    /// intact but cannot be decoded is an error, because starting without it would forget which keys were removed.
    pub(crate) fn open(data_dir: Option<&Path>) -> io::Result<Self> {
        let file = StateFile::secret(data_dir, "gossip.keys", b"DMKEYS01");
        let ring: Keyring = match file.load()? {
            Some(bytes) => postcard::from_bytes(&bytes).map_err(|error| {
                let text = format!("gossip.keys holds no keyring of this version ({error}); remove it to begin anew");
                io::Error::new(io::ErrorKind::InvalidData, text)
            })?,
            None => Keyring::default(),
        };

        let digest = ring.digest();
        Ok(Self {
            state: Mutex::new(State { ring: Arc::new(ring), digest, saved: digest }),
            file,
            saving: tokio::sync::Mutex::default(),
        })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Returns the current keyring.
    pub(crate) fn ring(&self) -> Arc<Keyring> {
        self.lock().ring.clone()
    }

    /// Returns the digest that nodes compare to check whether their keyrings are equal.
    pub(crate) fn digest(&self) -> u64 {
        self.lock().digest
    }

    /// Applies `change` to the keyring, unless it fails. Returns its result and whether the keyring changed.
    pub(crate) fn change<T>(
        &self,
        change: impl FnOnce(&mut Keyring) -> Result<T, KeyringError>,
    ) -> Result<(T, bool), KeyringError> {
        let mut state = self.lock();
        let mut ring = Keyring::clone(&state.ring);
        let said = change(&mut ring)?;

        let is_new = ring != *state.ring;
        if is_new {
            state.digest = ring.digest();
            state.ring = Arc::new(ring);
        }
        Ok((said, is_new))
    }

    /// Generates a key and adds it to the keyring without activating it.
    pub(crate) fn make(&self, env: &Env) -> Result<KeyId, KeyringError> {
        let mut bytes = [0; 32];
        env.rng("gossip/key").fill_bytes(&mut bytes);
        self.change(|ring| ring.add(Key::new(bytes), env.wall_ms())).map(|(id, _)| id)
    }

    /// Saves the keyring if it has changed since the last successful save.
    pub(crate) async fn save(self: &Arc<Self>, env: &Env) {
        let _alone = self.saving.lock().await;
        let (ring, digest) = {
            let state = self.lock();
            if state.saved == state.digest {
                return;
            }
            (state.ring.clone(), state.digest)
        };

        match self.file.save_value(&*ring, (), env).await {
            Ok(()) => self.lock().saved = digest,
            Err(error) => {
                tracing::warn!(file = %self.file.path().display(), %error, "the keys of gossip cannot be kept");
            }
        }
    }

    /// Describes the keys in order of creation. `seals` is the key that the local node currently encrypts with.
    pub(crate) fn report(&self, seals: Option<KeyId>) -> Vec<KeyStatus> {
        let ring = self.ring();
        let preferred = ring.preferred();

        let mut keys: Vec<KeyStatus> = ring
            .entries()
            .map(|(id, entry)| KeyStatus {
                id: id.0,
                made_ms: entry.made_ms,
                preferred: preferred == Some(id),
                seals: seals == Some(id),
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
    async fn keys_survive_a_restart_and_removed_ones_stay_removed() {
        let dir = tempfile::tempdir().unwrap();
        let env = Env::real();
        let keys = Arc::new(Keys::open(Some(dir.path())).unwrap());
        let (first, second) = (keys.make(&env).unwrap(), keys.make(&env).unwrap());
        keys.change(|ring| ring.use_key(second)).unwrap();
        keys.change(|ring| ring.remove(first)).unwrap();
        keys.save(&env).await;
        let again = Keys::open(Some(dir.path())).unwrap();
        assert_eq!((again.ring(), again.digest()), (keys.ring(), keys.digest()));
        assert_eq!(again.ring().preferred(), Some(second));
        assert!(again.ring().key(first).is_none());
        let report = again.report(Some(second));
        assert_eq!(report.iter().filter(|key| key.removed).count(), 1);
    }

    #[tokio::test]
    async fn the_last_of_many_changes_is_what_is_kept_and_nothing_else() {
        let dir = tempfile::tempdir().unwrap();
        let env = Env::real();
        let keys = Arc::new(Keys::open(Some(dir.path())).unwrap());
        let saves = (0..20).map(|_| {
            keys.make(&env).unwrap();
            keys.save(&env)
        });
        futures_util::future::join_all(saves).await;
        assert_eq!(Keys::open(Some(dir.path())).unwrap().digest(), keys.digest());
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1, "a copy lies beside the keys");
    }

    #[test]
    fn a_keyring_that_is_not_understood_is_no_empty_one() {
        let dir = tempfile::tempdir().unwrap();
        StateFile::secret(dir.path(), "gossip.keys", b"DMKEYS01").save(&[0xff; 40]).unwrap();
        assert!(Keys::open(Some(dir.path())).unwrap_err().to_string().contains("holds no keyring"));
    }
}
