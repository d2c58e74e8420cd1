//! Validates the `[[portal]]` tables.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;

use toml::Spanned;

use super::document::PortalTable;
use super::validation::Validator;
use super::{DEFAULT_IP, DISCOVERY_PORT, PORT, PortalSettings};

/// Maximum number of portals per node. Each adds one discovery log entry per subsystem.
const PORTALS_MAX: usize = 64;

/// Error parsing a socket address.
#[derive(Debug, thiserror::Error)]
#[error("{text:?} is not a valid address; expected {allowed}")]
pub(super) struct AddressError {
    text: String,
    allowed: &'static str,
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
                Some(_) => "IP or IP:PORT, such as \"192.0.2.1:4420\" or \"[2001:db8::1]:4420\"",
                None => "IP:PORT, such as \"127.0.0.1:9420\" or \"[::1]:9420\"",
            };
            Err(AddressError { text: text.to_owned(), allowed })
        }
    }
}

pub(super) fn settings(
    validator: &mut Validator<'_>,
    tables: &[Spanned<PortalTable>],
) -> Vec<PortalSettings> {
    if tables.is_empty() {
        let listen = SocketAddr::new(DEFAULT_IP, PORT);
        return vec![PortalSettings { listen, advertise: None, discovery_only: false, require_tls: false }];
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

/// Returns whether a portal's listen address conflicts with `other`.
pub(super) fn listens_on(table: &PortalTable, other: SocketAddr) -> bool {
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
