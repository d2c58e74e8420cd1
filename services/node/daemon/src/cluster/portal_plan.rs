//! Decides which portals a node registers with its cluster, and their PORTIDs (NVME N13).

use std::net::{IpAddr, SocketAddr};

use ashlar_auth::Requirement;
use ashlar_target::inventory::Portal;

use super::discovery::PORT_IDS;
use crate::config::{Config, PortalSettings};

/// One of the portals of a configuration.
#[derive(Debug, Clone, Copy)]
pub(super) struct PlannedPortal {
    pub(super) portal: Portal,
    /// The IP address under which other nodes list it, if they do. Never a wildcard.
    pub(super) registered_ip: Option<IpAddr>,
}

/// Returns the IP address at which hosts reach a portal, if it is known. A wildcard stands for the cluster address.
fn host_ip(config: &Config, settings: &PortalSettings) -> Option<IpAddr> {
    if settings.discovery_only {
        return None;
    }
    let cluster = &config.cluster;
    let advertised = cluster.advertise.first().and_then(|address| address.parse::<SocketAddr>().ok());
    let candidates =
        [Some(settings.advertise.unwrap_or(settings.listen)), cluster.listen.first().copied(), advertised];
    candidates.into_iter().flatten().map(|address| address.ip()).find(|ip| !ip.is_unspecified())
}

/// Returns the portals in configuration order. The PORTIDs of registered ones count up from 1, which matches how other
/// nodes number them. The others count down from the end of the range.
pub(super) fn plan_portals(config: &Config) -> Vec<PlannedPortal> {
    // Beside other portals, one on a loopback address is meant for local hosts.
    let is_local =
        config.portals.iter().filter_map(|portal| host_ip(config, portal)).all(|ip| ip.is_loopback());
    let mut registered = 1..;
    let mut others = (1..PORT_IDS).rev();
    let mut portals = Vec::new();
    for settings in &config.portals {
        let PortalSettings { listen, advertise, discovery_only, require_tls } = *settings;
        let tls = if require_tls { Requirement::Required } else { Requirement::Optional };
        let registered_ip = host_ip(config, settings).filter(|ip| is_local || !ip.is_loopback());
        let port_id = if registered_ip.is_some() { registered.next() } else { others.next() };
        // The range holds twice the maximum number of portals, so it is never exhausted.
        let portal = Portal { listen, advertise, port_id: port_id.unwrap_or(PORT_IDS), discovery_only, tls };
        portals.push(PlannedPortal { portal, registered_ip });
    }
    portals
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::config::Machine;

    fn registered(text: &str, assigned: &[IpAddr]) -> Vec<String> {
        let config = Config::parse(Path::new("a"), text, &Machine::with_cpus(vec![0, 1])).expect("parse");
        let portals = plan_portals(&config.with_addresses(assigned)).into_iter();
        let describe =
            |planned: PlannedPortal| Some(format!("{} {}", planned.portal.port_id, planned.registered_ip?));
        portals.filter_map(describe).collect()
    }

    #[test]
    fn loopback_portal_is_registered_only_if_there_is_no_other() {
        assert_eq!(registered("", &[]), ["1 127.0.0.1"]);
        assert_eq!(registered("", &[[10, 0, 0, 1].into()]), ["1 10.0.0.1"]);
    }

    #[test]
    fn wildcard_portal_is_registered_with_the_cluster_address() {
        let wildcard = "[[portal]]\nlisten = '0.0.0.0'\n";
        assert_eq!(registered(wildcard, &[[10, 0, 0, 1].into()]), ["1 10.0.0.1"]);
        let text = format!("{wildcard}[cluster]\nlisten = '0.0.0.0'\nadvertise = '10.0.0.2:4421'");
        assert_eq!(registered(&text, &[]), ["1 10.0.0.2"]);
    }
}
