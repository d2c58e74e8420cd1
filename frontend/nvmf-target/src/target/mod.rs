//! The top-level target: runs on the data cores and is reconfigured and stopped from control threads.
//!
//! | module | contents | runs on |
//! |---|---|---|
//! | `handle` | the public [`Target`] API | control threads |
//! | `change` | validation of configuration changes | control threads |
//! | `shared` | cross-core calls and connection counts | any thread |
//! | `core_state` | namespaces, queues and controllers of one core | data core |
//! | `association` | a controller and its queues, from Connect to teardown | owner core |
//! | `authentication` | authentication metrics and policy enforcement | data core |
//! | `reservations` | enforcement of reservations on all cores | control threads, data core |
//! | `watchdog` | stall detection, keep-alive and progress timeouts | data core |
//! | `black_hole` | detection of paths that drop large packets | data core |
//! | `metrics` | per-core counters | written by one core, read by any thread |

pub(crate) mod association;
mod authentication;
pub(crate) mod black_hole;
mod change;
pub(crate) mod core_state;
mod handle;
pub(crate) mod metrics;
pub(crate) mod reservations;
pub(crate) mod shared;
mod watchdog;

pub use association::Connection;
pub use authentication::AuthenticationMetrics;
pub use black_hole::Direction;
pub use change::{ChangeError, NewNamespace, NewSubsystem};
pub use handle::Target;
pub use metrics::{CoreMetrics, CoreQueues, Counts, Metrics, NamespaceMetrics, Operation};
