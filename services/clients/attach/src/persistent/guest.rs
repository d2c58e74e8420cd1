//! Hides the contents of a guest's disk from the host, whose LVM, md and ZFS would otherwise use them as their own.
//!
//! A udev rule keeps the host from acting on the disk by itself. Commands that scan all devices do not ask udev, so the
//! rule also adds a link that LVM's filter rejects, and removes the partitions of md and ZFS, which have no filter.
//!
//! An exclusive open would stop all three. However, Linux then fails another process's request to zero or discard a
//! range that has dirty pages, which a guest with a write-back cache would see as an I/O error.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use tonic::Status;
use uuid::Uuid;

use super::store::{remove_file, write_file};
use super::system::HEADER;
use super::{Attacher, Cluster};
use crate::host::Host;
use crate::io_error;

/// The directory in `/dev` that has a link to each guest's disk and partition.
const LINKS: &str = "ashlar-guest";

const FILTER_COMMENT: &str = "# Added by Ashlar, to keep LVM away from the disks of guests.";

/// What `blkid` calls the members of md arrays and ZFS pools.
const MEMBER_TYPES: &str = "linux_raid_member,isw_raid_member,ddf_raid_member,zfs_member";

/// The standard rules are skipped, so that the guest's labels and UUIDs get no links, and `ID_FS_TYPE` keeps the rules
/// of LVM, md and others from finding their signature. Without `nowatch`, udev would read the partitions again whenever
/// a guest stops. Proxmox VE imports pools from `/dev/disk/by-id`, so a ZFS member gets no link there. A partition
/// cannot be removed while a scan has it open, hence the repetition.
fn rules(volume: Uuid) -> String {
    let probe = format!("/sbin/blkid --probe -n {MEMBER_TYPES} -s TYPE -o value $devnode");
    let remove = "/bin/sh -c 'for attempt in 1 2 3; do partx --delete $devnode && break; sleep 1; done'";
    format!(
        r#"{HEADER}
ACTION!="remove", SUBSYSTEM=="block", ATTRS{{wwid}}=="uuid.{volume}", GOTO="ashlar_guest"
GOTO="ashlar_guest_end"
LABEL="ashlar_guest"
ENV{{UDEV_DISABLE_PERSISTENT_STORAGE_RULES_FLAG}}="1", ENV{{ID_FS_TYPE}}="ashlar_guest", OPTIONS:="nowatch"
SYMLINK+="{LINKS}/%k"
PROGRAM=="{probe}", ENV{{.ASHLAR_MEMBER}}="%c"
ENV{{DEVTYPE}}=="disk", ENV{{.ASHLAR_MEMBER}}!="zfs_member", SYMLINK+="disk/by-id/nvme-uuid.{volume}"
ENV{{DEVTYPE}}=="partition", ENV{{.ASHLAR_MEMBER}}=="?*", RUN+="{remove}"
LABEL="ashlar_guest_end"
"#
    )
}

/// Returns the lines of an LVM configuration without their comments.
fn settings(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter_map(|line| line.split('#').next())
}

fn sets_filter(text: &str) -> bool {
    let is_separator = |character: char| !character.is_ascii_alphanumeric() && character != '_';
    settings(text).flat_map(|line| line.split(is_separator)).any(|word| word == "filter")
}

/// LVM uses a device if its filter accepts any of the device's names. This finds only the usual way to accept them all.
fn accepts_everything(text: &str) -> bool {
    settings(text).any(|line| sets_filter(line) && (line.contains("a|.*|") || line.contains("a/.*/")))
}

impl<H: Host, C: Cluster> Attacher<H, C> {
    /// The name sorts before `60-persistent-storage.rules`.
    pub(super) fn guest_rules_path(&self, volume: Uuid) -> PathBuf {
        self.root.join(format!("etc/udev/rules.d/59-ashlar-guest-{volume}.rules"))
    }

    /// Must precede the attachment's record, from which the service may connect the volume at any time.
    pub(super) async fn add_guest_rules(&self, volume: Uuid) -> Result<(), Status> {
        write_file(&self.guest_rules_path(volume), rules(volume).as_bytes(), 0o644)?;
        self.reload_udev().await
    }

    pub(super) fn remove_guest_rules(&self, volume: Uuid) -> Result<(), Status> {
        remove_file(&self.guest_rules_path(volume))
    }

    /// Makes LVM reject the disks of all guests, and returns a warning if that is not possible. LVM combines the
    /// `filter` of `lvmlocal.conf` with that of `lvm.conf`, whereas a `global_filter` would replace the host's own.
    pub(super) fn extend_lvm_filter(&self) -> Option<String> {
        let failure = self.add_lvm_pattern(&format!("r|^/dev/{LINKS}/|")).err()?;
        Some(format!("LVM commands on this host can see the disks of guests: {}", failure.message()))
    }

    fn add_lvm_pattern(&self, pattern: &str) -> Result<(), Status> {
        let directory = self.root.join("etc/lvm");
        // With a devices file, LVM uses only the devices in it, and warns about any filter.
        if !directory.exists() || directory.join("devices/system.devices").exists() {
            return Ok(());
        }
        let path = directory.join("lvmlocal.conf");
        let path = fs::canonicalize(&path).unwrap_or(path);
        let local = match fs::read_to_string(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
            text => text.map_err(io_error(format!("read {}", path.display())))?,
        };
        let main = fs::read_to_string(directory.join("lvm.conf")).unwrap_or_default();
        if !settings(&local).chain(settings(&main)).any(|line| line.contains(pattern)) {
            if sets_filter(&local) {
                return Err(Status::failed_precondition(format!(
                    "{} already sets a filter; put \"{pattern}\" first in it",
                    path.display()
                )));
            }
            let text = format!("{local}\n{FILTER_COMMENT}\ndevices {{\n\tfilter = [ \"{pattern}\" ]\n}}\n");
            let mode = fs::metadata(&path).map_or(0o644, |metadata| metadata.permissions().mode());
            write_file(&path, text.as_bytes(), mode)?;
        }
        if accepts_everything(&local) || accepts_everything(&main) {
            return Err(Status::failed_precondition(
                "the filter in /etc/lvm accepts every name; remove that pattern, which LVM does not need",
            ));
        }
        Ok(())
    }
}
