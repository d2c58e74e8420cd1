//! Connects NVMe paths and reconciles them with the addresses that the cluster reports for each volume.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ashlar_attach::host::{Controller, Disk, Host};
use ashlar_attach::paths::{self, RECONCILE_INTERVAL};
use ashlar_proto::v1::{HostKeys, Volume};
use futures_util::{StreamExt, stream};
use tonic::Status;
use uuid::Uuid;

use super::{Cluster, Node};
use crate::attachment::Attachment;
use crate::parameters::ConnectionParameters;

/// Number of volumes reconciled concurrently. An unhealthy volume can take seconds.
const RECONCILE_CONCURRENCY: usize = 8;

impl<M: Host, C: Cluster> Node<M, C> {
    /// Fetches the attachment's keys, if it has any. They are passed to the kernel and never stored.
    async fn keys(&self, attachment: &Attachment, volume: &Volume) -> Result<Option<HostKeys>, Status> {
        let id = &volume.uid;
        let host_nqn = attachment.host_nqn();
        if !volume.keyed_host_nqns.contains(&host_nqn) {
            return match volume.spec().required_security {
                None => Ok(None),
                Some(_) => Err(Status::failed_precondition(format!(
                    "volume {id} requires authentication or TLS, but was attached without keys; detach and attach it"
                ))),
            };
        }
        if volume.spec().required_security.is_none() && !paths::can_authenticate(&self.host)? {
            return Err(Status::failed_precondition(format!(
                "volume {id} was attached with keys, but the kernel of node {} no longer supports DH-HMAC-CHAP; \
                 detach and attach it, for example by stopping and starting its pods",
                self.name
            )));
        }
        paths::check_key_support(&self.host, &format!("node {}", self.name), volume)?;
        self.cluster.host_keys(&host_nqn).await.map(Some)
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
        let params = attachment.connect_params(id, volume, connection.io_queues, keys);
        // Remove controllers of earlier attachments: they are fenced, but would still be paths to the same disk.
        let mut stale = paths::of_volume(&self.host, id)?;
        stale.retain(|controller| {
            Attachment::parse(&controller.host_nqn).is_some_and(|other| other != *attachment)
        });
        paths::disconnect(&self.host, &stale).await?;
        paths::connect_volume(&self.host, &params, &paths::addresses(volume)).await
    }

    /// Periodically reconciles the paths of all connected volumes. Never returns.
    pub(crate) async fn run_path_reconciler(self: Arc<Self>) {
        let mut last_error = None;
        loop {
            let error = self.reconcile_all().await.err().map(|status| status.message().to_owned());
            if error != last_error
                && let Some(error) = &error
            {
                tracing::warn!("{error}");
            }
            last_error = error;
            tokio::time::sleep(RECONCILE_INTERVAL).await;
        }
    }

    pub(super) async fn reconcile_all(self: &Arc<Self>) -> Result<(), Status> {
        let attachments = self.attachments()?;
        let portals = attachments.values().flatten().filter_map(|controller| controller.address).collect();
        let protected = self.protect_host(&portals).await;
        // An error on one volume must not affect the others.
        let reconcile = |(id, attachment)| async move { self.reconcile_volume(id, &attachment).await.err() };
        let all =
            stream::iter(attachments.into_keys()).map(reconcile).buffer_unordered(RECONCILE_CONCURRENCY);
        let errors: Vec<Status> = all.filter_map(std::future::ready).collect().await;
        // Deduplicate: an unreachable cluster produces the same error for every volume.
        for error in errors.iter().map(Status::message).collect::<BTreeSet<_>>() {
            tracing::warn!("{error}");
        }
        protected
    }

    async fn reconcile_volume(self: &Arc<Self>, id: Uuid, attachment: &Attachment) -> Result<(), Status> {
        // Query before locking, so that an unreachable cluster does not block other operations on the volume.
        let volume = self.cluster.attached_volume(id, &attachment.host_nqn()).await;
        // Skip a locked volume: the operation in progress handles its paths.
        let Ok(_guard) = self.locks.try_acquire(&id.to_string()) else { return Ok(()) };
        // The volume may have been unstaged during the query.
        let Some(controllers) = self.attachments()?.remove(&(id, attachment.clone())) else { return Ok(()) };
        paths::disable_loss_timeouts(&self.host, &controllers)?;
        self.reconcile_paths(id, attachment, volume, controllers).await
    }

    /// Returns the controllers of this node's attachments, grouped by volume and attachment.
    pub(super) fn attachments(&self) -> Result<BTreeMap<(Uuid, Attachment), Vec<Controller>>, Status> {
        let mut all: BTreeMap<(Uuid, Attachment), Vec<Controller>> = BTreeMap::new();
        for controller in paths::controllers(&self.host)? {
            // Ignore connections that this plugin does not manage.
            if let Some(attachment) = Attachment::parse(&controller.host_nqn)
                && attachment.node == self.name
            {
                all.entry((controller.volume, attachment)).or_default().push(controller);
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
                // The volume was detached, possibly during a connection attempt.
                return paths::disconnect_revoked(&self.host, id, &controllers).await;
            }
            Err(status) => return Err(status),
        };
        // Paths that are still admitted must be maintained even if this fails.
        if let Err(status) = self.bind(&volume, &attachment.host_nqn(), &controllers).await {
            tracing::warn!(%id, error = status.message(), "failed to bind attachment; will retry");
        }
        if !self.host.has_multipath() {
            return Ok(());
        }
        let desired = paths::addresses(&volume);
        let io_queues = controllers.iter().map(|controller| controller.io_queues).max().unwrap_or_default();
        let missing = paths::missing(&controllers, &desired);
        if !missing.is_empty() {
            // Connect in the background, because an unreachable node takes seconds to time out.
            let node = Arc::clone(self);
            let attachment = attachment.clone();
            let portals = desired.clone();
            tokio::spawn(async move {
                // A volume that is in use needs its paths regardless, and the next round reports the error.
                let _ = node.close_ports(&portals).await;
                let keys = match node.keys(&attachment, &volume).await {
                    Ok(keys) => keys,
                    Err(status) => {
                        tracing::warn!(%id, error = status.message(), "failed to get keys");
                        return;
                    }
                };
                let params = attachment.connect_params(id, &volume, io_queues, keys);
                for error in paths::connect(&node.host, &params, missing).await {
                    tracing::debug!(%id, error, "failed to connect path; will retry");
                }
            });
        }
        paths::disconnect(&self.host, &paths::obsolete(&controllers, &desired)).await
    }
}
