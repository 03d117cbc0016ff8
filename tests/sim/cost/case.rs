//! Parses `cases.txt`, whose header describes the format.

use crate::cost::fixture::Dimension;

#[derive(Debug, Clone, Default)]
pub(super) struct Case {
    pub(super) name: String,
    pub(super) commands: Vec<String>,
    pub(super) grows_with: Vec<Dimension>,
    pub(super) before: Vec<String>,
    pub(super) after: Vec<String>,
    pub(super) is_pipeline: bool,
    pub(super) is_atomic_only: bool,
    pub(super) is_error: bool,
    pub(super) flushes: bool,
}

pub(super) fn read_all() -> Vec<Case> {
    let text = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sim/cost/cases.txt")).unwrap();
    text.lines().filter(|row| !row.is_empty() && !row.starts_with('#')).map(parse).collect()
}

pub(super) fn parse(row: &str) -> Case {
    let split_commands = |text: &str| text.split("; ").map(str::to_owned).collect::<Vec<_>>();
    let mut columns = row.split(" | ");
    let commands = split_commands(columns.next().unwrap());
    let mut case = Case { name: first_word(&commands[0]).to_owned(), commands, ..Case::default() };
    for attribute in columns {
        match attribute.split_once(": ").unwrap_or((attribute, "")) {
            ("grows", names) => case.grows_with = names.split(' ').map(Dimension::parse).collect(),
            ("name", name) => case.name = name.to_owned(),
            ("before", commands) => case.before = split_commands(commands),
            ("after", commands) => case.after = split_commands(commands),
            ("pipeline", "") => case.is_pipeline = true,
            ("atomic", "") => case.is_atomic_only = true,
            ("error", "") => case.is_error = true,
            ("flushes", "") => case.flushes = true,
            _ => panic!("unknown attribute `{attribute}` in: {row}"),
        }
    }
    case
}

pub(super) fn first_word(command: &str) -> &str {
    command.split(' ').next().unwrap()
}
