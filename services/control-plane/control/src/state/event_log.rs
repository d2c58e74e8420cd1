//! Records events in the bounded event log, and finds the position from which a watch resumes.

use super::{
    Device, DeviceChange, EVENTS_MAX, Event, EventKind, NodeChange, ReplicaChange, State, VolumeChange,
    VolumeRef,
};
use crate::ids::{DeviceId, NodeId, PoolId, VolumeId};
use crate::revision::StateRevision;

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
            let Some(oldest) = self.events.get_min().map(|(number, _)| *number) else { return };
            self.events.remove(&oldest);
        }
    }

    /// Returns the sequence number of the first event after `revision`, or `None` if such events may have been dropped.
    pub fn event_after(&self, revision: StateRevision) -> Option<u64> {
        let Some((first, oldest)) = self.events.get_min() else { return Some(1) };
        if *first > 1 && revision < oldest.revision {
            return None;
        }
        let newer = self.events.iter().rev().take_while(|(_, event)| event.revision > revision);
        let end = self.events.get_max().map_or(1, |(last, _)| last + 1);
        Some(newer.last().map_or(end, |(number, _)| *number))
    }

    /// Returns a node's name, or its ID if the node is unknown.
    pub fn node_name(&self, node: NodeId) -> String {
        self.nodes.get(&node).map_or_else(|| node.to_string(), |node| node.name.clone())
    }

    /// Records [`VolumeChange::PossibleWriteLoss`], once per command.
    pub(crate) fn record_possible_write_loss(&mut self, id: VolumeId) {
        let Some(volume) = self.volume_ref(id) else { return };
        let kind = EventKind::Volume { volume, change: VolumeChange::PossibleWriteLoss };
        let mut current = self.events.values().rev().take_while(|event| event.revision > self.revision);
        if current.all(|event| event.kind != kind) {
            self.record_event(kind);
        }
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
