//! Finds out which of this node's configured addresses exist, at startup and later (CONTROL C52).

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use ashlar_control::report::AddressReport;
use ashlar_control_server::{ControlPlane, timers};
use ashlar_proto::CLUSTER_ADDRESSES_MAX;
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use crate::config::{ClusterSettings, Config};

/// Interval at which addresses that did not exist are looked for again.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Fails with `AddrNotAvailable` if no interface has the IP address.
fn bind_any_port(mut address: SocketAddr) -> io::Result<UdpSocket> {
    address.set_port(0);
    UdpSocket::bind(address)
}

fn is_missing(address: SocketAddr) -> bool {
    bind_any_port(address).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
}

fn is_own(address: SocketAddr) -> bool {
    // With `ip_nonlocal_bind`, any address can be bound, but nothing can be sent from that of another machine.
    bind_any_port(address).and_then(|socket| socket.connect(address)).is_ok()
}

/// Returns whether `listen` is a wildcard that accepts connections to `address`.
fn is_wildcard_for(listen: SocketAddr, address: SocketAddr) -> bool {
    listen.ip().is_unspecified() && listen.port() == address.port() && (listen.is_ipv6() || address.is_ipv4())
}

fn missing_addresses(config: &Config) -> Vec<SocketAddr> {
    let portals = config.portals.iter().map(|portal| portal.listen);
    let all = config.cluster.listen.iter().copied().chain(portals).chain(config.metrics);
    all.filter(|address| is_missing(*address)).collect()
}

/// Describes where `advertise` disagrees with `listen`. That is no error, because address translation can explain it.
fn advertise_mismatches(settings: &ClusterSettings, is_own: impl Fn(SocketAddr) -> bool) -> Vec<String> {
    let ClusterSettings { listen, advertise, .. } = settings;
    let mut problems = Vec::new();
    for address in advertise.iter().filter_map(|text| text.parse::<SocketAddr>().ok()) {
        let is_served = listen.iter().any(|listen| *listen == address || is_wildcard_for(*listen, address));
        if !is_served && !address.ip().is_loopback() && is_own(address) {
            problems
                .push(format!("cluster.advertise has {address}, but cluster.listen does not; add it there"));
        }
    }
    let external = listen.iter().filter(|listen| !listen.ip().is_loopback() && !listen.ip().is_unspecified());
    if !advertise.is_empty() && advertise.len() < external.count() {
        problems.push(format!(
            "other nodes connect only to {}; add the other addresses of cluster.listen to cluster.advertise",
            advertise.join(" and ")
        ));
    }
    problems
}

/// Describes the likely mistakes in the addresses of a configuration for this machine.
pub fn check_addresses(config: &Config) -> Vec<String> {
    let missing = missing_addresses(config).into_iter();
    let missing = missing.map(|address| format!("no interface has the listen address {address}"));
    missing.chain(advertise_mismatches(&config.cluster, is_own)).collect()
}

/// The addresses at which other nodes can reach this one.
pub(super) struct AdvertisedAddresses {
    /// In order of preference. Never empty.
    known: Vec<String>,
    /// The seeds at which this node would accept connections if an interface had their IP address.
    candidates: Vec<SocketAddr>,
}

impl AdvertisedAddresses {
    /// Starts with the configured addresses. If that is only one, seeds that lead to a wildcard in `bound` are added.
    pub(super) fn new(settings: &ClusterSettings, bound: &[SocketAddr]) -> Self {
        for problem in advertise_mismatches(settings, is_own) {
            tracing::warn!(problem, "cluster addresses may be misconfigured");
        }
        let known = settings.advertised(bound);
        let is_served = |seed: &SocketAddr| bound.iter().any(|listen| is_wildcard_for(*listen, *seed));
        let mut candidates = Vec::new();
        if known.len() == 1 {
            let seeds = settings.seeds.iter().filter_map(|seed| seed.parse::<SocketAddr>().ok());
            candidates.extend(seeds.filter(|seed| is_served(seed) && !seed.ip().is_loopback()));
        }
        let mut addresses = Self { known, candidates };
        addresses.add_own_seeds(is_own);
        addresses
    }

    pub(super) fn first(&self) -> String {
        self.known[0].clone()
    }

    pub(super) fn fallbacks(&self) -> Vec<String> {
        self.known[1..].to_vec()
    }

