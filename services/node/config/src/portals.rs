//! Validates the `[[portal]]` tables.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::Range;

use toml::Spanned;

use crate::document::PortalTable;
use crate::validator::Validator;

/// Default IP address of the portal and of the cluster listener. Serving other machines is an explicit choice.
pub(super) const DEFAULT_IP: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// Default portal port (IANA: nvme).
const PORT: u16 = 4420;

/// Default port of a discovery-only portal (IANA: nvme-disc).
const DISCOVERY_PORT: u16 = 8009;

/// Maximum number of portals per node. Each adds one discovery log entry per subsystem.
const PORTALS_MAX: usize = 64;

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

/// Error parsing a socket address.
#[derive(Debug, thiserror::Error)]
#[error("{text:?} is not a valid address; expected {allowed}")]
pub(super) struct AddressError {
    text: String,
    allowed: String,
}

/// Parses `IP:PORT`. The port is optional if there is a default.
pub(super) fn address(text: &str, default_port: Option<u16>) -> Result<SocketAddr, AddressError> {
    if let Ok(address) = text.parse() {
        return Ok(address);
    }
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    match (bare.parse::<IpAddr>(), default_port) {
        (Ok(ip), Some(port)) => Ok(SocketAddr::new(ip, port)),
        _ => {
            let allowed = match default_port {
                Some(port) => {
                    format!("IP or IP:PORT, such as \"192.0.2.1:{port}\" or \"[2001:db8::1]:{port}\"")
                }
                None => "IP:PORT, such as \"127.0.0.1:9420\" or \"[::1]:9420\"".to_owned(),
            };
            Err(AddressError { text: text.to_owned(), allowed })
        }
    }
}

pub(super) fn default_portal(ip: IpAddr) -> PortalSettings {
    let listen = SocketAddr::new(ip, PORT);
    PortalSettings { listen, advertise: None, discovery_only: false, require_tls: false }
}

pub(super) fn settings(
    validator: &mut Validator<'_>,
    tables: &[Spanned<PortalTable>],
) -> Vec<PortalSettings> {
    if tables.is_empty() {
        return vec![default_portal(DEFAULT_IP)];
    }
    if let Some(table) = tables.get(PORTALS_MAX) {
        validator.reject(table.span(), format!("too many portals; the maximum is {PORTALS_MAX}"));
    }
    let mut seen: BTreeMap<SocketAddr, Range<usize>> = BTreeMap::new();
    let mut portals = Vec::new();
    for table in tables {
        let table = table.get_ref();
        let Some(portal) = portal(validator, table) else { continue };
        // Portals with port 0 get distinct ephemeral ports and never conflict.
        if portal.listen.port() != 0
            && let Some(before) = seen.insert(portal.listen, table.listen.span())
        {
            let line = validator.line(before);
            validator.reject(
                table.listen.span(),
                format!("another portal listens on {} (line {line})", portal.listen),
            );
        }
        portals.push(portal);
    }
    portals
}

/// Records an error if `listen` conflicts with a portal's address.
pub(super) fn reject_conflict(
    validator: &mut Validator<'_>,
    span: Range<usize>,
    listen: SocketAddr,
    portals: &[Spanned<PortalTable>],
    purpose: &str,
) {
    let conflict = portals.iter().find(|portal| listens_on(portal.get_ref(), listen));
    if let Some(portal) = conflict {
        let line = validator.line(portal.get_ref().listen.span());
        validator.reject(
            span,
            format!("{listen} is already used by a portal (line {line}); choose another port for {purpose}"),
        );
    }
}

/// Returns whether a portal's listen address conflicts with `other`.
fn listens_on(table: &PortalTable, other: SocketAddr) -> bool {
    let default_port = if table.discovery_only { DISCOVERY_PORT } else { PORT };
    let Ok(listen) = address(table.listen.get_ref(), Some(default_port)) else { return false };
    let is_wildcard = |address: SocketAddr| address.ip().is_unspecified();
    other.port() != 0
        && listen.port() == other.port()
        && (listen.ip() == other.ip() || is_wildcard(listen) || is_wildcard(other))
}

fn portal(validator: &mut Validator<'_>, table: &PortalTable) -> Option<PortalSettings> {
    let default_port = if table.discovery_only { DISCOVERY_PORT } else { PORT };
    let span = table.listen.span();
    let listen = validator.accept(span, address(table.listen.get_ref(), Some(default_port)))?;
    let advertise = match &table.advertise {
        None => None,
        Some(text) => {
            let port = if listen.port() == 0 { None } else { Some(listen.port()) };
            let address = validator.accept(text.span(), address(text.get_ref(), port))?;
            // NVME N13
            if address.ip().is_unspecified() || address.port() == 0 {
                validator.reject(
                    text.span(),
                    format!(
                        "hosts cannot connect to {address}; specify an address and port that they can reach"
                    ),
                );
            }
            Some(address)
        }
    };
    Some(PortalSettings {
        listen,
        advertise,
        discovery_only: table.discovery_only,
        require_tls: table.require_tls,
    })
}
