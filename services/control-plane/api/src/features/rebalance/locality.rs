//! Describes whether the I/O of a volume is local (CONTROL C72, C73).

use ashlar_control::ids::VolumeId;
use ashlar_control::rebalance::{self, Localities, LocalityStatus};
use ashlar_control::state::State;
use ashlar_proto::v1::{self, LocalityState};

/// Returns `None` for a volume that is awaiting adoption.
pub(crate) fn describe<'a>(
    state: &'a State,
    localities: &Localities<'a>,
    id: VolumeId,
) -> Option<v1::LocalityStatus> {
    let (outcome, reason) = match localities.status(id, state.volumes.get(&id)?) {
        LocalityStatus::NoHost => (LocalityState::NoHost, String::new()),
        LocalityStatus::Local => (LocalityState::Local, String::new()),
        LocalityStatus::Pending(wait) => (LocalityState::Pending, wait.to_string()),
        LocalityStatus::Blocked(obstacle) => (LocalityState::Blocked, obstacle.to_string()),
        LocalityStatus::Remote(cause) => (LocalityState::Remote, cause.to_string()),
    };
    let host_node = rebalance::home_of(state, id).map(|home| state.node_name(home.node)).unwrap_or_default();
    Some(v1::LocalityStatus { state: outcome.into(), host_node, reason })
}
