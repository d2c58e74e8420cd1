//! The top-level target: runs on the data cores and is reconfigured and stopped from control threads.
//!
//! | module | contents | runs on |
//! |---|---|---|
//! | `handle` | the public [`Target`] API | control threads |
//! | `change` | validation of configuration changes | control threads |
//! | `shared` | limits, controller IDs and connection counts | any thread |
//! | `core_state` | queues and controllers of one core; calls to other cores | data core |
//! | `core_context` | what the queues of one core share | data core |
//! | `namespaces` | the namespaces that one core serves | data core |
//! | `hosts`, `host_paths` | the controllers of each host | accepting core |
//! | `shares` | the connections of each project and host | accepting core |
//! | `association` | a controller and its queues, from Connect to teardown | owner core |
//! | `remote_queues`, `health` | a controller's access to its queues and to counters | owner core |
//! | `teardown` | closing a controller's queues on all cores | owner core |
//! | `authentication` | authentication metrics | any thread |
//! | `reservations` | enforcement of reservations on all cores | control threads, data core |
//! | `watchdog` | stall detection, keep-alive and progress timeouts | data core |
//! | `black_hole` | detection of paths that drop large packets | data core |
//! | `refused_boots` | the boots that have tried to use an exclusive attachment | accepting core, control thread |
//! | `metrics` | per-core counters | written by one core, read by any thread |

pub(crate) mod association;
mod authentication;
pub(crate) mod black_hole;
mod change;
pub(crate) mod core_context;
pub(crate) mod core_state;
mod handle;
pub(crate) mod health;
pub(crate) mod host_paths;
pub(crate) mod hosts;
pub(crate) mod metrics;
pub(crate) mod namespaces;
mod refused_boots;
pub(crate) mod remote_queues;
pub(crate) mod reservations;
pub(crate) mod shared;
pub(crate) mod shares;
pub(crate) mod teardown;
mod watchdog;

pub use association::{ConnectedHost, Connection};
pub use authentication::AuthenticationMetrics;
pub use black_hole::{BlockedPath, Direction};
pub use change::{ChangeError, NewNamespace, NewSubsystem};
pub use handle::Target;
pub use metrics::{CoreMetrics, CoreQueues, Counts, Metrics, NamespaceMetrics, Operation};
pub use refused_boots::RefusedBoot;
pub use shares::ConnectionShortage;
