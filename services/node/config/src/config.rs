//! The validated configuration, and its construction from the parsed TOML.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use ashlar_auth::dhchap::Algorithms;
use ashlar_proto::names::Name;
use ashlar_text_file::Kind;
use ashlar_volume::ScrubSettings;

use crate::cluster::{self, ClusterSettings};
use crate::cores::{self, CoreSettings};
use crate::document::{Document, LogFormat, LogLevel};
use crate::error::{ConfigError, Problem};
use crate::machine::Machine;
use crate::pools::{self, DeviceSource};
use crate::portals::{self, PortalSettings};
use crate::source_map::SourceMap;
use crate::traces::{self, TraceSettings};
use crate::validator::Validator;
use crate::{scrub, security};

/// Default metrics address (loopback only).
const METRICS_LISTEN: &str = "127.0.0.1:9420";

/// A validated configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    pub cores: CoreSettings,
    pub log: LogSettings,
    /// Metrics listen address, or `None` if disabled.
    pub metrics: Option<SocketAddr>,
    /// The file with the token that a scrape must present, if it needs one.
    pub metrics_token_file: Option<PathBuf>,
    /// Tracing settings, or `None` if disabled.
    pub traces: Option<TraceSettings>,
    /// NVMe/TCP portals. Never empty.
    pub portals: Vec<PortalSettings>,
    /// Whether `portals` are set explicitly, so that [`Config::with_addresses`] keeps them.
    pub has_explicit_portals: bool,
    /// The same for the addresses in `cluster`.
    pub has_explicit_cluster_address: bool,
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

/// `[log]`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogSettings {
    /// Minimum severity to log.
    pub level: LogLevel,
    pub format: LogFormat,
}

impl Config {
    /// Reads a configuration file and validates it against this machine.
    ///
    /// # Errors
    /// Fails if the file is unreadable or invalid. Every validation error is reported with its line number.
    pub fn load(path: &Path) -> Result<Config, ConfigError> {
        let read_error = |source| ConfigError::Read { path: path.to_owned(), source };
        let text = ashlar_text_file::read(path, Kind::CONFIGURATION).map_err(read_error)?;
        Config::parse(path, &text, &Machine::detect())
    }

    /// Parses and validates configuration text. `path` is used only in error messages.
    ///
    /// # Errors
    /// Fails if the configuration is invalid.
    pub fn parse(path: &Path, text: &str, machine: &Machine) -> Result<Config, ConfigError> {
        validate(text, machine).map_err(|problems| ConfigError::Invalid { path: path.to_owned(), problems })
    }

    /// Returns the configuration of a node to which `ashlar cluster init`, `join` or `listen` has assigned `addresses`.
    /// They precede the default loopback address, which local hosts and clients may be using.
    pub fn with_addresses(&self, addresses: &[IpAddr]) -> Config {
        let all = || addresses.iter().copied().chain([portals::DEFAULT_IP]);
        let mut config = self.clone();
        if !self.has_explicit_portals {
            config.portals = all().map(portals::default_portal).collect();
        }
        if !self.has_explicit_cluster_address {
            config.cluster.listen = all().map(|ip| SocketAddr::new(ip, cluster::CLUSTER_PORT)).collect();
        }
        config
    }
}

/// Returns the configuration, or all its problems in line order.
pub(super) fn validate(text: &str, machine: &Machine) -> Result<Config, Vec<Problem>> {
    let source = SourceMap::new(text);
    if let Some(problem) = source.repeated_table(&[
        "cores",
        "buffers",
        "log",
        "metrics",
        "traces",
        "state",
        "scrub",
        "rebuild",
        "cluster",
        "encryption",
        "dhchap",
    ]) {
        return Err(vec![problem]);
    }
    let document: Document = toml::from_str(text).map_err(|error| vec![source.parse_problem(&error)])?;
    let mut validator = Validator::new(source);
    let pools = pools::settings(&mut validator, &document.pool, &document.device);
    let state_directory = pools::state_directory(&mut validator, &document.state);
    let config = Config {
        cores: cores::settings(&mut validator, &document.cores, &document.buffers, machine),
        log: LogSettings { level: document.log.level, format: document.log.format },
        metrics: metrics(&mut validator, &document),
        metrics_token_file: metrics_token_file(&mut validator, &document),
        traces: traces::settings(&mut validator, &document.traces),
        portals: portals::settings(&mut validator, &document.portal),
        has_explicit_portals: !document.portal.is_empty(),
        has_explicit_cluster_address: document.cluster.listen.is_some()
            || document.cluster.advertise.is_some(),
        dhchap: security::algorithms(&mut validator, &document.dhchap),
        keyring: security::keyring(&mut validator, &document.encryption, &state_directory),
        state_directory,
        cluster: cluster::settings(&mut validator, &document),
        pools,
        classes: pools::classes(&mut validator, &document.pool),
        scrub: scrub::settings(&mut validator, &document.scrub),
        rebuild_after: pools::rebuild_after(&mut validator, &document.rebuild),
        index_bytes: pools::index_bytes(&mut validator, &document.snapshots),
    };
    validator.finish(config)
}

fn metrics_token_file(validator: &mut Validator<'_>, document: &Document) -> Option<PathBuf> {
    let text = document.metrics.token_file.as_ref()?;
    let path = PathBuf::from(text.get_ref());
    if !path.is_absolute() {
        // The value is not quoted, in case it is the token itself.
        validator.reject(text.span(), "expected the absolute path of a file with a token");
    }
    Some(path)
}

fn metrics(validator: &mut Validator<'_>, document: &Document) -> Option<SocketAddr> {
    let table = &document.metrics;
    let enabled = table.enabled.as_ref().is_none_or(|enabled| *enabled.get_ref());
    let (span, text) = match &table.listen {
        Some(listen) => (listen.span(), listen.get_ref().as_str()),
        None => (0..0, METRICS_LISTEN),
    };
    let listen = validator.accept(span.clone(), portals::address(text, None))?;
    if !enabled {
        return None;
    }
    portals::reject_conflict(validator, span, listen, &document.portal, "metrics");
    Some(listen)
}
