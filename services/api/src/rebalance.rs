//! The settings and the operations of automatic rebalancing (CONTROL C22).

use std::collections::BTreeSet;

use ashlar_control::reconcile::rebalance::{self, PrimaryProgress, Progress};
use ashlar_control::state::{MoveStage, RebalanceUpdate};
use ashlar_control::{ClusterView, Command};
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::{Operation, OperationType, RebalanceSettings, UpdateRebalanceSettingsRequest};
use tonic::Status;

use crate::context::Api;

/// Returns the operation of the current rebalance. Until a move has completed, the rate is that of its copies, which
/// are among the `others`.
pub(crate) fn operation(view: ClusterView<'_>, others: &[Operation]) -> Option<Operation> {
    let Progress { replicas, remaining_bytes, total_bytes, bytes_per_s, blocked } =
        rebalance::progress(view)?;
    let copying = view.state.pending_moves().filter(|status| matches!(status.stage, MoveStage::Copying(_)));
    let volumes: BTreeSet<&String> = copying.map(|status| &status.volume.name).collect();
    let copies = others.iter().filter(|other| volumes.contains(&other.volume));
    let bytes_per_second = match (blocked, bytes_per_s) {
        (Some(_), _) => 0,
        (None, 0) => copies.map(|copy| copy.bytes_per_second).sum(),
        (None, rate) => rate,
    };
    let seconds =
        remaining_bytes.checked_div(bytes_per_second).and_then(|seconds| i64::try_from(seconds).ok());
    Some(Operation {
        name: "operations/rebalance".to_owned(),
        r#type: OperationType::Rebalance.into(),
        message: format!("rebalancing pools; replicas to move: {replicas}"),
        remaining_bytes,
        total_bytes: Some(total_bytes),
        bytes_per_second,
        remaining: seconds.map(|seconds| prost_types::Duration { seconds, nanos: 0 }),
        blocked_reason: blocked.map(|blocker| blocker.to_string()).unwrap_or_default(),
        ..Operation::default()
    })
}

/// Returns the operation for the primaries that are due to move, if there are any.
pub(crate) fn primary_operation(view: ClusterView<'_>) -> Option<Operation> {
    let PrimaryProgress { switchovers, remaining } = rebalance::primary_progress(view)?;
    Some(Operation {
        name: "operations/rebalance-primaries".to_owned(),
        r#type: OperationType::RebalancePrimaries.into(),
        message: format!("rebalancing primaries; volumes to switch over: {switchovers}"),
        remaining: remaining.ok().and_then(|remaining| remaining.try_into().ok()),
        blocked_reason: remaining.err().map(|blocker| blocker.to_string()).unwrap_or_default(),
        ..Operation::default()
    })
}

impl Api {
    pub(crate) async fn rebalance_settings(&self) -> Result<RebalanceSettings, Status> {
        let settings = self.plane.read(|state| state.rebalance).await?;
        Ok(RebalanceSettings {
            paused: settings.is_paused,
            threshold_percent: settings.threshold_percent,
            concurrency: settings.concurrency,
            delay_seconds: settings.delay_s,
        })
    }

    pub(crate) async fn update_rebalance(
        &self,
        request: UpdateRebalanceSettingsRequest,
    ) -> Result<(), Status> {
        let (desired, mut update) = (request.settings.unwrap_or_default(), RebalanceUpdate::default());
        for path in request.update_mask.unwrap_or_default().paths {
            match path.as_str() {
                "paused" => update.is_paused = Some(desired.paused),
                "threshold_percent" => update.threshold_percent = Some(desired.threshold_percent),
                "concurrency" => update.concurrency = Some(desired.concurrency),
                "delay_seconds" => update.delay_s = Some(desired.delay_seconds),
                other => {
                    return Err(Reason::InvalidField.status(format!("update_mask: unknown field {other}")));
                }
            }
        }
        self.plane.submit(Command::UpdateRebalance { update }).await
    }
}
