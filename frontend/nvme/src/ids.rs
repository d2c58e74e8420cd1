//! Newtypes for NVMe identifiers, addresses and qualified names.

use std::fmt;
use std::sync::Arc;

/// Namespace identifier (NVMe Base 2.0 §3.2.1.2).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct Nsid(pub u32);

impl Nsid {
    /// No namespace.
    pub const NONE: Nsid = Nsid(0);
    /// All namespaces of the controller.
    pub const BROADCAST: Nsid = Nsid(0xFFFF_FFFF);

    /// Returns whether the ID can identify a single namespace: not 0, FFFFFFFFh or the reserved FFFFFFFEh.
    #[must_use]
    pub const fn is_valid(self) -> bool {
        self.0 != 0 && self.0 < 0xFFFF_FFFE
    }
}

impl fmt::Display for Nsid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// Controller identifier (NVMe Base 2.0 §3.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Cntlid(pub u16);

impl Cntlid {
    /// In an admin Connect: any controller, the dynamic model (NVMe Base 2.0 §6.3).
    pub const DYNAMIC: Cntlid = Cntlid(0xFFFF);
    /// In an admin Connect to the static model: any available controller.
    pub const STATIC_ANY: Cntlid = Cntlid(0xFFFE);
    /// First reserved controller ID (NVMe Base 2.0 §3.1).
    pub const RESERVED_FROM: u16 = 0xFFF0;
}

impl fmt::Display for Cntlid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// Queue identifier; 0 is the admin queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Qid(pub u16);

impl Qid {
    /// The admin queue.
    pub const ADMIN: Qid = Qid(0);

    /// Returns whether this is the admin queue.
    #[must_use]
    pub const fn is_admin(self) -> bool {
        self.0 == 0
    }
}

impl fmt::Display for Qid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// Command identifier, unique among a queue's outstanding commands. FFFFh is not used (NVMe Base 2.0
/// §3.3.3.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct CommandId(pub u16);

/// Logical block address, in logical blocks of the namespace's format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct Lba(pub u64);

/// NQN of the well-known discovery subsystem (NVMe Base 2.0 §4.5).
pub const DISCOVERY_NQN: &str = "nqn.2014-08.org.nvmexpress.discovery";

/// Longest NQN in bytes, without the terminator (NVMe Base 2.0 §4.5).
pub const NQN_MAX: usize = 223;

/// Size of an NQN field in bytes.
pub const NQN_FIELD: usize = 256;

const UUID_PREFIX: &str = "nqn.2014-08.org.nvmexpress:uuid:";

/// Error parsing an NQN.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NqnError {
    #[error("the NQN is empty")]
    Empty,
    /// Longer than [`NQN_MAX`] bytes, or a field without its terminator.
    #[error("the NQN has {0} bytes, at most {NQN_MAX} are allowed")]
    TooLong(usize),
    /// Invalid UTF-8 or control characters.
    #[error("the NQN contains invalid UTF-8 or control characters")]
    NotText,
    /// Not `nqn.yyyy-mm.reverse.domain[:name]`.
    #[error("the NQN {0:?} does not have the form nqn.yyyy-mm.reverse.domain[:name]")]
    Form(String),
    /// `…:uuid:` not followed by a UUID.
    #[error("the NQN {0:?} does not end in a UUID after \":uuid:\"")]
    Uuid(String),
}

/// NVMe Qualified Name, valid by construction and cheap to clone.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Nqn(Arc<str>);

impl Nqn {
    /// Parses and validates an NQN according to NVMe Base 2.0 §4.5.
    pub fn parse(text: &str) -> Result<Nqn, NqnError> {
        if text.is_empty() {
            return Err(NqnError::Empty);
        }
        if text.len() > NQN_MAX {
            return Err(NqnError::TooLong(text.len()));
        }
        if text.chars().any(char::is_control) {
            return Err(NqnError::NotText);
        }
        if !has_date_form(text) {
            return Err(NqnError::Form(text.to_owned()));
        }
        if let Some(uuid) = text.strip_prefix(UUID_PREFIX)
            && !is_uuid(uuid)
        {
            return Err(NqnError::Uuid(text.to_owned()));
        }
        Ok(Nqn(Arc::from(text)))
    }

    /// Parses a zero-terminated NQN field, ignoring bytes after the terminator.
    pub fn from_field(field: &[u8; NQN_FIELD]) -> Result<Nqn, NqnError> {
        let len = field.iter().position(|&b| b == 0).unwrap_or(field.len());
        if len > NQN_MAX {
            return Err(NqnError::TooLong(len));
        }
        let text =
            std::str::from_utf8(field.get(..len).unwrap_or_default()).map_err(|_| NqnError::NotText)?;
        Nqn::parse(text)
    }

    /// Encodes the NQN as a zero-padded field.
    #[must_use]
    pub fn to_field(&self) -> [u8; NQN_FIELD] {
        let mut field = [0; NQN_FIELD];
        for (to, from) in field.iter_mut().zip(self.0.bytes()) {
            *to = from;
        }
        field
    }

    /// Returns the well-known NQN of the discovery subsystem.
    #[must_use]
    pub fn discovery() -> Nqn {
        Nqn(Arc::from(DISCOVERY_NQN))
    }

    /// Builds `nqn.2014-08.org.nvmexpress:uuid:…` from a UUID's 16 bytes in printed order.
    #[must_use]
    pub fn from_uuid(uuid: [u8; 16]) -> Nqn {
        use std::fmt::Write;
        let mut text = String::from(UUID_PREFIX);
        for (i, byte) in uuid.iter().enumerate() {
            if matches!(i, 4 | 6 | 8 | 10) {
                text.push('-');
            }
            // Writing into a String never fails.
            let _ = write!(text, "{byte:02x}");
        }
        Nqn(Arc::from(text))
    }

