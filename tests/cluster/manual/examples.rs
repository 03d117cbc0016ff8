//! Runs the shell transcripts and the Python and JavaScript examples of the manual against a `dev` cluster.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use rustix::process::Signal;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use super::{Page, is_recording, path_of};
use crate::processes::{command, eventually, has_redis, output, program_path, report_skip, send_signal};

/// The first port of `dynamomini dev` as the manual shows it. The tests use whichever ports are free.
const SHOWN_BASE_PORT: u64 = 7600;
/// The number of ports that the examples can refer to: ten for each of four nodes.
const PORTS: u64 = 40;
/// The working directory as the manual shows it. It replaces the path of the temporary directory in command output.
const SHOWN_DIRECTORY: &str = "~/demo";
const DEV: &str = "dynamomini dev";
/// A command that shows cluster state is repeated until it prints the expected output, for at most this long.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// Replaces [`CONVERGENCE_TIMEOUT`] when the tests record their output into the manual. The expected output may then be
/// out of date, so the command may never print it.
const RECORDING_TIMEOUT: Duration = Duration::from_secs(15);

/// The part of a command's output that must match the manual.
#[derive(Clone, Copy)]
enum Compare {
    Everything,
    /// All lines, in any order. The numbers that precede siblings are ignored, because the order of siblings depends on
    /// which nodes coordinated the writes.
    Unordered,
    /// The given number of words at the start of the last line. Progress messages and notes may precede that line.
    LastLine(usize),
    /// The given number of words at the start of every line.
    Columns(usize),
    /// Only the first line of the output shown in the manual. That line may appear anywhere in the actual output.
    Headline,
    /// Nothing, because the output consists of process IDs and paths.
    Nothing,
}

/// Returns how to compare a command's output, and whether to repeat the command until the output matches.
fn rule(command: &str) -> (Compare, bool) {
    let last = command.rsplit("| ").next().unwrap();
    let subcommand = last.strip_prefix("dynamomini ").unwrap_or_default();
    match subcommand.split(' ').collect::<Vec<_>>()[..] {
        // The number of replicas that have acknowledged a write depends on timing.
        ["set" | "put" | "delete" | "import", ..] | ["backup", "create" | "verify" | "restore", ..] => {
            (Compare::LastLine(1), false)
        }
        // A slow deletion prints progress messages.
        ["namespace", "drop", ..] => (Compare::LastLine(usize::MAX), false),
        ["get", ..] => (Compare::Unordered, false),
        ["backup", "list", ..] => (Compare::Columns(1), false),
        ["members" | "status", ..] => (Compare::Columns(2), true),
        // `doctor` may also report a problem of the test machine, such as a nearly full disk.
        ["doctor" | "key" | "ring", ..] => (Compare::Headline, true),
        ["dev", ..] => (Compare::Nothing, false),
        _ => (Compare::Everything, false),
    }
}

impl Compare {
    fn matches(self, shown: &str, actual: &str) -> bool {
        let words = |line: &str, count| line.split_whitespace().take(count).map(str::to_owned).collect::<Vec<_>>();
        let columns = |text: &str, count| text.lines().map(|line| words(line, count)).collect::<Vec<_>>();
        match self {
            Self::Everything => shown == actual,
            Self::Unordered => unordered(shown) == unordered(actual),
            Self::LastLine(count) => columns(shown, count).last() == columns(actual, count).last(),
            Self::Columns(count) => columns(shown, count) == columns(actual, count),
            Self::Headline => actual.lines().any(|line| Some(line) == shown.lines().next()),
            Self::Nothing => true,
        }
    }
}

/// Returns the sorted lines of a text. The item number is removed from each line of an indented, numbered list.
fn unordered(text: &str) -> Vec<&str> {
    let mut lines: Vec<&str> = text
        .lines()
        .map(|line| line.strip_prefix("  ").map_or(line, |item| item.trim_start_matches(|c: char| c.is_ascii_digit())))
        .collect();
    lines.sort_unstable();
    lines
}

/// A temporary working directory with a running `dynamomini dev`, as a reader who follows the manual would have.
struct Workspace {
    /// `dev`, followed by the commands that were started with `&`.
    background: Vec<Child>,
    base_port: u64,
    directory: TempDir,
}

impl Workspace {
    async fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut workspace = Self { background: Vec::new(), base_port: SHOWN_BASE_PORT, directory };
        workspace.spawn(&format!("{DEV} >dev.out 2>&1"));
        eventually("dev is ready", async || {
            let log = workspace.read("dev.out");
            assert!(workspace.background[0].try_wait().unwrap().is_none(), "dev exited: {log}");
            log.lines().any(|line| line.starts_with("ready"))
        })
        .await;

