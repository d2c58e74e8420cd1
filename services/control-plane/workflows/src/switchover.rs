//! Moves a volume's primary once its hosts have a path to the destination (CONTROL C18).

use std::time::Duration;

use ashlar_control::Command;
use ashlar_control::failover::{FailoverCommand, PathPolicy};
use ashlar_control::ids::{NodeId, VolumeId};
use ashlar_control::operator::Request;
use ashlar_proto::reason::Reason;
use tonic::Status;

use crate::client::{Client, Workflows};

/// Time for hosts to connect. Longer than the CSI plugin's polling interval, and shorter than the CLI's timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(7);

/// Delay between attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

impl<C: Client> Workflows<'_, C> {
    /// Makes `to` the primary of a volume.
    pub async fn switch_over(&self, volume: VolumeId, to: NodeId, paths: PathPolicy) -> Result<(), Status> {
        let attempt = || self.execute(Request::MoveVolume { volume, to, paths });
        let lacks_path = |status: &Status| Reason::from_status(status) == Some(Reason::HostPathMissing);
        let start = self.0.now();
        let mut result = attempt().await;
        if result.as_ref().is_err_and(lacks_path) {
            // Hosts can connect only to a node that exports the volume.
            self.submit(Command::Failover(FailoverCommand::RequestPrimary { volume, node: to, paths }))
                .await?;
        }
        while result.as_ref().is_err_and(lacks_path) && self.0.now().since(start) < CONNECT_TIMEOUT {
            self.0.sleep(RETRY_INTERVAL).await;
            result = attempt().await;
        }
        result
    }
}
