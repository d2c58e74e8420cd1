//! Tasks that observe the node and its open volumes.
//!
//! | module | contents |
//! |---|---|
//! | `host_paths` | `HostPaths`: reports the connected hosts |
//! | `writers` | `WriterMonitor`: records which hosts would have to be told of a loss of writes |
//! | `refused_boots` | tells primaries which boots have tried to use an exclusive attachment |
//! | `symptoms` | `SymptomMonitor`: finds suspended, fenced and blocked volumes on the data cores |
//! | `isolation` | `IsolationMonitor`: withdraws the paths of a primary that is cut off from the cluster |
//! | `gray_monitor` | `GrayMonitor`: measures the node for gray failure detection |
//! | `blocked_links` | `BlockedLinks`: holds back removals of replicas while the node's own links are blocked |
//! | `corruption_log` | `CorruptionMonitor`: logs corrupt and lost blocks |
//! | `damage_notices` | tells primaries that replicas on this node have lost metadata |

pub(crate) mod blocked_links;
pub(crate) mod corruption_log;
pub(crate) mod damage_notices;
pub(crate) mod gray_monitor;
pub(crate) mod host_paths;
pub(crate) mod isolation;
pub(crate) mod refused_boots;
pub(crate) mod symptoms;
pub(crate) mod writers;
