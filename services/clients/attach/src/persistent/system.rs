//! The udev rules and systemd units of attachments. They identify a volume by its namespace UUID, which a clone does
//! not share and a rename does not change.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tonic::Status;
use uuid::Uuid;

use super::store::{remove_file, write_file};
use super::{Attacher, Cluster, MountRecord, Record, with_hint};
use crate::filesystem::{self, LONG_TIMEOUT};
use crate::host::{CommandOutput, Disk, Host, MountPointKind};
use crate::mounts::{self, find_mount};
use crate::{SHORT_TIMEOUT, io_error, paths, run};

pub(super) const SERVICE: &str = "ashlar-attach.service";

/// A unit of its own, so that a restart of the other one disconnects nothing.
pub(super) const SHUTDOWN_SERVICE: &str = "ashlar-shutdown.service";

/// The first line of every generated file.
pub(super) const HEADER: &str =
    "# Written by `ashlar volume attach`, and removed by `ashlar volume detach`. Do not edit.";

/// Timeout for a request to systemd or udev.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_mins(2);

/// Returns the link that udev creates for every NVMe namespace.
fn link_by_id(volume: Uuid) -> String {
    format!("/dev/disk/by-id/nvme-uuid.{volume}")
}

/// Returns the link that an attached volume gets, unless another has had its name first.
pub fn link_by_name(name: &str) -> String {
    format!("/dev/ashlar/{name}")
}

/// Converts a normalized absolute path to the name of a unit without its suffix, like `systemd-escape --path`.
fn escape_path(path: &str) -> String {
    let escape = |(index, byte): (usize, u8)| match byte {
        b'/' => "-".to_owned(),
        b'.' if index > 0 => ".".to_owned(),
        b'0'..=b'9' | b'A'..=b'Z' | b'a'..=b'z' | b':' | b'_' => char::from(byte).to_string(),
        _ => format!("\\x{byte:02x}"),
    };
    path.trim_start_matches('/').bytes().enumerate().map(escape).collect()
}

/// Keeps systemd from expanding specifiers in a value.
fn literal(value: &str) -> String {
    value.replace('%', "%%")
}

fn device_unit(volume: Uuid) -> String {
    format!("{}.device", escape_path(&link_by_id(volume)))
}

fn mount_unit(directory: &Path) -> String {
    format!("{}.mount", escape_path(&directory.to_string_lossy()))
}

fn link_rules(volume: Uuid, name: &str) -> String {
    let block = r#"ACTION!="remove", SUBSYSTEM=="block""#;
    format!(
        r#"{HEADER}
{block}, ENV{{DEVTYPE}}=="disk", ATTR{{wwid}}=="uuid.{volume}", SYMLINK+="ashlar/{name}"
{block}, ENV{{DEVTYPE}}=="partition", ATTRS{{wwid}}=="uuid.{volume}", SYMLINK+="ashlar/by-partition/{name}-part%n"
"#
    )
}

fn service_text(program: &Path) -> String {
    let program = literal(&program.to_string_lossy());
    format!(
        r#"{HEADER}
[Unit]
Description=Paths to attached Ashlar volumes
ConditionFileIsExecutable={program}
Wants=network-online.target remote-fs-pre.target {SHUTDOWN_SERVICE}
# On a storage node, this unmounts all network file systems before ashlard stops at shutdown.
After=network-online.target ashlard.service
Before=remote-fs-pre.target
StartLimitIntervalSec=0

[Service]
ExecStart="{program}" host reconcile
Restart=always
RestartSec=5s

[Install]
WantedBy=multi-user.target
"#
    )
}

/// No target may want this unit, because that would order the target after it, and delay its stop.
fn shutdown_service_text(program: &Path) -> String {
    let program = literal(&program.to_string_lossy());
    format!(
        r#"{HEADER}
[Unit]
Description=Disconnection of Ashlar volumes at shutdown
After=network.target network-online.target ashlard.service tlshd.service
IgnoreOnIsolate=yes

[Service]
Type=oneshot
RemainAfterExit=yes
ExecStop="{program}" host shutdown
# The command waits for other units, which have their own timeouts.
TimeoutStopSec=infinity
StandardError=journal+console
"#
    )
}

