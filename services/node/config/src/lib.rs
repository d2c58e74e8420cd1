//! Parses and validates the configuration of `ashlard`. `docs/reference/configuration.md` describes every key.
//!
//! | module | contents |
//! |---|---|
//! | `source` | the choice between a file and command-line options |
//! | `config` | the validated configuration, and the order of validation |
//! | `cluster`, `cores`, `pools`, `portals`, `scrub`, `security`, `traces` | the settings and rules of each table |
//! | `document` | the TOML schema |
//! | `validator`, `source_map`, `error` | collection of errors, with the line and key of each |
//! | `machine` | the available CPUs |

mod cluster;
mod config;
mod cores;
mod document;
mod error;
mod machine;
mod pools;
#[cfg(test)]
mod pools_tests;
mod portals;
mod scrub;
mod security;
mod source;
mod source_map;
#[cfg(test)]
mod tests;
mod traces;
mod validator;

pub use ashlar_proto::names::Name;
pub use ashlar_volume::ScrubSettings;
pub use cluster::ClusterSettings;
pub use config::{Config, LogSettings};
pub use cores::CoreSettings;
pub use document::{LogFormat, LogLevel};
pub use error::{ConfigError, Problem};
pub use machine::Machine;
pub use pools::DeviceSource;
pub use portals::PortalSettings;
pub use source::{ConfigArgs, ConfigSource, FlagSettings};
pub use traces::TraceSettings;

/// The example that `--print-example-config` prints; it is a valid configuration.
pub const EXAMPLE: &str = include_str!("../../../../ops/ashlard.example.toml");
