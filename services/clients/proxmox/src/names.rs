//! The names of disks and snapshots in Proxmox and in Ashlar.
//!
//! Proxmox allows capitals, underscores and long names, and Ashlar does not. The disk `vm-100-state-Before_Upgrade` is
//! therefore a volume with a name like `vm-100-state-before-upgrade-3f2a9c01d4e7`, and its exact name is in a label.
//! The suffix is a hash of the storage entry and the exact name. So a disk is found with one call, its device path is
//! known before it exists, and the cluster refuses the second of two concurrent allocations.
//!
//! An administrator who restores, clones or imports a volume does not know the hash, and calls it `vm-100-disk-0`. That
//! is a disk too, and gets its full name when it is first activated.

use std::fmt;
use std::str::FromStr;

use serde::Serialize;
use uuid::Uuid;

/// Longest name of a disk or a storage entry. It must fit in a label.
const NAME_BYTES_MAX: usize = ashlar_proto::names::LABEL_VALUE_BYTES_MAX;

/// Longest name of a snapshot. Proxmox allows 40 bytes.
const SNAPSHOT_BYTES_MAX: usize = 100;

/// Hexadecimal digits of the hash in a volume's name.
const HASH_DIGITS: usize = 12;

/// What is left of the 63 bytes of a volume's name for the readable part.
const READABLE_BYTES_MAX: usize = 63 - 1 - HASH_DIGITS;

/// Tells Proxmox's snapshots from those of Ashlar's policies, and lets their names start with an underscore.
const SNAPSHOT_PREFIX: &str = "pve.";

/// The snapshot of a template that its linked clones share. No snapshot of Proxmox can have this name.
pub(crate) const TEMPLATE_SNAPSHOT: &str = "pve-template";

fn check_name(text: &str, bytes_max: usize) -> Result<(), String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if text.is_empty() || text.len() > bytes_max || !text.bytes().all(is_allowed) {
        return Err(format!("expected 1 to {bytes_max} ASCII letters, digits, `-`, `_` and `.`"));
    }
    Ok(())
}

/// The name of an entry in Proxmox's `storage.cfg`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StorageId(String);

impl FromStr for StorageId {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        check_name(text, NAME_BYTES_MAX)?;
        Ok(Self(text.to_owned()))
    }
}

impl StorageId {
    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the name of the volume that holds a disk, or that shows one of its snapshots. Existing disks are found
    /// by this name, so it must never change.
    pub(crate) fn volume_name(&self, disk: &DiskName, snapshot: Option<&SnapshotName>) -> String {
        let exact = match snapshot {
            Some(snapshot) => format!("{disk}@{snapshot}"),
            None => disk.to_string(),
        };
        let mut readable = exact.to_ascii_lowercase().replace(['_', '.', '@'], "-");
        readable.truncate(READABLE_BYTES_MAX);
        let hash = Uuid::new_v5(&Uuid::NAMESPACE_URL, format!("{}:{exact}", self.0).as_bytes());
        format!("{readable}-{}", &hash.simple().to_string()[..HASH_DIGITS])
    }

    /// Returns the disk that a volume is by its name alone: `vm-100-disk-0`, with or without this entry's hash.
    pub(crate) fn disk_name(&self, volume_name: &str) -> Option<DiskName> {
        let is_hash =
            |text: &str| text.len() == HASH_DIGITS && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        match volume_name.rsplit_once('-') {
            Some((readable, hash)) if is_hash(hash) => {
                readable.parse().ok().filter(|disk| self.volume_name(disk, None) == volume_name)
            }
            _ => volume_name.parse().ok(),
        }
    }

    /// Returns the link to the device of a disk or a snapshot. It exists while that is active.
    pub fn device_path(&self, disk: &DiskName, snapshot: Option<&SnapshotName>) -> String {
        ashlar_attach::persistent::link_by_name(&self.volume_name(disk, snapshot))
    }
}

/// Proxmox's name of a disk: `vm-100-disk-0`, or `base-100-disk-0` for a template.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskName {
    kind: DiskKind,
    guest: u32,
    suffix: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DiskKind {
    Ordinary,
    Template,
}

impl FromStr for DiskName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        check_name(text, NAME_BYTES_MAX)?;
        let parse = || {
            let (prefix, rest) = text.split_once('-')?;
            let (guest, suffix) = rest.split_once('-')?;
            let kind = match prefix {
                "vm" => DiskKind::Ordinary,
                "base" => DiskKind::Template,
                _ => return None,
            };
            Some(Self { kind, guest: guest.parse().ok()?, suffix: suffix.to_owned() })
        };
        // The comparison refuses leading zeroes, which would give one disk two names.
        let name = parse().filter(|name| !name.suffix.is_empty() && name.to_string() == text);
        name.ok_or_else(|| "expected vm-VMID-NAME or base-VMID-NAME".to_owned())
    }
}

