//! Validates the `[cluster]` table.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use ashlar_io::LinkSecurity;
use ashlar_proto::names::{Name, check_topology};
use toml::{Spanned, Value};

use crate::document::Document;
use crate::portals::{self, DEFAULT_IP, address};
use crate::validator::Validator;

/// Default port for traffic between nodes.
const CLUSTER_PORT: u16 = 4421;

/// Maximum address length: a DNS name plus a port.
const ADDRESS_BYTES_MAX: usize = 253 + 6;

/// Default gray failure threshold, far above the latency of an SSD or a data center network.
const SLOW_THRESHOLD_MS: u32 = 10;

/// Maximum gray failure threshold. It exceeds every timeout, and so disables the detection.
const SLOW_THRESHOLD_MS_MAX: u32 = 60_000;

/// Default write latency from which a mirror gives up its slow replica. A slow disk under ordinary load stays below it.
const SINGLE_COPY_LATENCY_MS: u32 = 500;

/// Default wait for absent replicas after an outage. Servers that regain power together boot within this time of each
/// other, and hosts keep retrying for longer.
const REPLICA_WAIT: Duration = Duration::from_secs(60);

/// Maximum finite wait in seconds (one week).
const REPLICA_WAIT_S_MAX: i64 = 7 * 24 * 3600;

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
    /// The mean write latency from which a primary on this node drops a slow replica that has only one good peer.
    pub single_copy_latency: Duration,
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

pub(super) fn settings(validator: &mut Validator<'_>, document: &Document) -> ClusterSettings {
    let table = &document.cluster;
    let default_listen = SocketAddr::new(DEFAULT_IP, CLUSTER_PORT);
    let (span, listen) = match &table.listen {
        Some(text) => (text.span(), address(text.get_ref(), Some(CLUSTER_PORT))),
        None => (0..0, Ok(default_listen)),
    };
    let listen = validator.accept(span.clone(), listen);
    let data = table
        .insecure
        .as_ref()
        .and_then(|value| insecure(validator, value))
        .unwrap_or(LinkSecurity::Encrypted);
    if let Some(listen) = listen {
        portals::reject_conflict(validator, span.clone(), listen, &document.portal, "cluster traffic");
    }
    let advertise = table.advertise.as_ref().and_then(|text| peer_address(validator, text));
    let is_wildcard = listen.is_some_and(|listen| listen.ip().is_unspecified());
    if is_wildcard && table.advertise.is_none() {
        validator
            .reject(span, "other nodes cannot connect to a wildcard address; set advertise = \"HOST:PORT\"");
    }
    let name =
        table.name.as_ref().and_then(|name| validator.accept(name.span(), Name::parse(name.get_ref())));
    let topology = topology(validator, &table.topology);
    let seeds = table.seeds.iter().filter_map(|text| peer_address(validator, text)).collect();
    let threshold_ms =
        validator.integer(table.slow_threshold_ms.as_ref(), 1..=SLOW_THRESHOLD_MS_MAX, SLOW_THRESHOLD_MS);
    let slow_threshold = Duration::from_millis(threshold_ms.into());
    let single_copy_ms = validator.integer(
        table.single_copy_latency_ms.as_ref(),
        1..=SLOW_THRESHOLD_MS_MAX,
        SINGLE_COPY_LATENCY_MS,
    );
    let replica_wait = match &table.replica_wait_s {
        Some(value) => replica_wait(validator, value),
        None => Some(REPLICA_WAIT),
    };
    ClusterSettings {
        listen: listen.unwrap_or(default_listen),
        advertise,
        seeds,
        slow_threshold,
        single_copy_latency: Duration::from_millis(single_copy_ms.into()),
        replica_wait,
        data,
        authenticate_discovery: table.authenticate_discovery,
        name,
        topology,
    }
}

fn replica_wait(validator: &mut Validator<'_>, value: &Spanned<Value>) -> Option<Duration> {
    match value.get_ref() {
        Value::Integer(seconds @ 0..=REPLICA_WAIT_S_MAX) => Some(Duration::from_secs(seconds.unsigned_abs())),
        Value::String(text) if text == "forever" => None,
        other => {
            let message =
                format!("invalid value {other}: expected 0 to {REPLICA_WAIT_S_MAX}, or \"forever\"");
            validator.reject(value.span(), message);
            None
        }
    }
}

fn insecure(validator: &mut Validator<'_>, value: &Spanned<Value>) -> Option<LinkSecurity> {
    match value.get_ref() {
        Value::Boolean(false) => Some(LinkSecurity::Encrypted),
        Value::String(text) if text == "data" => Some(LinkSecurity::Plaintext),
        other => {
            validator.reject(
                value.span(),
                format!(
                    "invalid value {other}: expected false, or \"data\" to disable encryption of \
                     replication traffic"
                ),
            );
            None
        }
    }
}

/// Validates `HOST:PORT`, where the host is an IP address or a DNS name.
fn peer_address(validator: &mut Validator<'_>, text: &Spanned<String>) -> Option<String> {
    let address = text.get_ref();
    let is_valid = match address.parse::<SocketAddr>() {
        Ok(address) => !address.ip().is_unspecified() && address.port() != 0,
        Err(_) => address.rsplit_once(':').is_some_and(|(host, port)| {
            let is_host = |byte: u8| byte.is_ascii_alphanumeric() || b"-.".contains(&byte);
            address.len() <= ADDRESS_BYTES_MAX
                && !host.is_empty()
                && host.bytes().all(is_host)
                && port.parse::<u16>().is_ok_and(|port| port != 0)
        }),
    };
    if !is_valid {
        let message = format!("{address:?} is invalid; expected HOST:PORT, such as \"node1.example:4421\"");
        validator.reject(text.span(), message);
        return None;
    }
    Some(address.clone())
}

fn topology(
    validator: &mut Validator<'_>,
    table: &BTreeMap<String, Spanned<String>>,
) -> BTreeMap<String, String> {
    for (key, value) in table {
        validator.accept(value.span(), check_topology(table.len(), [key, value.get_ref()]));
    }
    table.iter().map(|(key, value)| (key.clone(), value.get_ref().clone())).collect()
}
