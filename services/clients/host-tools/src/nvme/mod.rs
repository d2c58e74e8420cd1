//! `ashlar nvme`: inspects targets, using the field names of the NVMe specification.
//!
//! - `discover`: the discovery log and `nvme connect` commands
//! - `list`: the namespaces of subsystems
//! - `identify`, `controller`, `namespace`: Identify data
//! - `log`: log pages
//! - `admin`: the connection that all of them use
//! - `fields`: rendering of decoded structures

mod admin;
mod controller;
mod discover;
mod fields;
mod identify;
mod list;
mod log;
mod namespace;

use ashlar_client::exit::Outcome;
use ashlar_client::output::Format;
use clap::Subcommand;

pub(crate) use self::fields::ascii;

/// Discover and inspect NVMe/TCP targets
#[derive(Debug, Clone, Subcommand)]
pub enum NvmeCommand {
    /// List the subsystems available to this host and print `nvme connect` commands
    Discover(discover::DiscoverArgs),
    /// List the namespaces of one subsystem, or of all discovered subsystems
    List(list::ListArgs),
    /// Show Identify data for a controller or namespace
    #[command(subcommand)]
    Identify(identify::IdentifyCommand),
    /// Read and decode a log page
    Log(log::LogArgs),
}

/// Runs `ashlar nvme`.
pub fn run(command: &NvmeCommand, format: Format) -> Outcome {
    match command {
        NvmeCommand::Discover(args) => discover::run(args, format),
        NvmeCommand::List(args) => list::run(args, format),
        NvmeCommand::Identify(command) => identify::run(command, format),
        NvmeCommand::Log(args) => log::run(args, format),
    }
}
