//! The Kubernetes controllers that the Helm chart runs: `ashlar-csi bootstrap` and `ashlar-csi fencing`.
//!
//! Unlike the CSI services, each is a loop of blocking passes.

mod bootstrap;
mod client;
mod control_loop;
mod drain_guard;
mod events;
mod fencing;
mod membership;
mod node;
mod readiness;
mod secrets;

use ashlar_client::exit::Outcome;
use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub(crate) enum ControllerCommand {
    /// Create or join the cluster, add devices and guard drains. Runs beside ashlard in each storage pod
    Bootstrap(Box<bootstrap::BootstrapArgs>),
    /// Fence unreachable Kubernetes nodes, so that their pods can restart elsewhere
    Fencing(fencing::FencingArgs),
}

/// Runs a controller until SIGTERM.
pub(crate) fn run(command: &ControllerCommand) -> Outcome {
    match command {
        ControllerCommand::Bootstrap(args) => bootstrap::run(args),
        ControllerCommand::Fencing(args) => fencing::run(args),
    }
}
