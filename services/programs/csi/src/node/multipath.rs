//! Connects NVMe paths and reconciles them with the addresses that the cluster reports for each volume.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use tonic::Status;
use uuid::Uuid;

use super::{Cluster, Node, POLL_INTERVAL, io_error};
use crate::attachment::{Attachment, SUBSYSTEM_NQN_PREFIX};
use crate::host::{ConnectParams, Controller, Disk, Host, NO_AUTHENTICATION};
use crate::parameters::ConnectionParameters;
use ashlar_proto::v1::{HostKeys, Volume};

/// Interval between path reconciliations. `ashlar volume move` waits longer than this for a new path.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(5);

/// Number of volumes reconciled concurrently. An unhealthy volume can take seconds.
const RECONCILE_CONCURRENCY: usize = 8;

/// Timeout for a volume's first path to become live.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the volume's portal addresses, skipping malformed ones so that the rest remain usable.
fn addresses(volume: &Volume) -> BTreeSet<SocketAddr> {
    volume.addresses.iter().filter_map(|address| address.parse().ok()).collect()
}

impl<M: Host, C: Cluster> Node<M, C> {
    pub(super) fn controllers(&self) -> Result<Vec<Controller>, Status> {
        self.host.controllers().map_err(io_error("list NVMe controllers"))
    }

    pub(super) fn disk(&self, id: Uuid) -> Result<Option<Disk>, Status> {
        self.host.disk(id).map_err(io_error("find the volume's block device"))
    }

    /// Returns whether the volume has a controller for this attachment.
    pub(super) fn has_path(&self, id: Uuid, attachment: &Attachment) -> Result<bool, Status> {
        let subsystem = format!("{SUBSYSTEM_NQN_PREFIX}{id}");
        let host_nqn = attachment.host_nqn();
        let controllers = self.controllers()?;
        Ok(controllers
            .iter()
            .any(|controller| controller.subsystem == subsystem && controller.host_nqn == host_nqn))
    }

    /// Disconnects controllers concurrently, so that a slow or failing one does not block the others.
    pub(super) async fn disconnect(&self, controllers: &[Controller]) -> Result<(), Status> {
        let disconnect = async |Controller { name, .. }: &Controller| {
            self.host.disconnect(name).await.map_err(io_error(format!("disconnect {name}")))
        };
        let done = futures_util::future::join_all(controllers.iter().map(disconnect)).await;
        done.into_iter().collect()
    }

    /// Fetches the attachment's keys, if it has any. They are passed to the kernel and never stored.
    async fn keys(&self, attachment: &Attachment, volume: &Volume) -> Result<Option<HostKeys>, Status> {
        let id = &volume.uid;
        let host_nqn = attachment.host_nqn();
        if !volume.keyed_host_nqns.contains(&host_nqn) {
            return match volume.required_security {
                None => Ok(None),
                Some(_) => Err(Status::failed_precondition(format!(
                    "volume {id} requires authentication or TLS, but was attached without keys; detach and attach it"
                ))),
            };
        }
        let has = |name| self.host.has_connect_option(name).map_err(io_error("list NVMe connect options"));
        if !has("dhchap_secret")? {
            return Err(Status::failed_precondition(format!(
                "volume {id} requires authentication, but on node {} {NO_AUTHENTICATION}",
                self.name
            )));
        }
        if volume.required_security.is_some_and(|required| required.tls) && !has("concat")? {
            return Err(Status::failed_precondition(format!(
                "volume {id} requires TLS, but on node {} the kernel does not support secure concatenation; use \
                 Linux 6.15 or later with CONFIG_NVME_TCP_TLS, or a StorageClass that does not require it",
                self.name
            )));
        }
        self.cluster.host_keys(&host_nqn).await.map(Some)
    }

    /// Connects all paths concurrently and returns the error messages.
    async fn connect(&self, targets: Vec<ConnectParams>) -> Vec<String> {
        let connect = async |params: ConnectParams| {
            let failure = self.host.connect(&params).await.err();
            failure.map(|error| format!("{}: {error}", params.address))
        };
        futures_util::future::join_all(targets.into_iter().map(connect)).await.into_iter().flatten().collect()
    }

