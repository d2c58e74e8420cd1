//! Keeps a copy of an LVM physical volume, or of another member of a group of disks, from replacing its original.
//!
//! At boot, udev assembles such a group from the first device that appears with each member's UUID. That could be an
//! attached clone, and the host would then run on old data without an error.

use tonic::Status;

use super::system::REQUEST_TIMEOUT;
use super::{Attacher, Cluster, Lifetime, Record};
use crate::host::{Disk, Host};
use crate::{io_error, paths};

/// A block device that udev has identified as a member of a group.
#[derive(Debug)]
struct Member<'a> {
    /// The path in sysfs, which for a partition includes its disk.
    path: &'a str,
    uuid: &'a str,
}

impl<'a> Member<'a> {
    /// Parses one device in the output of `udevadm info --export-db`.
    fn parse(device: &'a str) -> Option<Self> {
        let property = |prefix: &str| device.lines().find_map(|line| line.strip_prefix(prefix));
        let uuid = match property("E: ID_FS_TYPE=")? {
            "LVM2_member" => property("E: ID_FS_UUID=")?,
            // For md, Btrfs and ZFS, the main UUID is that of the group.
            _ => property("E: ID_FS_UUID_SUB=")?,
        };
        Some(Self { path: property("P: ")?, uuid })
    }

    fn is_on(&self, disk: &Disk) -> bool {
        self.path.split('/').any(|name| name == disk.name)
    }
}

/// Returns the name of a device that has the same member UUID as `disk` or one of its partitions, and is not on one of
/// the `ignored` disks.
fn find_original<'a>(database: &'a str, disk: &Disk, ignored: &[Disk]) -> Option<&'a str> {
    let members = database.split("\n\n").filter_map(Member::parse);
    let (own, mut others): (Vec<_>, Vec<_>) = members.partition(|member| member.is_on(disk));
    others.retain(|other| !ignored.iter().any(|disk| other.is_on(disk)));
    let original = others.iter().find(|other| own.iter().any(|member| member.uuid == other.uuid))?;
    original.path.rsplit('/').next()
}

impl<H: Host, C: Cluster> Attacher<H, C> {
    /// Makes an attachment outlast reboots. Limits it to this boot instead, and returns a warning, if its disk is a
    /// copy of one that the host will have at the next.
    pub(super) async fn persist_unless_duplicate(
        &self,
        record: &mut Record,
        disk: &Disk,
    ) -> Result<Option<String>, Status> {
        // udev may still be probing the partitions.
        self.settle_udev().await;
        let database = self.host.run("udevadm", &["info", "--export-db"], REQUEST_TIMEOUT).await;
        let database = database.map_err(io_error("run udevadm info"))?.stdout;
        let mut temporary = Vec::new();
        for other in self.store.records()? {
            if other.lifetime == Lifetime::UntilReboot {
                temporary.extend(paths::disk(&self.host, other.volume)?);
            }
        }
        let original = find_original(&database, disk, &temporary);
        record.lifetime = if original.is_some() { Lifetime::UntilReboot } else { Lifetime::UntilDetached };
        self.store.save(record)?;
        let Some(original) = original else { return Ok(None) };
        Ok(Some(format!(
            "the volume has the same UUID as /dev/{original} and could be activated in its place at boot, so it stays \
             attached only until the next reboot; to keep it, change its UUIDs, for LVM with `vgimportclone`, and \
             repeat this command"
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_of_members_are_found_but_not_their_siblings_or_plain_file_systems() {
        let database = [
            ("sda/sda1", "LVM2_member", "pv", None),
            ("nvme1n1/nvme1n1p1", "LVM2_member", "pv", None),
            ("sdb", "linux_raid_member", "array", Some("first")),
            ("nvme2n1", "linux_raid_member", "array", Some("second")),
            ("nvme3n1", "linux_raid_member", "array", Some("first")),
            ("sdc", "ext4", "files", None),
            ("nvme4n1", "ext4", "files", None),
        ];
        let database = database.map(|(path, kind, uuid, member)| {
            let member = member.map(|uuid| format!("E: ID_FS_UUID_SUB={uuid}\n")).unwrap_or_default();
            format!("P: /devices/block/{path}\nE: ID_FS_TYPE={kind}\nE: ID_FS_UUID={uuid}\n{member}")
        });
        let database = database.join("\n");
        let disk =
            |name: &str| Disk { name: name.to_owned(), number: String::new(), bytes: 1, overlay: None };
        assert_eq!(find_original(&database, &disk("nvme1n1"), &[]), Some("sda1"));
        assert_eq!(find_original(&database, &disk("nvme1n1"), &[disk("sda")]), None);
        assert_eq!(find_original(&database, &disk("nvme2n1"), &[]), None);
        assert_eq!(find_original(&database, &disk("nvme3n1"), &[]), Some("sdb"));
        assert_eq!(find_original(&database, &disk("nvme4n1"), &[]), None);
    }
}
