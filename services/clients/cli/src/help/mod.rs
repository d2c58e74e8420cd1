//! Adds what all commands share to the derived definition: examples, aliases, and the sections of the main help.

#[cfg(test)]
mod tests;

use clap::Command;

/// Command lines, and comments that start with `#`.
const EXAMPLES: &str = include_str!("examples.txt");

/// Maximum number of examples for a command that has subcommands. It shows the first of theirs.
const GROUP_EXAMPLES_MAX: usize = 4;

/// Verbs that mean the same. Each stands for the one that a group has, without being listed.
const SYNONYMS: [&[&str]; 2] = [&["list", "ls"], &["delete", "remove", "rm"]];

/// A part of the list of commands in the main help.
struct Section {
    heading: &'static str,
    commands: &'static [&'static str],
}

const SECTIONS: [Section; 5] = [
    Section {
        heading: "Everyday commands",
        commands: &["status", "volume", "snapshot", "backup", "trash", "top", "events", "console"],
    },
    Section {
        heading: "Cluster commands",
        commands: &["cluster", "node", "device", "pool", "operation", "rebalance", "notification"],
    },
    Section {
        heading: "Policy and access commands",
        commands: &["policy", "host", "key", "project", "credential", "context"],
    },
    Section {
        heading: "Diagnostic commands",
        commands: &["replica", "perf", "io", "nvme", "support-bundle"],
    },
    Section { heading: "Other commands", commands: &["completion", "version"] },
];

/// Completes the definition of the program.
pub(crate) fn decorate(root: Command) -> Command {
    let template = main_template(&root);
    let root = root.help_template(template).mut_subcommands(|command| {
        let mut names = SECTIONS.iter().flat_map(|section| section.commands);
        let position = names.position(|name| *name == command.get_name());
        command.display_order(position)
    });
    decorate_tree(root, "ashlar")
}

/// Returns the layout of the main help. Clap by itself lists all subcommands under one heading.
fn main_template(root: &Command) -> String {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let width = root.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or(0);
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    for Section { heading, commands } in SECTIONS {
        template += &format!("{header}{heading}:{header:#}\n");
        for command in commands.iter().filter_map(|name| root.find_subcommand(name)) {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            template += &format!("  {literal}{:width$}{literal:#}  {about}\n", command.get_name());
        }
        template.push('\n');
    }
    template + &format!("{header}Options:{header:#}\n{{options}}{{after-help}}")
}

/// Adds examples and aliases to `command` and all below it. `path` is the words that run it.
fn decorate_tree(command: Command, path: &str) -> Command {
    let limit = if command.has_subcommands() { GROUP_EXAMPLES_MAX } else { usize::MAX };
    let header = command.get_styles().get_header();
    let mut footer = format!("{header}Examples:{header:#}");
    for example in examples_of(path).take(limit) {
        footer += &format!("\n  {example}");
    }
    if let Some(own) = command.get_after_help() {
        footer += &format!("\n\n{own}");
    }
    let siblings = Vec::from_iter(command.get_subcommands().map(|child| child.get_name().to_owned()));
    command.after_help(footer).mut_subcommands(|child| {
        let name = child.get_name().to_owned();
        decorate_tree(child.aliases(aliases_of(&name, &siblings)), &format!("{path} {name}"))
    })
}

/// Returns the examples that run the command `path`, or one below it.
fn examples_of(path: &str) -> impl Iterator<Item = &'static str> {
    EXAMPLES.lines().filter(move |line| {
        line.strip_prefix(path).is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
    })
}

/// Returns the synonyms of `name`. A group that has two of them as commands of their own gets none.
fn aliases_of(name: &str, siblings: &[String]) -> Vec<&'static str> {
    let synonyms = SYNONYMS.into_iter().find(|verbs| verbs.contains(&name)).unwrap_or_default();
    let others = Vec::from_iter(synonyms.iter().copied().filter(|verb| *verb != name));
    if siblings.iter().any(|sibling| others.contains(&sibling.as_str())) { Vec::new() } else { others }
}
