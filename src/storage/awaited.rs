//! The files through which an operator ends a node's wait for members that are permanently lost.
//!
//! A node that may have lost data lists the members that it waits for in the file `awaited`, one name per line. To
//! accept the loss, the operator renames that file to `abandoned`. The decision therefore covers only the listed
//! members, and needs no free disk space. A node lists itself if its lost store had the only copy of some partitions.
//! If that would not end the recovery, the node says why in the file
//! `awaited-obstacle`. It removes all files when its recovery ends.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use dynamomini_common::files::{read_file, remove_file, replace_file};
use dynamomini_model::types::NodeName;

const AWAITED: &str = "awaited";
const ABANDONED: &str = "abandoned";
const OBSTACLE: &str = "awaited-obstacle";
/// The maximum size of a file, which is far more than the names of all members need.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Returns the members that the node with this data directory waits for.
///
/// # Errors
/// Fails if the file cannot be read or is corrupt.
pub fn read(data_dir: &Path) -> io::Result<BTreeSet<NodeName>> {
    read_names(&data_dir.join(AWAITED))
}

/// Lets the node stop waiting for the members that [`read`] returns. A running node notices within about a second.
///
/// # Errors
/// Fails if the node waits for no member, or if the file cannot be renamed.
pub fn abandon(data_dir: &Path) -> io::Result<()> {
    fs::rename(data_dir.join(AWAITED), data_dir.join(ABANDONED))
}

/// Returns the members that an operator has abandoned.
pub fn read_abandoned(data_dir: &Path) -> io::Result<BTreeSet<NodeName>> {
    read_names(&data_dir.join(ABANDONED))
}

/// Records the members that the node waits for.
pub fn write(data_dir: &Path, members: &BTreeSet<NodeName>) -> io::Result<()> {
    let lines = members.iter().flat_map(|name| [name.as_str(), "\n"]);
    replace_file(&data_dir.join(AWAITED), lines.collect::<String>().as_bytes())
}

/// Returns the reason why abandoning members would not end the node's recovery, if it would not.
pub fn read_obstacle(data_dir: &Path) -> io::Result<Option<String>> {
    let bytes = read_file(&data_dir.join(OBSTACLE), FILE_BYTES_MAX)?;
    Ok(bytes.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
}

/// Records or removes the reason that [`read_obstacle`] returns.
pub fn write_obstacle(data_dir: &Path, reason: Option<&str>) -> io::Result<()> {
    match reason {
        Some(reason) => replace_file(&data_dir.join(OBSTACLE), reason.as_bytes()),
        None => remove_file(&data_dir.join(OBSTACLE)),
    }
}

/// Removes all files.
pub fn clear(data_dir: &Path) -> io::Result<()> {
    remove_file(&data_dir.join(OBSTACLE))?;
    remove_file(&data_dir.join(AWAITED))?;
    remove_file(&data_dir.join(ABANDONED))
}

fn read_names(path: &Path) -> io::Result<BTreeSet<NodeName>> {
    let bytes = read_file(path, FILE_BYTES_MAX)?.unwrap_or_default();
    let corrupt = |error| io::Error::new(ErrorKind::InvalidData, format!("{} is corrupt: {error}", path.display()));
    String::from_utf8_lossy(&bytes).lines().map(|line| line.parse::<NodeName>().map_err(corrupt)).collect()
}
