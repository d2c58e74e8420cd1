//! Records events in the bounded event log, and finds the position from which a watch resumes.

use std::collections::{BTreeMap, VecDeque};

use super::{
    DeviceChange, EVENTS_MAX, Event, EventKind, NodeChange, ReplicaChange, State, VolumeChange, VolumeRef,
};
use crate::health::{ConditionKey, Object};
use crate::ids::{DeviceId, NodeId, PoolId, VolumeId};
use crate::nodes::Device;
use crate::projects::QualifiedName;
use crate::revision::StateRevision;

/// Number of newest events that are never dropped, in any project. Watches read these.
const RECENT_EVENTS: usize = EVENTS_MAX / 2;

/// Number of events that are dropped together, because choosing them takes a scan of the log.
const DROPPED_AT_ONCE: usize = 256;

/// The events of one project, or those of no project.
#[derive(Debug, Default)]
struct ProjectLog {
    len: usize,
    /// The sequence numbers of those that may be dropped, oldest first.
    old: VecDeque<u64>,
}

impl EventKind {
    /// Returns the project of the object that the event is about, or `None` for a part of the cluster.
    pub fn owner(&self) -> Option<&str> {
        let name = match self {
            Self::Volume { volume, .. }
            | Self::Access { volume, .. }
            | Self::Snapshot { volume, .. }
            | Self::BackupDeleted { volume, .. }
            | Self::Integrity { volume, .. }
            | Self::Primary { volume, .. }
            | Self::Replica { volume, .. } => &volume.name,
            Self::Condition { key: ConditionKey { object: Object::Project(project), .. }, .. } => {
                return Some(project);
            }
            Self::Reconcile { volume, .. } | Self::Condition { volume, .. } => &volume.as_ref()?.name,
            Self::Host { host, .. } => host,
            Self::Incident(_) | Self::SeriesDeleted { .. } => return None,
            Self::Cluster { .. } | Self::Device { .. } | Self::Node { .. } => {
                return None;
            }
        };
        Some(QualifiedName::parse(name).project)
    }
}

impl State {
    /// Records an event for the command being applied.
    pub(crate) fn record_event(&mut self, kind: EventKind) {
        // The revision is incremented after the command completes.
        let revision = self.revision.next();
        let timestamp_ms = self.now_ms;
        let last = self.events.get_max().map(|(number, event)| (*number, event.revision));
        if let Some((number, last_revision)) = last
            && last_revision == revision
            && let Some(event) = self.events.get_mut(&number)
            && event.kind.merge(&kind)
        {
            return;
        }
        let number = last.map_or(1, |(number, _)| number + 1);
        self.events.insert(number, Event { revision, timestamp_ms, kind });
        while self.events.len() > EVENTS_MAX {
            self.drop_events();
        }
    }

    /// Makes room in the log. With several projects, the one with the most events loses its oldest, so that it cannot
    /// erase the history of the others or of the nodes (CONTROL C67).
    fn drop_events(&mut self) {
        if self.projects.is_empty() {
            if let Some(oldest) = self.events.get_min().map(|(number, _)| *number) {
                self.events.remove(&oldest);
            }
            return;
        }
        let mut logs = BTreeMap::<Option<&str>, ProjectLog>::new();
        for (position, (number, event)) in self.events.iter().enumerate() {
            let log = logs.entry(event.kind.owner()).or_default();
            log.len += 1;
            if position + RECENT_EVENTS < EVENTS_MAX {
                log.old.push_back(*number);
            }
        }
        let mut dropped = Vec::new();
        for _ in 0..DROPPED_AT_ONCE {
            let longest = logs.values_mut().filter(|log| !log.old.is_empty()).max_by_key(|log| log.len);
            let Some(log) = longest else { break };
            log.len -= 1;
            dropped.extend(log.old.pop_front());
        }
        for number in dropped {
            self.events.remove(&number);
        }
    }

    /// Returns whether the log still has every event from sequence number `first` on.
    pub fn has_events_from(&self, first: u64) -> bool {
        self.events.range(first..).zip(first..).all(|((number, _), expected)| *number == expected)
    }

    /// Returns the sequence number of the first event after `revision`, or `None` if such events may have been dropped.
    pub fn event_after(&self, revision: StateRevision) -> Option<u64> {
        let mut first = self.events.get_max().map_or(1, |(last, _)| last + 1);
        while first > 1 {
            let previous = self.events.get(&(first - 1))?;
            if previous.revision <= revision {
                break;
            }
            first -= 1;
        }
        Some(first)
    }

    /// Returns a node's name, or its ID if the node is unknown.
    pub fn node_name(&self, node: NodeId) -> String {
        self.nodes.get(&node).map_or_else(|| node.to_string(), |node| node.name.clone())
    }

    pub(crate) fn record_volume_event(&mut self, id: VolumeId, change: VolumeChange) {
        if let Some(volume) = self.volume_ref(id) {
            self.record_event(EventKind::Volume { volume, change });
        }
    }

    pub(crate) fn record_replica_event(&mut self, id: VolumeId, pool: PoolId, change: ReplicaChange) {
        let node = self.node_of(pool).map(|node| self.node_name(node)).unwrap_or_default();
        if let Some(volume) = self.volume_ref(id) {
            self.record_event(EventKind::Replica { volume, node, change, segments: 1 });
        }
    }

    pub(crate) fn record_node_event(&mut self, node: NodeId, change: NodeChange) {
        let node = self.node_name(node);
        self.record_event(EventKind::Node { node, change });
    }

    pub(crate) fn record_device_event(&mut self, id: DeviceId, change: DeviceChange) {
        let Some(Device { pool, path, .. }) = self.devices.get(&id) else { return };
        let node = self.node_of(*pool).map(|node| self.node_name(node)).unwrap_or_default();
        let pool = self.pools.get(pool).map(|pool| pool.name.clone()).unwrap_or_default();
        self.record_event(EventKind::Device { device: id, node, pool, path: path.clone(), change });
    }

    pub(crate) fn volume_ref(&self, id: VolumeId) -> Option<VolumeRef> {
        self.volumes.get(&id).map(|volume| VolumeRef::new(id, volume))
    }
}
