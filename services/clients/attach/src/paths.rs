//! Connects the NVMe paths of an attachment, and reconciles them with the addresses of the volume.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use ashlar_proto::v1::Volume;
use futures_util::future::join_all;
use tonic::Status;
use uuid::Uuid;

use crate::host::{ConnectParams, Controller, Disk, Host, NO_AUTHENTICATION};
use crate::{POLL_INTERVAL, io_error, mounts};

/// Interval between path reconciliations. `ashlar volume move` waits longer than this for a new path.
pub const RECONCILE_INTERVAL: Duration = Duration::from_secs(5);

/// Timeout for a volume's first path to become live.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the volume's portal addresses, skipping malformed ones so that the rest remain usable.
pub fn addresses(volume: &Volume) -> BTreeSet<SocketAddr> {
    volume.addresses.iter().filter_map(|address| address.parse().ok()).collect()
}

/// Lists the controllers of all volumes.
pub fn controllers(host: &impl Host) -> Result<Vec<Controller>, Status> {
    host.controllers().map_err(io_error("list NVMe controllers"))
}

/// Lists the controllers of a volume, whoever has connected them.
pub fn of_volume(host: &impl Host, volume: Uuid) -> Result<Vec<Controller>, Status> {
    Ok(controllers(host)?.into_iter().filter(|controller| controller.volume == volume).collect())
}

/// Lists the controllers of one attachment of a volume.
pub fn of_attachment(host: &impl Host, volume: Uuid, host_nqn: &str) -> Result<Vec<Controller>, Status> {
    Ok(of_volume(host, volume)?.into_iter().filter(|controller| controller.host_nqn == host_nqn).collect())
}

/// Returns the block device of a volume, unless it is not connected.
pub fn disk(host: &impl Host, volume: Uuid) -> Result<Option<Disk>, Status> {
    host.disk(volume).map_err(io_error("find the volume's block device"))
}

/// Keeps users other than root from reading the NQNs and keys of controllers, with which they could connect themselves.
pub fn hide_controllers(host: &impl Host) -> Result<(), Status> {
    host.hide_controllers().map_err(io_error("restrict NVMe-oF controllers in sysfs to root"))
}

/// Returns whether the volume refuses connections without TLS.
pub fn requires_tls(volume: &Volume) -> bool {
    volume.spec().required_security.is_some_and(|required| required.tls)
}

/// Returns whether the kernel supports DH-HMAC-CHAP.
pub fn can_authenticate(host: &impl Host) -> Result<bool, Status> {
    host.can_authenticate().map_err(io_error("list NVMe connect options"))
}

/// Checks that the kernel can connect to a volume with keys. Errors refer to this host as `host_name`.
pub fn check_key_support(host: &impl Host, host_name: &str, volume: &Volume) -> Result<(), Status> {
    let id = &volume.uid;
    if !can_authenticate(host)? {
        return Err(Status::failed_precondition(format!(
            "volume {id} requires authentication, but on {host_name} {NO_AUTHENTICATION}"
        )));
    }
    if requires_tls(volume)
        && !host.has_connect_option("concat").map_err(io_error("list NVMe connect options"))?
    {
        return Err(Status::failed_precondition(format!(
            "volume {id} requires TLS, but on {host_name} the kernel does not support secure concatenation; use \
             Linux 6.15 or later with CONFIG_NVME_TCP_TLS, or a volume that does not require it"
        )));
    }
    Ok(())
}

/// Disconnects controllers concurrently, so that a slow or failing one does not block the others.
pub async fn disconnect(host: &impl Host, controllers: &[Controller]) -> Result<(), Status> {
    let disconnect = async |Controller { name, .. }: &Controller| {
        host.disconnect(name).await.map_err(io_error(format!("disconnect {name}")))
    };
    join_all(controllers.iter().map(disconnect)).await.into_iter().collect()
}

/// Connects paths concurrently, and returns a message for each that has failed.
pub async fn connect(host: &impl Host, params: &ConnectParams, addresses: Vec<SocketAddr>) -> Vec<String> {
    let connect = async |address: SocketAddr| {
        let failure = host.connect(params, address).await.err();
        failure.map(|error| format!("{address}: {error}"))
    };
    join_all(addresses.into_iter().map(connect)).await.into_iter().flatten().collect()
}

/// Returns the addresses to which none of the controllers leads.
pub fn missing(controllers: &[Controller], desired: &BTreeSet<SocketAddr>) -> Vec<SocketAddr> {
    let connected = controllers.iter().filter_map(|controller| controller.address).collect();
    desired.difference(&connected).copied().collect()
}

