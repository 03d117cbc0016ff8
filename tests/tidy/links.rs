//! Checks that links between pages point to existing files and headings. External URLs are not checked.

use std::collections::BTreeSet;

use crate::source::{Source, Violation};

/// The page that a package registry displays.
const FRONT_PAGE: &str = "README.md";

struct Link<'a> {
    /// The offset of the link in the page.
    at: usize,
    label: &'a str,
    /// The path as written. It is empty for a link within the page.
    path: &'a str,
    anchor: Option<&'a str>,
}

/// Returns the broken links of a page. `exists` checks a path in the repository.
pub(crate) fn broken(page: &Source, pages: &[Source], exists: impl Fn(&str) -> bool) -> Vec<Violation> {
    let mut violations = Vec::new();

    for link in links(&page.text) {
        let target = if link.path.is_empty() { page.path.clone() } else { resolve(&page.path, link.path) };
        let target_page = pages.iter().find(|other| other.path == target);

        if !exists(&target) {
            violations.push(page.violation(link.at, format!("{target} does not exist")));
        } else if let Some(anchor) = link.anchor
            && !target_page.is_some_and(|target_page| anchors(&target_page.text).contains(anchor))
        {
            violations.push(page.violation(link.at, format!("{target} has no heading #{anchor}")));
        }

        // A package registry drops relative links if it does not know the repository's URL. On the front page, a link's
        // label must therefore be the file's path, so that readers can still find the file.
        if page.path == FRONT_PAGE && link.path.ends_with(".md") && link.label != link.path {
            violations.push(page.violation(link.at, format!("use the path as the label of this link: {}", link.path)));
        }
    }
    violations
}

/// Returns the relative links outside code blocks.
fn links(text: &str) -> Vec<Link<'_>> {
    let mut found = Vec::new();

    for (start, line) in prose(text) {
        for (middle, _) in line.match_indices("](") {
            let Some(open) = line[..middle].rfind('[') else { continue };
            let target = &line[middle + 2..];
            let target = &target[..target.find(')').unwrap_or(target.len())];
            if target.contains("://") {
                continue;
            }
            let (path, anchor) = target.split_once('#').map_or((target, None), |(path, anchor)| (path, Some(anchor)));
            found.push(Link { at: start + open, label: &line[open + 1..middle], path, anchor });
        }
    }
    found
}

/// Returns the lines outside code blocks, with their offsets.
fn prose(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let (mut start, mut in_code) = (0, false);
    text.split_inclusive('\n').filter_map(move |line| {
        let at = start;
        start += line.len();

        let is_fence = line.trim_start().starts_with("```");
        in_code ^= is_fence;
        (!in_code && !is_fence).then_some((at, line))
    })
}

/// Returns the anchors that GitHub generates for the headings.
fn anchors(text: &str) -> BTreeSet<String> {
    let mut names = BTreeSet::new();

    for (_, line) in prose(text) {
        let title = line.trim_start_matches('#');
        if title.len() == line.len() || !title.starts_with(' ') {
            continue;
        }
        let kept = title.trim().to_lowercase();
        let kept = kept.chars().filter(|letter| letter.is_alphanumeric() || " -_".contains(*letter));
        let name: String = kept.map(|letter| if letter == ' ' { '-' } else { letter }).collect();

        // A repeated heading gets a numeric suffix.
        let numbered = (1..).map(|number| format!("{name}-{number}"));
        let free = std::iter::once(name.clone()).chain(numbered).find(|name| !names.contains(name));
        names.extend(free);
    }
    names
}

/// Turns a path that is written in `page` into a path relative to the repository root.
fn resolve(page: &str, path: &str) -> String {
    let mut parts: Vec<&str> = page.split('/').collect();
    parts.pop();

    for part in path.split('/').filter(|part| !part.is_empty() && *part != ".") {
        if part == ".." {
            parts.pop();
        } else {
            parts.push(part);
        }
    }
    parts.join("/")
}

#[test]
fn broken_links_are_detected() {
    let page = |path: &str, text: &str| Source::new(path, text);
    let guide = page("docs/a.md", "# One thing\n## N, R & W\n## One thing\n```\n# no heading\n```\n");
    let exists = |path: &str| ["README.md", "docs/a.md", "docs/b.md", "docs"].contains(&path);
    let found = |from: &str, text: &str| {
        let pages = [page(from, text), page("docs/a.md", &guide.text)];
        broken(&pages[0], &pages, exists).len()
    };

    assert_eq!(found("docs/b/c.md", "[a](../a.md) [b](../a.md#n-r--w) [c](../a.md#one-thing-1) [d](..)"), 0);
    assert_eq!(found("docs/b/c.md", "[a](a.md)\n[b](../a.md#no-heading)\n[c](#here)"), 3);
    assert_eq!(found("docs/b.md", "# Here\n[a](#here) [b](https://example.org/x)\n```\n[c](nowhere)\n```\n"), 0);
    assert_eq!(found("README.md", "[docs/a.md](docs/a.md)"), 0);
    assert_eq!(found("README.md", "[the guide](docs/a.md)"), 1);
}