fn mount_text(volume: Uuid, mount: &MountRecord) -> String {
    let device = link_by_id(volume);
    let mut check = String::new();
    if mount.filesystem == "ext4" && !mount.is_read_only {
        let unit = format!("systemd-fsck@{}.service", escape_path(&device));
        check = format!("Requires={unit}\nAfter={unit}\n");
    }
    let directory = literal(&mount.directory.to_string_lossy());
    let filesystem = &mount.filesystem;
    let options = literal(&mount.options());
    format!(
        "{HEADER}
[Unit]
Description=Ashlar volume {volume}
After=ashlard.service
{check}
[Mount]
What={device}
Where={directory}
Type={filesystem}
Options={options},nofail
"
    )
}

/// Extends `fstrim.service`, which by itself trims only what is in `/etc/fstab`.
fn trim_text(directory: &Path) -> String {
    let directory = literal(&directory.to_string_lossy()).replace('"', "\\\"").replace('$', "$$");
    format!("{HEADER}\n[Service]\nExecStart=-fstrim --verbose \"{directory}\"\n")
}

impl MountRecord {
    fn needs_trim(&self) -> bool {
        // fstrim(8) defines this option for `/etc/fstab`.
        let mut options = self.flags.iter().flat_map(|flags| flags.split(','));
        !self.is_read_only && !options.any(|option| option == "X-fstrim.notrim")
    }

    fn options(&self) -> String {
        // systemd unmounts a file system with `_netdev` before it stops the network.
        let flags = [self.flags.as_slice(), &["_netdev".to_owned()]].concat();
        mounts::options(&flags, &self.filesystem, self.is_read_only)
    }
}

impl Record {
    /// Returns the stable link to the volume's block device.
    pub fn device(&self) -> String {
        if self.has_link { link_by_name(&self.name) } else { link_by_id(self.volume) }
    }
}

impl<H: Host, C: Cluster> Attacher<H, C> {
    fn unit_path(&self, unit: &str) -> PathBuf {
        self.root.join("etc/systemd/system").join(unit)
    }

    fn trim_path(&self, volume: Uuid) -> PathBuf {
        self.unit_path(&format!("fstrim.service.d/ashlar-{volume}.conf"))
    }

    fn rules_path(&self, volume: Uuid) -> PathBuf {
        self.root.join(format!("etc/udev/rules.d/70-ashlar-{volume}.rules"))
    }

    /// Returns whether systemd is running (sd_booted(3)).
    pub(super) fn has_systemd(&self) -> bool {
        self.root.join("run/systemd/system").exists()
    }

    async fn systemctl(&self, arguments: &[&str]) -> Result<(), Status> {
        if self.has_systemd() {
            run(&self.host, "systemctl", arguments, REQUEST_TIMEOUT).await
        } else {
            Ok(())
        }
    }

    /// Stops a unit at once. During a shutdown, its ordinary stop job may be waiting for the caller's unit.
    pub(super) async fn stop_unit(&self, unit: &str) -> Result<(), Status> {
        self.systemctl(&["stop", "--job-mode=ignore-dependencies", unit]).await
    }

    /// Loads the NVMe/TCP driver, unless it is loaded or built in.
    pub async fn load_driver(&self) -> Result<(), Status> {
        if self.root.join("sys/module/nvme_tcp").exists() {
            return Ok(());
        }
        run(&self.host, "modprobe", &["nvme-tcp"], REQUEST_TIMEOUT).await.map_err(|status| {
            Status::failed_precondition(format!(
                "{}; install the kernel's nvme-tcp module, which Ubuntu has in linux-modules-extra",
                status.message()
            ))
        })
    }

    pub(super) async fn reload_udev(&self) -> Result<(), Status> {
        let reloaded = run(&self.host, "udevadm", &["control", "--reload"], REQUEST_TIMEOUT).await;
        reloaded.map_err(|status| with_hint(&status, "check that udev is installed and running"))
    }

    /// Waits briefly for udev, which opens a device while it handles an event.
    pub(super) async fn settle_udev(&self) {
        // An event of any other device may be stuck, so a timeout is not an error.
        let _ = run(&self.host, "udevadm", &["settle", "--timeout=10"], REQUEST_TIMEOUT).await;
    }

