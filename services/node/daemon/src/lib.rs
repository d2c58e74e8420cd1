//! The `ashlard` storage node: configuration, startup, and the wiring between the NVMe-oF target, the storage engine
//! and the control plane.
//!
//! | module | contents |
//! |---|---|
//! | `ballast` | a file that reserves space in the state directory |
//! | [`cluster`] | starts the storage engine, the control plane member and the agent |
//! | [`config`] | configuration parsing and validation |
//! | [`dev`] | `ashlard dev`, a local development cluster |
//! | `health_check` | the answer to `/healthz` and the systemd watchdog |
//! | [`limits`] | resource limits and the shutdown timeout |
//! | [`log`] | log format and level |
//! | `management` | the runtime for API calls and metrics scrapes |
//! | [`metrics`] | Prometheus metrics |
//! | [`node`] | startup, reload and shutdown |
//! | [`notify`] | systemd readiness and watchdog notifications |
//! | [`observer`] | metrics snapshots |
//! | [`platform`] | the storage engine's access to cores, devices and peers |
//! | [`quorum_recovery`] | `ashlard control recover` |
//! | `reload` | which configuration changes need a restart |
//! | [`signals`] | signal handling |
//! | [`state_directory`] | the state directory and its metadata database |
//! | [`traces`] | OpenTelemetry trace export |

mod ballast;
pub mod cluster;
pub mod dev;
mod health_check;
pub mod limits;
pub mod log;
mod management;
pub mod metrics;
pub mod node;
pub mod notify;
pub mod observer;
pub mod platform;
pub mod quorum_recovery;
mod reload;
pub mod signals;
pub mod state_directory;
pub mod traces;

pub use ashlar_config as config;
