//! Checks that relative links and anchors in Markdown files resolve.

use std::path::Path;

use super::finding::{Finding, Rule};
use super::reachability::resolve;
use super::source::Source;

pub(super) fn findings(sources: &[Source]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for source in sources.iter().filter(|source| source.path().ends_with(".md")) {
        for (line, text) in prose_lines(source.text()) {
            for link in relative_links(text).filter(|link| !resolves(sources, source.path(), link)) {
                let path = source.path().to_owned();
                let message = format!("broken link to {link}");
                findings.push(Finding { rule: Rule::BrokenLink, path, line, message });
            }
        }
    }
    findings
}

/// Yields the lines outside fenced code blocks, with 1-based line numbers.
fn prose_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut in_code = false;
    (1_usize..).zip(text.lines()).filter(move |(_, line)| {
        in_code ^= line.trim_start().starts_with("```");
        !in_code
    })
}

/// Yields the destinations of a line's inline links, except those with a URL scheme.
fn relative_links(line: &str) -> impl Iterator<Item = &str> {
    let links = line.split("](").skip(1).filter_map(|rest| rest.split([')', ' ']).next());
    links.filter(|link| !link.contains(':'))
}

/// Returns whether `link` in the file `from` points to an existing file, directory or heading.
fn resolves(sources: &[Source], from: &str, link: &str) -> bool {
    let (relative, anchor) = link.split_once('#').unwrap_or((link, ""));
    let directory = from.rsplit_once('/').map_or("", |(directory, _)| directory);
    let path = if relative.is_empty() { from.to_owned() } else { resolve(directory, relative) };
    if anchor.is_empty() {
        return sources.iter().any(|source| Path::new(source.path()).starts_with(&path));
    }
    let Some(document) = sources.iter().find(|source| source.path() == path) else { return false };
    prose_lines(document.text()).any(|(_, line)| line.starts_with('#') && slug(line) == anchor)
}

/// Returns the anchor that GitHub generates for a heading.
fn slug(heading: &str) -> String {
    let title = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    title.chars().filter(|c| c.is_alphanumeric() || matches!(c, '-' | '_')).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn broken_links(readme: &str) -> usize {
        let guide = "# The `run` command\n[back](../README.md)\n```\n# comment\n```\n";
        let files = [("README.md", readme), ("docs/guide.md", guide)];
        findings(&files.map(|(path, text)| Source::new(path, text.to_owned()))).len()
    }

    #[test]
    fn valid_links_urls_and_code_blocks_are_accepted() {
        assert_eq!(broken_links("# Top\n[a](#top) [b](docs/) [c](docs/guide.md#the-run-command)"), 0);
        assert_eq!(broken_links("[a](https://example.org)\n```\n[b](missing.md)\n```"), 0);
    }

    #[test]
    fn missing_files_and_headings_are_reported() {
        assert_eq!(broken_links("[a](guide.md) [b](doc) [c](#top) [d](docs/guide.md#comment)"), 4);
    }
}
