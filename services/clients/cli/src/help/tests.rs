//! Checks the conventions that every command must follow.

use clap::{Command, FromArgMatches};

use super::{EXAMPLES, SECTIONS, examples_of};
use crate::{Cli, completion, definition};

/// Terms of the implementation, which only the help of [`DIAGNOSTICS`] may use.
const INTERNAL_TERMS: [&str; 4] = ["member", "lane", "segment", "epoch"];

const DIAGNOSTICS: [&str; 1] = ["ashlar device inspect"];

/// A command that the help lists.
struct Listed {
    path: String,
    command: Command,
}

fn listed_commands() -> Vec<Listed> {
    let mut pending = vec![Listed { path: "ashlar".to_owned(), command: definition() }];
    let mut all = Vec::new();
    while let Some(parent) = pending.pop() {
        for child in parent.command.get_subcommands().filter(|child| !child.is_hide_set()) {
            pending.push(Listed {
                path: format!("{} {}", parent.path, child.get_name()),
                command: child.clone(),
            });
        }
        all.push(parent);
    }
    all
}

/// Returns what a command line means, in a form that can be compared.
fn parse(root: &mut Command, line: &str) -> String {
    let matches = root.try_get_matches_from_mut(line.split(' '));
    let cli = matches.and_then(|matches| Cli::from_arg_matches(&matches));
    format!("{:?}", cli.unwrap_or_else(|error| panic!("{line}: {error}")))
}

#[test]
fn every_example_parses() {
    let mut root = definition();
    for line in EXAMPLES.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        parse(&mut root, line);
    }
}

#[test]
fn every_command_shows_an_example() {
    let mut missing = Vec::new();
    for Listed { path, mut command } in listed_commands() {
        let help = command.render_help().to_string();
        if examples_of(&path).next().is_none_or(|example| !help.contains(example)) {
            missing.push(path);
        }
    }
    assert!(missing.is_empty(), "add a line that fits the help to examples.txt for {missing:?}");
}

#[test]
fn help_needs_no_internal_terms() {
    let mut found = Vec::new();
    for Listed { path, mut command } in listed_commands() {
        let help = command.render_long_help().to_string().to_lowercase();
        let is_internal = |word: &&str| INTERNAL_TERMS.iter().any(|term| word.starts_with(term));
        if !DIAGNOSTICS.contains(&path.as_str())
            && let Some(word) = help.split(|c: char| !c.is_alphabetic()).find(is_internal)
        {
            found.push(format!("{path}: {word}"));
        }
    }
    assert!(found.is_empty(), "{found:#?}");
}

#[test]
fn main_help_lists_every_command_and_starts_with_everyday_ones() {
    let mut root = definition();
    let mut listed = Vec::from_iter(
        root.get_subcommands().filter(|child| !child.is_hide_set()).map(|child| child.get_name().to_owned()),
    );
    let mut in_sections = Vec::from_iter(SECTIONS.iter().flat_map(|section| section.commands).copied());
    listed.sort();
    in_sections.sort_unstable();
    assert_eq!(listed, in_sections);
    let help = root.render_help().to_string();
    assert!(help.contains("<COMMAND>\n\nEveryday commands:\n  status "), "{help}");
    assert!(help.lines().all(|line| line.len() <= 100), "{help}");
}

#[test]
fn every_positional_argument_completes_or_is_free_text() {
    const FREE_TEXT: [&str; 6] = ["NAME", "NEW_NAME", "SIZE", "TOKEN", "URL", "ID"];
    let mut unknown = Vec::new();
    for Listed { path, command } in listed_commands() {
        for arg in command.get_positionals().filter(|arg| !arg.is_hide_set()) {
            let name = completion::value_name(arg);
            if !completion::has_candidates(arg) && !FREE_TEXT.contains(&name) {
                unknown.push(format!("{path}: {name}"));
            }
        }
    }
    assert!(unknown.is_empty(), "use a value name from completion/names.rs: {unknown:#?}");
}

#[test]
fn synonyms_work_unlisted() {
    let mut root = definition();
    for (alias, listed) in [
        ("ashlar ls", "ashlar list"),
        ("ashlar volume ls", "ashlar volume list"),
        ("ashlar backup target ls", "ashlar backup target list"),
        ("ashlar volume rm db --yes", "ashlar volume delete db --yes"),
        ("ashlar snapshot remove db@daily", "ashlar snapshot delete db@daily"),
        ("ashlar node delete a", "ashlar node remove a"),
    ] {
        assert_eq!(parse(&mut root, alias), parse(&mut root, listed));
    }
    for Listed { path, command } in listed_commands() {
        assert_eq!(command.get_visible_aliases().next(), None, "{path}");
    }
}
