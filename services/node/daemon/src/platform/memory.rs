//! The memory available to this process, and the share of it for checksum caches (PROTOCOL S10).

use std::fs;
use std::path::Path;

use procfs_core::{FromRead, Meminfo, ProcessCGroups};

/// The caches may use the memory that I/O buffers leave, divided by this value.
const CACHE_DIVISOR: u64 = 4;

/// Smallest cache budget. It also applies if the amount of memory is unknown.
const CACHE_BYTES_MIN: u64 = 16 << 20;

/// Returns the smaller of the machine's memory and the process's cgroup limit, in bytes.
pub(crate) fn limit_bytes() -> Option<u64> {
    let total = Meminfo::from_file("/proc/meminfo").ok().map(|memory| memory.mem_total);
    let groups = ProcessCGroups::from_file("/proc/self/cgroup").ok();
    let group_limit = groups.and_then(|groups| cgroup_limit(Path::new("/sys/fs/cgroup"), &groups));
    [total, group_limit].into_iter().flatten().min()
}

/// Returns the lowest limit of a process's cgroup and its ancestors, for cgroup v1 and v2.
fn cgroup_limit(mount: &Path, groups: &ProcessCGroups) -> Option<u64> {
    let mut files = Vec::new();
    for group in &groups.0 {
        // A container may see only its own group, as the root.
        for path in Path::new(group.pathname.trim_start_matches('/')).ancestors() {
            if group.hierarchy == 0 {
                files.extend(["memory.max", "memory.high"].map(|name| mount.join(path).join(name)));
            } else if group.controllers.iter().any(|name| name == "memory") {
                files.push(mount.join("memory").join(path).join("memory.limit_in_bytes"));
            }
        }
    }
    // An unlimited group contains "max".
    files.iter().filter_map(|file| fs::read_to_string(file).ok()?.trim().parse().ok()).min()
}

/// Returns the budget of all checksum caches, in bytes.
pub(super) fn cache_bytes(limit_bytes: Option<u64>, buffer_bytes: u64) -> u64 {
    (limit_bytes.unwrap_or(0).saturating_sub(buffer_bytes) / CACHE_DIVISOR).max(CACHE_BYTES_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_budget_respects_the_lowest_cgroup_limit() {
        let mount = tempfile::tempdir().expect("create temp directory");
        for (directory, file, limit) in [
            ("pod/ashlard", "memory.max", "max\n"),
            ("pod/ashlard", "memory.high", "4294967296\n"),
            ("pod", "memory.max", "1073741824\n"),
            ("memory", "memory.limit_in_bytes", "2147483648\n"),
        ] {
            let directory = mount.path().join(directory);
            fs::create_dir_all(&directory).expect("create directory");
            fs::write(directory.join(file), limit).expect("write limit");
        }
        let limit = |groups: &str| {
            cgroup_limit(mount.path(), &ProcessCGroups::from_read(groups.as_bytes()).expect("parse cgroups"))
        };
        assert_eq!(cache_bytes(limit("0::/pod/ashlard\n"), 256 << 20), 192 << 20);
        assert_eq!(limit("5:cpu:/pod\n4:memory:/docker/hidden\n"), Some(2 << 30));
        assert_eq!(limit("0::/other\n"), None);
    }
}