impl fmt::Display for DiskName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let prefix = match self.kind {
            DiskKind::Ordinary => "vm",
            DiskKind::Template => "base",
        };
        write!(formatter, "{prefix}-{}-{}", self.guest, self.suffix)
    }
}

impl DiskName {
    /// Returns the ID of the virtual machine or container that owns the disk.
    pub(crate) fn guest(&self) -> u32 {
        self.guest
    }

    pub(crate) fn is_template(&self) -> bool {
        self.kind == DiskKind::Template
    }

    pub(crate) fn to_template(&self) -> Self {
        Self { kind: DiskKind::Template, ..self.clone() }
    }

    /// Returns the unused names `vm-GUEST-disk-N` in ascending order. A template's disk keeps its number in use.
    pub(crate) fn unused(guest: u32, existing: &[Self]) -> impl Iterator<Item = Self> {
        let numbered =
            move |number| Self { kind: DiskKind::Ordinary, guest, suffix: format!("disk-{number}") };
        (0..u32::MAX)
            .map(numbered)
            .filter(|name| !existing.contains(name) && !existing.contains(&name.to_template()))
    }
}

/// Proxmox's name of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct SnapshotName(String);

impl FromStr for SnapshotName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        check_name(text, SNAPSHOT_BYTES_MAX)?;
        Ok(Self(text.to_owned()))
    }
}

impl fmt::Display for SnapshotName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

impl SnapshotName {
    pub(crate) fn in_ashlar(&self) -> String {
        format!("{SNAPSHOT_PREFIX}{self}")
    }

    /// Returns `None` for a snapshot that Proxmox has not taken.
    pub(crate) fn from_ashlar(name: &str) -> Option<Self> {
        name.strip_prefix(SNAPSHOT_PREFIX)?.parse().ok()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use ashlar_proto::names::{Name, check_snapshot_name};

    use super::*;

    fn parse<T: FromStr<Err = String>>(text: &str) -> T {
        text.parse().expect("name is valid")
    }

    #[test]
    fn similar_names_get_distinct_valid_volume_names() {
        let long = format!("vm-999999999-state-{}", "x".repeat(60));
        let disks = [
            "vm-100-disk-0",
            "base-100-disk-0",
            "vm-100-cloudinit",
            "vm-100-fleece-0",
            "vm-100-state-Before_Upgrade",
            "vm-100-state-before_upgrade",
            "vm-100-state-before-upgrade",
            "vm-100-disk-0-a",
            &format!("{long}1"),
            &format!("{long}2"),
        ];
        let mut seen = BTreeSet::new();
        for storage in ["fast", "Fast"].map(parse::<StorageId>) {
            for disk in disks {
                for snapshot in [None, Some(parse("a")), Some(parse("__migration__"))] {
                    let name = storage.volume_name(&parse(disk), snapshot.as_ref());
                    Name::parse(&name).expect("Ashlar accepts the name");
                    assert!(seen.insert(name), "{disk} has the name of another volume");
                }
            }
        }
    }

    /// Disks are looked up by these names, also after a restore from a backup.
    #[test]
    fn volume_names_are_stable() {
        let name = parse::<StorageId>("fast").volume_name(&parse("vm-100-state-Before_Upgrade"), None);
        assert_eq!(name, "vm-100-state-before-upgrade-1555fc095403");
    }

    #[test]
    fn malformed_disk_names_are_refused() {
        for text in
            ["", "vm-100", "vm-100-", "vm-0100-a", "vm-x-a", "subvol-100-a", "vm-1-a/b", "vm-1-a@b", "vm-1-é"]
        {
            assert!(text.parse::<DiskName>().is_err(), "{text}");
        }
    }

    #[test]
    fn unused_names_skip_the_disks_and_templates_of_the_guest() {
        let existing = ["vm-100-disk-0", "base-100-disk-1", "vm-101-disk-2", "vm-100-disk-3"].map(parse);
        let unused = Vec::from_iter(DiskName::unused(100, &existing).take(2));
        assert_eq!(unused, ["vm-100-disk-2", "vm-100-disk-4"].map(parse::<DiskName>));
    }

    #[test]
    fn snapshot_names_are_kept_exactly() {
        for name in ["Before_Upgrade", "__migration__"].map(parse::<SnapshotName>) {
            check_snapshot_name(&name.in_ashlar()).expect("Ashlar accepts the name");
            assert_eq!(SnapshotName::from_ashlar(&name.in_ashlar()), Some(name));
        }
        assert_eq!(SnapshotName::from_ashlar(TEMPLATE_SNAPSHOT), None);
    }
}
