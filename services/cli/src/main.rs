//! The Ashlar command line.

mod api;
mod cluster;
mod connect;
mod context;
mod credential;
mod device;
mod events;
mod exit;
mod host;
mod identity;
mod io;
mod layout;
mod node;
mod nvme;
mod operation;
mod output;
mod perf;
mod pool;
mod replica;
mod shell;
mod support;
mod telemetry;
mod top;
mod units;
mod volume;
mod watch;
mod yaml;

use std::io::Write as _;
use std::process::ExitCode;

use clap::{Parser, Subcommand};

use crate::exit::Outcome;
use crate::output::Notation;

/// Exit codes and environment, at the end of `--help` and of the man page.
const AFTER_HELP: &str = "Exit codes: 0 done, 1 failed, 2 usage, 3 not found, 4 conflict, 5 precondition, \
                          6 unavailable or timed out.";

/// Block storage over NVMe/TCP: measure, move and verify data, look at targets, devices and volumes
#[derive(Debug, Parser)]
#[command(name = "ashlar", version, after_help = AFTER_HELP, max_term_width = 100)]
struct Cli {
    /// Form of the output
    #[arg(short, long, global = true, value_enum, default_value = "table")]
    output: Notation,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Measure what a namespace can do
    Perf(Box<perf::PerfArgs>),
    /// Look at targets: discovery, identification, logs
    #[command(subcommand)]
    Nvme(nvme::NvmeCommand),
    /// Move data in and out of namespaces, and verify it
    #[command(subcommand)]
    Io(io::IoCommand),
    /// Devices: make, look at and verify them offline; those of a running node
    #[command(subcommand)]
    Device(device::DeviceCommand),
    /// Volumes of a running node
    #[command(subcommand)]
    Volume(volume::VolumeCommand),
    /// Copies of volumes
    #[command(subcommand)]
    Replica(replica::ReplicaCommand),
    /// Hosts of the volumes of a cluster
    #[command(subcommand)]
    Host(host::HostCommand),
    /// Show what hosts do with volumes and nodes now, the busiest first
    Top(top::TopArgs),
    /// The cluster that a node is in, or is to be in
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Who may manage the cluster over the network
    #[command(subcommand)]
    Credential(credential::CredentialCommand),
    /// Names for clusters, so that commands need not say each time how one is reached
    #[command(subcommand)]
    Context(context::ContextCommand),
    /// Nodes of a cluster
    #[command(subcommand)]
    Node(node::NodeCommand),
    /// Pools of the nodes of a cluster
    #[command(subcommand)]
    Pool(pool::PoolCommand),
    /// Long work: what is being emptied, moved and rebuilt
    #[command(subcommand)]
    Operation(operation::OperationCommand),
    /// Show what happened in a cluster, and what happens
    Events(events::EventsArgs),
    /// Write a file with what others need to see to help: state, configuration, metrics and logs, without secrets
    SupportBundle(support::SupportArgs),
    /// Print the completion script of a shell
    Completion(shell::CompletionArgs),
    /// Write the man pages
    #[command(hide = true)]
    Man(shell::ManArgs),
}

fn run(cli: &Cli) -> Outcome {
    let _exporter = telemetry::start()?;
    let format = cli.output.choose();
    match &cli.command {
        Command::Perf(args) => perf::run(args, format),
        Command::Nvme(command) => nvme::run(command, format),
        Command::Io(command) => io::run(command, format),
        Command::Device(command) => device::run(command, format),
        Command::Volume(command) => volume::run(command, format),
        Command::Replica(command) => replica::run(command, format),
        Command::Host(command) => host::run(command, format),
        Command::Top(args) => top::run(args, format),
        Command::Cluster(command) => cluster::run(command, format),
        Command::Credential(command) => credential::run(command, format),
        Command::Context(command) => context::run(command, format),
        Command::Node(command) => node::run(command, format),
        Command::Pool(command) => pool::run(command, format),
        Command::Operation(command) => operation::run(command, format),
        Command::Events(args) => events::run(args, format),
        Command::SupportBundle(args) => support::run(args, format),
        Command::Completion(args) => shell::completion::<Cli>(args),
        Command::Man(args) => shell::man::<Cli>(args),
    }
}

fn main() -> ExitCode {
    match run(&Cli::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            // Whoever reads it may have gone.
            let _ = writeln!(std::io::stderr(), "ashlar: {failure}");
            failure.code()
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }
}
