//! Whether a host is connected to a volume, according to the paths that the nodes have committed.

use std::time::Duration;

use crate::failover::PathState;
use crate::ids::VolumeId;
use crate::state::State;

/// How long the holder of an exclusive attachment must be absent from an available volume before a new boot takes over
/// (CONTROL C89). That is far longer than a host takes to reconnect.
pub const TAKEOVER_DELAY: Duration = Duration::from_secs(30);

/// Returns whether the host with the NQN `host` is connected to any node of a volume.
pub fn is_connected(state: &State, volume: VolumeId, host: &str) -> bool {
    let paths = state.paths.get(&volume).and_then(|paths| paths.hosts.get(host));
    paths.is_some_and(|paths| paths.values().any(|path| path.state == PathState::Connected))
}
