//! Persists the QUIC endpoint's stateless reset key and connection ID key. A node that restarts quickly with the same
//! keys can reset its old connections. Its peers then learn immediately that those connections are gone, instead of
//! waiting for an idle timeout.

use std::path::{Path, PathBuf};
use std::{fs, io};

use dynamomini_common::env::Env;
use dynamomini_common::files;
use dynamomini_transport::EndpointKeys;

const FILE: &str = "endpoint.keys";

/// A failure to load or create the endpoint keys.
#[derive(Debug, thiserror::Error)]
#[error("{path}: {error}; make sure that the node's data directory exists and is writable by its user", path = path.display())]
pub struct KeysError {
    path: PathBuf,
    error: io::Error,
}

impl KeysError {
    /// Returns the underlying I/O error.
    pub fn cause(&self) -> &io::Error {
        &self.error
    }
}

/// Loads the keys from the data directory, or generates and saves them on the first start.
///
/// # Errors
/// [`KeysError`] if the file cannot be read or created, or is malformed.
pub fn load_or_create(data_dir: &Path, env: &Env) -> Result<EndpointKeys, KeysError> {
    if let Some(keys) = load(data_dir)? {
        return Ok(keys);
    }
    let path = data_dir.join(FILE);
    create(&path, env).map_err(|error| KeysError { path, error })
}

/// Loads the keys from the data directory, if it has any.
///
/// # Errors
/// [`KeysError`] if the file cannot be read, or is malformed.
pub fn load(data_dir: &Path) -> Result<Option<EndpointKeys>, KeysError> {
    let path = data_dir.join(FILE);
    let keys = match fs::read(&path) {
        Ok(bytes) => decode(&bytes).map(Some),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    };
    keys.map_err(|error| KeysError { path, error })
}

fn decode(bytes: &[u8]) -> io::Result<EndpointKeys> {
    let corrupt = || {
        io::Error::new(io::ErrorKind::InvalidData, "the endpoint key file is corrupt: remove it to generate new keys")
    };
    let (reset, connection_id) = bytes.split_at_checked(64).ok_or_else(corrupt)?;
    Ok(EndpointKeys {
        reset: reset.try_into().map_err(|_| corrupt())?,
        connection_id: connection_id.try_into().map_err(|_| corrupt())?,
    })
}

fn create(path: &Path, env: &Env) -> io::Result<EndpointKeys> {
    let keys = EndpointKeys::generate(env);
    files::replace_file(path, &[keys.reset.as_slice(), &keys.connection_id].concat())?;
    Ok(keys)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_generated_once_and_persisted() {
        let dir = tempfile::tempdir().unwrap();
        let first = load_or_create(dir.path(), &Env::real()).unwrap();
        let second = load_or_create(dir.path(), &Env::real()).unwrap();
        assert_eq!((first.reset, first.connection_id), (second.reset, second.connection_id));
        fs::write(dir.path().join(FILE), b"short").unwrap();
        assert!(load_or_create(dir.path(), &Env::real()).unwrap_err().to_string().contains("remove it"));
    }
}