    /// Returns whether this is the well-known discovery NQN.
    #[must_use]
    pub fn is_discovery(&self) -> bool {
        &*self.0 == DISCOVERY_NQN
    }

    /// Returns the NQN as a string.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

fn has_date_form(text: &str) -> bool {
    let Some(rest) = text.strip_prefix("nqn.") else { return false };
    let Some((date, domain)) = rest.split_once('.') else { return false };
    let Some((year, month)) = date.split_once('-') else { return false };
    let is_number =
        |text: &str, digits: usize| text.len() == digits && text.bytes().all(|byte| byte.is_ascii_digit());
    is_number(year, 4) && is_number(month, 2) && !domain.is_empty() && !domain.starts_with(':')
}

/// Length of a UUID in text form, with and without its hyphens.
const UUID_CHARS: usize = 36;
const UUID_DIGITS: usize = 32;
/// Length of the UUID prefix that redaction keeps, enough to distinguish hosts.
const UUID_CHARS_SHOWN: usize = 8;

/// Redacts all but the start of a host NQN's trailing UUID. The full NQN acts as an access credential, so logs and
/// read-only users get this form. NQNs without a UUID are not considered secret and are returned unchanged.
#[must_use]
pub fn redact_host_nqn(host_nqn: &str) -> String {
    let length = if has_uuid_without_hyphens(host_nqn) { UUID_DIGITS } else { UUID_CHARS };
    let parts = host_nqn.len().checked_sub(length).and_then(|start| host_nqn.split_at_checked(start));
    match parts {
        Some((prefix, uuid)) if is_uuid(uuid) => format!("{prefix}{}…", &uuid[..UUID_CHARS_SHOWN]),
        _ => host_nqn.to_owned(),
    }
}

/// Returns whether an NQN has the UUID form, but without hyphens. Linux accepts that, and scripts that use the machine
/// ID write it.
pub fn has_uuid_without_hyphens(nqn: &str) -> bool {
    nqn.split_once(UUID_PREFIX).is_some_and(|(_, uuid)| uuid.len() == UUID_DIGITS && is_uuid(uuid))
}

/// The beginnings of the host NQNs that Ashlar generates for attachments. Each ends with the attachment's UUID.
const ATTACHMENT_PREFIXES: [&str; 2] = ["nqn.2026-01.io.ashlar:host.", "nqn.2026-01.io.ashlar:csi."];

/// Returns the UUID of an attachment, or `None` for any other host NQN.
pub(crate) fn attachment_id(host: &Nqn) -> Option<HostId> {
    let rest = ATTACHMENT_PREFIXES.iter().find_map(|prefix| host.as_str().strip_prefix(prefix))?;
    let (_, id) = rest.rsplit_once('.')?;
    uuid::Uuid::try_parse(id).ok().map(HostId::from)
}

/// Returns whether Ashlar has generated a host NQN for one use of a volume by one machine.
pub fn is_attachment(host: &Nqn) -> bool {
    attachment_id(host).is_some()
}

fn is_uuid(text: &str) -> bool {
    [UUID_CHARS, UUID_DIGITS].contains(&text.len()) && uuid::Uuid::try_parse(text).is_ok()
}

impl fmt::Display for Nqn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for Nqn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Nqn({})", self.0)
    }
}

impl AsRef<str> for Nqn {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

impl std::str::FromStr for Nqn {
    type Err = NqnError;

    fn from_str(text: &str) -> Result<Nqn, NqnError> {
        Nqn::parse(text)
    }
}

/// Host identifier, 128 bits as over Fabrics (NVMe Base 2.0 §5.27.1.25). Serialized as a UUID, like
/// `/etc/nvme/hostid`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
#[serde(from = "uuid::Uuid", into = "uuid::Uuid")]
pub struct HostId(pub [u8; 16]);

impl From<uuid::Uuid> for HostId {
    fn from(uuid: uuid::Uuid) -> Self {
        Self(uuid.into_bytes())
    }
}

impl From<HostId> for uuid::Uuid {
    fn from(host: HostId) -> Self {
        Self::from_bytes(host.0)
    }
}

impl HostId {
    /// Returns a hash of the identifier and the host's NQN. Hosts choose their identifiers, and may choose the same.
    #[must_use]
    pub fn qualified(self, host: &Nqn) -> uuid::Uuid {
        uuid::Uuid::new_v5(&self.into(), host.as_str().as_bytes())
    }

    /// Returns whether the identifier is all zero, which is invalid over Fabrics (NVMe Base 2.0 §6.3).
    #[must_use]
    pub fn is_zero(&self) -> bool {
        self.0 == [0; 16]
    }
}

/// Namespace globally unique identifier: vendor extension, OUI, extension; big-endian (NVMe Base 2.0 §4.5.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct Nguid(pub [u8; 16]);

/// IEEE extended unique identifier, big-endian; zero when there is no OUI (NVME N2).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct Eui64(pub [u8; 8]);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redaction_truncates_only_trailing_uuids() {
        let name = |end: &str| format!("nqn.2014-08.org.nvmexpress:uuid:47c4e13d{end}");
        assert_eq!(redact_host_nqn(&name("-648a-4739-83f5-b6323569d949")), name("…"));
        let bare = Nqn::parse(&name("648a473983f5b6323569d949")).expect("a UUID needs no hyphens");
        assert_eq!(redact_host_nqn(bare.as_str()), name("…"));
        for other in ["nqn.2026-01.example:host-1", "*", "", "ä-648a-4739-83f5-b6323569d9490123456"] {
            assert_eq!(redact_host_nqn(other), other);
        }
    }
}
