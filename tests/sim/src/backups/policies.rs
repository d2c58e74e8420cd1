//! The operator sets backup policies and the labels by which they select and group volumes (BACKUP B19).

use std::collections::BTreeMap;

use ashlar_control::Command;
use ashlar_control::command::{BackupChange, PolicyChange};
use ashlar_control::ids::SeriesId;
use ashlar_control::state::{PolicyScope, SeriesKey, State};
use ashlar_proto::v1::{Policy, Retention};
use ashlar_sim::Random;
use ashlar_workflows::Workflows;
use uuid::Uuid;

use super::TARGET;
use crate::operator::Operator;
use crate::snapshot_operations::SCHEDULE_INTERVAL_S;

const GROUP_LABEL: &str = "app";

impl Operator {
    /// Puts most volumes into a group, sets a policy that keeps one or two backups, and waits for its next time.
    pub(crate) async fn run_backup_policy(&self, random: &mut Random) {
        let group = BTreeMap::from([(GROUP_LABEL.to_owned(), "shop".to_owned())]);
        for (&volume, _) in self.cluster.state().volumes.iter().filter(|(_, volume)| !volume.is_hidden()) {
            let labels = if random.one_in(5) { BTreeMap::new() } else { group.clone() };
            self.propose(Command::SetLabels { volume, labels }).await;
        }
        let mut policy = Policy {
            display_name: "shared".to_owned(),
            target: format!("backupTargets/{TARGET}"),
            time_zone: "Asia/Kathmandu".to_owned(),
            window_seconds: Some(random.below(3) as u32),
            keep: Some(Retention { last: random.below(2) as u32 * 2, daily: 1, ..Retention::default() }),
            group_by: GROUP_LABEL.to_owned(),
            ..Policy::default()
        };
        if random.coin() {
            policy.cluster_default = true;
        } else {
            policy.labels.extend(group);
        }
        if random.coin() {
            policy.cron = "* * * * *".to_owned();
        } else {
            policy.interval_seconds = SCHEDULE_INTERVAL_S;
        }
        self.outcome(Workflows(self).set_policy(policy).await);
        self.wait_for_schedules().await;
    }

    /// Deletes one policy or backup schedule, and returns its description, if there is any.
    pub(super) async fn end_next_policy(&self, state: &State) -> Option<String> {
        if let Some((name, policy)) = state.policies.get_min() {
            self.outcome(Workflows(self).change_policies(PolicyChange::Delete { name: name.clone() }).await);
            return Some(policy.title());
        }
        for (&volume, record) in &state.volumes {
            for policy in record.history.policies.iter().map(|assignment| &assignment.policy) {
                let Some(target) = policy.target.clone() else { continue };
                assert_eq!(policy.scope, PolicyScope::Own, "the copy of a deleted policy remains");
                let change = BackupChange::SetSchedule {
                    key: SeriesKey { volume, target },
                    new_series: SeriesId(Uuid::nil()),
                    name: policy.name.clone(),
                    policy: None,
                };
                self.outcome(Workflows(self).change_backups(change).await);
                return Some(policy.title());
            }
        }
        None
    }
}
