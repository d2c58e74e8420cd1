//! Persistent node metadata: devices, epochs, replica locations and copies of volume records.
//!
//! | module | contents |
//! |---|---|
//! | `schema` | the persisted types |
//! | `updates` | queries and changes of devices and replicas |
//! | `family` | the links from clones to their parents |
//! | `key_value` | the interface to durable storage |
//! | `rows` | encoding of the state as key-value rows |
//! | `backup_format` | encoding of the state on the devices |
//! | `metadata_store` | batching and publication of updates |

pub mod backup_format;
mod family;
mod key_value;
mod metadata_store;
mod rows;
mod schema;
mod updates;

pub(crate) use family::shard_in;
pub use key_value::{Batch, KeyValueStore, Row, StateError};
pub use metadata_store::MetadataStore;
pub use rows::{load, save};
pub use schema::{
    DeferredStep, DeviceState, MoveStep, Presence, ReplicaState, ScrubState, State, TakeoverState,
    VolumeRecord,
};
pub use updates::LostReplicas;
pub(crate) use updates::UsableDevices;
