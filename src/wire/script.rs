//! Messages that synchronize the nodes' caches of Redis scripts, and control running scripts. The caches are independent, so a
//! lost message only causes a cache miss.

use serde::{Deserialize, Serialize};

use crate::blob::Blob;

/// The SHA-1 of a script's source code, which identifies the script in the Redis protocol.
pub type ScriptId = [u8; 20];

/// A request to the script cache of another node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ScriptRequest {
    /// Adds the script with this source code.
    Store(Blob),
    /// Returns the source code of a script, if it is cached.
    Fetch(ScriptId),
    /// Removes all scripts.
    Flush,
    /// Sets the time limit of scripts in milliseconds. Zero restores the configured limit.
    SetTimeout(u64),
    /// Aborts the slow scripts. The response is an empty source if there were any.
    Kill,
}
