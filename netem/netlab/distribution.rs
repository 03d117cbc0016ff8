//! Loads jitter distribution tables from tc's own files, so that `distribution normal` behaves the same in the emulator
//! as in the kernel.
//! There are no built-in tables: a distribution whose file is not installed is rejected.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

/// The table value that equals one standard deviation.
const SCALE: f64 = 8192.0;
/// Directories in which Linux distributions install the tables. Multiarch directories are searched as well.
const TABLE_DIRS: &[&str] = &["/usr/lib/tc", "/usr/lib64/tc", "/lib/tc", "/usr/share/tc"];

/// A table of delay offsets from the mean, in ascending order. The unit is one standard deviation.
pub(crate) type Distribution = Arc<[f64]>;

/// Parses a table in tc's format: integers in units of `1 / SCALE`, and comment lines that start with `#`.
///
/// # Errors
/// Fails if the table is empty or has an invalid number.
pub(crate) fn parse(text: &str) -> Result<Distribution, String> {
    let mut table = Vec::new();
    for line in text.lines().filter(|line| !line.trim_start().starts_with('#')) {
        for word in line.split_whitespace() {
            let number: i16 = word.parse().map_err(|_| format!("invalid table entry {word}"))?;
            table.push(f64::from(number) / SCALE);
        }
    }
    if table.is_empty() { Err("the table is empty".to_owned()) } else { Ok(table.into()) }
}

/// Finds and parses tc's table with this name.
///
/// # Errors
/// Fails if the table is missing or invalid.
pub(crate) fn load(name: &str) -> Result<Distribution, String> {
    let file = format!("{name}.dist");
    let from_env = std::env::var_os("TC_LIB_DIR").map(PathBuf::from);
    let by_architecture = fs::read_dir("/usr/lib").into_iter().flatten().filter_map(Result::ok);
    let dirs = from_env.into_iter().chain(TABLE_DIRS.iter().map(PathBuf::from));
    let mut dirs = dirs.chain(by_architecture.map(|entry| entry.path().join("tc")));
    let found = dirs.find_map(|dir| fs::read_to_string(dir.join(&file)).ok());
    let text = found.ok_or_else(|| format!("distribution {name}: {file} was not found (install iproute2)"))?;
    parse(&text).map_err(|reason| format!("{file}: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_tables_and_rejects_invalid_ones() {
        assert_eq!(*parse("# a remark\n -8192 0\n4096 8192\n").unwrap(), [-1.0, 0.0, 0.5, 1.0]);
        assert!(parse("# nothing\n").is_err());
        assert!(parse("1 x").unwrap_err().contains('x'));
    }

    #[test]
    fn missing_table_error_names_the_file() {
        assert!(load("no-such-table").unwrap_err().contains("no-such-table.dist"));
    }
}
