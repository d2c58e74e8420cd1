//! Derives a host NQN and host identifier that are stable for a machine.

use std::fs;
use std::path::Path;

use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_nvme::ids::{HostId, Nqn};
use uuid::Uuid;

/// UUID namespace (RFC 9562 §6.6) for hashing the machine ID, which machine-id(5) says must not be exposed on the
/// network.
const MACHINE_ID_NAMESPACE: Uuid = Uuid::from_u128(0x6f0b_2d53_9c1e_4f7a_8a54_3d1f_6e27_b0c9);

const NQN_UUID_PREFIX: &str = "nqn.2014-08.org.nvmexpress:uuid:";

/// Host NQN and host identifier.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) nqn: Nqn,
    pub(crate) id: HostId,
}

/// Contents of the machine's identity files, held as values so that tests can substitute them.
#[derive(Debug, Clone, Default)]
pub(crate) struct IdentityFiles {
    /// `/etc/nvme/hostnqn`, which nvme-cli uses too.
    hostnqn: Option<String>,
    /// `/etc/nvme/hostid`.
    hostid: Option<String>,
    /// `/etc/machine-id`.
    machine_id: Option<String>,
}

impl IdentityFiles {
    /// Reads the files that exist.
    pub(crate) fn read() -> Self {
        let first_line = |path: &str| {
            let text = fs::read_to_string(Path::new(path)).ok()?;
            let line = text.lines().next()?.trim();
            (!line.is_empty()).then(|| line.to_owned())
        };
        Self {
            hostnqn: first_line("/etc/nvme/hostnqn"),
            hostid: first_line("/etc/nvme/hostid"),
            machine_id: first_line("/etc/machine-id"),
        }
    }

    /// Resolves the identity from the arguments, then `/etc/nvme`, then the machine ID. Falls back to a random
    /// identity.
    pub(crate) fn identity(&self, nqn: Option<&str>, id: Option<&str>) -> Outcome<Identity> {
        let machine = self.machine_uuid();
        let nqn_text = nqn.or(self.hostnqn.as_deref());
        let nqn = match nqn_text {
            Some(text) => Nqn::parse(text).map_err(|error| {
                let source = if nqn.is_some() { "--host-nqn" } else { "/etc/nvme/hostnqn" };
                Failure::new(Exit::Usage, format!("reading the host NQN from {source}"), error)
            })?,
            None => Nqn::from_uuid(*machine.as_bytes()),
        };
        let id_text = id.or(self.hostid.as_deref());
        let id = match id_text {
            Some(text) => {
                let source = if id.is_some() { "--host-id" } else { "/etc/nvme/hostid" };
                let action = format!("reading the host identifier {text:?} from {source}");
                let uuid =
                    Uuid::parse_str(text).map_err(|error| Failure::new(Exit::Usage, &*action, error))?;
                if uuid.is_nil() {
                    return Err(Failure::new(
                        Exit::Usage,
                        action,
                        "NVMe over Fabrics requires a non-zero host identifier",
                    ));
                }
                uuid
            }
            // Derive the identifier from the NQN, because targets expect a one-to-one mapping between the two.
            None => nqn
                .as_str()
                .strip_prefix(NQN_UUID_PREFIX)
                .and_then(|text| Uuid::parse_str(text).ok())
                .unwrap_or_else(|| Uuid::new_v5(&machine, nqn.as_str().as_bytes())),
        };
        Ok(Identity { nqn, id: HostId(*id.as_bytes()) })
    }

    /// Returns whether the files determine an NQN, which is random otherwise.
    pub(crate) fn has_stable_nqn(&self) -> bool {
        self.hostnqn.is_some() || self.machine_id.is_some()
    }

    fn machine_uuid(&self) -> Uuid {
        match &self.machine_id {
            Some(text) => Uuid::new_v5(&MACHINE_ID_NAMESPACE, text.as_bytes()),
            None => Uuid::new_v4(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine() -> IdentityFiles {
        IdentityFiles {
            machine_id: Some("0123456789abcdef0123456789abcdef".into()),
            ..IdentityFiles::default()
        }
    }

    #[test]
    fn identity_is_stable_for_a_machine() {
        let first = machine().identity(None, None).expect("resolve identity");
        assert_eq!(machine().identity(None, None).expect("resolve identity"), first);
        let uuid = Uuid::from_bytes(first.id.0);
        assert_eq!(uuid.get_version_num(), 5);
        assert_eq!(first.nqn.as_str(), format!("{NQN_UUID_PREFIX}{uuid}"));
        assert!(!first.nqn.as_str().contains("0123456789abcdef"), "the machine-id is not sent");
    }

    #[test]
    fn nvme_cli_files_override_machine_id() {
        let uuid = "5a3b4c5d-1111-4222-8333-444455556666";
        let machine =
            IdentityFiles { hostnqn: Some(format!("{NQN_UUID_PREFIX}{uuid}")), hostid: None, ..machine() };
        let identity = machine.identity(None, None).expect("resolve identity");
        assert_eq!(identity.nqn.as_str(), format!("{NQN_UUID_PREFIX}{uuid}"));
        assert_eq!(Uuid::from_bytes(identity.id.0).to_string(), uuid);
    }

    #[test]
    fn arguments_override_files() {
        let machine = IdentityFiles { hostnqn: Some("nqn.2024-01.example:file".into()), ..machine() };
        let other = "00000000-0000-4000-8000-000000000001";
        let identity =
            machine.identity(Some("nqn.2024-01.example:argument"), Some(other)).expect("resolve identity");
        assert_eq!(identity.nqn.as_str(), "nqn.2024-01.example:argument");
        assert_eq!(Uuid::from_bytes(identity.id.0).to_string(), other);
    }

    #[test]
    fn different_nqns_get_different_identifiers() {
        let a = machine().identity(Some("nqn.2024-01.example:a"), None).expect("resolve identity");
        let b = machine().identity(Some("nqn.2024-01.example:b"), None).expect("resolve identity");
        assert_ne!(a.id, b.id);
    }

    #[test]
    fn invalid_nqn_or_id_is_usage_error() {
        for (nqn, id) in [
            (Some("iqn.2024-01.example:a"), None),
            (None, Some("no uuid")),
            (None, Some("00000000-0000-0000-0000-000000000000")),
        ] {
            let failure = machine().identity(nqn, id).expect_err("invalid identity");
            assert_eq!(failure.exit(), Exit::Usage);
        }
    }
}