    fn add_own_seeds(&mut self, is_own: impl Fn(SocketAddr) -> bool) {
        for seed in self.candidates.extract_if(.., |seed| is_own(*seed)) {
            let is_known = self.known.iter().any(|known| known.parse() == Ok(seed));
            if !is_known && self.known.len() < CLUSTER_ADDRESSES_MAX {
                self.known.push(seed.to_string());
            }
        }
    }

    /// Registers the seeds that become addresses of this machine later.
    pub(super) async fn watch_seeds(mut self, plane: Arc<ControlPlane>) {
        while !self.candidates.is_empty() {
            timers::tick(POLL_INTERVAL).await;
            self.add_own_seeds(is_own);
            plane.set_fallback_addresses(self.fallbacks());
        }
    }
}

/// Reports the listen addresses that do not exist, until they do. Their sockets are already bound.
pub(super) fn report_missing(config: &Config, report: Arc<Mutex<AddressReport>>) -> JoinHandle<()> {
    let mut missing = missing_addresses(config);
    for address in &missing {
        tracing::warn!(%address, "no interface has this listen address; it is served as soon as one does");
    }
    tokio::spawn(async move {
        loop {
            report.lock().missing = missing.iter().map(SocketAddr::to_string).collect();
            if missing.is_empty() {
                return;
            }
            timers::tick(POLL_INTERVAL).await;
            for address in missing.extract_if(.., |address| !is_missing(*address)) {
                tracing::info!(%address, "listen address has appeared");
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::config::Machine;

    fn parse(keys: &str) -> Config {
        let text = format!("[cluster]\n{keys}");
        Config::parse(Path::new("a"), &text, &Machine::with_cpus(vec![0, 1])).expect("parse")
    }

    /// Returns the fallback addresses of a machine on which every seed is a local address.
    fn fallbacks(keys: &str) -> Vec<String> {
        let seeds = r#"["192.0.2.1:4421", "192.0.2.2:4421", "192.0.2.3:7", "127.0.0.1:4421", "name:4421"]"#;
        let config = parse(&format!("seeds = {seeds}\n{keys}"));
        let mut addresses = AdvertisedAddresses::new(&config.cluster, &config.cluster.listen);
        addresses.add_own_seeds(|_| true);
        addresses.fallbacks()
    }

    #[test]
    fn own_seeds_are_fallbacks_only_for_a_wildcard_with_one_advertised_address() {
        assert_eq!(fallbacks("listen = '0.0.0.0'\nadvertise = '192.0.2.1:4421'"), ["192.0.2.2:4421"]);
        assert_eq!(fallbacks("listen = '0.0.0.0'\nadvertise = ['a:1', 'b:1']"), ["b:1"]);
        assert!(fallbacks("listen = '192.0.2.1'").is_empty());
    }

    #[test]
    fn network_that_is_in_only_one_of_listen_and_advertise_is_reported() {
        let mismatches = |listen: &str, advertise: &str| {
            let config = parse(&format!("listen = {listen}\nadvertise = {advertise}"));
            advertise_mismatches(&config.cluster, |address| address.ip().to_string() != "203.0.113.1")
                .concat()
        };
        let first = "'192.0.2.1:4421'";
        let both = "['192.0.2.1:4421', '[2001:db8::1]:4421']";
        assert!(mismatches(both, first).starts_with("other nodes connect only to 192.0.2.1:4421;"));
        for listen in [first, "'0.0.0.0'"] {
            assert!(mismatches(listen, both).starts_with("cluster.advertise has [2001:db8::1]:4421,"));
        }
        assert_eq!(mismatches(both, both), "");
        assert_eq!(mismatches("'::'", both), "");
        assert_eq!(mismatches("['192.0.2.1', '127.0.0.1']", first), "");
        assert_eq!(mismatches(first, "'203.0.113.1:7'"), "", "a router translates the address");
    }

    #[test]
    fn check_names_a_mistyped_address() {
        let problems = check_addresses(&parse("listen = ['127.0.0.1', '203.0.113.77']"));
        assert_eq!(problems, ["no interface has the listen address 203.0.113.77:4421"]);
    }

    #[tokio::test]
    async fn missing_address_can_be_bound_and_is_recognized() {
        let absent = SocketAddr::from(([203, 0, 113, 77], 4421));
        let present = SocketAddr::from(([127, 0, 0, 1], 4421));
        ashlar_control_server::listener::bind(absent).expect("bind missing address");
        assert!(is_missing(absent) && !is_own(absent));
        assert!(!is_missing(present) && is_own(present));
    }
}
