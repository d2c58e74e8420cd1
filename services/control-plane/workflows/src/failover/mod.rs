//! Moves a volume's primary once its hosts have a path to the destination (CONTROL C18).
//!
//! [`switch_over`] tries the move. If a host has no path yet, it has the destination export the volume, and retries
//! until the hosts have connected or the time is up.

use std::time::Duration;

use ashlar_control::Command;
use ashlar_control::failover::{FailoverCommand, PathPolicy};
use ashlar_control::ids::{NodeId, VolumeId};
use ashlar_control::operator::Request;
use ashlar_proto::reason::Reason;
use tonic::Status;

use crate::client::Client;
use crate::execution::{execute, submit};

/// Time for hosts to connect. Longer than the CSI plugin's polling interval, and shorter than the CLI's timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(7);

/// Delay between attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Makes `to` the primary of a volume.
pub async fn switch_over(
    client: &impl Client,
    volume: VolumeId,
    to: NodeId,
    paths: PathPolicy,
) -> Result<(), Status> {
    let attempt = || execute(client, Request::MoveVolume { volume, to, paths });
    let lacks_path = |status: &Status| Reason::from_status(status) == Some(Reason::HostPathMissing);
    let start = client.now();
    let mut result = attempt().await;
    if result.as_ref().is_err_and(lacks_path) {
        // Hosts can connect only to a node that exports the volume.
        submit(client, Command::Failover(FailoverCommand::RequestPrimary { volume, node: to, paths }))
            .await?;
    }
    while result.as_ref().is_err_and(lacks_path) && client.now().since(start) < CONNECT_TIMEOUT {
        client.sleep(RETRY_INTERVAL).await;
        result = attempt().await;
    }
    result
}