    /// Connects a volume and returns its disk as soon as one path is live.
    pub(super) async fn connect_volume(
        &self,
        id: Uuid,
        attachment: &Attachment,
        volume: &Volume,
        connection: ConnectionParameters,
    ) -> Result<Disk, Status> {
        let keys = self.keys(attachment, volume).await?;
        if self.host.has_multipath() {
            return self.connect_all_paths(id, attachment, volume, connection, keys).await;
        }
        // Without multipath, each path is a separate disk. Keep only the path to the primary, found by a test read:
        // other nodes reject reads.
        let filter_attachment = |all: Vec<Controller>| {
            let is_for_attachment = |controller: &Controller| {
                controller.subsystem == volume.subsystem_nqn && controller.host_nqn == attachment.host_nqn()
            };
            all.into_iter().filter(is_for_attachment).collect::<Vec<_>>()
        };
        let connected = filter_attachment(self.controllers()?);
        let candidates = if connected.is_empty() {
            addresses(volume)
        } else {
            connected.iter().filter_map(|controller| controller.address).collect()
        };
        let mut last_error = Status::unavailable(format!("volume {id} has no addresses to connect to"));
        for address in candidates {
            let single_address = Volume { addresses: vec![address.to_string()], ..volume.clone() };
            match self.connect_all_paths(id, attachment, &single_address, connection, keys.clone()).await {
                Ok(disk) => match self.host.is_blank(&disk).await {
                    Ok(_) => return Ok(disk),
                    Err(error) => {
                        last_error =
                            Status::unavailable(format!("failed to read volume {id} at {address}: {error}"))
                    }
                },
                Err(status) => last_error = status,
            }
            // Keep a path that existed before this call: it may be in use.
            if connected.is_empty() {
                self.disconnect(&filter_attachment(self.controllers()?)).await?;
            }
        }
        Err(last_error)
    }

