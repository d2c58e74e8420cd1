//! The `ashlar` command-line tool.

// Only `ashlar_client::output` escapes what it prints.
#![deny(clippy::print_stderr, clippy::print_stdout)]

mod attachments;
mod backup;
mod cluster;
mod completion;
mod console;
mod context;
mod credential;
mod device;
mod events;
mod health;
mod help;
mod host;
mod image;
mod key;
mod lookup;
mod man;
mod node;
mod notification;
mod operation;
mod option_file;
mod policy;
mod pool;
mod project;
mod proxmox;
mod qualified;
mod rebalance;
mod replica;
mod snapshot;
mod status;
mod support;
mod telemetry;
mod this_host;
mod top;
mod trash;
mod volume;
mod wait;
mod watch;
#[cfg(test)]
mod width_checks;

use std::process::ExitCode;

use ashlar_client::exit::Outcome;
use ashlar_client::output::{self, Format, OutputFormat};
use ashlar_host_tools::{io, nvme, perf};
use ashlar_proto::names::Name;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

/// Footer of `--help` and of the man page.
const AFTER_HELP: &str = "`ls` is short for `list`, and `rm` for `delete` or `remove`.\n\n\
     Exit codes: 0 success, 1 failure, 2 usage error, 3 not found, 4 conflict,\n\
     5 failed precondition, 6 unavailable or timed out.";

/// Manage, inspect and benchmark Ashlar block storage
#[derive(Debug, Parser)]
#[command(name = "ashlar", version, after_help = AFTER_HELP, max_term_width = 100)]
struct Cli {
    /// Output format
    #[arg(short, long, global = true, value_enum, default_value = "table", display_order = 900)]
    output: OutputFormat,
    /// Project to work in. Defaults to $ASHLAR_PROJECT
    #[arg(long, global = true, value_name = "PROJECT", value_parser = Name::parse, display_order = 899)]
    project: Option<Name>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show health, capacity, nodes, volumes, I/O and running operations
    Status(watch::ListArgs),
    /// Serve the web console, and print a link to it
    Console(Box<console::ConsoleArgs>),
    /// Benchmark an NVMe/TCP namespace
    Perf(Box<perf::PerfArgs>),
    /// Discover and inspect NVMe/TCP targets
    #[command(subcommand)]
    Nvme(nvme::NvmeCommand),
    /// Read, write and verify namespace data
    #[command(subcommand)]
    Io(io::IoCommand),
    /// Manage storage devices
    #[command(subcommand)]
    Device(device::DeviceCommand),
    /// Manage volumes
    #[command(subcommand)]
    Volume(volume::VolumeCommand),
    /// List and purge deleted volumes, and set how long they are kept
    #[command(subcommand)]
    Trash(trash::TrashCommand),
    /// Manage snapshots
    #[command(subcommand, after_help = "To take snapshots on a schedule, see `ashlar policy --help`.")]
    Snapshot(snapshot::SnapshotCommand),
    /// Back up volumes to a directory or S3, and restore them
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Take snapshots or backups periodically
    #[command(subcommand)]
    Policy(policy::PolicyCommand),
    /// Manage the master keys of encrypted volumes
    #[command(subcommand)]
    Key(key::KeyCommand),
    /// List volume replicas
    #[command(subcommand)]
    Replica(replica::ReplicaCommand),
    /// List hosts and their access to volumes
    #[command(subcommand)]
    Host(host::HostCommand),
    /// Show live I/O statistics for volumes or nodes
    Top(top::TopArgs),
    /// Create, join and maintain a cluster
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Manage projects, which separate tenants, and their quotas
    #[command(subcommand)]
    Project(project::ProjectCommand),
    /// Manage credentials for remote API access
    #[command(subcommand)]
    Credential(credential::CredentialCommand),
    /// Manage named cluster connections
    #[command(subcommand)]
    Context(context::ContextCommand),
    /// Manage cluster nodes
    #[command(subcommand)]
    Node(node::NodeCommand),
    /// Manage storage pools and show their capacity
    #[command(subcommand)]
    Pool(pool::PoolCommand),
    /// List and watch long-running operations
    #[command(subcommand)]
    Operation(operation::OperationCommand),
    /// Show, pause and configure automatic rebalancing
    #[command(subcommand)]
    Rebalance(rebalance::RebalanceCommand),
    /// Send mail or call a webhook when an incident begins or ends
    #[command(subcommand)]
    Notification(notification::NotificationCommand),
    /// List or follow cluster events
    Events(events::EventsArgs),
    /// Archive state, configuration, metrics and logs, with secrets redacted
    SupportBundle(support::SupportArgs),
    /// Generate a shell completion script
    Completion(completion::ScriptArgs),
    /// Print the version of this program
    Version,
    /// List volumes, like `zfs list`
    #[command(hide = true)]
    List(watch::ListArgs),
    /// Print the candidates for the last word of a command line
    #[command(hide = true)]
    Complete(completion::CompleteArgs),
    /// Run an operation of the storage plugin for Proxmox VE
    #[command(hide = true)]
    Proxmox(Box<proxmox::ProxmoxArgs>),
    /// Generate man pages
    #[command(hide = true)]
    Man(man::ManArgs),
}

