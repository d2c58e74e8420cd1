//! Which hosts have access to a volume, joined from the volume and the host credentials.
//!
//! A credential lets its host attach the volume. Only the attachment adds an NQN to the volume, and that NQN contains
//! the name of the credential. A host that uses nvme-cli has no credential, and is known only by its NQN.

use std::collections::BTreeMap;
use std::time::SystemTime;

use ashlar_client::display::host_name;
use ashlar_proto::v1::{Credential, Volume};

#[derive(Default)]
pub(crate) struct HostAccess {
    /// The NQNs under which the host may connect, or is being revoked. That of an attachment is a secret.
    pub(crate) nqns: Vec<String>,
    /// The credentials that may attach the volume. Those of the cluster and of a project can have the same name.
    pub(crate) credentials: Vec<Credential>,
}

/// Returns the hosts by the name that RevokeHost accepts.
pub(crate) fn hosts_of(volume: &Volume, credentials: &[Credential]) -> BTreeMap<String, HostAccess> {
    let mut hosts = BTreeMap::<String, HostAccess>::new();
    for nqn in volume.host_nqns.iter().chain(&volume.revoking_host_nqns) {
        hosts.entry(host_name(nqn).to_owned()).or_default().nqns.push(nqn.clone());
    }
    for credential in credentials.iter().filter(|credential| may_attach(credential, volume)) {
        let name = &credential.display_name;
        let bare_name = name.split_once('/').map_or(name.as_str(), |(_project, name)| name);
        hosts.entry(bare_name.to_owned()).or_default().credentials.push(credential.clone());
    }
    hosts
}

pub(crate) fn may_attach(credential: &Credential, volume: &Volume) -> bool {
    credential.volumes.iter().any(|listed| listed.uid == volume.uid)
}

pub(crate) fn has_expired(credential: &Credential, now: SystemTime) -> bool {
    credential
        .expire_time
        .and_then(|time| SystemTime::try_from(time).ok())
        .is_some_and(|expiry| expiry <= now)
}

#[cfg(test)]
mod tests {
    use ashlar_proto::v1::CredentialVolume;

    use super::*;

    #[test]
    fn attachment_and_credential_are_one_host() {
        let credential = |name: &str, uid: &str| Credential {
            display_name: name.to_owned(),
            volumes: vec![CredentialVolume { uid: uid.to_owned(), ..CredentialVolume::default() }],
            ..Credential::default()
        };
        let volume = Volume {
            uid: "db".to_owned(),
            host_nqns: vec!["nqn.2026-01.io.ashlar:host.web1.0123.4567".to_owned()],
            revoking_host_nqns: vec!["nqn.plain".to_owned()],
            ..Volume::default()
        };
        let credentials =
            [credential("shop/web1", "db"), credential("web2", "db"), credential("web3", "logs")];
        let hosts = hosts_of(&volume, &credentials);
        let counts =
            hosts.iter().map(|(name, host)| (name.as_str(), host.nqns.len(), host.credentials.len()));
        assert_eq!(Vec::from_iter(counts), [("nqn.plain", 1, 0), ("web1", 1, 1), ("web2", 0, 1)]);
    }
}
