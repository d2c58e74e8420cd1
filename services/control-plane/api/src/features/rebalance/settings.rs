//! The settings and the operations of automatic rebalancing (CONTROL C22).

use ashlar_control::cluster::{ClusterCommand, ClusterUpdate};
use ashlar_control::rebalance::{self, MoveCause, PrimaryProgress, Progress, RebalanceUpdate};
use ashlar_control::rebuild::{self, DrainSet, Resyncs};
use ashlar_control::{ClusterView, Command};
use ashlar_control_server::with_progress;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::{Operation, OperationType, RebalanceSettings, UpdateRebalanceSettingsRequest};
use ashlar_workflows as workflows;
use tonic::Status;

use crate::context::Api;

/// Returns the operation of the current rebalance.
pub(crate) fn operation(view: ClusterView<'_>, resyncs: &Resyncs) -> Option<Operation> {
    let Progress { replicas, remaining_bytes, total_bytes, bytes_per_s, blocked } =
        rebalance::progress(view)?;
    let leaving =
        DrainSet::replicas(rebalance::pending_moves(view.state).map(|status| status.replica).collect());
    let mut copies = rebuild::estimate_copy(view, &leaving, resyncs);
    // Completed moves are recorded in provisioned bytes. Assume that they were as full as the remaining ones.
    let fill = copies.total_bytes as f64 / remaining_bytes.max(1) as f64;
    let allocated = |provisioned: u64| (provisioned as f64 * fill).round() as u64;
    copies.bytes_per_s = match (blocked, copies.bytes_per_s) {
        (Some(_), _) => 0,
        // Between two copies, use the average.
        (None, 0) => allocated(bytes_per_s),
        (None, rate) => rate,
    };
    let mut message = format!("rebalancing pools; replicas to move: {replicas}");
    let local = rebalance::pending_moves(view.state)
        .filter(|status| status.plan.cause == MoveCause::Locality)
        .count();
    if local > 0 {
        message += &format!(", of which {local} to the nodes of their hosts");
    }
    let operation = Operation {
        name: "operations/rebalance".to_owned(),
        r#type: OperationType::Rebalance.into(),
        message,
        total_bytes: Some(allocated(total_bytes)),
        blocked_reason: blocked.map(|blocker| blocker.to_string()).unwrap_or_default(),
        ..Operation::default()
    };
    Some(with_progress(operation, copies))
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

pub(crate) async fn rebalance_settings(api: &Api) -> Result<RebalanceSettings, Status> {
    let settings = api.plane.read(|state| state.rebalance).await?;
    Ok(RebalanceSettings {
        paused: settings.is_paused,
        threshold_percent: settings.threshold_percent,
        concurrency: settings.concurrency,
        locality_delay_seconds: settings.locality_delay_s,
    })
}

pub(crate) async fn update_rebalance(
    api: &Api,
    request: UpdateRebalanceSettingsRequest,
) -> Result<(), Status> {
    let desired = request.settings.unwrap_or_default();
    let mut update = RebalanceUpdate::default();
    for path in request.update_mask.unwrap_or_default().paths {
        match path.as_str() {
            "paused" => update.is_paused = Some(desired.paused),
            "threshold_percent" => update.threshold_percent = Some(desired.threshold_percent),
            "concurrency" => update.concurrency = Some(desired.concurrency),
            "locality_delay_seconds" => update.locality_delay_s = Some(desired.locality_delay_seconds),
            other => {
                return Err(Reason::InvalidField.status(format!("update_mask: unknown field {other}")));
            }
        }
    }
    let update = ClusterUpdate { rebalance: Some(update), ..ClusterUpdate::default() };
    workflows::submit(api, Command::Cluster(ClusterCommand::Update { update })).await
}
