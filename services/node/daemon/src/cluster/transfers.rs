//! Tells the transfer processes which files belong to the node (BACKUP B13).

use std::path::PathBuf;

use ashlar_agent::AgentHandle;
use ashlar_transfer::{Settings, Supervisor, TransferStatus};

use crate::config::{Config, DeviceSource};

/// The hidden subcommand with which `ashlard` runs as a transfer process.
pub const TRANSFER_COMMAND: &str = "transfer-process";

pub(super) fn supervisor(config: &Config, agent: AgentHandle, status: TransferStatus) -> Supervisor {
    let mut configured = vec![config.state_directory.clone(), config.keyring.clone()];
    for source in config.pools.values().flatten() {
        if let DeviceSource::Path(path) = source {
            configured.push(path.clone());
        }
    }
    Supervisor::new(Settings::current_executable(TRANSFER_COMMAND), status, move || {
        let agent = agent.clone();
        let mut paths = configured.clone();
        Box::pin(async move {
            // Devices can be files, and can be added at any time. This fails only during a shutdown.
            let devices = agent.device_statuses().await.unwrap_or_default();
            let added = devices.into_iter().map(|device| PathBuf::from(device.path));
            paths.extend(added.filter(|path| path.is_absolute()));
            paths
        })
    })
}
