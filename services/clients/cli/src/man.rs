//! Generates man pages from the clap definition.

use std::fs;
use std::path::PathBuf;

use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::output;
use clap::{Args, Command};

/// Options of `ashlar man`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ManArgs {
    /// Output directory for one page per command. If omitted, the main page is printed
    #[arg(value_name = "DIR")]
    directory: Option<PathBuf>,
}

/// Prints the man page, or writes one per command.
pub(crate) fn run(args: &ManArgs, root: Command) -> Outcome {
    let Some(directory) = &args.directory else {
        let mut page = Vec::new();
        clap_mangen::Man::new(root)
            .render(&mut page)
            .map_err(|error| Failure::new(Exit::Failed, "writing the man page", error))?;
        return output::print(&String::from_utf8_lossy(&page));
    };
    let action = || format!("writing man pages to {}", directory.display());
    fs::create_dir_all(directory)
        .and_then(|()| clap_mangen::generate_to(root, directory))
        .map_err(|error| Failure::file(action(), &error))
}
