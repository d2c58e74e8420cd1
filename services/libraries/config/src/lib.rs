//! The configuration file, read and checked: what `ashlard` shall serve, how and to whom.
//!
//! | module | what |
//! |---|---|
//! | `document` | the file's tables as they are written |
//! | `source` | from a place in the text to its line and key |
//! | `error` | what is wrong with a file |
//! | `check` | the rules |
//! | `cores`, `portals`, `pools`, `scrub`, `cluster`, `security` | those of one table each |
//!
//! `docs/configuration.md` describes every key.

use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ashlar_auth::dhchap::Algorithms;
use ashlar_io::LinkSecurity;
use ashlar_reactor::BufferCounts;

mod cluster;
mod cores;
mod document;
mod error;
pub mod machine;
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
mod validation;

pub use ashlar_proto::names::Name;
pub use ashlar_volume::ScrubSettings;
pub use document::{LogFormat, LogLevel};
pub use error::{ConfigError, Problem};
pub use machine::Machine;
pub use source::{ConfigArgs, ConfigSource, FlagSettings};

/// The example that `--print-example-config` prints; it is a valid configuration.
pub const EXAMPLE: &str = include_str!("../../../../ops/ashlard.example.toml");

/// Default metrics address (loopback only).
pub const METRICS_LISTEN: &str = "127.0.0.1:9420";

/// Default IP address of the portal and of the cluster listener. Serving other machines is an explicit choice.
const DEFAULT_IP: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// Default state directory.
pub const STATE_DIRECTORY: &str = "/var/lib/ashlar";

/// Default keyring file. It need not exist.
pub const KEYRING: &str = "/etc/ashlar/keyring";

/// Default portal port (IANA: nvme).
pub const PORT: u16 = 4420;

/// Default port of a discovery-only portal (IANA: nvme-disc).
pub const DISCOVERY_PORT: u16 = 8009;

/// Default port for traffic between nodes.
pub const CLUSTER_PORT: u16 = 4421;

/// A validated configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// Data core settings.
    pub cores: CoreSettings,
    /// Logging settings.
    pub log: LogSettings,
    /// Metrics listen address, or `None` if disabled.
    pub metrics: Option<SocketAddr>,
    /// Tracing settings, or `None` if disabled.
    pub traces: Option<TraceSettings>,
    /// NVMe/TCP portals. Never empty.
    pub portals: Vec<PortalSettings>,
    /// The algorithms with which hosts may authenticate.
    pub dhchap: Algorithms,
    /// Directory for persistent node state.
    pub state_directory: PathBuf,
    /// The file with the master keys of encrypted volumes.
    pub keyring: PathBuf,
    pub cluster: ClusterSettings,
    /// Devices by pool name. Every pool has at least one.
    pub pools: BTreeMap<Name, Vec<DeviceSource>>,
    /// Device class by pool name, for pools that set one.
    pub classes: BTreeMap<Name, Name>,
    /// Scrub rate and frequency.
    pub scrub: ScrubSettings,
    /// Delay before a missing device's data is rebuilt elsewhere, or `None` if disabled.
    pub rebuild_after: Option<Duration>,
    /// Memory for the snapshot index in bytes, or `None` for the default.
    pub index_bytes: Option<u64>,
}

/// `[traces]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TraceSettings {
    /// The collector: `http://HOST:PORT`.
    pub endpoint: String,
    /// Sampling rate: one in this many requests is traced.
    pub sample_every: NonZeroU32,
}

/// `[cluster]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterSettings {
    /// Listen address for cluster traffic. Port 0 selects an ephemeral port.
    pub listen: SocketAddr,
    /// The `HOST:PORT` that other nodes connect to, if different from `listen`.
    pub advertise: Option<String>,
    /// Addresses or DNS names, as `HOST:PORT`, at which to look for nodes that have moved.
    pub seeds: Vec<String>,
    /// The latency below which the node, its devices and its links never count as slow.
    pub slow_threshold: Duration,
    /// How long replicas that may have lost their write cache wait for absent ones, or `None` for no limit.
    pub replica_wait: Option<Duration>,
    /// Whether replication traffic is encrypted.
    pub data: LinkSecurity,
    /// Whether hosts that have DH-HMAC-CHAP keys must also use them for discovery.
    pub authenticate_discovery: bool,
    /// Node name. Defaults to the hostname.
    pub name: Option<Name>,
    /// Topology labels, such as zone or rack, used as failure domains.
    pub topology: BTreeMap<String, String>,
}

/// Location of a `[[device]]`. The device's identity comes from its superblock.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum DeviceSource {
    /// Absolute path of a file or block device.
    Path(PathBuf),
    /// Process memory. The contents are lost on exit.
    Memory {
        /// Size in bytes.
        bytes: u64,
        /// Whether all memory is allocated at startup.
        preallocate: bool,
    },
}

/// `[cores]` and `[buffers]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CoreSettings {
    /// One entry per data core: the CPU to which it is pinned, or `None` to let it float.
    pub cpus: Vec<Option<usize>>,
    /// Longest time to poll before sleeping.
    pub spin: Duration,
    /// I/O buffers of each core.
    pub buffers: BufferCounts,
}

/// `[log]`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogSettings {
    /// Minimum severity to log.
    pub level: LogLevel,
    /// Output format.
    pub format: LogFormat,
}

/// One `[[portal]]`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PortalSettings {
    /// Listen address. Port 0 selects an ephemeral port.
    pub listen: SocketAddr,
    /// Address reported in the discovery log, if different from `listen`.
    pub advertise: Option<SocketAddr>,
    /// Whether the portal serves only the discovery subsystem.
    pub discovery_only: bool,
    /// Whether the portal refuses connections without TLS.
    pub require_tls: bool,
}

impl Config {
    /// Reads a configuration file and validates it against this machine.
    ///
    /// # Errors
    /// Fails if the file is unreadable or invalid. Every validation error is reported with its line number.
    pub fn load(path: &Path) -> Result<Config, ConfigError> {
        let read_error = |source| ConfigError::Read { path: path.to_owned(), source };
        let text = fs::read_to_string(path).map_err(read_error)?;
        Config::parse(path, &text, &Machine::detect())
    }

    /// Parses and validates configuration text. `path` is used only in error messages.
    ///
    /// # Errors
    /// Fails if the configuration is invalid.
    pub fn parse(path: &Path, text: &str, machine: &Machine) -> Result<Config, ConfigError> {
        validation::validate(text, machine)
            .map_err(|problems| ConfigError::Invalid { path: path.to_owned(), problems })
    }
}
