//! Checks the manual against the program: runs its examples, and compares its generated reference sections.
//!
//! With `DYNAMOMINI_RECORD=1`, these tests update the pages instead. `docs/development.md` describes the conventions.

mod examples;
mod reference;

use std::path::{Path, PathBuf};

/// Returns whether the tests should update the pages instead of checking them.
fn is_recording() -> bool {
    std::env::var("DYNAMOMINI_RECORD").as_deref() == Ok("1")
}

/// A Markdown file of the repository.
struct Page {
    /// The path relative to the repository root.
    name: String,
    text: String,
}

impl Page {
    fn read(name: &str) -> Self {
        let text = std::fs::read_to_string(path_of(name)).unwrap_or_else(|error| panic!("{name}: {error}"));
        Self { name: name.to_owned(), text }
    }

    fn write(&self, text: &str) {
        if text != self.text {
            std::fs::write(path_of(&self.name), text).unwrap();
        }
    }
}

fn path_of(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(name)
}
