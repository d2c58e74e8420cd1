//! The node agent: drives a node's storage engine and exports toward the state in the control plane (design §7, §8).
//!
//! The agent runs on one thread and does all I/O through [`Environment`] and [`ashlar_volume::Platform`], so the
//! simulator runs it unchanged. Other threads use an [`AgentHandle`].
//!
//! # Structure
//!
//! The agent consists of parts. Each is a type with private state, and gets the parts that it calls in its constructor.
//! Work that needs no state is a function. [`Agent`] only creates the parts, starts their tasks and passes requests on.
//!
//! A module depends only on those below it:
//!
//! | module | contents |
//! |---|---|
//! | `handle`, `reservation_client` | requests from other threads |
//! | `agent` | the wiring, and the public methods |
//! | `shutdown`, `volume_statuses` | switchover at shutdown; the status of volumes for the API |
//! | `dispatcher` | watching the cluster state, and starting and waking one task per volume |
//! | `volume_reconciler` | that task: the state machine of one volume, and its export |
//! | `primary` | takeover, in-sync sets, resyncs and unwritten segments of an open volume |
//! | `history`, `integrity` | a primary's work on snapshots and clones, and on lost blocks and scrubs |
//! | `reservations` | NVMe reservation commands |
//! | `encryption` | master keys and their rotation; unlocking volumes |
//! | `calls` | requests between the agents of a cluster |
//! | `holders` | which boot holds an exclusive attachment |
//! | `session` | access to an open volume in one primary epoch |
//! | `monitors` | connected hosts, symptoms, isolation, gray failures and corruption |
//! | `devices` | registration; adding, draining and importing devices; shard moves |
//! | `replicas` | opening and locating replicas; garbage collection |
//! | `rollback` | recognizing that this node was restored from an image |
//! | `state` | the dispatched cluster state, and the table of volumes with their phases |
//! | `node` | access to the engine and the control plane; local records; the node's report; failures |
//! | `conversions`, `error`, `environment`, `agent_request` | types without state |

mod agent;
mod agent_request;
mod calls;
mod conversions;
mod devices;
mod dispatcher;
mod encryption;
mod environment;
mod error;
mod handle;
mod history;
mod holders;
mod integrity;
mod monitors;
mod node;
mod primary;
mod replicas;
mod reservation_client;
mod reservations;
mod rollback;
mod session;
mod shutdown;
mod state;
mod volume_reconciler;
mod volume_statuses;

pub use agent::Agent;
pub use agent_request::{AgentRequest, CallError, Mark};
pub use ashlar_replication::ReplicaId;
pub use devices::import_plan::ImportOptions;
pub use devices::registration::NodeInfo;
pub use environment::{
    ConnectedControllers, ConnectedHosts, ControlError, Environment, Export, ExportError, OpenScope,
    RefusedBoot, RemoteReplicas, VersionedState,
};
pub use error::{AgentError, ImportError, RebuildBlocker};
pub use handle::AgentHandle;
pub use history::listings::{ChangeQuery, ChangedRanges, ViewSpace};
pub use history::transfers::{DataRequest, TRANSFER_BYTES_MAX, TRANSFER_RANGES_MAX, TRANSFER_SPAN_MAX};
pub use node::report::{DeviceCounters, device_warnings};
pub use node::roster::StoredCluster;
pub use node::volume_records::amend_outdated_record;
pub use reservation_client::{ReservationClient, ReservationServer};
pub use state::slow_pools::LatencyLimits;
pub use volume_statuses::VolumeSelection;
