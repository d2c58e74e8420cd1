//! Keeps the control plane's record of the hosts connected to this node up to date (CONTROL C17, C72).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::Command;
use ashlar_control::command::ITEMS_MAX;
use ashlar_control::failover::{FailoverCommand, PathChange, PathState};
use ashlar_control::ids::{NodeId, VolumeId};
use ashlar_control::rebalance::Origins;
use ashlar_control::state::State;
use ashlar_io::Instant;
use ashlar_io::sync::Notify;
use ashlar_volume::Platform;
use ashlar_volume::task::until;

use crate::environment::{ConnectedHosts, ControlError, Environment};
use crate::error::AgentError;
use crate::node::failures::{FailureLog, Task};
use crate::node::local_node::LocalNode;
use crate::state::dispatched::DispatchedState;
use crate::state::volume_table::VolumeTable;

/// Interval for which changes are batched. It adds to the stall of a host that has lost its path to the primary.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// How long a disconnected path keeps its export: as long as Linux tries to reconnect by default.
const RETENTION: Duration = Duration::from_mins(10);

/// When each disconnected path expires. A restart of the node restarts the timers.
#[derive(Default)]
struct Deadlines(BTreeMap<(VolumeId, String), Instant>);

impl Deadlines {
    /// Returns the changes that make the recorded paths of `node` match `connected`.
    fn plan(
        &mut self,
        state: &State,
        node: NodeId,
        connected: &ConnectedHosts,
        now: Instant,
    ) -> Vec<PathChange> {
        let mut paths = BTreeMap::new();
        for (id, hosts) in connected.iter() {
            paths.extend(hosts.keys().map(|host| ((*id, host), None)));
        }
        for (id, recorded) in &state.paths {
            for (host, nodes) in recorded.hosts.iter() {
                if let Some(path) = nodes.get(&node) {
                    paths.insert((*id, host), Some((path.state, path.origin)));
                }
            }
        }
        let origins = Origins::new(state, node);
        let previous = std::mem::take(&mut self.0);
        let mut changes = Vec::new();
        for ((id, host), recorded) in paths {
            let Some(volume) = state.volumes.get(&id) else { continue };
            let observed = if !volume.grants.allows(host) {
                None
            } else if let Some(sources) = connected.get(&id).and_then(|hosts| hosts.get(host)) {
                Some((PathState::Connected, origins.node_with(sources)))
            } else {
                let key = (id, host.clone());
                let deadline = previous.get(&key).copied().unwrap_or(now + RETENTION);
                self.0.insert(key, deadline);
                (now < deadline).then_some((PathState::Disconnected, recorded.and_then(|(_, origin)| origin)))
            };
            if observed != recorded {
                let (state, origin) = observed.unzip();
                changes.push(PathChange { volume: id, host: host.clone(), state, origin: origin.flatten() });
            }
        }
        changes
    }
}

pub(crate) struct HostPaths<E: Environment> {
    node: Rc<LocalNode<E>>,
    dispatched: Rc<DispatchedState>,
    volumes: Rc<VolumeTable>,
    /// The connected hosts at the last check.
    connected: RefCell<ConnectedHosts>,
    checked: Notify,
}

impl<E: Environment> HostPaths<E> {
    pub(crate) fn new(
        node: &Rc<LocalNode<E>>,
        dispatched: &Rc<DispatchedState>,
        volumes: &Rc<VolumeTable>,
    ) -> Self {
        Self {
            node: Rc::clone(node),
            dispatched: Rc::clone(dispatched),
            volumes: Rc::clone(volumes),
            connected: RefCell::default(),
            checked: Notify::new(),
        }
    }

    /// Returns whether a host was connected to the volume at the last check.
    pub(crate) fn has_hosts(&self, volume: VolumeId) -> bool {
        self.connected.borrow().contains_key(&volume)
    }

    /// Waits for a check since the last call. One follows each change of a connection or a volume. Supports one waiter.
    pub(crate) async fn checked(&self) {
        self.checked.notified().await;
    }

    pub(crate) async fn run(self: Rc<Self>, failures: Rc<FailureLog>) {
        let node = self.node.id();
        let mut deadlines = Deadlines::default();
        let mut reported = None;
        let mut backoff: Option<Duration> = None;
        loop {
            self.node.platform().tick(backoff.take().unwrap_or(CHECK_INTERVAL)).await;
            let connected = self.node.env().connected_hosts().await;
            self.connected.replace(Rc::clone(&connected));
            self.checked.notify_one();
            let state = self.dispatched.get();
            let now = self.node.platform().now();
            let Some(state) = state.filter(|state| state.nodes.contains_key(&node)) else { continue };
            let inputs = Some((state.revision, Rc::clone(&connected)));
            let idle_time = deadlines.0.values().min().map_or(RETENTION, |deadline| deadline.since(now));
            if reported == inputs && !idle_time.is_zero() {
                let changed =
                    until(self.volumes.changed(), self.node.env().wait_for_connection_change(&connected));
                self.node.timeout(idle_time, changed).await;
                continue;
            }
            let changes = deadlines.plan(&state, node, &connected, now);
            backoff = failures.record(Task::HostPaths, self.commit_paths(&changes).await);
            reported = if backoff.is_none() { inputs } else { None };
        }
    }

    /// Implements [`crate::Agent::report_host_paths`].
    pub(crate) async fn report_now(&self) -> Result<(), AgentError> {
        let connected = self.node.env().connected_hosts().await;
        let state = self.dispatched.get().ok_or(ControlError::NotInCluster)?;
        let changes =
            Deadlines::default().plan(&state, self.node.id(), &connected, self.node.platform().now());
        self.commit_paths(&changes).await
    }

    async fn commit_paths(&self, changes: &[PathChange]) -> Result<(), AgentError> {
        for changes in changes.chunks(ITEMS_MAX) {
            let command = Command::Failover(FailoverCommand::ReportPaths {
                node: self.node.id(),
                changes: changes.to_vec(),
            });
            self.node.commit(command).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {

    use ashlar_control::failover::HostPath;
    use uuid::Uuid;

    use super::*;

    #[test]
    fn disconnected_path_expires_unless_the_host_returns() {
        let mut state = State::new(Uuid::nil());
        let id = VolumeId(Uuid::nil());
        let node = NodeId(Uuid::nil());
        let volume = r#"{"name": "db", "bytes": 1, "segment_bytes": 1, "shards": 1, "spec": {},
            "grants": {"a": {"active": {}}}, "primary_epoch": 1, "primary": null,
            "segments": []}"#;
        state.volumes.insert(id, serde_json::from_str(volume).expect("parse volume"));
        let path = HostPath { state: PathState::Disconnected, since_ms: 0, origin: None };
        state.paths.get_or_default(id).hosts.insert("a".to_owned(), [(node, path)].into());
        let mut deadlines = Deadlines::default();
        let mut plan = |minutes, host: &str| {
            let connected =
                ConnectedHosts::new([(id, [(host.to_owned(), Default::default())].into())].into());
            let changes =
                deadlines.plan(&state, node, &connected, Instant::default() + Duration::from_mins(minutes));
            Vec::from_iter(changes.into_iter().map(|change| change.state))
        };
        assert_eq!(plan(0, "revoked"), []);
        assert_eq!(plan(5, "a"), [Some(PathState::Connected)]);
        assert_eq!(plan(6, "revoked"), []);
        assert_eq!(plan(15, "revoked"), []);
        assert_eq!(plan(16, "revoked"), [None]);
    }
}
