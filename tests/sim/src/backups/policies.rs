//! The operator sets backup policies and the labels by which they select and group volumes (BACKUP B19).

use std::collections::BTreeMap;

use ashlar_control::Command;
use ashlar_control::policies::{PolicyCommand, PolicyRef, PolicyScope};
use ashlar_control::state::State;
use ashlar_control::volumes::SpecPatch;
use ashlar_proto::v1::{Policy, Retention};
use ashlar_sim::Random;
use ashlar_workflows as workflows;

use super::TARGET;
use crate::operator::Operator;
use crate::snapshot_operations::POLICY_INTERVAL_S;

const GROUP_LABEL: &str = "app";

impl Operator {
    /// Puts most volumes into a group, sets a policy that keeps one or two backups, and waits for its next time.
    pub(crate) async fn run_backup_policy(&self, random: &mut Random) {
        let group = BTreeMap::from([(GROUP_LABEL.to_owned(), "shop".to_owned())]);
        for (&volume, _) in self.cluster.state().volumes.iter().filter(|(_, volume)| !volume.is_hidden()) {
            let labels = if random.one_in(5) { BTreeMap::new() } else { group.clone() };
            self.propose(Command::update_volume(
                volume,
                SpecPatch { labels: Some(labels), ..SpecPatch::default() },
            ))
            .await;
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
            policy.interval_seconds = POLICY_INTERVAL_S;
        }
        self.outcome(workflows::policies::set_policy(self, policy, None).await);
        self.wait_for_policies().await;
    }

    pub(crate) async fn delete_policy(&self, policy: PolicyRef) {
        self.outcome(workflows::policies::change_policies(self, PolicyCommand::Delete { policy }).await);
    }

    /// Deletes one shared policy or one backup policy of a volume, and returns its description, if there is any.
    pub(super) async fn end_next_policy(&self, state: &State) -> Option<String> {
        if let Some((key, _)) = state.policies.get_min() {
            self.delete_policy(PolicyRef::Shared(key.clone())).await;
            return Some(format!("policy {key}"));
        }
        for (&volume, record) in &state.volumes {
            for policy in record.policies.iter().map(|assignment| &assignment.policy) {
                if policy.target.is_none() {
                    continue;
                }
                assert_eq!(policy.scope, PolicyScope::Own, "the copy of a deleted policy remains");
                self.delete_policy(PolicyRef::own(volume, policy)).await;
                return Some(format!("policy {}", policy.full_name(&record.name)));
            }
        }
        None
    }
}
