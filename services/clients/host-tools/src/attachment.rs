//! What `ashlar volume attach` needs from the user-space initiator: the host's NQN, and discovery with keys, which
//! nvme-cli cannot do.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use ashlar_auth::{DhchapKey, DhchapKeys};
use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_initiator::{HostConfig, discover};
use ashlar_nvme::log::DiscoveryEntry;
use ashlar_nvme::log::discovery::SubsystemType;
use futures_util::future::join_all;

use crate::data_cores::DataCores;
use crate::identity::IdentityFiles;
use crate::nvme::ascii;

/// Timeout for connecting to a portal, and for each command.
const PORTAL_TIMEOUT: Duration = Duration::from_secs(3);

/// The identity with which an attachment connects.
#[derive(Clone, Copy)]
pub struct AttachmentIdentity<'a> {
    pub nqn: &'a str,
    /// A UUID.
    pub host_id: &'a str,
    /// A DH-HMAC-CHAP secret in its text form.
    pub host_key: Option<&'a str>,
}

/// Returns the NQN of this machine, or `chosen` if it is valid.
pub fn host_nqn(chosen: Option<&str>) -> Outcome<String> {
    let files = IdentityFiles::system();
    if chosen.is_none() && !files.has_stable_nqn() {
        let failure = Failure::new(Exit::Precondition, "finding the host NQN", "this machine has no ID");
        return Err(failure.hint("run `systemd-machine-id-setup`, or write an NQN to /etc/nvme/hostnqn"));
    }
    Ok(files.nqn(chosen)?.to_string())
}

fn address_of(entry: &DiscoveryEntry) -> Option<SocketAddr> {
    if !matches!(SubsystemType::try_from(entry.subtype), Ok(SubsystemType::Nvm)) {
        return None;
    }
    let ip: IpAddr = ascii(&entry.traddr).parse().ok()?;
    Some(SocketAddr::new(ip, ascii(&entry.trsvcid).parse().ok()?))
}

/// Returns the addresses that any of `portals` lists for the subsystem whose NQN ends with `volume_id`. Portals that do
/// not respond are skipped. Blocks for up to a few seconds.
pub fn discover_paths(
    identity: AttachmentIdentity<'_>,
    volume_id: String,
    portals: BTreeSet<SocketAddr>,
) -> Outcome<BTreeSet<SocketAddr>> {
    let parse_key = |text: &str| {
        text.parse::<DhchapKey>().map_err(|error| Failure::new(Exit::Failed, "parsing a stored key", error))
    };
    let host = IdentityFiles::system().identity(Some(identity.nqn), Some(identity.host_id))?;
    let mut config = HostConfig::new(host.nqn, host.id);
    config.admin_timeout = PORTAL_TIMEOUT;
    if let Some(key) = identity.host_key {
        // With the controller's key, a discovery subsystem that does not ask for authentication would be rejected.
        config.dhchap = Some(DhchapKeys { host: parse_key(key)?, controller: None });
    }
    let cores = DataCores::start(vec![None])?;
    let addresses = cores.run(move || async move {
        let logs = join_all(portals.into_iter().map(|portal| discover(portal, &config))).await;
        let entries = logs.iter().flatten().flat_map(|log| &log.entries);
        let entries = entries.filter(|entry| ascii(&entry.subnqn).ends_with(&volume_id));
        Ok(entries.filter_map(address_of).collect())
    });
    cores.stop();
    addresses
}