        let cluster: serde_json::Value = serde_json::from_str(&workspace.read(".dynamomini/cluster.json")).unwrap();
        let address = cluster["nodes"][0]["quic"].as_str().unwrap();
        workspace.base_port = address.rsplit(':').next().unwrap().parse().unwrap();
        workspace
    }

    fn path(&self) -> PathBuf {
        self.directory.path().canonicalize().unwrap()
    }

    /// Returns the contents of a file, or nothing if the file does not exist yet.
    fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.path().join(name)).unwrap_or_default()
    }

    fn command(&self, program: &str, arguments: &[&str]) -> Command {
        let programs = Path::new(program_path()).parent().unwrap().display();
        let mut command = command(program, arguments);
        command.current_dir(self.path()).env("PATH", format!("{programs}:{}", std::env::var("PATH").unwrap()));
        command.env("SHELL", "/bin/sh").env("NO_COLOR", "1").env("TERM", "dumb");
        command
    }

    fn spawn(&mut self, line: &str) {
        let mut shell = self.command("sh", &["-c", &format!("exec {line}")]);
        shell.stdout(File::create(self.path().join("background.out")).unwrap());
        self.background.push(shell.spawn().unwrap());
    }

    /// Runs a command line on a pseudo-terminal, and returns whether it succeeded and what a reader would see.
    async fn run(&mut self, line: &str) -> (bool, String) {
        if line == DEV {
            return (true, self.as_shown(&self.read("dev.out")));
        }
        if let Some(line) = line.strip_suffix(" &") {
            self.spawn(line);
            return (true, String::new());
        }
        let line = move_ports(line, SHOWN_BASE_PORT, self.base_port);
        let mut terminal = self.command("script", &["--quiet", "--return", "--command", &line, "/dev/null"]);
        // The default timeout is too short for a busy test machine.
        terminal.env("DYNAMOMINI_CLIENT_TIMEOUT_MS", "15000");
        let result = output(terminal).await;
        (result.status.success(), self.as_shown(&String::from_utf8_lossy(&result.stdout)))
    }

    /// Removes overwritten progress lines from terminal output, and substitutes the manual's ports and directory.
    fn as_shown(&self, output: &str) -> String {
        let visible = |line: &str| line.trim_end().rsplit('\r').next().unwrap().replace("\x1b[K", "") + "\n";
        let text: String = output.lines().map(visible).collect();
        let text = text.replace(self.path().to_str().unwrap(), SHOWN_DIRECTORY);
        move_ports(&text, self.base_port, SHOWN_BASE_PORT)
    }

    /// Runs the commands of a `console` block, and returns the block with their actual output.
    async fn run_transcript(&mut self, page: &str, block: &str) -> String {
        let mut recorded = String::new();
        let block = format!("\n{block}");
        assert!(block.starts_with("\n$ "), "{page}: a console block must start with a command");
        for step in block.trim_end().split("\n$ ").skip(1) {
            let step = format!("{step}\n");
            let (line, shown) = step.split_once('\n').unwrap();
            let (compare, repeat) = rule(line);
            let deadline = Instant::now() + if is_recording() { RECORDING_TIMEOUT } else { CONVERGENCE_TIMEOUT };
            let (mut succeeded, mut actual) = self.run(line).await;
            while repeat && !compare.matches(shown, &actual) && Instant::now() < deadline {
                sleep(Duration::from_millis(200)).await;
                (succeeded, actual) = self.run(line).await;
            }

            let should_fail = shown.contains("error:") || line == "dynamomini doctor";
            assert_eq!(succeeded, !should_fail, "{page}: unexpected exit code of `{line}`:\n{actual}");
            assert!(
                is_recording() || compare.matches(shown, &actual),
                "{page}: `{line}` printed\n{actual}but the page shows\n{shown}"
            );
            recorded += &format!("$ {line}\n{actual}");
        }
        recorded
    }

    /// Runs a Python or JavaScript example and returns its output, or `None` if its Redis client is not installed.
    async fn run_program(&self, page: &str, language: &str, source: &str) -> Option<String> {
        const REQUIRE: &str = "DYNAMOMINI_REQUIRE_REDIS_CLIENTS";
        let (interpreter, flag, import) = match language {
            "python" => ("python3", "-c", "import redis"),
            _ => ("node", "-e", "require('ioredis')"),
        };
        if !self.command(interpreter, &[flag, import]).output().is_ok_and(|probe| probe.status.success()) {
            assert!(std::env::var(REQUIRE).as_deref() != Ok("1"), "{interpreter} failed to run `{import}`");
            report_skip(&format!("{page}: `{import}` failed ({REQUIRE}=1 makes this an error)"));
            return None;
        }
        let source = move_ports(source, SHOWN_BASE_PORT, self.base_port);
        let result = output(self.command(interpreter, &[flag, &source])).await;
        assert!(result.status.success(), "{page}:\n{source}\n{}", String::from_utf8_lossy(&result.stderr));
        Some(String::from_utf8(result.stdout).unwrap())
    }
}

