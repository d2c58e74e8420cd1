//! Converts the entries of `/proc/self/mountinfo` (proc_pid_mountinfo(5)).

use std::path::PathBuf;

use procfs_core::process::MountInfo;

use super::Mount;

/// Decodes the four characters that the kernel escapes in paths, which `procfs` leaves encoded.
fn unescape(path: &str) -> String {
    path.replace(r"\040", " ").replace(r"\011", "\t").replace(r"\012", "\n").replace(r"\134", "\\")
}

fn mount(line: &str) -> Option<Mount> {
    let info = MountInfo::from_line(line).ok()?;
    Some(Mount {
        mount_point: PathBuf::from(unescape(info.mount_point.to_str()?)),
        device: info.majmin,
        root: unescape(&info.root),
        filesystem: info.fs_type,
        is_read_only: info.mount_options.contains_key("ro"),
        is_filesystem_read_only: info.super_options.contains_key("ro"),
    })
}

/// Parses the mount table, skipping malformed lines.
pub(super) fn parse(text: &str) -> Vec<Mount> {
    text.lines().filter_map(mount).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_escaped_paths_and_read_only_flags() {
        let text = "36 35 259:3 / /mnt/with\\040blank rw,noatime master:1 - ext4 /dev/nvme0n1 rw,errors=remount-ro\n\
                    37 35 0:5 /nvme1n1 /raw ro - devtmpfs devtmpfs rw,size=4k\n\
                    nonsense\n";
        let [first, second] = &parse(text)[..] else { panic!("expected two mounts") };
        assert_eq!(first.mount_point, PathBuf::from("/mnt/with blank"));
        assert_eq!(first.device, "259:3");
        assert_eq!(first.filesystem, "ext4");
        assert!(!first.is_read_only && !first.is_filesystem_read_only);
        assert_eq!(second.root, "/nvme1n1");
        assert!(second.is_read_only && !second.is_filesystem_read_only);
    }

    #[test]
    fn parses_a_mount_with_commas_in_its_selinux_context() {
        let text =
            r#"36 35 259:3 / /mnt rw - xfs /dev/nvme0n1 ro,context="u:r:container_file_t:s0:c1,c2",nouuid"#;
        let [mount] = &parse(text)[..] else { panic!("expected one mount") };
        assert!(mount.is_filesystem_read_only);
    }
}
