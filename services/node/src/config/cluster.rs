//! `[cluster]`: that this node takes part in a cluster.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use ashlar_control_server::links::Data;
use toml::{Spanned, Value};

use super::check::Check;
use super::document::{ClusterTable, PortalTable};
use super::portals::address;
use super::{CLUSTER_PORT, ClusterSettings, Name};

/// Longest address: that of a domain name, and its port.
const ADDRESS_BYTES_MAX: usize = 253 + 6;

/// Most keys of `topology`, and most bytes of a key or value.
const TOPOLOGY_MAX: usize = 64;

/// A key and its value, of so many, say where something stands.
///
/// # Errors
/// What is allowed.
pub(crate) fn check_topology(count: usize, pair: [&String; 2]) -> Result<(), String> {
    let is_good =
        |text: &String| (1..=TOPOLOGY_MAX).contains(&text.len()) && !text.chars().any(char::is_control);
    match count <= TOPOLOGY_MAX && pair.into_iter().all(is_good) {
        true => Ok(()),
        false => Err(format!(
            "keys and values have 1 to {TOPOLOGY_MAX} bytes, none a control character, and there are {TOPOLOGY_MAX} at most"
        )),
    }
}

pub(super) fn settings(
    check: &mut Check<'_>,
    table: Option<&Spanned<ClusterTable>>,
    portals: &[Spanned<PortalTable>],
) -> Option<ClusterSettings> {
    let table = table?.get_ref();
    let listen = check.accept(table.listen.span(), address(table.listen.get_ref(), Some(CLUSTER_PORT)));
    let data = table.insecure.as_ref().and_then(|value| insecure(check, value)).unwrap_or(Data::Sealed);
    if let Some(listen) = listen {
        check.refuse_portals_address(table.listen.span(), listen, portals, "nodes need");
    }
    let advertise = table.advertise.as_ref().and_then(|text| advertised(check, text));
    let anywhere = listen.is_some_and(|listen| listen.ip().is_unspecified());
    if anywhere && table.advertise.is_none() {
        check.refuse(
            table.listen.span(),
            "others cannot connect to this address: give advertise = \"HOST:PORT\", where they reach this node",
        );
    }
    let name = table.name.as_ref().and_then(|name| check.accept(name.span(), Name::parse(name.get_ref())));
    let topology = topology(check, &table.topology);
    Some(ClusterSettings { listen: listen?, advertise, data, name, topology })
}

fn insecure(check: &mut Check<'_>, value: &Spanned<Value>) -> Option<Data> {
    match value.get_ref() {
        Value::Boolean(false) => Some(Data::Sealed),
        Value::String(text) if text == "data" => Some(Data::Open),
        other => {
            check.refuse(
                value.span(),
                format!("invalid value {other}: expected false, or \"data\" to disable encryption of replication traffic"),
            );
            None
        }
    }
}

/// `HOST:PORT`; the host may be a name.
fn advertised(check: &mut Check<'_>, text: &Spanned<String>) -> Option<String> {
    let address = text.get_ref();
    let is_good = match address.parse::<SocketAddr>() {
        Ok(address) => !address.ip().is_unspecified() && address.port() != 0,
        Err(_) => address.rsplit_once(':').is_some_and(|(host, port)| {
            let is_host = |byte: u8| byte.is_ascii_alphanumeric() || b"-.".contains(&byte);
            address.len() <= ADDRESS_BYTES_MAX
                && !host.is_empty()
                && host.bytes().all(is_host)
                && port.parse::<u16>().is_ok_and(|port| port != 0)
        }),
    };
    if !is_good {
        let message =
            format!("{address:?} is not allowed; allowed is HOST:PORT, such as \"node1.example:4421\"");
        check.refuse(text.span(), message);
    }
    is_good.then(|| address.clone())
}

fn topology(check: &mut Check<'_>, table: &BTreeMap<String, Spanned<String>>) -> BTreeMap<String, String> {
    for (key, value) in table {
        check.accept(value.span(), check_topology(table.len(), [key, value.get_ref()]));
    }
    table.iter().map(|(key, value)| (key.clone(), value.get_ref().clone())).collect()
}
