//! The steps of scripts that have backups.

use std::time::Duration;

use ashlar_control::ids::VolumeId;
use ashlar_io::World;
use ashlar_proto::v1::CreateBackupRequest;
use ashlar_workflows as workflows;
use ashlar_workflows::backups::BackupLimits;

use super::store::RunListing;
use super::{TARGET, run_jobs};
use crate::harness::Harness;
use crate::rpc::wait_until;

impl Harness {
    /// Gives a running cluster a target and the jobs of its nodes.
    pub(crate) async fn start_backups(&self) {
        let cluster = &self.cluster;
        cluster.enable_backups(false, &mut self.random());
        for machine in cluster.machines() {
            let process = machine.process().expect("the node is running");
            run_jobs(cluster, &process, machine.node(&cluster.state()).expect("the node has registered"));
        }
        if let Err(error) = self.operator.add_backup_target().await {
            cluster.simulation.fail(error);
        }
    }

    /// Keeps backups incremental, however much of their chain has been overwritten.
    pub(crate) fn allow_long_chains(&self) {
        let limits = self.cluster.backups.limits.get().unwrap_or_default();
        self.cluster.backups.limits.set(Some(BackupLimits { chain_cost_bytes_min: u64::MAX, ..limits }));
    }

    /// Runs `meanwhile` when the next upload begins to check its last run, and delays that check until it has ended.
    pub(crate) async fn delay_last_check(&self, meanwhile: impl Future<Output = ()>) {
        // A short upload would skip the check.
        let limits = self.cluster.backups.limits.get().unwrap_or_default();
        self.cluster.backups.limits.set(Some(BackupLimits { commit_interval: Duration::ZERO, ..limits }));
        let listing = &self.cluster.backups.store.run_listing;
        listing.set(RunListing::AwaitsIndex);
        wait_until(&self.cluster.world, || listing.get() == RunListing::Held).await;
        meanwhile.await;
        listing.set(RunListing::Free);
    }

    /// Makes a backup, and returns its UID once it is complete.
    pub(crate) async fn back_up(&self, volume: VolumeId) -> String {
        let request = CreateBackupRequest {
            target: format!("backupTargets/{TARGET}"),
            display_name: format!("b{}", self.cluster.world.random() as u32),
            volumes: vec![format!("volumes/{volume}")],
            ..Default::default()
        };
        let created = self
            .operator
            .on_node(async move |client| workflows::backups::create_backup(client, &request).await)
            .await;
        let uid = created.expect("a cluster without faults starts the backup").backups.remove(0).uid;
        let is_complete =
            || self.cluster.backups.model.borrow().completed.keys().any(|name| name.uid() == uid);
        wait_until(&self.cluster.world, is_complete).await;
        uid
    }
}