impl Drop for Workspace {
    fn drop(&mut self) {
        for child in self.background.iter_mut().rev() {
            // The process ID of a child that was already reaped may belong to another process by now.
            if child.try_wait().unwrap().is_none() {
                send_signal(child.id(), Signal::TERM);
                child.wait().unwrap();
            }
        }
    }
}

/// Translates the port numbers in a text from the base port `from` to the base port `to`. Only numbers in the range
/// `from..from + PORTS` are changed.
fn move_ports(text: &str, from: u64, to: u64) -> String {
    let move_port = |piece: &str| {
        let digits = piece.trim_end_matches(|c: char| !c.is_ascii_digit());
        match digits.parse::<u64>() {
            Ok(port) if (from..from + PORTS).contains(&port) => {
                format!("{}{}", port - from + to, &piece[digits.len()..])
            }
            _ => piece.to_owned(),
        }
    };
    text.split_inclusive(|c: char| !c.is_ascii_digit()).map(move_port).collect()
}

/// Splits a page at its code fences. Odd elements are code blocks, whose first line is the language.
fn split_at_fences(page: &Page) -> Vec<String> {
    page.text.split("```").map(str::to_owned).collect()
}

fn is_runnable(block: &str) -> bool {
    matches!(block.lines().next(), Some("console" | "python" | "js"))
}

/// Runs all examples of a page, in order, on one new cluster.
async fn run_page(name: &str) {
    let page = Page::read(name);
    if page.text.contains("$ redis-cli") && !has_redis() {
        return;
    }
    let mut parts = split_at_fences(&page);
    let runnable: Vec<usize> = (1..parts.len()).step_by(2).filter(|index| is_runnable(&parts[*index])).collect();
    assert!(!runnable.is_empty(), "{name} has no examples");

    let mut workspace = Workspace::start().await;
    for index in runnable {
        let block = parts[index].clone();
        let (language, body) = block.split_once('\n').unwrap();
        if language == "console" {
            parts[index] = format!("console\n{}", workspace.run_transcript(name, body).await);
        } else if let Some(printed) = workspace.run_program(name, language, body).await {
            let shown = parts.get_mut(index + 2).filter(|next| next.starts_with("text\n"));
            let shown = shown.unwrap_or_else(|| panic!("{name}: no text block follows this example:\n{body}"));
            let actual = format!("text\n{printed}");
            assert!(is_recording() || *shown == actual, "{name}: this example printed\n{printed}\n{body}");
            *shown = actual;
        }
    }
    if is_recording() {
        page.write(&parts.join("```"));
    }
}

/// Defines one test per page, and `TESTED_PAGES`.
macro_rules! pages {
    ($($test:ident: $page:literal,)*) => {
        const TESTED_PAGES: &[&str] = &[$($page),*];
        $(
            #[tokio::test]
            async fn $test() {
                run_page($page).await;
            }
        )*
    };
}

pages! {
    readme: "README.md",
    backup: "docs/operations/backup.md",
    data_model: "docs/concepts/data-model.md",
    getting_started: "docs/getting-started/tutorial.md",
    monitoring: "docs/operations/monitoring.md",
    recipes: "docs/applications/recipes.md",
    redis_clients: "docs/applications/redis.md",
    redis_reference: "docs/reference/redis.md",
}

#[test]
fn every_page_with_examples_is_tested() {
    let mut directories = vec!["docs".to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(path_of(&directory)).unwrap() {
            let name = format!("{directory}/{}", entry.unwrap().file_name().display());
            if path_of(&name).is_dir() {
                directories.push(name);
            } else if name.ends_with(".md") && !TESTED_PAGES.contains(&name.as_str()) {
                let parts = split_at_fences(&Page::read(&name));
                assert!(!parts.iter().skip(1).step_by(2).any(|block| is_runnable(block)), "add {name} to `pages!`");
            }
        }
    }
}
