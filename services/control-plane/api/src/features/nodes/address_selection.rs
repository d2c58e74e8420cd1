//! Selects a node's addresses from what an administrator names, or from its routes to a cluster.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};

use ashlar_proto::CLUSTER_ADDRESSES_MAX;
use ipnet::IpNet;

/// Maximum number of addresses that an error lists.
const LISTED_MAX: usize = 8;

/// No address could be selected.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SelectionError {
    #[error("expected 1 to {CLUSTER_ADDRESSES_MAX} addresses or networks")]
    Count,
    #[error(
        "{0:?} is not an IP address or a network, such as 10.0.0.1 or 10.0.0.0/24; host names and ports can be \
         set only in the configuration file"
    )]
    Malformed(String),
    #[error("{0} is a wildcard; name an address of this machine, or its network")]
    Wildcard(String),
    #[error(
        "127.0.0.1 is the only loopback address that can be named, and it cannot be combined with others"
    )]
    Loopback,
    #[error("no usable address of this machine matches {requested}; it has {}", listing(available))]
    NotFound { requested: String, available: Vec<IpAddr> },
    #[error(
        "this machine has several addresses in {network}: {}; select one with `--address`",
        listing(matches)
    )]
    Ambiguous { network: IpNet, matches: Vec<IpAddr> },
    #[error(
        "this node reaches the cluster from {0}, which is not a private address and is never selected \
         automatically; pass `--address {0}` to serve volumes on it, or name another address"
    )]
    Public(IpAddr),
}

fn listing(addresses: &[IpAddr]) -> String {
    if addresses.is_empty() {
        return "only loopback and link-local addresses".to_owned();
    }
    Vec::from_iter(addresses.iter().take(LISTED_MAX).map(IpAddr::to_string)).join(", ")
}

/// Returns whether other machines could connect to `ip`. A link-local IPv6 address would need their interface's name.
fn is_usable(ip: IpAddr) -> bool {
    !ip.is_loopback() && !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local())
}

/// Returns whether `ip` is in a range that is not routed on the Internet (RFC 1918, 4193 and 6598).
fn is_private(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_private() || matches!(ip.octets(), [100, 64..=127, ..]),
        IpAddr::V6(ip) => ip.is_unique_local(),
    }
}

/// Returns the one of the `local` addresses that each item of `requested` stands for. The result is empty for
/// `127.0.0.1`, on which a node listens anyway.
pub(crate) fn select_named(requested: &[String], local: &[IpAddr]) -> Result<Vec<IpAddr>, SelectionError> {
    if !(1..=CLUSTER_ADDRESSES_MAX).contains(&requested.len()) {
        return Err(SelectionError::Count);
    }
    let mut available = Vec::from_iter(local.iter().copied().filter(|ip| is_usable(*ip)));
    available.sort_unstable();
    available.dedup();
    let mut selected = Vec::new();
    for text in requested {
        let network = text.parse::<IpNet>().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
        let network = network.map_err(|_| SelectionError::Malformed(text.clone()))?;
        if network.addr().is_unspecified() || network.prefix_len() == 0 {
            return Err(SelectionError::Wildcard(text.clone()));
        }
        if network.addr().is_loopback() {
            let is_default = requested.len() == 1 && network.contains(&IpAddr::V4(Ipv4Addr::LOCALHOST));
            return if is_default { Ok(Vec::new()) } else { Err(SelectionError::Loopback) };
        }
        let matches = Vec::from_iter(available.iter().copied().filter(|ip| network.contains(ip)));
        match matches[..] {
            [] => return Err(SelectionError::NotFound { requested: text.clone(), available }),
            [ip] if selected.contains(&ip) => {}
            [ip] => selected.push(ip),
            _ => return Err(SelectionError::Ambiguous { network, matches }),
        }
    }
    Ok(selected)
}

/// Returns the private ones of the `sources` from which a node reaches a cluster, in the same order.
pub(crate) fn select_routed(sources: &[IpAddr]) -> Result<Vec<IpAddr>, SelectionError> {
    let mut selected = Vec::new();
    for &ip in sources {
        if is_private(ip) && !selected.contains(&ip) {
            selected.push(ip);
        }
    }
    match sources.iter().find(|ip| !ip.is_loopback()) {
        Some(&public) if selected.is_empty() => Err(SelectionError::Public(public)),
        _ => Ok(selected),
    }
}

/// Returns the source address of this machine's route to `address`, which is `HOST:PORT`. Sends nothing to it.
pub(crate) async fn route_source(address: &str) -> Option<IpAddr> {
    tokio::net::lookup_host(address).await.ok()?.find_map(|peer| source_towards(peer).ok())
}

/// Connecting a UDP socket makes the kernel choose a route, without sending a packet.
fn source_towards(peer: SocketAddr) -> io::Result<IpAddr> {
    let socket = UdpSocket::bind(if peer.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
    socket.connect(peer)?;
    Ok(socket.local_addr()?.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(addresses: &str) -> Vec<IpAddr> {
        addresses.split_whitespace().map(|text| text.parse().expect("parse address")).collect()
    }

    fn named(requested: &str) -> Result<Vec<IpAddr>, SelectionError> {
        let local = parse("127.0.0.1 203.0.113.5 172.17.0.1 10.0.0.1 10.1.0.1 fe80::1 fd00::1");
        select_named(&Vec::from_iter(requested.split_whitespace().map(str::to_owned)), &local)
    }

    #[test]
    fn named_addresses_and_networks_keep_their_order() {
        for (requested, expected) in [
            ("10.1.0.0/24 10.0.0.1", "10.1.0.1 10.0.0.1"),
            ("10.0.0.7/24 10.0.0.1", "10.0.0.1"),
            ("fd00::/64 203.0.113.5", "fd00::1 203.0.113.5"),
            ("127.0.0.1", ""),
        ] {
            assert_eq!(named(requested).expect(requested), parse(expected));
        }
    }

    #[test]
    fn unusable_names_are_refused_with_their_reason() {
        for (requested, expected) in [
            ("", "expected 1 to 4"),
            ("0.0.0.0", "wildcard"),
            ("::", "wildcard"),
            ("1.0.0.0/0", "wildcard"),
            ("10.0.0.1:4421", "not an IP address"),
            ("10.0.0.2", "it has 10.0.0.1, 10.1.0.1,"),
            ("fe80::1", "no usable address"),
            ("10.0.0.0/8", "several addresses in 10.0.0.0/8: 10.0.0.1, 10.1.0.1;"),
            ("10.0.0.1 127.0.0.1", "loopback"),
        ] {
            let error = named(requested).expect_err(requested).to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn routes_never_select_a_public_address() {
        for (sources, expected) in [
            ("10.1.0.2 203.0.113.5 fd00::2 10.1.0.2 100.64.0.2", "10.1.0.2 fd00::2 100.64.0.2"),
            ("127.0.0.1", ""),
        ] {
            assert_eq!(select_routed(&parse(sources)).expect(sources), parse(expected));
        }
        for public in ["203.0.113.5", "2001:db8::5", "100.128.0.1"] {
            assert!(matches!(select_routed(&parse(public)), Err(SelectionError::Public(_))));
        }
    }
}