/// Returns the definition of the command line, with examples and aliases.
fn definition() -> clap::Command {
    help::decorate(Cli::command())
}

/// Never contacts a cluster, so that it works everywhere.
fn print_version(format: Format) -> Outcome {
    let version = env!("CARGO_PKG_VERSION");
    match format {
        Format::Table => output::print(&format!("ashlar {version}\n")),
        Format::Structured => output::print_document(&serde_json::json!({ "version": version })),
    }
}

fn run(cli: &Cli) -> Outcome {
    let _exporter = match &cli.command {
        Command::Console(args) if args.is_server() => None,
        _ => telemetry::start(),
    };
    let format = cli.output.install();
    // Completion takes the project from the words that it completes.
    if !matches!(cli.command, Command::Complete(_)) {
        ashlar_client::project::select(cli.project.as_ref())?;
    }
    match &cli.command {
        Command::Status(args) => status::run(args, format),
        Command::Console(args) => console::run(args, format),
        Command::Perf(args) => perf::run(args, format),
        Command::Nvme(command) => nvme::run(command, format),
        Command::Io(command) => io::run(command, format),
        Command::Device(command) => device::run(command, format),
        Command::Volume(command) => volume::run(command, format),
        Command::Trash(command) => trash::run(command, format),
        Command::Snapshot(command) => snapshot::run(command, format),
        Command::Backup(command) => backup::run(command, format),
        Command::Policy(command) => policy::run(command, format),
        Command::Key(command) => key::run(command, format),
        Command::Replica(command) => replica::run(command, format),
        Command::Host(command) => host::run(command, format),
        Command::Top(args) => top::run(args, format),
        Command::Cluster(command) => cluster::run(command, format),
        Command::Project(command) => project::run(command, format),
        Command::Credential(command) => credential::run(command, format),
        Command::Context(command) => context::run(command, format),
        Command::Node(command) => node::run(command, format),
        Command::Pool(command) => pool::run(command, format),
        Command::Operation(command) => operation::run(command, format),
        Command::Rebalance(command) => rebalance::run(command, format),
        Command::Notification(command) => notification::run(command, format),
        Command::Events(args) => events::run(args, format),
        Command::SupportBundle(args) => support::run(args, format),
        Command::Completion(args) => completion::print_script(args, definition()),
        Command::Version => print_version(format),
        Command::List(args) => volume::run(&volume::VolumeCommand::List(args.clone()), format),
        Command::Complete(args) => completion::complete(args, definition()),
        Command::Proxmox(args) => proxmox::run(args),
        Command::Man(args) => man::run(args, definition()),
    }
}

fn main() -> ExitCode {
    let cli = Cli::from_arg_matches(&definition().get_matches()).unwrap_or_else(|error| error.exit());
    match run(&cli) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            output::note(&format!("ashlar: {failure}"));
            failure.code()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clap_definition_is_valid() {
        definition().debug_assert();
    }
}
