//! Lists the commands, options and exit codes of the built programs.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use ashlar_client::exit::Exit;
use ashlar_tests::built;
use ashlar_tests::command::succeed;

/// Options that the CLI's subcommands inherit. They are listed only once, and count as gone if one lacks them.
const GLOBAL_OPTIONS: [&str; 3] = ["--help", "--output", "--project"];

/// The documented aliases of verbs, which the help of a group omits.
const ALIASES: [(&str, &str); 3] = [("list", "ls"), ("delete", "rm"), ("remove", "rm")];

/// The documented options that the help omits, with their command and a valid value.
const HIDDEN_OPTIONS: [(&str, &str, &str); 2] =
    [("ashlar device add", "--lanes", "1"), ("ashlar device format", "--lanes", "1")];

/// In a help, an option without a short form starts at this column. Wrapped descriptions start further right.
const ENTRY_INDENT_MAX: usize = 6;

/// A subcommand, option or positional argument in a help.
struct Entry {
    is_command: bool,
    /// Such as `create`, `-o, --output <FORMAT>` or `[VOLUME]...`.
    syntax: String,
    description: String,
}

/// Parses the short help that clap prints.
fn entries(help: &str) -> Vec<Entry> {
    let mut entries: Vec<Entry> = Vec::new();
    let mut heading = "";
    for line in help.lines().filter(|line| !line.is_empty()) {
        let text = line.trim_start();
        let indent = line.len() - text.len();
        if indent == 0 {
            heading = line;
        } else if !heading.ends_with(':') || heading == "Examples:" {
            continue;
        } else if indent <= ENTRY_INDENT_MAX {
            let (syntax, description) = text.split_once("  ").unwrap_or((text, ""));
            let is_command = heading.to_lowercase().ends_with("commands:");
            entries.push(Entry {
                is_command,
                syntax: syntax.to_owned(),
                description: description.to_owned(),
            });
        } else if let Some(entry) = entries.last_mut() {
            entry.description += &format!(" {text}");
        }
    }
    entries
}

/// Collects what the commands of one program accept.
struct Listing<'a> {
    binary: PathBuf,
    lines: &'a mut BTreeSet<String>,
    /// The global options that some subcommand lacks.
    uninherited: BTreeSet<&'static str>,
}

