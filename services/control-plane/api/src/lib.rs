//! All gRPC handlers of a node, and their authorization: the management API (`ashlar.v1`) and the services that members
//! call on each other (`ashlar.control.v1`).
//!
//! Handlers validate a request, call a workflow, the control plane or the agent, and convert the result.
//!
//! | module | contents |
//! |---|---|
//! | `server` | listeners and the services on each |
//! | `authorization`, [`roles`] | access control for network callers |
//! | `scoping`, `project_slots` | the project of each call, and each project's share of long calls |
//! | `audit` | the audit log |
//! | `cluster`, `credentials`, `devices`, `events`, `hosts`, `nodes`, `operations`, `volumes` | management services |
//! | `member`, `replicas`, `layers` | the services for other members |
//! | `volume_requests` | volume lookups and changes through the control plane |
//! | `volume_status`, `volume_report` | live volume status: fetching it, and producing it on the primary |
//! | `volume_usage` | the space that volumes use |
//! | `snapshots`, `policies`, `keys`, `trash` | the snapshot, policy, key and trash services |
//! | `projects` | the project service |
//! | `images`, `backups`, `transfer_thread`, `call_slots` | the image and backup services, and their thread |
//! | `rebalance` | the settings and progress of rebalancing |
//! | `health` | health conditions in API form |
//! | `integrity` | requested scrubs and lost blocks |
//! | `sampler` | the readings of this node's I/O counters, for the metrics and the next two modules |
//! | `latency` | the latency breakdown of a volume, and its bottleneck |
//! | `statistics` | the current load, and the host I/O of the last hour |
//! | `reservations` | NVMe reservations in API form |
//! | `revocation` | waiting for a revoked host's I/O to drain |
//! | `maintenance` | checking whether nodes can be stopped |
//! | `attachments`, `host_scope` | the attachment service, and what a host's credential may do |
//! | `socket` | connections on the Unix socket |
//! | `host_paths` | refreshing a node's host paths before a drain or switchover |
//! | `host_registry` | registration of the hosts that run a CSI node plugin |
//! | `connections` | the NVMe controllers of all nodes |
//! | `address_selection`, `node_addresses` | the addresses of this node: selecting and changing them |
//! | `stored_clusters` | the clusters recorded on this node's devices |
//! | `default_pools` | the pool of a device that is added without one |
//! | `device_format`, `overwrite_policy` | formatting of devices that are being added, and what it may destroy |
//! | `disk_scan`, `disk_inventory` | the search for blank disks, and what the kernel knows about them |
//! | `device_probes`, `attached_volumes` | avoiding devices that hang, or that this cluster serves |
//! | `stale_reads`, `node_timeouts` | answering promptly without a quorum, or while a node is silent |
//! | `request_metrics` | request counts and latency |
//! | `context`, `workflow_client`, `target_view` | handler state |
//! | `convert`, `pagination` | conversions, and the pages of listings |

mod address_selection;
mod attached_volumes;
mod attachments;
mod audit;
mod authorization;
mod backup_recovery;
mod backups;
mod call_slots;
mod cluster;
mod connections;
mod context;
mod convert;
mod credentials;
mod default_pools;
mod delegation;
mod device_format;
mod device_probes;
mod devices;
mod disk_inventory;
mod disk_scan;
mod events;
mod health;
mod host_bindings;
mod host_paths;
mod host_registry;
mod host_scope;
mod hosts;
mod images;
mod integrity;
mod keys;
mod latency;
mod layers;
mod locality;
mod maintenance;
mod member;
mod node_addresses;
mod node_timeouts;
mod nodes;
mod operations;
mod overwrite_policy;
mod pagination;
mod policies;
mod project_slots;
mod projects;
mod rebalance;
mod replicas;
mod request_metrics;
mod reservations;
mod revocation;
pub mod roles;
mod sampler;
mod scoping;
mod server;
mod snapshots;
mod socket;
mod stale_reads;
mod statistics;
mod stored_clusters;
mod target_view;
mod transfer_thread;
mod trash;
mod volume_report;
mod volume_requests;
mod volume_status;
mod volume_usage;
mod volumes;
mod workflow_client;

pub use attached_volumes::is_on_volume;
pub use audit::AUDIT_TARGET;
pub use context::Api;
pub use convert::call_error;
pub use device_format::{PrepareError, format_unowned};
pub use device_probes::DeviceProbes;
pub use node_addresses::{AddressRequest, NodeAddresses};
pub use request_metrics::{RequestCounts, RequestMetrics};
pub use sampler::{PayloadCounts, Sample, Sampler, VolumeTimings};
pub use server::{Listeners, listen, serve};
pub use target_view::TargetView;
