//! Saves the hash trees at a clean shutdown, so that the next start does not have to rebuild them from the store.
//!
//! The file is removed as soon as it is loaded, before any write to the store, so a crash never leaves a stale file. It
//! is used only if its epoch matches, its checksum is correct and its trees are consistent. Otherwise the trees are
//! rebuilt.

use std::fs::File;
use std::io;
use std::path::Path;

use dynamomini_common::{envelope, files};
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::types::{Copies, Epoch, PartitionId};
use serde::{Deserialize, Serialize};

use crate::limits;
use crate::merkle::{Shape, Tree};
use crate::trees::Trees;

const MAGIC: &[u8; 8] = b"DMTREE02";
const DOMAIN: &[u8] = b"hash trees";

#[derive(Serialize, Deserialize)]
struct SavedTrees {
    epoch: Epoch,
    copies: Vec<(Keyspace, Copies)>,
    partitions: Vec<(PartitionId, Vec<SavedTree>)>,
}

#[derive(Serialize, Deserialize)]
struct SavedTree {
    copies: Copies,
    records: u64,
    root: u128,
    leaves: Vec<u128>,
}

/// Writes the trees that have been built and syncs the file.
pub fn save(path: &Path, hash: &ClusterHash, trees: &Trees) -> io::Result<()> {
    let copies = trees.copies();
    let to_saved = |(copies, tree): (&Copies, &Tree)| SavedTree {
        copies: *copies,
        records: tree.records(),
        root: tree.root(),
        leaves: tree.leaves().to_vec(),
    };
    let saved = trees.with(|forest| SavedTrees {
        epoch: forest.epoch(),
        copies,
        partitions: forest
            .known()
            .map(|(partition, trees)| (partition, trees.iter().map(to_saved).collect()))
            .collect(),
    });

    let body = postcard::to_stdvec(&saved).map_err(io::Error::other)?;
    files::replace_file(path, &envelope::wrap(MAGIC, &body, checksum(hash)))
}

/// Loads the saved trees, if any, and removes the file. Returns the number of partitions that were restored.
///
/// # Errors
/// Fails if the file can be neither truncated nor removed. If the node continued, the file would become stale, and a
/// later start would still trust it.
pub fn load(path: &Path, hash: &ClusterHash, trees: &Trees) -> io::Result<usize> {
    let read = files::read_file(path, limits::TREE_FILE_MAX);
    invalidate(path)?;
    let bytes = match read {
        Ok(Some(bytes)) => bytes,
        Ok(None) => return Ok(0),
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "failed to read the saved hash trees; rebuilding them from the store");
            return Ok(0);
        }
    };

    let Some(saved) = decode(&bytes, hash) else {
        tracing::warn!(path = %path.display(), "the saved hash trees are corrupt; rebuilding them from the store");
        return Ok(0);
    };
    if saved.copies != trees.copies() {
        return Ok(0);
    }

    trees.with(|forest| {
        let mut restored = 0;
        for (partition, trees) in saved.partitions {
            let valid = trees.into_iter().map(|tree| restore(forest.shape(), tree)).collect::<Option<_>>();
            if saved.epoch == forest.epoch()
                && let Some(trees) = valid
            {
                forest.restore(partition, trees);
                restored += 1;
            }
        }
        Ok(restored)
    })
}

/// Truncates and then removes the file, so that it cannot be used again even after a power failure. Succeeds if at
/// least one of the two steps succeeds.
fn invalidate(path: &Path) -> io::Result<()> {
    let truncated = match File::options().write(true).truncate(true).open(path) {
        Ok(file) => file.sync_all(),
        Err(error) => Err(error),
    };

    match files::remove_file(path) {
        Err(error) if truncated.is_ok() => {
            tracing::warn!(path = %path.display(), %error, "failed to remove the saved hash trees; truncated the file instead");
            Ok(())
        }
        removed => removed,
    }
}

fn restore(shape: Shape, saved: SavedTree) -> Option<(Copies, Tree)> {
    Some((saved.copies, Tree::from_leaves(shape, saved.leaves, saved.root, saved.records)?))
}