impl Listing<'_> {
    /// Returns a request for the help of `line`, which starts with the program's name. It runs nothing else.
    fn help(&self, line: &str) -> Command {
        let mut command = Command::new(&self.binary);
        command.args(line.split(' ').skip(1)).arg("-h").env("NO_COLOR", "1");
        command
    }

    fn is_accepted(&self, line: &str) -> bool {
        self.help(line).output().expect("run command").status.success()
    }

    /// Adds `command` and everything below it.
    fn add_command(&mut self, command: &str) {
        self.lines.insert(command.to_owned());
        let mut position = 0;
        let entries = entries(&succeed(&mut self.help(command)));
        let has_option = |option: &str| entries.iter().any(|entry| entry.syntax.contains(option));
        if command.starts_with("ashlar ") {
            self.uninherited.extend(GLOBAL_OPTIONS.into_iter().filter(|option| !has_option(option)));
        }
        for entry in entries {
            if entry.is_command {
                self.add_subcommand(command, &entry.syntax);
            } else if entry.syntax.starts_with('-') {
                self.add_option(command, &entry);
            } else {
                position += 1;
                let name = format!("{command} (argument {position})");
                if entry.syntax.ends_with("...") {
                    self.lines.insert(format!("{name} (repeated)"));
                }
                self.add_argument(name, &entry.description);
            }
        }
        for (owner, option, value) in HIDDEN_OPTIONS {
            if owner == command && self.is_accepted(&format!("{command} {option}={value}")) {
                self.lines.insert(format!("{command} {option}"));
            }
        }
    }

    fn add_subcommand(&mut self, parent: &str, name: &str) {
        // Clap's own `help` takes no `-h`.
        if name == "help" {
            return;
        }
        self.add_command(&format!("{parent} {name}"));
        for (verb, alias) in ALIASES {
            let line = format!("{parent} {alias}");
            if verb == name && self.is_accepted(&line) {
                self.lines.insert(line);
            }
        }
    }

    fn add_option(&mut self, command: &str, entry: &Entry) {
        let words = entry.syntax.split([' ', ',', '[', '=', '.']);
        let spellings = Vec::from_iter(words.filter(|word| word.starts_with('-')));
        let (option, short) = spellings.split_last().expect("an option starts with a hyphen");
        if command.contains(' ') && GLOBAL_OPTIONS.contains(option) {
            return;
        }
        let name = format!("{command} {option}");
        self.lines.extend(short.iter().map(|short| format!("{name} ({short})")));
        // `--size <SIZE>` needs a value, `--mkfs[=<TYPE>]` can have one, and `--yes` has none.
        let value = entry.syntax.find(['<', '[']).map(|start| &entry.syntax[start..]);
        if value.is_some() {
            self.lines.insert(format!("{name} (with a value)"));
        }
        if value.is_none_or(|value| value.starts_with('[')) {
            self.lines.insert(format!("{name} (without a value)"));
        }
        self.add_argument(name, &entry.description);
    }

    /// Adds an option or a positional argument, with its enumerated values and environment variables.
    fn add_argument(&mut self, name: String, description: &str) {
        if let Some((_, rest)) = description.split_once("[possible values: ") {
            let (values, _) = rest.split_once(']').expect("the list of values ends");
            self.lines.extend(values.split(", ").map(|value| format!("{name}={value}")));
        }
        // A description writes `$NAME` for a variable that the program reads without clap.
        for rest in description.replace("[env: ", "$").split('$').skip(1) {
            let mut words = rest.split(|letter: char| !letter.is_ascii_uppercase() && letter != '_');
            self.lines.insert(format!("{name} (${})", words.next().unwrap_or_default()));
        }
        self.lines.insert(name);
    }
}

pub(super) fn command_lines() -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for program in ["ashlar", "ashlard", "ashlar-csi"] {
        let binary = built::binary(program).expect("build binary");
        let mut listing = Listing { binary, lines: &mut lines, uninherited: BTreeSet::new() };
        listing.add_command(program);
        for option in listing.uninherited {
            lines.remove(&format!("{program} {option}"));
        }
    }
    lines
}

/// Returns the exit code of `ashlard --check` for a state directory and further settings.
fn check_exit_code(state: &Path, settings: &str) -> i32 {
    let file = tempfile::NamedTempFile::new().expect("create temp file");
    fs::write(&file, format!("[state]\ndirectory = {state:?}\n{settings}\n")).expect("write file");
    let mut command = Command::new(built::binary("ashlard").expect("build binary"));
    let output = command.arg("--check").arg("--config").arg(file.path()).output().expect("run command");
    output.status.code().expect("the daemon exits by itself")
}

/// Returns the codes of failures, with their meanings in `docs/reference/cli.md` and `configuration.md`.
pub(super) fn exit_codes() -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for (exit, meaning) in [
        (Exit::Failed, "failure"),
        (Exit::Usage, "usage error"),
        (Exit::NotFound, "not found"),
        (Exit::Conflict, "conflict"),
        (Exit::Precondition, "failed precondition"),
        (Exit::Unavailable, "unavailable"),
        (Exit::Partial, "partial success"),
    ] {
        lines.insert(format!("ashlar exit code {} ({meaning})", exit as u8));
    }
    let state = tempfile::tempdir().expect("create temp directory");
    let code = check_exit_code(state.path(), "nonsense = 1");
    lines.insert(format!("ashlard exit code {code} (invalid configuration)"));
    // State without a version file is that of 0.5.
    fs::create_dir(state.path().join("control")).expect("create directory");
    let code = check_exit_code(state.path(), "");
    lines.insert(format!("ashlard exit code {code} (state of another version)"));
    lines
}
