//! The adoption of the series that a recovered control plane has forgotten, and descriptions (BACKUP B5, B20).

use ashlar_proto::v1::{ApplyRecoveryRequest, PlanRecoveryRequest, RecoveryAction};
use ashlar_workflows as workflows;

use super::TARGET;
use crate::harness::Harness;

/// Returns whether an object is a settings or owner record. Both may outlast the backups of their series.
pub(super) fn is_record(object: &str) -> bool {
    matches!(object.split('/').nth(2), Some("settings" | "owners"))
}

impl Harness {
    /// Returns whether the model can tell what each stored backup of a series must contain.
    fn knows_series(&self, directory: &str) -> bool {
        let backups = &self.cluster.backups;
        let model = backups.model.borrow();
        let manifests = backups.store.below(&format!("volumes/{directory}/manifests"));
        let harmed = backups.store.originals.borrow();
        manifests.iter().all(|manifest| model.user_of(manifest).is_some())
            && !harmed.keys().any(|name| name.starts_with(&format!("volumes/{directory}/manifests/")))
    }

    /// Adopts the foreign series of the volumes that exist. Their backups must then keep their objects as before.
    pub(super) async fn adopt_series(&self) {
        let target = format!("backupTargets/{TARGET}");
        let request = PlanRecoveryRequest { target, skip_policies: true, ..Default::default() };
        let plan = self
            .operator
            .on_node(async move |client| workflows::backups::plan_recovery(client, &request).await)
            .await;
        let Some(plan) = plan else { return };
        for entry in plan.volumes {
            // The model would take the backup of a series that is given up for one that retention has deleted.
            let has_series = self
                .cluster
                .state()
                .backups
                .series
                .keys()
                .any(|key| key.volume.to_string() == entry.volume_uid);
            if entry.action() != RecoveryAction::Keep
                || has_series
                || !entry.adopts_series
                || !self.knows_series(&entry.series)
            {
                continue;
            }
            let request = ApplyRecoveryRequest {
                target: plan.target.clone(),
                recovery: Some(entry),
                old_cluster_gone: true,
            };
            let applied = self
                .operator
                .on_node(async |client| workflows::backups::apply_recovery(client, request).await);
            if applied.await.is_some() {
                self.cluster.simulation.cover("adopted backup series");
            }
        }
    }

    /// Checks that the target has the current description of each volume with backups, once all jobs have ended.
    pub(super) fn check_descriptions(&self) -> Result<(), String> {
        let state = self.cluster.state();
        let objects = self.cluster.backups.store.objects.borrow();
        for series in
            state.backups.series.values().filter(|series| state.backups.of(series.id).next().is_some())
        {
            let revision = series.description.as_ref().map_or(0, |recorded| recorded.revision.0);
            let record = format!("volumes/{}.{}/settings/{revision}", series.volume_name, series.id);
            if !objects.contains_key(&record) {
                return Err(format!("the target lacks {record} (B20)"));
            }
        }
        Ok(())
    }
}