    /// Makes the volume's link follow its record. Does not wait for udev.
    pub(super) async fn apply_link(&self, record: &Record) -> Result<(), Status> {
        let path = self.rules_path(record.volume);
        if record.has_link {
            write_file(&path, link_rules(record.volume, &record.name).as_bytes(), 0o644)?;
        } else {
            remove_file(&path)?;
        }
        self.reload_udev().await?;
        let Some(disk) = paths::disk(&self.host, record.volume)? else { return Ok(()) };
        let devices = format!("--parent-match=/sys/block/{}", disk.name);
        run(&self.host, "udevadm", &["trigger", &devices], REQUEST_TIMEOUT).await
    }

    /// Waits until udev has created the links of a disk and told systemd about it.
    pub(super) async fn wait_for_links(&self, record: &Record, disk: &Disk) -> Result<(), Status> {
        run(&self.host, "udevadm", &["trigger", "--settle", &disk.path()], REQUEST_TIMEOUT).await?;
        // udev reports success even if it has missed a new rule, and the caller would use whatever is at this path.
        let link = record.device();
        if !self.host.is_link_to(Path::new(&link), disk) {
            return Err(Status::unavailable(format!(
                "{link} does not lead to the volume's device; check `journalctl -u systemd-udevd`"
            )));
        }
        Ok(())
    }

