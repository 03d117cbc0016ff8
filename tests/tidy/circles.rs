//! Files that need each other can only be understood all at once: there are no such circles inside a room.

use std::collections::{BTreeMap, BTreeSet};

use crate::source::{Fault, Source, in_name};

/// The rooms of a node. In the others, a folder's own file may hold both the types that its files share and what calls
/// them, as the command line's does.
const STRICT: [&str; 6] = ["members", "replica", "repair", "transfer", "coordinate", "node"];

type Files<'a> = BTreeMap<String, &'a Source>;

/// The files that need each other. What a folder only shows of its files does not count, nor do tests.
pub(crate) fn circles(sources: &[Source]) -> Vec<Fault> {
    let files = sources.iter().filter(|source| source.room().is_some());
    let files: Files<'_> = files.filter(|source| !source.all_test).map(|file| (module(file), file)).collect();
    let is_strict = |file: &Source| file.room().is_some_and(|room| STRICT.contains(&room));
    let mut needs: BTreeMap<&str, BTreeSet<&str>> = files
        .iter()
        .filter(|(name, file)| is_strict(file) || !is_folder(name, &files))
        .map(|(name, file)| (&**name, named(file, &files)))
        .collect();

    // Whoever needs nobody that is left, or whom nobody needs, is in no circle.
    loop {
        let needed: BTreeSet<&str> = needs.values().flatten().copied().collect();
        let left: BTreeSet<&str> =
            needs.iter().filter(|(name, of)| !of.is_empty() && needed.contains(*name)).map(|(name, _)| *name).collect();
        if left.len() == needs.len() {
            break;
        }
        needs.retain(|name, _| left.contains(name));
        needs.values_mut().for_each(|of| of.retain(|name| left.contains(name)));
    }
    let fault = |(name, of): (&&str, &BTreeSet<&str>)| files[*name].fault(0, format!("in a circle with {of:?}"));
    needs.iter().map(fault).collect()
}

/// As `use` names it, such as `coordinate::put`.
fn module(source: &Source) -> String {
    source.path.trim_start_matches("src/").trim_end_matches(".rs").trim_end_matches("/mod").replace('/', "::")
}

fn is_folder(name: &str, files: &Files<'_>) -> bool {
    files.keys().any(|other| other.strip_prefix(name).is_some_and(|rest| rest.starts_with("::")))
}

/// The other files that one names.
fn named<'a>(source: &Source, files: &'a Files<'_>) -> BTreeSet<&'a str> {
    let own = module(source);
    let needed = paths(source).filter(|(at, _)| !is_shown(source, *at));
    needed.filter_map(|(_, path)| home(&path, files)).filter(|name| *name != own).collect()
}

/// The paths in a file, from the crate's root, each with where it stands. Those that lead to no file do no harm.
fn paths(source: &Source) -> impl Iterator<Item = (usize, String)> {
    let code = source.code.as_bytes();
    let in_path = |byte: u8| in_name(byte) || byte == b':';
    let starts = (0..code.len()).filter(move |at| in_name(code[*at]) && (*at == 0 || !in_path(code[at - 1])));

    starts.filter(|at| !source.is_test(*at)).flat_map(move |at| {
        let rest = &source.code[at..];
        let path = &rest[..rest.bytes().position(|byte| !in_path(byte)).unwrap_or(rest.len())];
        if !path.contains("::") {
            return Vec::new();
        }

        // `{a, b::C}` names each of these.
        let group = rest[path.len()..].strip_prefix('{').and_then(|group| group.split_once('}'));
        let items = group.map_or_else(|| vec![""], |(items, _)| items.split(',').map(str::trim).collect());
        let path = path.strip_prefix("crate::").map_or_else(|| format!("{}::{path}", module(source)), str::to_owned);
        items.into_iter().map(|item| (at, format!("{path}{item}"))).collect()
    })
}

/// Whether the path at this place is that of a `pub use`.
fn is_shown(source: &Source, at: usize) -> bool {
    let before = &source.code[..at];
    before.ends_with("pub use ") || before.ends_with(") use ")
}

/// The file in which what a path names is defined.
fn home<'a>(path: &str, files: &'a Files<'_>) -> Option<&'a str> {
    let rest = |name: &str| path.strip_prefix(name).filter(|rest| rest.is_empty() || rest.starts_with("::"));
    let (name, file) = files.iter().filter(|(name, _)| rest(name).is_some()).max_by_key(|(name, _)| name.len())?;

    let item = rest(name)?.split("::").nth(1);
    let shows = |statement: &&str| statement.split([':', '{', '}', ',', ' ', '\n']).any(|word| Some(word) == item);
    let uses = file.code.match_indices("use ").map(|(at, word)| at + word.len()).filter(|at| is_shown(file, *at));
    let statement = uses.filter_map(|at| file.code[at..].split(';').next()).find(shows);

    let from_root = format!("crate::{name}::");
    let inner = statement.and_then(|statement| statement.trim_start_matches(&from_root).split("::").next());
    let inner = inner.and_then(|inner| files.get_key_value(&format!("{name}::{inner}")));
    Some(inner.map_or(name, |(inner, _)| inner))
}

#[test]
fn a_circle_through_a_folders_own_file_is_found_and_what_that_only_shows_is_none() {
    let file = |name: &str, code: &str| Source::new(format!("src/repair/{name}.rs"), code);
    let found = |folder: &str, other: &str| {
        let files = [file("mod", folder), file("job", "use crate::repair::{Repairer, help};"), file("other", other)];
        circles(&files).into_iter().map(|fault| fault.path).collect::<Vec<_>>()
    };
    assert_eq!(found("pub(crate) use job::run; pub(crate) use other::help;", ""), [""; 0]);
    assert_eq!(found("fn start() { job::run() }", ""), ["src/repair/mod.rs", "src/repair/job.rs"]);
    for shown in ["pub(crate) use other::help;", "pub(crate) use crate::repair::other::help;"] {
        assert_eq!(found(shown, "use crate::repair::job;"), ["src/repair/job.rs", "src/repair/other.rs"]);
    }
}

#[test]
fn a_circle_is_found_and_a_chain_is_none() {
    let file = |name: &str, uses: &str| Source::new(format!("src/store/{name}.rs"), format!("use crate::{uses};"));
    let folder = || file("mod", "store::a::A");
    let chain = [folder(), file("a", "store::b::B"), file("b", "store::{Whatever, c::C}"), file("c", "limits")];
    assert_eq!(circles(&chain), []);
    let circle = [folder(), file("a", "store::b::B"), file("b", "store::{Whatever, c::C}"), file("c", "store::b")];
    let found = circles(&circle);
    assert_eq!(found.iter().map(|fault| &*fault.path).collect::<Vec<_>>(), ["src/store/b.rs", "src/store/c.rs"]);
}
