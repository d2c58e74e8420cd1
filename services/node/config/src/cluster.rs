//! Validates the `[cluster]` table.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use ashlar_io::LinkSecurity;
use ashlar_proto::CLUSTER_ADDRESSES_MAX;
use ashlar_proto::names::{Name, check_topology};
use toml::{Spanned, Value};

use crate::document::Document;
use crate::portals::{self, DEFAULT_IP, address};
use crate::validator::Validator;

/// Default port for traffic between nodes.
pub(super) const CLUSTER_PORT: u16 = 4421;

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
    /// Listen addresses for cluster traffic, in order of preference. Never empty. Port 0 selects an ephemeral port.
    pub listen: Vec<SocketAddr>,
    /// Each `HOST:PORT` that other nodes connect to, in order of preference. Empty if that is `listen`.
    pub advertise: Vec<String>,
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

impl ClusterSettings {
    /// Returns the addresses for other nodes in order of preference, given the sockets that `listen` has resulted in.
    pub fn advertised(&self, bound: &[SocketAddr]) -> Vec<String> {
        if !self.advertise.is_empty() {
            return self.advertise.clone();
        }
        // Beside other addresses, a loopback address is meant for local clients.
        let is_local_cluster = bound.iter().all(|address| address.ip().is_loopback());
        let reachable = bound.iter().filter(|address| is_local_cluster || !address.ip().is_loopback());
        reachable.map(SocketAddr::to_string).collect()
    }
}

pub(super) fn settings(validator: &mut Validator<'_>, document: &Document) -> ClusterSettings {
    let table = &document.cluster;
    let listen = listen_addresses(validator, document);
    let data = table
        .insecure
        .as_ref()
        .and_then(|value| insecure(validator, value))
        .unwrap_or(LinkSecurity::Encrypted);
    let advertise = table.advertise.as_ref().map(|value| strings(validator, value)).unwrap_or_default();
    let advertise = advertise.iter().filter_map(|text| peer_address(validator, text)).collect();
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
        listen,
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

fn listen_addresses(validator: &mut Validator<'_>, document: &Document) -> Vec<SocketAddr> {
    let table = &document.cluster;
    let texts = match &table.listen {
        Some(value) => strings(validator, value),
        None => vec![Spanned::new(0..0, DEFAULT_IP.to_string())],
    };
    let mut addresses = Vec::new();
    for text in texts {
        let Some(listen) = validator.accept(text.span(), address(text.get_ref(), Some(CLUSTER_PORT))) else {
            continue;
        };
        portals::reject_conflict(validator, text.span(), listen, &document.portal, "cluster traffic");
        if listen.ip().is_unspecified() && table.advertise.is_none() {
            let message = "other nodes cannot connect to a wildcard address; set advertise = \"HOST:PORT\"";
            validator.reject(text.span(), message);
        }
        addresses.push(listen);
    }
    addresses
}

/// Returns the items of a setting that is one address or a list of different ones.
fn strings(validator: &mut Validator<'_>, value: &Spanned<Value>) -> Vec<Spanned<String>> {
    let items = match value.get_ref() {
        Value::Array(items) => items.as_slice(),
        item => std::slice::from_ref(item),
    };
    let texts = Vec::from_iter(items.iter().filter_map(Value::as_str));
    let distinct = BTreeSet::from_iter(&texts).len();
    if distinct != items.len() || !(1..=CLUSTER_ADDRESSES_MAX).contains(&distinct) {
        let expected = format!("a string, or a list of 1 to {CLUSTER_ADDRESSES_MAX} different strings");
        validator.reject(value.span(), format!("invalid value {}: expected {expected}", value.get_ref()));
        return Vec::new();
    }
    texts.into_iter().map(|text| Spanned::new(value.span(), text.to_owned())).collect()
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
        let message = format!(
            "{address:?} is invalid; expected HOST:PORT, such as \"192.0.2.1:4421\", \"[2001:db8::1]:4421\" or \
             \"node1.example:4421\""
        );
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