    /// Connects to all of the volume's addresses.
    async fn connect_all_paths(
        &self,
        id: Uuid,
        attachment: &Attachment,
        volume: &Volume,
        connection: ConnectionParameters,
        keys: Option<HostKeys>,
    ) -> Result<Disk, Status> {
        let host_nqn = attachment.host_nqn();
        let is_for_volume = |controller: &Controller| controller.subsystem == volume.subsystem_nqn;
        // Remove controllers of earlier attachments: they are fenced, but would still be paths to the same disk.
        let mut controllers = Vec::new();
        let mut stale = Vec::new();
        for controller in self.controllers()?.into_iter().filter(is_for_volume) {
            if controller.host_nqn == host_nqn {
                controllers.push(controller);
            } else if Attachment::parse(&controller.host_nqn).is_some() {
                stale.push(controller);
            }
        }
        self.disconnect(&stale).await?;
        let connected: BTreeSet<SocketAddr> =
            controllers.iter().filter_map(|controller| controller.address).collect();
        let params = |address: &SocketAddr| {
            attachment.connect_params(*address, volume, connection.io_queues, keys.clone())
        };
        let targets = addresses(volume).difference(&connected).map(params).collect();
        let mut errors = Vec::new();
        let start = Instant::now();
        let mut connecting = std::pin::pin!(self.connect(targets));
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
            let mut paths = self.controllers()?;
            paths.retain(|controller| controller.host_nqn == host_nqn && is_for_volume(controller));
            if paths.iter().any(|controller| controller.is_live)
                && let Some(disk) = self.disk(id)?
                && disk.bytes > 0
            {
                return Ok(disk);
            }
            // The kernel only retries controllers that have connected at least once.
            let all_failed = !is_connecting && paths.is_empty();
            if all_failed || start.elapsed() > CONNECT_TIMEOUT {
                let reason = if errors.is_empty() {
                    format!("the volume is not ready yet at {}", volume.addresses.join(" or "))
                } else {
                    errors.join("; ")
                };
                return Err(Status::unavailable(format!("volume {id} has no live path: {reason}")));
            }
        }
    }

    /// Periodically reconciles the paths of all connected volumes. Never returns.
    pub(crate) async fn run_path_reconciler(self: Arc<Self>) {
        loop {
            tokio::time::sleep(RECONCILE_INTERVAL).await;
            if let Err(status) = self.reconcile_all().await {
                tracing::warn!("{}", status.message());
            }
        }
    }

    pub(super) async fn reconcile_all(self: &Arc<Self>) -> Result<(), Status> {
        // An error on one volume must not affect the others.
        let reconcile = |(id, attachment)| async move { self.reconcile_volume(id, &attachment).await.err() };
        let all = stream::iter(self.attachments()?.into_keys())
            .map(reconcile)
            .buffer_unordered(RECONCILE_CONCURRENCY);
        let errors: Vec<Status> = all.filter_map(std::future::ready).collect().await;
        // Deduplicate: an unreachable cluster produces the same error for every volume.
        for error in errors.iter().map(Status::message).collect::<BTreeSet<_>>() {
            tracing::warn!("{error}");
        }
        Ok(())
    }

    async fn reconcile_volume(self: &Arc<Self>, id: Uuid, attachment: &Attachment) -> Result<(), Status> {
        // Query before locking, so that an unreachable cluster does not block other operations on the volume.
        let volume = self.cluster.attached_volume(id, &attachment.host_nqn()).await;
        // Skip a locked volume: the operation in progress handles its paths.
        let Ok(_guard) = self.locks.try_acquire(&id.to_string()) else { return Ok(()) };
        // The volume may have been unstaged during the query.
        let Some(controllers) = self.attachments()?.remove(&(id, attachment.clone())) else { return Ok(()) };
        // Another tool may have connected with the same host NQN and a finite `ctrl_loss_tmo`.
        for controller in controllers.iter().filter(|controller| !controller.reconnects_forever) {
            self.host
                .disable_loss_timeout(&controller.name)
                .map_err(io_error(format!("disable ctrl_loss_tmo on {}", controller.name)))?;
        }
        self.reconcile_paths(id, attachment, volume, controllers).await
    }

    /// Returns the controllers of this node's attachments, grouped by volume and attachment.
    pub(super) fn attachments(&self) -> Result<BTreeMap<(Uuid, Attachment), Vec<Controller>>, Status> {
        let mut all: BTreeMap<(Uuid, Attachment), Vec<Controller>> = BTreeMap::new();
        for controller in self.controllers()? {
            // Ignore connections that this plugin does not manage.
            if let Some(id) = controller.subsystem.strip_prefix(SUBSYSTEM_NQN_PREFIX)
                && let Ok(id) = Uuid::parse_str(id)
                && let Some(attachment) = Attachment::parse(&controller.host_nqn)
                && attachment.node == self.name
            {
                all.entry((id, attachment)).or_default().push(controller);
            }
        }
        Ok(all)
    }

    async fn reconcile_paths(
        self: &Arc<Self>,
        id: Uuid,
        attachment: &Attachment,
        volume: Result<Volume, Status>,
        controllers: Vec<Controller>,
    ) -> Result<(), Status> {
        let volume = match volume {
            Ok(volume) => volume,
            Err(status) if crate::cluster::is_not_found(&status) => {
                // The volume was detached, possibly during a connection attempt. Remove its paths unless they are live
                // and in use: processes blocked on a permanently dead path cannot be killed.
                let disk = self.disk(id)?;
                let mounts = self.mounts()?;
                let is_used = disk.is_some_and(|disk| mounts.iter().any(|mount| mount.uses_disk(&disk)));
                let is_live = controllers.iter().any(|controller| controller.is_live);
                return if is_used && is_live { Ok(()) } else { self.disconnect(&controllers).await };
            }
            Err(status) => return Err(status),
        };
        if !self.host.has_multipath() {
            return Ok(());
        }
        let desired = addresses(&volume);
        let is_desired =
            |controller: &Controller| controller.address.is_some_and(|address| desired.contains(&address));
        let connected: BTreeSet<SocketAddr> =
            controllers.iter().filter_map(|controller| controller.address).collect();
        let io_queues = controllers.iter().map(|controller| controller.io_queues).max().unwrap_or_default();
        let missing = Vec::from_iter(desired.difference(&connected).copied());
        if !missing.is_empty() {
            // Connect in the background, because an unreachable node takes seconds to time out.
            let node = Arc::clone(self);
            let attachment = attachment.clone();
            tokio::spawn(async move {
                let keys = match node.keys(&attachment, &volume).await {
                    Ok(keys) => keys,
                    Err(status) => {
                        tracing::warn!(%id, error = status.message(), "failed to get keys");
                        return;
                    }
                };
                let params = |address| attachment.connect_params(address, &volume, io_queues, keys.clone());
                for error in node.connect(missing.into_iter().map(params).collect()).await {
                    tracing::debug!(%id, error, "failed to connect path; will retry");
                }
            });
        }
        if controllers.iter().any(|controller| controller.is_live && is_desired(controller)) {
            let obsolete: Vec<Controller> =
                controllers.into_iter().filter(|controller| !is_desired(controller)).collect();
            self.disconnect(&obsolete).await?;
        }
        Ok(())
    }
}