    /// Writes a unit, and makes systemd start it together with `wanted_by`.
    async fn install_unit(&self, unit: &str, text: &str, wanted_by: &str) -> Result<(), Status> {
        write_file(&self.unit_path(unit), text.as_bytes(), 0o644)?;
        let wants = self.unit_path(&format!("{wanted_by}.wants"));
        let linked = fs::create_dir_all(&wants)
            .and_then(|()| match symlink(format!("../{unit}"), wants.join(unit)) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
                linked => linked,
            })
            .and_then(|()| fs::File::open(&wants)?.sync_all());
        linked.map_err(io_error(format!("enable {unit}")))?;
        self.systemctl(&["daemon-reload"]).await
    }

    /// Installs and starts the services that run `program host reconcile` and `program host shutdown`.
    pub(super) async fn install_service(&self, program: &Path) -> Result<(), Status> {
        write_file(&self.unit_path(SHUTDOWN_SERVICE), shutdown_service_text(program).as_bytes(), 0o644)?;
        self.install_unit(SERVICE, &service_text(program), "multi-user.target").await?;
        // The unit is ordered after others that may still be starting.
        self.systemctl(&["start", "--no-block", SERVICE]).await
    }

    pub(super) async fn remove_service(&self) -> Result<(), Status> {
        let mut units = vec![SERVICE, SHUTDOWN_SERVICE];
        units.retain(|unit| self.unit_path(unit).exists());
        if units.is_empty() {
            return Ok(());
        }
        remove_file(&self.unit_path("multi-user.target.wants").join(SERVICE))?;
        for unit in units {
            self.stop_unit(unit).await?;
            remove_file(&self.unit_path(unit))?;
        }
        self.systemctl(&["daemon-reload"]).await
    }

    /// Fails if an administrator has written a mount unit for a directory.
    pub(super) fn check_no_foreign_unit(&self, directory: &Path) -> Result<(), Status> {
        let path = self.unit_path(&mount_unit(directory));
        if fs::read_to_string(&path).is_ok_and(|text| !text.starts_with(HEADER)) {
            let reason = format!("{} exists; remove it, or choose another directory", path.display());
            return Err(Status::failed_precondition(reason));
        }
        Ok(())
    }

    /// Makes systemd mount the volume whenever its device appears. No boot target wants the unit, so a volume that
    /// never appears delays only the services that require its mount.
    pub(super) async fn install_mount(&self, volume: Uuid, mount: &MountRecord) -> Result<(), Status> {
        let device = device_unit(volume);
        // Those services wait for a cluster that starts after the host. Nothing would start them again after a timeout.
        let timeout = format!("{HEADER}\n[Unit]\nJobRunningTimeoutSec=infinity\n");
        write_file(&self.unit_path(&format!("{device}.d/ashlar.conf")), timeout.as_bytes(), 0o644)?;
        if mount.needs_trim() {
            write_file(&self.trim_path(volume), trim_text(&mount.directory).as_bytes(), 0o644)?;
        }
        self.install_unit(&mount_unit(&mount.directory), &mount_text(volume, mount), &device).await
    }

    pub(super) async fn remove_mount(&self, volume: Uuid, mount: &MountRecord) -> Result<(), Status> {
        let device = device_unit(volume);
        let unit = mount_unit(&mount.directory);
        for (suffix, file) in [("wants", unit.as_str()), ("d", "ashlar.conf")] {
            let directory = self.unit_path(&format!("{device}.{suffix}"));
            remove_file(&directory.join(file))?;
            // The directory stays if an administrator has added to it.
            let _ = fs::remove_dir(directory);
        }
        remove_file(&self.unit_path(&unit))?;
        remove_file(&self.trim_path(volume))?;
        // The directory may be gone, or may never have had the flag.
        let _ = self.change_mount_point(&mount.directory, "-i").await;
        self.systemctl(&["daemon-reload"]).await
    }

    /// Changes the immutable flag of the directory itself, even if a mount hides it.
    async fn change_mount_point(&self, directory: &Path, change: &str) -> Result<(), Status> {
        let parent = directory.parent().unwrap_or(directory).to_string_lossy();
        let name = directory.file_name().unwrap_or_default().to_string_lossy();
        // A bind mount of the parent omits the mounts below it. It ends with its private namespace.
        let script = r#"mount --no-mtab --bind "$1" /run && chattr "$2" "/run/$3""#;
        let arguments = ["--mount", "sh", "-c", script, "sh", &parent, change, &name];
        let output = self.host.run("unshare", &arguments, SHORT_TIMEOUT).await;
        match output.map_err(io_error("run unshare"))? {
            CommandOutput { code: 0, .. } => Ok(()),
            CommandOutput { stderr, .. } => Err(Status::internal(stderr)),
        }
    }

    /// Keeps all users, including root, from writing to a mount point while the volume is not mounted. Returns a
    /// warning if that fails, because not every file system has the flag.
    pub(super) async fn protect_mount_point(&self, directory: &Path) -> Option<String> {
        let status = self.change_mount_point(directory, "+i").await.err()?;
        Some(format!(
            "failed to make {} immutable, so programs can write to it while the volume is not mounted: {}; install \
             e2fsprogs, or choose a directory on ext4, XFS or Btrfs",
            directory.display(),
            status.message()
        ))
    }

    /// Checks and mounts a file system, unless it is mounted.
    pub(super) async fn ensure_mounted(&self, disk: &Disk, mount: &MountRecord) -> Result<(), Status> {
        let directory = &mount.directory;
        mounts::remove_stale_mount(&self.host, directory).await?;
        match find_mount(&mounts::list(&self.host)?, directory) {
            Some(existing) if existing.device == disk.number => return Ok(()),
            Some(_) => return Err(already_mounted(directory)),
            None => {}
        }
        let unit = mount_unit(directory);
        if self.has_systemd() && self.unit_path(&unit).exists() {
            // systemd may be mounting it already, because the device has appeared.
            return run(&self.host, "systemctl", &["start", "--", &unit], LONG_TIMEOUT).await;
        }
        // A file system that is mounted elsewhere cannot be checked.
        let is_claimed =
            self.host.is_claimed(disk).await.map_err(io_error(format!("open {}", disk.path())))?;
        if !mount.is_read_only && !is_claimed {
            filesystem::check(&self.host, disk, &mount.filesystem).await?;
        }
        let created = self.host.create_mount_point(directory, MountPointKind::Directory);
        created.map_err(io_error(format!("create {}", directory.display())))?;
        self.mount(disk, mount).await
    }

    /// Mounts a file system on an existing directory, without checking it.
    pub(super) async fn mount(&self, disk: &Disk, mount: &MountRecord) -> Result<(), Status> {
        mounts::mount(&self.host, disk, &mount.filesystem, &mount.options(), &mount.directory).await
    }
}

pub(super) fn already_mounted(directory: &Path) -> Status {
    Status::failed_precondition(format!(
        "another file system is mounted at {}; unmount it, or choose another directory",
        directory.display()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_is_quoted_for_the_trim_command() {
        let text = trim_text(Path::new(r#"/srv/"a" 5%${b}"#));
        assert!(text.ends_with(concat!(r#" "/srv/\"a\" 5%%$${b}""#, "\n")), "{text}");
    }

    #[test]
    fn unit_names_are_escaped_like_systemd_does() {
        for (path, unit) in [
            ("/data", "data.mount"),
            ("/srv/my-db 1/v1.0", r"srv-my\x2ddb\x201-v1.0.mount"),
            ("/.hidden/é", r"\x2ehidden-\xc3\xa9.mount"),
        ] {
            assert_eq!(mount_unit(Path::new(path)), unit);
        }
    }
}