/// Returns the controllers that lead to other addresses. None is obsolete until a desired path is live.
pub fn obsolete(controllers: &[Controller], desired: &BTreeSet<SocketAddr>) -> Vec<Controller> {
    let is_desired =
        |controller: &Controller| controller.address.is_some_and(|address| desired.contains(&address));
    if !controllers.iter().any(|controller| controller.is_live && is_desired(controller)) {
        return Vec::new();
    }
    controllers.iter().filter(|controller| !is_desired(controller)).cloned().collect()
}

/// Connects a volume and returns its disk as soon as one path is live.
pub async fn connect_volume(
    host: &impl Host,
    params: &ConnectParams,
    addresses: &BTreeSet<SocketAddr>,
) -> Result<Disk, Status> {
    if host.has_multipath() {
        return connect_all_paths(host, params, addresses).await;
    }
    // Without multipath, each path is a separate disk. Keep only the path to the primary, found by a test read: other
    // nodes reject reads.
    let id = params.volume;
    let connected = of_attachment(host, id, &params.host_nqn)?;
    let candidates: BTreeSet<SocketAddr> = if connected.is_empty() {
        addresses.clone()
    } else {
        connected.iter().filter_map(|controller| controller.address).collect()
    };
    let mut last_error = Status::unavailable(format!("volume {id} has no addresses to connect to"));
    for address in candidates {
        last_error = match connect_all_paths(host, params, &BTreeSet::from([address])).await {
            Ok(disk) => match host.is_blank(&disk).await {
                Ok(_) => return Ok(disk),
                Err(error) => {
                    Status::unavailable(format!("failed to read volume {id} at {address}: {error}"))
                }
            },
            Err(status) => status,
        };
        // Keep a path that existed before this call: it may be in use.
        if connected.is_empty() {
            disconnect(host, &of_attachment(host, id, &params.host_nqn)?).await?;
        }
    }
    Err(last_error)
}

async fn connect_all_paths(
    host: &impl Host,
    params: &ConnectParams,
    addresses: &BTreeSet<SocketAddr>,
) -> Result<Disk, Status> {
    let id = params.volume;
    let targets = missing(&of_attachment(host, id, &params.host_nqn)?, addresses);
    let mut errors = Vec::new();
    let start = Instant::now();
    let mut connecting = std::pin::pin!(connect(host, params, targets));
    let mut is_connecting = true;
    loop {
        tokio::select! {
            biased;
            connect_errors = &mut connecting, if is_connecting => {
                errors = connect_errors;
                is_connecting = false;
            }
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
        let paths = of_attachment(host, id, &params.host_nqn)?;
        if paths.iter().any(|controller| controller.is_live)
            && let Some(disk) = disk(host, id)?
            && disk.bytes > 0
        {
            return Ok(disk);
        }
        // The kernel only retries controllers that have connected at least once.
        let all_failed = !is_connecting && paths.is_empty();
        if all_failed || start.elapsed() > CONNECT_TIMEOUT {
            let reason = if errors.is_empty() {
                let addresses = Vec::from_iter(addresses.iter().map(SocketAddr::to_string));
                format!("the volume is not ready yet at {}", addresses.join(" or "))
            } else {
                errors.join("; ")
            };
            return Err(Status::unavailable(format!("volume {id} has no live path: {reason}")));
        }
    }
}

/// Makes the kernel reconnect indefinitely. Another tool may have connected with a finite `ctrl_loss_tmo`.
pub fn disable_loss_timeouts(host: &impl Host, controllers: &[Controller]) -> Result<(), Status> {
    for Controller { name, .. } in controllers.iter().filter(|controller| !controller.reconnects_forever) {
        host.disable_loss_timeout(name).map_err(io_error(format!("disable ctrl_loss_tmo on {name}")))?;
    }
    Ok(())
}

/// Removes the paths of an attachment that the cluster no longer has, unless they are live and in use. Processes that
/// are blocked on a permanently dead path cannot be killed.
pub async fn disconnect_revoked(
    host: &impl Host,
    volume: Uuid,
    controllers: &[Controller],
) -> Result<(), Status> {
    let mounts = mounts::list(host)?;
    let is_used = disk(host, volume)?.is_some_and(|disk| mounts.iter().any(|mount| mount.uses_disk(&disk)));
    if is_used && controllers.iter().any(|controller| controller.is_live) {
        return Ok(());
    }
    disconnect(host, controllers).await
}
