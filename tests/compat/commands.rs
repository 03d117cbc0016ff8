//! The command line: verbs, flags, the values that a flag takes, and settings.

use std::collections::BTreeSet;
use std::process::Output;

use serde_json::Value;

use crate::lists;
use crate::processes::{stderr, program};

/// What the program says; it only reads its arguments here.
fn run(words: &[&str]) -> Output {
    program(words).output().unwrap()
}

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// The verbs below one, flags with the values that are named, and arguments, as its help tells them.
fn describe(verb: &[String], found: &mut BTreeSet<String>) {
    let words: Vec<&str> = verb.iter().map(String::as_str).chain(["--help"]).collect();
    let help = text(&run(&words));
    let name = [&["dynamomini".to_owned()], verb].concat().join(" ");
    found.insert(name.clone());
    let mut section = "";
    let mut flags = Vec::new();
    for line in help.lines() {
        if line.ends_with(':') && !line.starts_with(' ') {
            section = line;
            continue;
        }
        let words = line.trim_start();
        let indent = line.len() - words.len();
        match section {
            "Commands:" if indent == 2 => {
                let below = words.split(' ').next().unwrap_or_default();
                if below != "help" {
                    describe(&[verb, &[below.to_owned()]].concat(), found);
                }
            }
            "Examples:" => {}
            _ if (2..=6).contains(&indent) && words.starts_with('-') => {
                flags = spellings(words);
                found.extend(flags.iter().map(|flag| format!("{name} {flag}")));
            }
            _ => {}
        }
        for value in values(words) {
            found.extend(flags.iter().map(|flag| format!("{name} {flag} {value}")));
        }
    }
}

/// Each name of a flag, with `=` where it takes a value.
fn spellings(line: &str) -> Vec<String> {
    let names = line.split("  ").next().unwrap_or_default();
    let value = if names.contains('<') { "=" } else { "" };
    let names = names.split([' ', ',']).filter(|word| word.starts_with('-'));
    names.map(|name| format!("{}{value}", name.trim_end_matches('.'))).collect()
}

/// The values that a line of help names: in brackets, or one a line.
fn values(line: &str) -> Vec<String> {
    if let Some((_, listed)) = line.split_once("[possible values: ") {
        return listed.split(']').next().unwrap_or_default().split(", ").map(str::to_owned).collect();
    }
    let one = line.strip_prefix("- ").and_then(|line| line.split(':').next());
    one.filter(|one| !one.contains(' ')).map(str::to_owned).into_iter().collect()
}

/// Names that help does not show any more, but which are still understood.
fn still_understood(missing: &str) -> bool {
    let mut words: Vec<&str> = missing.split(' ').skip(1).map(|word| word.trim_end_matches('=')).collect();
    words.push("--help");
    let said = run(&words);
    // A flag that is known wants its value, or lets help be shown.
    said.status.success() || !(stderr(&said).contains("unexpected") || stderr(&said).contains("unrecognized"))
}

#[test]
fn every_verb_flag_and_value_is_still_taken() {
    let mut offered = BTreeSet::new();
    describe(&[], &mut offered);
    if !lists::recording() {
        let released = lists::read("commands.txt");
        let hidden = released.into_iter().filter(|line| !offered.contains(line) && still_understood(line));
        offered.extend(hidden.collect::<Vec<String>>());
    }
    lists::hold("commands.txt", &offered);
}

/// Whether a setting that is not listed any more is taken all the same.
fn still_set(key: &str) -> bool {
    let shown = run(&["config", "show", "--set", &format!("{key}=x")]);
    !stderr(&shown).contains("is not a setting")
}

#[test]
fn every_setting_is_still_taken() {
    let listed = run(&["config", "keys", "--json"]);
    assert!(listed.status.success(), "{}", stderr(&listed));
    let listed: Value = serde_json::from_slice(&listed.stdout).unwrap();
    let mut offered = BTreeSet::new();
    for (whose, rows) in listed.as_object().unwrap() {
        for row in rows.as_array().unwrap() {
            let field = |name: &str| row[name].as_str().unwrap();
            let key = format!("{whose} {}", field("key"));
            offered.extend([format!("{key} {}", field("env")), format!("{key} {}", field("flag")), key.clone()]);
            // Words to choose from; bounds may become wider.
            let words =
                field("value").split(" | ").filter(|word| field("value").contains(" | ") && !word.contains(' '));
            offered.extend(words.map(|word| format!("{key} = {word}")));
        }
    }
    if !lists::recording() {
        let released = lists::read("settings.txt");
        let kept = released.into_iter().filter(|line| {
            !offered.contains(line)
                && line.strip_prefix("node ").is_some_and(|key| !key.contains(' ') && still_set(key))
        });
        offered.extend(kept.collect::<Vec<String>>());
    }
    lists::hold("settings.txt", &offered);
}
