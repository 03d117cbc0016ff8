//! Formats suggested commands so that the user can paste them into a shell. Such commands appear in help texts and
//! other output.

use std::ffi::OsStr;

use clap::Command;

/// Returns the name or path by which this program was invoked, quoted for a shell.
pub(crate) fn name() -> String {
    let name = std::env::args_os().next().map(|name| name.to_string_lossy().into_owned());
    name.filter(|program| !program.is_empty()).map_or_else(|| "dynamomini".to_owned(), shell_quote)
}

/// Quotes text or a path as one shell word, if necessary.
pub(crate) fn shell_quote(text: impl AsRef<OsStr>) -> String {
    let text = text.as_ref().to_string_lossy();
    let is_plain = |character: char| character.is_alphanumeric() || "-_./:=@%+,".contains(character);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.into_owned();
    }
    format!("'{}'", text.replace('\'', "'\\''"))
}

/// Replaces the program name in the examples of all help texts with `program`.
pub(crate) fn with_examples(command: Command, program: &str) -> Command {
    let help = command.get_after_help().map(|help| examples(&help.to_string(), program));
    let command = help.into_iter().fold(command, |command, help| command.after_help(help));
    command.mut_subcommands(|inner| with_examples(inner, program))
}

/// Replaces the program name in indented lines, which are the examples.
fn examples(help: &str, program: &str) -> String {
    let line = |line: &str| match line.starts_with("  ") {
        true => line.replace("dynamomini ", &format!("{program} ")),
        false => line.to_owned(),
    };
    help.lines().map(line).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_only_when_necessary() {
        assert_eq!(shell_quote("cart:7"), "cart:7");
        assert_eq!(shell_quote("größe"), "größe");
        assert_eq!(shell_quote("two words"), "'two words'");
        assert_eq!(shell_quote("it's"), "'it'\\''s'");
        assert_eq!(shell_quote("$HOME"), "'$HOME'");
        assert_eq!(shell_quote(""), "''");
    }

    #[test]
    fn examples_use_the_invoked_name() {
        let help = "The dynamomini way.\n\nExamples:\n  dynamomini put k \"$(dynamomini get k)\"";
        let expected = "The dynamomini way.\n\nExamples:\n  ./dm put k \"$(./dm get k)\"";
        assert_eq!(examples(help, "./dm"), expected);
    }
}
