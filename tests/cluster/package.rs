//! Builds the Debian package and checks its contents.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use crate::processes::{output, program_path, report_skip, stderr};

#[tokio::test]
async fn debian_package_is_complete() {
    for tool in ["dpkg-deb", "python3"] {
        if Command::new(tool).arg("--version").output().is_err() {
            return report_skip(&format!("{tool} is not installed"));
        }
    }
    let dir = tempfile::tempdir().unwrap();
    // A small wrapper script replaces the binary, which would take long to compress.
    let program = dir.path().join("program");
    std::fs::write(&program, format!("#!/bin/sh\nexec '{}' \"$@\"\n", program_path())).unwrap();
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy/deb");
    let mut build = Command::new("bash");
    build.arg(script).arg(&program).env("CARGO_TARGET_DIR", dir.path());
    let built = output(build).await;
    assert!(built.status.success(), "{}", stderr(&built));

    let mut list = Command::new("dpkg-deb");
    list.arg("--contents").arg(dir.path().join("debian/dynamomini.deb"));
    let listed = String::from_utf8(output(list).await.stdout).unwrap();
    for file in [
        "root/root", // the owner of the files
        "./usr/bin/dynamomini",
        "./usr/lib/systemd/system/dynamomini.service",
        "./usr/lib/systemd/system/dynamomini-backup.service",
        "./usr/lib/systemd/system/dynamomini-backup.timer",
        "./usr/share/man/man1/dynamomini.1.gz",
        "./usr/share/man/man1/dynamomini-dev-add.1.gz",
        "./usr/share/bash-completion/completions/dynamomini",
        "./usr/share/doc/dynamomini/copyright",
        "./usr/share/doc/dynamomini/examples/node.toml",
    ] {
        assert!(listed.contains(file), "{file}: {listed}");
    }

    let mut extract = Command::new("dpkg-deb");
    extract.arg("--extract").arg(dir.path().join("debian/dynamomini.deb")).arg(dir.path().join("root"));
    assert!(output(extract).await.status.success());
    let doc = dir.path().join("root/usr/share/doc/dynamomini");
    check_notices(&std::fs::read_to_string(doc.join("copyright")).unwrap());
    check_links(&doc);
}

/// Follows the relative links from the README, and checks that the package has their targets.
fn check_links(doc: &Path) {
    let doc = doc.canonicalize().unwrap();
    // The pages for contributors link to the source code, which the package does not have.
    let contributor_pages = ["ARCHITECTURE.md", "docs/design", "docs/development.md"].map(|path| doc.join(path));
    let mut pending = vec![doc.join("README.md")];
    let mut visited = BTreeSet::new();
    while let Some(page) = pending.pop() {
        if contributor_pages.iter().any(|path| page.starts_with(path)) || !visited.insert(page.clone()) {
            continue;
        }
        let text = std::fs::read_to_string(&page).unwrap();
        for rest in text.split("](").skip(1) {
            let link = rest.split([')', '#']).next().unwrap();
            if link.is_empty() || link.contains("://") {
                continue;
            }
            let target = page.parent().unwrap().join(link);
            assert!(target.exists(), "{} links to {link}, which is not in the package", page.display());
            if target.extension().is_some_and(|extension| extension == "md") {
                pending.push(target.canonicalize().unwrap());
            }
        }
    }
    assert!(visited.contains(&doc.join("docs/operations/recovery.md")), "{visited:?}");
}

/// Checks that the copyright file has a notice for each direct dependency, and for the C code that dependencies bundle.
fn check_notices(copyright: &str) {
    let headings = copyright.lines().filter_map(|line| line.strip_prefix("Notice of "));
    let crates: Vec<&str> =
        headings.flat_map(|list| list.split(", ")).filter_map(|name| name.split(' ').next()).collect();

    let manifest: toml::Table = include_str!("../../Cargo.toml").parse().unwrap();
    for name in manifest["workspace"]["dependencies"].as_table().unwrap().keys() {
        if !name.starts_with("dynamomini-") && name != "proptest" {
            assert!(crates.contains(&name.as_str()), "{name} has no notice");
        }
    }
    assert!(crates.contains(&"rustls-webpki"), "an indirect dependency has no notice");
    assert!(!crates.contains(&"proptest"), "a dependency of the tests is listed");
    // The copyright holders of Lua, mimalloc, and the elliptic curve code in ring.
    for holder in ["Lua.org, PUC-Rio", "Microsoft Corporation, Daan Leijen", "the fiat-crypto authors"] {
        assert!(copyright.contains(holder), "the notice of {holder} is missing");
    }
}
