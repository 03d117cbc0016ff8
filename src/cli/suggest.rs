//! Reads the arguments of the process, and helps those who come from other stores: for their words it names ours.

use std::io;
use std::io::Write;

use clap::error::{ContextKind, ContextValue, Error, ErrorKind};
use clap::{CommandFactory, Parser};

use crate::cli::{Cli, Failure, program};

/// Words of other stores, with what does the same here.
const WORDS: &[(&[&str], &str)] = &[
    (&["write", "store", "add", "insert", "save", "update", "setex", "setnx"], "`set KEY VALUE` writes a key"),
    (&["read", "fetch", "cat", "show", "mget", "exists", "lookup"], "`get KEY...` reads keys"),
    (&["remove", "unset", "erase", "unlink"], "`delete KEY` deletes a key"),
    (&["keys", "list", "find", "dir"], "`scan [PREFIX]` lists keys"),
    (&["mset", "load"], "`set --batch FILE` writes many keys"),
    (&["dump"], "`export FILE` writes keys with their values to a file, and `import FILE` takes them back"),
    (
        &["snapshot", "restore"],
        "`backup create DIR` saves a cluster's records, and `backup restore DIR` brings them back",
    ),
    (&["expire", "ttl", "persist"], "`set KEY VALUE --ttl 30s` writes a value that ends"),
    (&["incr", "decr", "cas", "txn"], "`put KEY VALUE --if-current --context ...` writes if nothing was written since"),
    (&["lock"], "`put KEY VALUE --if-absent --ttl 30s` writes if there is no value"),
    (&["info", "stats", "health", "ping", "nodetool"], "`status` shows how each node is"),
    (&["check", "diagnose"], "`doctor` finds what is wrong"),
    (&["monitor"], "`top` shows what each node does"),
    (&["subscribe", "psubscribe", "tail"], "`watch [PREFIX]` prints what changes"),
    (&["join", "leave", "decommission", "rebalance"], "`cluster` changes who owns data"),
    (&["start", "run", "serve", "server"], "`dev` runs a cluster on this machine, `node` one node"),
];

impl Cli {
    /// The arguments of this process. Ends it when they are wrong, or ask for help.
    pub fn read() -> Self {
        let error = match Self::try_parse() {
            Ok(cli) => return cli,
            Err(error) => error,
        };
        let error = match error.kind() {
            ErrorKind::InvalidSubcommand => advised(error),
            ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
                let command = program::with_examples(Self::command(), &program::called());
                command.try_get_matches_from(std::env::args_os()).err().unwrap_or(error)
            }
            _ => error,
        };
        end(&error)
    }
}

/// Prints help, or what is wrong with the arguments, and ends the process. Who asked for help and gets none is told
/// why; a reader that has gone away has what it wants.
fn end(error: &Error) -> ! {
    let printed = error.print().and_then(|()| std::io::stdout().flush());
    let unwritten = printed.err().filter(|why| !error.use_stderr() && why.kind() != io::ErrorKind::BrokenPipe);
    let status = unwritten.map_or(error.exit_code(), |why| {
        let failure = Failure::new(anyhow::Error::new(why).context("standard output cannot be written"), false);
        failure.print();
        failure.status().into()
    });
    std::process::exit(status)
}

/// The error of an unknown verb, with ours in its place.
fn advised(mut error: Error) -> Error {
    let Some(ContextValue::String(word)) = error.get(ContextKind::InvalidSubcommand) else { return error };
    if let Some((_, advice)) = WORDS.iter().find(|(words, _)| words.contains(&word.to_lowercase().as_str())) {
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![(*advice).into()]));
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    fn complaint(word: &str) -> String {
        advised(Cli::try_parse_from(["dynamomini", word]).unwrap_err()).to_string()
    }

    #[test]
    fn for_words_of_other_stores_ours_are_named() {
        assert!(complaint("keys").contains("tip: `scan [PREFIX]` lists keys"), "{}", complaint("keys"));
        assert!(complaint("MGET").contains("tip: `get KEY...`"), "{}", complaint("MGET"));
        assert!(complaint("gett").contains("'get'"), "{}", complaint("gett"));
        for (words, _) in WORDS {
            for word in *words {
                assert!(complaint(word).contains("unrecognized subcommand"), "{word} is a verb");
            }
        }
    }
}
