//! Shell completion. On each Tab, the scripts pass the command line to the hidden command `ashlar complete`.
//!
//! Clap finds the argument under the cursor. The name of its value, such as `VOLUME`, selects the candidates.

mod names;

use std::env;
use std::ffi::{OsStr, OsString};

use ashlar_client::api::ApiArgs;
use ashlar_client::exit::Outcome;
use ashlar_client::{output, project};
use ashlar_proto::names::Name;
use clap::{Arg, Args, Command, Parser, ValueHint};
use clap_complete::Shell;
use clap_complete::engine::{self, ArgValueCompleter, CompletionCandidate};

use self::names::Kind;

/// Value names of arguments that are completed as paths, even if their type is not a path.
const PATH_VALUES: [&str; 3] = ["PATH", "FILE", "DIR"];

/// Options of `ashlar completion`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ScriptArgs {
    /// Shell to generate the script for. Bash, fish and zsh also complete the names of volumes and other objects
    #[arg(value_enum)]
    shell: Shell,
}

/// Options of `ashlar complete`.
#[derive(Debug, Clone, Args)]
pub(crate) struct CompleteArgs {
    /// The command line up to the cursor. The last word is completed, and may be empty
    #[arg(last = true, required = true)]
    words: Vec<OsString>,
}

/// The options of a command line that select the cluster and the project.
#[derive(Debug, Parser)]
struct Endpoint {
    #[command(flatten)]
    api: ApiArgs,
    #[arg(long, value_parser = Name::parse)]
    project: Option<Name>,
}

/// Prints a completion script.
pub(crate) fn print_script(args: &ScriptArgs, mut root: Command) -> Outcome {
    match args.shell {
        Shell::Bash => output::print(include_str!("ashlar.bash")),
        Shell::Fish => output::print(include_str!("ashlar.fish")),
        Shell::Zsh => output::print(include_str!("ashlar.zsh")),
        other => {
            let mut script = Vec::new();
            clap_complete::generate(other, &mut root, "ashlar", &mut script);
            output::print(&String::from_utf8_lossy(&script))
        }
    }
}

/// Prints one candidate per line, with any description after a tab. Errors only make the list empty.
pub(crate) fn complete(args: &CompleteArgs, root: Command) -> Outcome {
    let (current, before) = args.words.split_last().expect("clap requires a word");
    let Some(Endpoint { api, project }) = endpoint(before) else { return Ok(()) };
    if project::select(project.as_ref()).is_err() {
        return Ok(());
    }
    let mut root = add_completers(root, &api);
    let directory = env::current_dir().ok();
    let candidates = engine::complete(&mut root, args.words.clone(), before.len(), directory.as_deref());
    // Options would bury the names.
    let wants_option = current.to_string_lossy().starts_with('-');
    let mut text = String::new();
    for candidate in candidates.unwrap_or_default() {
        let value = candidate.get_value().to_string_lossy();
        if value.starts_with('-') && !wants_option {
            continue;
        }
        let help = candidate.get_help().map(ToString::to_string).unwrap_or_default();
        text += &match help.lines().next() {
            Some(summary) => format!("{value}\t{summary}\n"),
            None => format!("{value}\n"),
        };
    }
    output::print(&text)
}

/// Returns what `--api`, `--context` and `--project` select among `words`. `None` if they are invalid.
fn endpoint(words: &[OsString]) -> Option<Endpoint> {
    const OPTIONS: [&str; 3] = ["--api", "--context", "--project"];
    let mut selected = vec![OsStr::new("ashlar")];
    for (index, word) in words.iter().enumerate() {
        let text = word.to_string_lossy();
        if text.split_once('=').is_some_and(|(option, _)| OPTIONS.contains(&option)) {
            selected.push(word);
        } else if OPTIONS.contains(&text.as_ref())
            && let Some(value) = words.get(index + 1)
        {
            selected.extend([word.as_os_str(), value.as_os_str()]);
        }
    }
    Endpoint::try_parse_from(selected).ok()
}

fn add_completers(command: Command, api: &ApiArgs) -> Command {
    command.mut_args(|arg| add_completer(arg, api)).mut_subcommands(|child| add_completers(child, api))
}

fn add_completer(arg: Arg, api: &ApiArgs) -> Arg {
    if PATH_VALUES.contains(&value_name(&arg)) {
        return arg.value_hint(ValueHint::AnyPath);
    }
    let Some(kind) = kind_of(&arg) else { return arg };
    let api = api.clone();
    arg.add(ArgValueCompleter::new(move |current: &OsStr| {
        let names = names::starting_with(kind, &current.to_string_lossy(), &api);
        Vec::from_iter(names.into_iter().map(CompletionCandidate::new))
    }))
}

/// Returns the placeholder of an argument's value in the help, which is empty for a flag.
pub(crate) fn value_name(arg: &Arg) -> &str {
    match arg.get_value_names() {
        Some([name, ..]) if arg.get_action().takes_values() => name.as_str(),
        _ => "",
    }
}

fn kind_of(arg: &Arg) -> Option<Kind> {
    // Subsystems have NQNs too, but are not hosts.
    if arg.get_id() == "subsystem" { None } else { Kind::from_value_name(value_name(arg)) }
}

/// Returns whether the value of an argument can be completed.
#[cfg(test)]
pub(crate) fn has_candidates(arg: &Arg) -> bool {
    kind_of(arg).is_some()
        || PATH_VALUES.contains(&value_name(arg))
        || arg.get_value_hint() == ValueHint::AnyPath
        || !arg.get_possible_values().is_empty()
}
