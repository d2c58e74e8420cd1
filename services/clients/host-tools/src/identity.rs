//! Derives a host NQN and host identifier that are stable for a machine.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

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

/// The paths of the machine's identity files, so that tests can substitute them. Each is read only if it is needed.
#[derive(Debug, Clone)]
pub(crate) struct IdentityFiles {
    /// nvme-cli uses this one and the next too.
    hostnqn: PathBuf,
    hostid: PathBuf,
    machine_id: PathBuf,
}

/// Returns the value in a file, or `None` if it is missing. Any other fallback would silently change the identity.
fn read_optional(path: &Path) -> Outcome<Option<String>> {
    match ashlar_text_file::read_value(path) {
        Ok(value) => Ok(Some(value.as_str().to_owned())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Failure::usage(format!("reading {}", path.display()), error)
            .hint("correct the file, or delete it to derive the value from the machine ID")),
    }
}

impl IdentityFiles {
    pub(crate) fn system() -> Self {
        Self::under(Path::new("/etc"))
    }

    fn under(directory: &Path) -> Self {
        Self {
            hostnqn: directory.join("nvme/hostnqn"),
            hostid: directory.join("nvme/hostid"),
            machine_id: directory.join("machine-id"),
        }
    }

    /// Resolves the NQN from the argument, then `/etc/nvme`, then the machine ID. Falls back to a random one.
    pub(crate) fn nqn(&self, chosen: Option<&str>) -> Outcome<Nqn> {
        let stored = if chosen.is_none() { read_optional(&self.hostnqn)? } else { None };
        let Some(text) = chosen.or(stored.as_deref()) else {
            return Ok(Nqn::from_uuid(self.machine_uuid().unwrap_or_else(Uuid::new_v4).into_bytes()));
        };
        let source = if chosen.is_some() { "--host-nqn" } else { "/etc/nvme/hostnqn" };
        Nqn::parse(text).map_err(|error| Failure::usage(format!("reading the host NQN from {source}"), error))
    }

    /// Resolves the NQN and the host identifier in the same order.
    pub(crate) fn identity(&self, nqn: Option<&str>, id: Option<&str>) -> Outcome<Identity> {
        let nqn = self.nqn(nqn)?;
        let machine = self.machine_uuid().unwrap_or_else(Uuid::new_v4);
        let stored_id = if id.is_none() { read_optional(&self.hostid)? } else { None };
        let id_text = id.or(stored_id.as_deref());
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
        self.hostnqn.exists() || self.machine_uuid().is_some()
    }

    /// The file is empty in an image that has never booted (machine-id(5)).
    fn machine_uuid(&self) -> Option<Uuid> {
        let text = ashlar_text_file::read_value(&self.machine_id).ok()?;
        Some(Uuid::new_v5(&MACHINE_ID_NAMESPACE, text.as_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tempfile::TempDir;

    use super::*;

    struct Machine(TempDir);

    impl Machine {
        fn with_hostnqn(self, text: &str) -> Self {
            fs::create_dir(self.0.path().join("nvme")).expect("create directory");
            fs::write(self.0.path().join("nvme/hostnqn"), text).expect("write file");
            self
        }

        fn identity(&self, nqn: Option<&str>, id: Option<&str>) -> Outcome<Identity> {
            IdentityFiles::under(self.0.path()).identity(nqn, id)
        }
    }

    fn machine() -> Machine {
        let directory = tempfile::tempdir().expect("create directory");
        fs::write(directory.path().join("machine-id"), "0123456789abcdef0123456789abcdef\n")
            .expect("write file");
        Machine(directory)
    }

    #[test]
    fn unusable_file_is_never_replaced_by_another_nqn() {
        for text in ["", "\n", "n\0q\0n\0", "nqn.2024-01.example:a\nnqn.2024-01.example:b"] {
            let failure = machine().with_hostnqn(text).identity(None, None).expect_err(text);
            assert!(failure.to_string().contains("nvme/hostnqn"), "{failure}");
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
        let machine = machine().with_hostnqn(&format!("\u{feff}\r\n{NQN_UUID_PREFIX}{uuid}\r\n"));
        let identity = machine.identity(None, None).expect("resolve identity");
        assert_eq!(identity.nqn.as_str(), format!("{NQN_UUID_PREFIX}{uuid}"));
        assert_eq!(Uuid::from_bytes(identity.id.0).to_string(), uuid);
    }

    #[test]
    fn arguments_override_files() {
        let machine = machine().with_hostnqn("");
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
