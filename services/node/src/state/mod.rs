//! Persistent node metadata: devices, volume IDs, epochs, replica locations and in-sync sets.
//!
//! On a standalone node this replaces the control plane's Raft state machine (design §7, PROTOCOL R15).
//!
//! | module | contents |
//! |---|---|
//! | `schema` | the persisted types |
//! | `delta` | differences between two states |
//! | `file` | the snapshot and change log files |
//! | `metadata_store` | the thread that applies and persists updates |

mod delta;
mod file;
mod metadata_store;
mod schema;

pub use file::{StateDirectory, StateError};
pub use metadata_store::MetadataStore;
pub use schema::{
    DeviceState, InSync, Presence, ReplicaState, ScrubState, SegmentState, State, TakeoverState, VolumeState,
};
