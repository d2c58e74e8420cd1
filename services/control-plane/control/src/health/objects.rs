//! The names and nodes of the objects that health conditions concern.

use super::Object;
use crate::ids::NodeId;
use crate::state::State;

impl Object {
    /// Returns the object's display name, or its ID if it has none. A device is named `NODE:PATH`.
    pub fn name(&self, state: &State) -> String {
        match self {
            Self::Node(id) => state.node_name(*id),
            Self::Pool(id) => state.pool_name(*id),
            Self::Device(id) => match (state.devices.get(id), self.node(state)) {
                (Some(device), Some(node)) => format!("{}:{}", state.node_name(node), device.path),
                _ => self.id(),
            },
            Self::Volume(id) => state.volume_name(*id),
            Self::Cluster | Self::Member(_) | Self::Credential(_) | Self::Project(_) => self.id(),
        }
    }

    /// Returns the type and the name, such as `node a`.
    pub fn describe(&self, state: &State) -> String {
        let kind = if matches!(self, Self::Member(_)) { "node number" } else { self.type_name() };
        format!("{kind} {}", self.name(state)).trim_end().to_owned()
    }

    /// Returns the node that is or contains the object.
    pub fn node(&self, state: &State) -> Option<NodeId> {
        match self {
            Self::Node(id) => Some(*id),
            Self::Pool(id) => state.node_of(*id),
            Self::Device(id) => state.node_of(state.devices.get(id)?.pool),
            Self::Cluster | Self::Member(_) | Self::Volume(_) | Self::Credential(_) | Self::Project(_) => {
                None
            }
        }
    }
}
