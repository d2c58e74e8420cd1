//! `ashlar host`: the keys of hosts, their access to volumes and their connections.

mod connections;
pub(crate) mod keys;
mod list;

use ashlar_client::exit::Outcome;
use ashlar_client::output::{self, Format};
use ashlar_host_tools::attachment::host_nqn;
use clap::Subcommand;

use crate::attachments;
use crate::watch::ListArgs;

/// Manage host keys, and list access and connections
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum HostCommand {
    /// List each host's volumes, access, keys and connection state
    List(ListArgs),
    /// List the connections to all nodes, and whether each is authenticated and encrypted
    Connections(ListArgs),
    /// Register a host with generated or imported keys, which it must use from then on
    Create(keys::CreateArgs),
    /// Show the state of a host's keys, without the secrets
    Show(keys::NqnArgs),
    /// Print a host's secret keys
    Keys(keys::NqnArgs),
    /// Replace a host's keys. The previous keys stay valid until --finish, except a controller key replaced alone
    Rotate(keys::RotateArgs),
    /// Invalidate all keys of a host and disconnect it
    Revoke(keys::NqnArgs),
    /// Delete a host that no volume lists, and its keys, or the registration of a CSI node ID
    Delete(keys::NqnArgs),
    /// Print the NQN of this machine, for `ashlar credential create --host`
    Nqn,
    /// Keep this host's attached volumes connected. `ashlar volume attach` runs this as a service
    Reconcile,
    /// Disconnect this host's attached volumes if it is shutting down. `ashlar volume attach` makes systemd run this
    Shutdown,
}

/// Runs `ashlar host`.
pub(crate) fn run(command: &HostCommand, format: Format) -> Outcome {
    match command {
        HostCommand::List(args) => args.watch.show(|| list::list(&args.node, format)),
        HostCommand::Connections(args) => args.watch.show(|| connections::list(&args.node, format)),
        HostCommand::Create(args) => keys::create(args),
        HostCommand::Show(args) => keys::show(args),
        HostCommand::Keys(args) => keys::print(args, format),
        HostCommand::Rotate(args) => keys::rotate(args),
        HostCommand::Revoke(args) => keys::revoke(args),
        HostCommand::Delete(args) => keys::delete(args),
        HostCommand::Nqn => print_nqn(format),
        HostCommand::Reconcile => attachments::reconcile(),
        HostCommand::Shutdown => attachments::shut_down(),
    }
}

fn print_nqn(format: Format) -> Outcome {
    let nqn = host_nqn(None)?;
    match format {
        Format::Table => output::print(&format!("{nqn}\n")),
        Format::Structured => output::print_document(&serde_json::json!({ "nqn": nqn })),
    }
}
