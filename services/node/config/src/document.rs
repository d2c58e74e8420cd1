//! The raw TOML schema. Values keep their source spans for error reporting.

use std::collections::BTreeMap;

use serde::Deserialize;
use toml::Spanned;

/// The whole file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(super) struct Document {
    #[serde(default)]
    pub(super) cores: CoresTable,
    #[serde(default)]
    pub(super) buffers: BuffersTable,
    #[serde(default)]
    pub(super) log: LogTable,
    #[serde(default)]
    pub(super) metrics: MetricsTable,
    #[serde(default)]
    pub(super) traces: TracesTable,
    #[serde(default)]
    pub(super) state: StateTable,
    #[serde(default)]
    pub(super) scrub: ScrubTable,
    #[serde(default)]
    pub(super) rebuild: RebuildTable,
    #[serde(default)]
    pub(super) snapshots: SnapshotsTable,
    #[serde(default)]
    pub(super) encryption: EncryptionTable,
    #[serde(default)]
    pub(super) dhchap: DhchapTable,
    #[serde(default)]
    pub(super) cluster: ClusterTable,
    #[serde(default)]
    pub(super) pool: Vec<Spanned<PoolTable>>,
    #[serde(default)]
    pub(super) device: Vec<Spanned<DeviceTable>>,
    #[serde(default)]
    pub(super) portal: Vec<Spanned<PortalTable>>,
}

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(super) struct CoresTable {
    pub(super) cpus: Option<Spanned<Vec<Spanned<i64>>>>,
    pub(super) count: Option<Spanned<i64>>,
    pub(super) pin: Option<Spanned<bool>>,
    pub(super) threads: Option<Spanned<i64>>,
    pub(super) spin_us: Option<Spanned<i64>>,
}

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(super) struct BuffersTable {
    pub(super) blocks: Option<Spanned<i64>>,
    pub(super) capsules: Option<Spanned<i64>>,
    pub(super) slices: Option<Spanned<i64>>,
}

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(super) struct LogTable {
    #[serde(default)]
    pub(super) level: LogLevel,
    #[serde(default)]
    pub(super) format: LogFormat,
}

/// Minimum severity to log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogLevel {
    /// Failures that need operator attention.
    Error,
    /// Conditions that may need operator attention.
    Warn,
    /// Startup, shutdown, configuration changes and host connections.
    #[default]
    Info,
    /// Diagnostic detail.
    Debug,
    /// All messages.
    Trace,
}

/// Log output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Human-readable lines.
    #[default]
    Text,
    /// A JSON object per line.
    Json,
}

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(super) struct MetricsTable {
    pub(super) enabled: Option<Spanned<bool>>,
    pub(super) listen: Option<Spanned<String>>,
    pub(super) token_file: Option<Spanned<String>>,
}

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(super) struct TracesTable {
    pub(super) endpoint: Option<Spanned<String>>,
    pub(super) sample_every: Option<Spanned<i64>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(super) struct PortalTable {
    pub(super) listen: Spanned<String>,
    pub(super) advertise: Option<Spanned<String>>,
    #[serde(default)]
    pub(super) discovery_only: bool,
    #[serde(default)]
    pub(super) require_tls: bool,
}

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(super) struct DhchapTable {
    pub(super) hashes: Option<Spanned<Vec<Spanned<String>>>>,
    pub(super) dh_groups: Option<Spanned<Vec<Spanned<String>>>>,
}

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(super) struct StateTable {
    pub(super) directory: Option<Spanned<String>>,
}

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(super) struct ScrubTable {
    pub(super) enabled: Option<Spanned<bool>>,
    pub(super) rate: Option<Spanned<String>>,
    pub(super) interval_h: Option<Spanned<i64>>,
}

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(super) struct RebuildTable {
    pub(super) enabled: Option<Spanned<bool>>,
    pub(super) after_min: Option<Spanned<i64>>,
}

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(super) struct EncryptionTable {
    pub(super) keyring: Option<Spanned<String>>,
}

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(super) struct SnapshotsTable {
    pub(super) index_memory: Option<Spanned<String>>,
}

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(super) struct ClusterTable {
    pub(super) listen: Option<Spanned<toml::Value>>,
    pub(super) advertise: Option<Spanned<toml::Value>>,
    pub(super) name: Option<Spanned<String>>,
    #[serde(default)]
    pub(super) seeds: Vec<Spanned<String>>,
    pub(super) slow_threshold_ms: Option<Spanned<i64>>,
    pub(super) single_copy_latency_ms: Option<Spanned<i64>>,
    pub(super) replica_wait_s: Option<Spanned<toml::Value>>,
    pub(super) insecure: Option<Spanned<toml::Value>>,
    #[serde(default)]
    pub(super) authenticate_discovery: bool,
    #[serde(default)]
    pub(super) topology: BTreeMap<String, Spanned<String>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(super) struct PoolTable {
    pub(super) name: Spanned<String>,
    pub(super) class: Option<Spanned<String>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(super) struct DeviceTable {
    pub(super) path: Spanned<String>,
    pub(super) pool: Spanned<String>,
    pub(super) preallocate: Option<Spanned<bool>>,
}
