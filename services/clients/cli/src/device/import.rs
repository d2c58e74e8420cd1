//! `ashlar device import`: takes over the devices of another node.

use std::path::PathBuf;

use ashlar_client::exit::{Failure, Outcome};
use ashlar_client::output::{self, Format};
use ashlar_proto::readiness::Readiness;
use ashlar_proto::v1::ImportDevicesRequest;
use ashlar_proto::v1::device_service_client::DeviceServiceClient;
use clap::Args;

use crate::wait::WaitArgs;

/// Options of `ashlar device import`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ImportArgs {
    /// Block devices or files on the node: all devices of one or more pools
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<PathBuf>,
    /// Import a pool without some of its devices. Replicas that may have data on those stay unavailable
    #[arg(long)]
    accept_missing_devices: bool,
    /// Erase replicas that were rebuilt elsewhere or abandoned by a forced recovery
    #[arg(long)]
    discard_obsolete: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Runs `ashlar device import`.
pub(super) fn run(args: &ImportArgs, format: Format) -> Outcome {
    let action = "importing devices";
    let paths =
        args.paths.iter().map(|path| std::path::absolute(path).map(|path| path.display().to_string()));
    let request = ImportDevicesRequest {
        paths: paths.collect::<Result<_, _>>().map_err(|error| Failure::file(action, &error))?,
        accept_missing_devices: args.accept_missing_devices,
        discard_obsolete: args.discard_obsolete,
    };
    // The call is repeated until the cluster has noticed that the previous node or its devices are gone.
    let imported = args.wait.start().poll(action, async |channel| {
        let response = DeviceServiceClient::new(channel).import_devices(request.clone()).await?;
        Ok(Readiness::Ready(response.into_inner()))
    })?;
    if format == Format::Table {
        for device in &imported.devices {
            output::print_success(&format!("device {} imported with pool {}", device.uid, device.pool))?;
        }
    }
    output::print(&format.render(&imported, |_| String::new())?)
}
