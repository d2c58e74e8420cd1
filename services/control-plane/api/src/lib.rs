//! All gRPC handlers of a node, and their authorization: the management API (`ashlar.v1`) and the services that members
//! call on each other (`ashlar.control.v1`).
//!
//! Handlers validate a request, call a workflow, the control plane or the agent, and convert the result. They are in
//! `features`. The other modules are the layers that all of them share:
//!
//! | module | contents |
//! |---|---|
//! | `server` | the listeners, the services on each, and request metrics |
//! | `authorization` | what a caller may do, by its [role](roles) |
//! | `scoping` | the project of each call, and each caller's share of the node's calls |
//! | `audit` | the audit log |
//! | `context` | [`Api`], through which handlers and workflows reach the node and the cluster |
//! | `sampler` | the readings of this node's I/O counters |
//! | `convert`, `pagination` | conversions, and the pages of listings |

mod audit;
mod authorization;
mod context;
mod convert;
mod features;
mod pagination;
mod sampler;
mod scoping;
mod server;

pub use audit::AUDIT_TARGET;
pub use authorization::roles;
pub use context::Api;
pub use context::target_view::TargetView;
pub use convert::call_error;
pub use features::devices::attached_volumes::is_on_volume;
pub use features::devices::format::{PrepareError, format_unowned};
pub use features::devices::probes::DeviceProbes;
pub use features::nodes::addresses::{AddressRequest, NodeAddresses};
pub use sampler::{PayloadCounts, Sample, Sampler, VolumeTimings};
pub use server::request_metrics::{RequestCounts, RequestMetrics};
pub use server::{Listeners, listen, serve};
