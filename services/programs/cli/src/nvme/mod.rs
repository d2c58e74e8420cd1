//! `ashlar nvme`: inspects targets, using the field names of the NVMe specification.
//!
//! - [`discover`]: the discovery log and `nvme connect` commands
//! - [`list`]: the namespaces of subsystems
//! - [`identify`], [`controller`], [`namespace`]: Identify data
//! - [`log`]: log pages
//! - [`fields`]: rendering of decoded structures

mod controller;
mod discover;
mod fields;
mod identify;
mod list;
mod log;
mod namespace;

use std::future::Future;
use std::rc::Rc;

use ashlar_initiator::{Controller, HostConfig};
use ashlar_nvme::Nqn;
use clap::Subcommand;

use crate::connect::{self, DataCores, ErrorContext, HostArgs};
use crate::exit::Outcome;
use crate::output::Format;

/// Discover and inspect NVMe/TCP targets
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum NvmeCommand {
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
pub(crate) fn run(command: &NvmeCommand, format: Format) -> Outcome {
    match command {
        NvmeCommand::Discover(args) => discover::run(args, format),
        NvmeCommand::List(args) => list::run(args, format),
        NvmeCommand::Identify(command) => identify::run(command, format),
        NvmeCommand::Log(args) => log::run(args, format),
    }
}

/// Parses `--subsystem`, accepting `discovery` as an alias for the discovery NQN.
fn parse_subsystem(text: &str) -> Outcome<Nqn> {
    if text == "discovery" { Ok(Nqn::discovery()) } else { connect::parse_subsystem(text) }
}

/// Builds a host configuration without I/O queues.
fn admin_config(args: &HostArgs) -> Outcome<HostConfig> {
    let mut config = args.connection.config()?;
    config.io_queues = 0;
    Ok(config)
}

/// Connects to a controller, runs `query`, and disconnects.
fn with_controller<T, F, Fut>(args: &HostArgs, subsystem: &Nqn, query: F) -> Outcome<T>
where
    T: Send + 'static,
    F: FnOnce(Rc<Controller>) -> Fut + Send + 'static,
    Fut: Future<Output = Outcome<T>> + 'static,
{
    let address = connect::resolve(&args.address)?;
    let config = admin_config(args)?;
    let subsystem = subsystem.clone();
    let cores = DataCores::start(vec![None])?;
    let result = cores.run(move || async move {
        let action = ErrorContext::new(format!("connecting to {subsystem} at {address}"));
        let controller = Controller::connect(address, &subsystem, &config).await;
        let controller = Rc::new(controller.map_err(|error| action.failed(&error))?);
        let result = query(Rc::clone(&controller)).await;
        if let Some(controller) = Rc::into_inner(controller) {
            // The query is complete, so errors during shutdown are ignored.
            let _ = controller.shut_down().await;
        }
        result
    });
    cores.stop();
    result
}
