//! The command line: subcommands, flags, flag values and settings.

use std::collections::BTreeSet;
use std::process::Output;

use serde_json::Value;

use crate::lists;
use crate::processes::{program, stderr};

/// Runs the program. These tests only exercise its argument parsing.
fn run(arguments: &[&str]) -> Output {
    program(arguments).output().unwrap()
}

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Collects a subcommand, its flags with their listed values, and its nested subcommands from the help text.
fn describe(subcommand: &[String], found: &mut BTreeSet<String>) {
    let arguments: Vec<&str> = subcommand.iter().map(String::as_str).chain(["--help"]).collect();
    let help = text(&run(&arguments));
    let name = [&["dynamomini".to_owned()], subcommand].concat().join(" ");
    found.insert(name.clone());
    let mut section = "";
    let mut flags = Vec::new();
    for line in help.lines() {
        if line.ends_with(':') && !line.starts_with(' ') {
            section = line;
            continue;
        }
        let trimmed = line.trim_start();
        let indent = line.len() - trimmed.len();
        match section {
            "Commands:" if indent == 2 => {
                let child = trimmed.split(' ').next().unwrap_or_default();
                if child != "help" {
                    describe(&[subcommand, &[child.to_owned()]].concat(), found);
                }
            }
            "Examples:" => {}
            _ if (2..=6).contains(&indent) && trimmed.starts_with('-') => {
                flags = spellings(trimmed);
                found.extend(flags.iter().map(|flag| format!("{name} {flag}")));
            }
            _ => {}
        }
        for value in values(trimmed) {
            found.extend(flags.iter().map(|flag| format!("{name} {flag} {value}")));
        }
    }
}

/// Returns each spelling of a flag, followed by `=` if it takes a value.
fn spellings(line: &str) -> Vec<String> {
    let names = line.split("  ").next().unwrap_or_default();
    let value = if names.contains('<') { "=" } else { "" };
    let names = names.split([' ', ',']).filter(|word| word.starts_with('-'));
    names.map(|name| format!("{}{value}", name.trim_end_matches('.'))).collect()
}

/// Returns the possible values in a line of help, which are listed either in brackets or one per line.
fn values(line: &str) -> Vec<String> {
    if let Some((_, listed)) = line.split_once("[possible values: ") {
        return listed.split(']').next().unwrap_or_default().split(", ").map(str::to_owned).collect();
    }
    let value = line.strip_prefix("- ").and_then(|line| line.split(':').next());
    value.filter(|value| !value.contains(' ')).map(str::to_owned).into_iter().collect()
}

/// Checks whether a subcommand or flag that the help no longer shows is still accepted.
fn is_still_accepted(missing: &str) -> bool {
    let mut arguments: Vec<&str> = missing.split(' ').skip(1).map(|word| word.trim_end_matches('=')).collect();
    arguments.push("--help");
    let output = run(&arguments);
    // If the flag is known, the program either prints the help or complains that the flag's value is missing.
    output.status.success() || !(stderr(&output).contains("unexpected") || stderr(&output).contains("unrecognized"))
}

#[test]
fn released_subcommands_and_flags_are_accepted() {
    let mut offered = BTreeSet::new();
    describe(&[], &mut offered);
    if !lists::recording() {
        let released = lists::read("commands.txt");
        let hidden = released.into_iter().filter(|line| !offered.contains(line) && is_still_accepted(line));
        offered.extend(hidden.collect::<Vec<String>>());
    }
    lists::assert_compatible("commands.txt", &offered);
}

/// Checks whether a setting that is no longer listed is still accepted.
fn is_setting_accepted(key: &str) -> bool {
    let output = run(&["config", "show", "--set", &format!("{key}=x")]);
    !stderr(&output).contains("is not a setting")
}

#[test]
fn released_settings_are_accepted() {
    let listed = run(&["config", "keys", "--json"]);
    assert!(listed.status.success(), "{}", stderr(&listed));
    let listed: Value = serde_json::from_slice(&listed.stdout).unwrap();
    let mut offered = BTreeSet::new();
    for (scope, rows) in listed.as_object().unwrap() {
        for row in rows.as_array().unwrap() {
            let field = |name: &str| row[name].as_str().unwrap();
            let key = format!("{scope} {}", field("key"));
            offered.extend([format!("{key} {}", field("env")), format!("{key} {}", field("flag")), key.clone()]);
            // Record only enumerated choices, because numeric ranges may be widened.
            let choices =
                field("value").split(" | ").filter(|word| field("value").contains(" | ") && !word.contains(' '));
            offered.extend(choices.map(|word| format!("{key} = {word}")));
        }
    }
    if !lists::recording() {
        let released = lists::read("settings.txt");
        let hidden = released.into_iter().filter(|line| {
            !offered.contains(line)
                && line.strip_prefix("node ").is_some_and(|key| !key.contains(' ') && is_setting_accepted(key))
        });
        offered.extend(hidden.collect::<Vec<String>>());
    }
    lists::assert_compatible("settings.txt", &offered);
}