fn decode(bytes: &[u8], hash: &ClusterHash) -> Option<SavedTrees> {
    postcard::from_bytes(envelope::body(MAGIC, bytes, checksum(hash))?).ok()
}

fn checksum(hash: &ClusterHash) -> impl Fn(&[u8]) -> [u8; 8] {
    |body| hash.checksum(DOMAIN, body).to_le_bytes()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use bytes::Bytes;
    use dynamomini_model::types::{Namespace, NamespacePolicy, Partitions};
    use dynamomini_placement::view::ClusterView;
    use dynamomini_wire::rpc::{ClusterInfo, MemberInfo};
    use dynamomini_wire::sync::TreeId;

    use super::*;
    use crate::merkle::{ScanProgress, ScannedRecord};

    const PARTITION: PartitionId = PartitionId(16 + 3);

    fn view(copies: u8) -> ClusterView {
        let member = |name: &str| MemberInfo {
            name: name.parse().unwrap(),
            quic: "h:1".to_owned(),
            zone: "z".parse().unwrap(),
            weight: 100,
        };
        let policy = NamespacePolicy { n: copies, ..NamespacePolicy::default() };
        ClusterView::new(
            ClusterInfo {
                cluster: "demo".parse().unwrap(),
                partitions: Partitions::new(16).unwrap(),
                members: ["a", "b", "c"].map(member).to_vec(),
                namespaces: vec![(Namespace::default(), policy)],
                node: "a".parse().unwrap(),
                layout: Default::default(),
            }
            .with_initial_layout(),
        )
        .unwrap()
    }

    /// Returns trees with one built partition that holds one record.
    fn built(view: &ClusterView) -> Trees {
        let trees = Trees::new(view, Epoch(7));
        trees.with(|forest| {
            forest.begin_scan(PARTITION);
            let cursor = forest.next_page().unwrap();
            let item =
                ScannedRecord { key: Bytes::from_static(b"default\0k"), copies: Copies::settled(3), digest: Some(9) };
            assert_eq!(forest.apply_page(&cursor, vec![item], false), ScanProgress::Built);
        });
        trees
    }

    #[test]
    fn load_fails_if_file_cannot_be_invalidated() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("trees");
        let view = view(3);
        // A non-empty directory can be neither truncated nor removed like a file.
        fs::create_dir_all(path.join("stuck")).unwrap();
        load(&path, view.hash(), &Trees::new(&view, Epoch(7))).unwrap_err();
        assert!(path.exists());
    }

    #[test]
    fn saved_trees_load_once_and_only_if_valid() {
        let dir = tempfile::tempdir().unwrap();
        let (path, view, other) = (dir.path().join("trees"), view(3), view(2));
        let hash = *view.hash();
        let built = built(&view);
        let tree = TreeId { partition: PARTITION, copies: Copies::settled(3) };
        save(&path, &hash, &built).unwrap();
        let contents = fs::read(&path).unwrap();
        let trees = Trees::new(&view, Epoch(7));
        assert_eq!(load(&path, &hash, &trees).unwrap(), 1);
        assert_eq!(trees.root(tree), built.root(tree));
        let unknown = TreeId { partition: PartitionId(16 + 4), copies: Copies::settled(3) };
        assert!(trees.root(unknown).is_none(), "that partition was never built");
        assert!(!path.exists());
        assert_eq!(load(&path, &hash, &Trees::new(&view, Epoch(7))).unwrap(), 0);

        let try_with = |bytes: &[u8], epoch, view: &ClusterView| {
            fs::write(&path, bytes).unwrap();
            load(&path, &hash, &Trees::new(view, epoch)).unwrap()
        };
        assert_eq!(try_with(&contents, Epoch(8), &view), 0, "trees from another epoch were loaded");
        assert_eq!(try_with(&contents, Epoch(7), &other), 0, "trees for another replica count were loaded");
        assert_eq!(try_with(&contents, Epoch(7), &view), 1);
        for at in (0..contents.len()).step_by(7) {
            let mut corrupted = contents.clone();
            corrupted[at] ^= 1;
            assert_eq!(try_with(&corrupted, Epoch(7), &view), 0, "byte {at}");
            assert_eq!(try_with(&contents[..at], Epoch(7), &view), 0, "cut at {at}");
        }
    }
}
