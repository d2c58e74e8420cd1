//! `ashlar nvme identify`: Identify Controller and Identify Namespace, decoded.

use std::rc::Rc;

use ashlar_client::exit::Outcome;
use ashlar_client::output::{self, Format};
use ashlar_initiator::{Controller, HostError};
use ashlar_nvme::identify::{Cns, IdentifyController, IdentifyNamespace};
use ashlar_nvme::{Nsid, admin};
use clap::{Args, Subcommand};

use super::admin::{decode_wire, parse_subsystem, with_controller};
use super::list::Identifiers;
use super::{controller, namespace};
use crate::connect::{ErrorContext, HostArgs, NamespaceArgs};

/// Identify data structure to show.
#[derive(Debug, Clone, Subcommand)]
pub enum IdentifyCommand {
    /// Show Identify Controller data (CNS 01h)
    Controller(ControllerArgs),
    /// Show Identify Namespace data (CNS 00h) and the namespace identifiers (CNS 03h)
    Namespace(NamespaceIdentifyArgs),
}

/// Options of `ashlar nvme identify controller`.
#[derive(Debug, Clone, Args)]
pub struct ControllerArgs {
    #[command(flatten)]
    host: HostArgs,
    /// Subsystem NQN, or `discovery` for the discovery controller
    #[arg(short = 'n', long, value_name = "NQN", env = "ASHLAR_SUBSYSTEM")]
    subsystem: String,
}

/// Options of `ashlar nvme identify namespace`.
#[derive(Debug, Clone, Args)]
pub struct NamespaceIdentifyArgs {
    #[command(flatten)]
    host: HostArgs,
    #[command(flatten)]
    namespace: NamespaceArgs,
}

/// Runs `ashlar nvme identify`.
pub(crate) fn run(command: &IdentifyCommand, format: Format) -> Outcome {
    let fields = match command {
        IdentifyCommand::Controller(args) => {
            let subsystem = parse_subsystem(&args.subsystem)?;
            let action = ErrorContext::new(format!("identifying the controller of {subsystem}"));
            let bytes =
                with_controller(&args.host, &subsystem, move |controller: Rc<Controller>| async move {
                    let command = admin::IdentifyCommand::new(Cns::Controller);
                    controller.identify(command, Nsid::NONE).await.map_err(|error| action.failed(&error))
                })?;
            controller::decode(&decode_wire::<IdentifyController>(&bytes)?)
        }
        IdentifyCommand::Namespace(args) => {
            let subsystem = parse_subsystem(&args.namespace.subsystem)?;
            let nsid = Nsid(args.namespace.nsid);
            let action = ErrorContext::new(format!("identifying namespace {nsid} of {subsystem}"));
            let (bytes, list) =
                with_controller(&args.host, &subsystem, move |controller: Rc<Controller>| async move {
                    let fail = |error: HostError| action.failed(&error);
                    // An inactive namespace would identify as zeroes (NVMe Base 2.0 §5.17.2.1).
                    controller.namespace(nsid).await.map_err(fail)?;
                    let command = admin::IdentifyCommand::new(Cns::Namespace);
                    let bytes = controller.identify(command, nsid).await.map_err(fail)?;
                    let command = admin::IdentifyCommand::new(Cns::NamespaceDescriptors);
                    let list = controller.identify(command, nsid).await.map_err(fail)?;
                    Ok((bytes, list))
                })?;
            namespace::decode(&decode_wire::<IdentifyNamespace>(&bytes)?, &Identifiers::decode(&list))
        }
    };
    match format {
        Format::Table => output::print(&fields.table()),
        Format::Structured => output::print_document(&fields),
    }
}
