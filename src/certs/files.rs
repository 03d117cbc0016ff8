//! Small files that users name: read within a bound, private ones only if nobody else can read them.

use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::limits;

/// Why a file cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{what}; {fix}")]
pub struct Unusable {
    /// What is wrong with it.
    pub what: String,
    /// What to do.
    pub fix: String,
    /// Whether it is not there: one that is mounted, or issued by others, may come later.
    pub is_missing: bool,
}

/// Reads a text file.
///
/// # Errors
/// What is wrong with it and what to do.
pub fn readable(path: &Path) -> Result<String, Unusable> {
    read(path, false)
}

/// Reads a text file that must be a secret.
///
/// # Errors
/// Also when others than its owner may read it; one that belongs to root may be read by its group, too.
pub fn private(path: &Path) -> Result<String, Unusable> {
    read(path, true)
}

/// Whether more can get at a secret than should. Its owner alone may, and the group of one that the system provides:
/// secrets of Kubernetes and credentials of systemd belong to root, their reader's group may read them, and the reader
/// can change neither. So does a key that root has given to the group of a service, also when root itself looks at it.
fn is_exposed(mode: u32, owner: u32, group: u32, own: bool) -> bool {
    let provided = owner == 0 && (!own || group != 0 || mode & 0o200 == 0);
    mode & if provided { 0o037 } else { 0o077 } != 0
}

fn read(path: &Path, private: bool) -> Result<String, Unusable> {
    let shown = path.display();
    let refuse = |what: String, fix: &str| Unusable { what, fix: fix.to_owned(), is_missing: false };
    let failed = |error: std::io::Error| match error.kind() {
        std::io::ErrorKind::NotFound => {
            let what = format!("there is no file {shown}");
            Unusable { is_missing: true, ..refuse(what, "correct the path, or make the file") }
        }
        std::io::ErrorKind::InvalidData => {
            refuse(format!("{shown} is not text"), "name the right file, in PEM form if it is a key or certificate")
        }
        _ => refuse(format!("{shown} cannot be read: {error}"), "let the user that runs this read it"),
    };

    // Mode and content are taken from the one open file, so that they cannot be of different ones.
    let mut file = std::fs::File::open(path).map_err(failed)?;
    let found = file.metadata().map_err(failed)?;
    if !found.is_file() {
        return Err(refuse(format!("{shown} is not a file"), "name a file"));
    }

    let mode = found.mode() & 0o777;
    let own = found.uid() == rustix::process::geteuid().as_raw();
    if private && is_exposed(mode, found.uid(), found.gid(), own) {
        let what = format!("{shown} can be read by others than its owner (mode {mode:04o})");
        // Where a secret is mounted to be read only, its owner cannot change it either.
        let is_fixed = rustix::fs::fstatvfs(&file)
            .is_ok_and(|system| system.f_flag.contains(rustix::fs::StatVfsMountFlags::RDONLY));
        let fix = if own && mode & 0o200 != 0 && !is_fixed {
            format!("run: chmod 600 {shown}")
        } else {
            "have whoever provides it let only its owner and group read it (mode 0440; defaultMode of a Kubernetes secret)"
                .to_owned()
        };
        return Err(refuse(what, &fix));
    }

    if found.len() > limits::PEM_FILE_MAX {
        return Err(refuse(format!("{shown} is larger than {} bytes", limits::PEM_FILE_MAX), "name the right file"));
    }

    let mut text = String::new();
    file.by_ref().take(limits::PEM_FILE_MAX).read_to_string(&mut text).map_err(failed)?;
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_its_owners_or_provided_by_the_system_for_a_group() {
        let (node, root) = (7400, 0);
        assert!(!is_exposed(0o600, node, node, true) && !is_exposed(0o400, node, node, true));
        assert!(is_exposed(0o640, node, node, true), "the group of an ordinary user reads it");
        assert!(!is_exposed(0o440, root, node, false) && !is_exposed(0o640, root, node, false));
        assert!(!is_exposed(0o640, root, node, true), "root checks what a service reads");
        assert!(!is_exposed(0o440, root, root, true), "a container that runs as root");
        assert!(is_exposed(0o640, root, root, true), "root can mend it");
        for mode in [0o444, 0o460, 0o404, 0o450] {
            assert!(is_exposed(mode, root, node, false) && is_exposed(mode, root, node, true), "{mode:o}");
        }
    }
}
