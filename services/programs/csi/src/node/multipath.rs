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
            return match volume.required_security {
                None => Ok(None),
                Some(_) => Err(Status::failed_precondition(format!(
                    "volume {id} requires authentication or TLS, but was attached without keys; detach and attach it"
                ))),
            };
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
            tokio::spawn(async move {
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
