//! Generates shell completion scripts and man pages from the clap definition.

use std::fs;
use std::path::PathBuf;

use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::output;
use clap::{Args, CommandFactory};
use clap_complete::Shell;

/// Options of `ashlar completion`.
#[derive(Debug, Clone, Args)]
pub(crate) struct CompletionArgs {
    /// Shell to generate the script for
    #[arg(value_enum)]
    shell: Shell,
}

/// Options of `ashlar man`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ManArgs {
    /// Output directory for one page per command. If omitted, the main page is printed
    #[arg(value_name = "DIR")]
    directory: Option<PathBuf>,
}

/// Prints a completion script.
pub(crate) fn completion<C: CommandFactory>(args: &CompletionArgs) -> Outcome {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut C::command(), "ashlar", &mut script);
    output::print(&String::from_utf8_lossy(&script))
}

/// Prints the man page, or writes one per command.
pub(crate) fn man<C: CommandFactory>(args: &ManArgs) -> Outcome {
    let Some(directory) = &args.directory else {
        let mut page = Vec::new();
        clap_mangen::Man::new(C::command())
            .render(&mut page)
            .map_err(|error| Failure::new(Exit::Failed, "writing the man page", error))?;
        return output::print(&String::from_utf8_lossy(&page));
    };
    let action = || format!("writing man pages to {}", directory.display());
    fs::create_dir_all(directory)
        .and_then(|()| clap_mangen::generate_to(C::command(), directory))
        .map_err(|error| Failure::file(action(), &error))
}
