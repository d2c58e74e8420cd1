//! Computes the ordered list of changes between two configurations.
//!
//! Removals precede additions, so that a UUID, path or NSID can be reassigned in a single reload.

use std::fmt;

use ashlar_nvme::ids::{Nqn, Nsid};

use crate::config::{BackendSettings, Config, NamespaceSettings, RawExtent, SubsystemSettings};

/// One configuration change. Settings for additions are looked up in the new configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    RemoveNamespace(Nqn, Nsid),
    /// Remove a subsystem and all its namespaces.
    RemoveSubsystem(Nqn),
    /// Add a subsystem with no namespaces.
    AddSubsystem(Nqn),
    /// Replace a subsystem's allowed hosts and its security policy.
    SetHosts(Nqn),
    /// Replace the security policy of the discovery subsystem.
    SetDiscoverySecurity,
    /// Replace the DH-HMAC-CHAP algorithms.
    SetDhchapAlgorithms,
    /// Resize a namespace if its size has changed.
    Resize(Nqn, Nsid),
    AddNamespace(Nqn, Nsid),
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Change::RemoveNamespace(nqn, nsid) => write!(f, "remove namespace {nsid} of {nqn}"),
            Change::RemoveSubsystem(nqn) => write!(f, "remove subsystem {nqn}"),
            Change::AddSubsystem(nqn) => write!(f, "add subsystem {nqn}"),
            Change::SetHosts(nqn) => write!(f, "change the hosts of {nqn}"),
            Change::SetDiscoverySecurity => f.write_str("change the keys and requirements of discovery"),
            Change::SetDhchapAlgorithms => f.write_str("change the DH-HMAC-CHAP algorithms"),
            Change::Resize(nqn, nsid) => write!(f, "resize namespace {nsid} of {nqn}"),
            Change::AddNamespace(nqn, nsid) => write!(f, "add namespace {nsid} to {nqn}"),
        }
    }
}

/// The difference between two configurations.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ConfigDiff {
    /// Changes in the order they must be applied.
    pub changes: Vec<Change>,
    /// Changed keys that take effect only after a restart.
    pub requires_restart: Vec<String>,
}

/// Computes the changes that turn `old` into `new`.
pub fn difference(old: &Config, new: &Config) -> ConfigDiff {
    let mut removed = Vec::new();
    let mut updated = Vec::new();
    let mut added = Vec::new();
    let mut requires_restart = keys_requiring_restart(old, new);
    if old.dhchap != new.dhchap {
        updated.push(Change::SetDhchapAlgorithms);
    }
    if old.discovery_security != new.discovery_security {
        updated.push(Change::SetDiscoverySecurity);
    }
    for (nqn, before) in &old.subsystems {
        match new.subsystems.get(nqn) {
            None => removed.push(Change::RemoveSubsystem(nqn.clone())),
            Some(after) => {
                if (&before.serial, &before.model) != (&after.serial, &after.model) {
                    requires_restart.push(format!("serial and model of {nqn}"));
                }
                if (&before.hosts, &before.security) != (&after.hosts, &after.security) {
                    updated.push(Change::SetHosts(nqn.clone()));
                }
                diff_namespaces(nqn, before, after, (&mut removed, &mut updated, &mut added));
            }
        }
    }
    for (nqn, subsystem) in &new.subsystems {
        if !old.subsystems.contains_key(nqn) {
            added.push(Change::AddSubsystem(nqn.clone()));
            added.extend(subsystem.namespaces.keys().map(|nsid| Change::AddNamespace(nqn.clone(), *nsid)));
        }
    }
    let changes = removed.into_iter().chain(updated).chain(added).collect();
    ConfigDiff { changes, requires_restart }
}

fn keys_requiring_restart(old: &Config, new: &Config) -> Vec<String> {
    let keys = [
        ("cores and buffers", old.cores != new.cores),
        ("log.format", old.log.format != new.log.format),
        ("metrics", old.metrics != new.metrics),
        ("traces", old.traces != new.traces),
        ("portals", old.portals != new.portals),
        ("state", old.state_directory != new.state_directory),
        ("encryption", old.keyring != new.keyring),
        ("cluster", old.cluster != new.cluster),
        ("pools and devices", (&old.pools, &old.classes) != (&new.pools, &new.classes)),
        ("scrub", old.scrub != new.scrub),
        ("rebuild", old.rebuild_after != new.rebuild_after),
        ("snapshots", old.index_bytes != new.index_bytes),
    ];
    keys.into_iter().filter(|(_, differs)| *differs).map(|(key, _)| key.to_owned()).collect()
}

fn diff_namespaces(
    nqn: &Nqn,
    before: &SubsystemSettings,
    after: &SubsystemSettings,
    (removed, updated, added): (&mut Vec<Change>, &mut Vec<Change>, &mut Vec<Change>),
) {
    for (nsid, old) in &before.namespaces {
        match after.namespaces.get(nsid) {
            Some(new) if is_same_disk(old, new) => {
                if may_differ_in_size(&old.backend, &new.backend) {
                    updated.push(Change::Resize(nqn.clone(), *nsid));
                }
            }
            // A different disk under the same NSID appears to hosts as a removal followed by an addition.
            _ => removed.push(Change::RemoveNamespace(nqn.clone(), *nsid)),
        }
    }
    for (nsid, new) in &after.namespaces {
        if !before.namespaces.get(nsid).is_some_and(|old| is_same_disk(old, new)) {
            added.push(Change::AddNamespace(nqn.clone(), *nsid));
        }
    }
}

/// Returns whether both settings describe the same disk, ignoring size.
fn is_same_disk(old: &NamespaceSettings, new: &NamespaceSettings) -> bool {
    let same_backend = match (&old.backend, &new.backend) {
        (BackendSettings::Null { .. }, BackendSettings::Null { .. }) => true,
        (BackendSettings::Memory { memory_max: a, .. }, BackendSettings::Memory { memory_max: b, .. }) => {
            a == b
        }
        (
            BackendSettings::Raw { path: old_path, page_cache: old_cache, .. },
            BackendSettings::Raw { path: new_path, page_cache: new_cache, .. },
        ) => old_path == new_path && old_cache == new_cache,
        _ => false,
    };
    same_backend && old.uuid == new.uuid && old.block_size == new.block_size
}

fn may_differ_in_size(old: &BackendSettings, new: &BackendSettings) -> bool {
    match (old, new) {
        // The file or device can grow without a configuration change.
        (_, BackendSettings::Raw { extent: RawExtent::Whole, .. }) => true,
        _ => old != new,
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::config::Machine;

    const PORTAL: &str = "[[portal]]\nlisten = \"127.0.0.1:0\"\n";

    fn config(text: &str) -> Config {
        let machine = Machine { cpus: vec![0, 1] };
        Config::parse(Path::new("a"), &format!("{PORTAL}{text}"), &machine).expect("a valid configuration")
    }

    /// Returns the TOML for a subsystem with the given keys and namespaces.
    fn subsystem(name: &str, keys: &str, namespaces: &[(u32, &str)]) -> String {
        let mut text = format!("[[subsystem]]\nnqn = \"nqn.2026-01.io.x:{name}\"\n{keys}\n");
        for (nsid, keys) in namespaces {
            text += &format!("[[subsystem.namespace]]\nnsid = {nsid}\n{keys}\n");
        }
        text
    }

    fn steps(old: &str, new: &str) -> Vec<String> {
        difference(&config(old), &config(new)).changes.iter().map(ToString::to_string).collect()
    }

    const MEMORY_1: &str = "backend = { kind = \"memory\", size = \"1 GiB\" }";
    const MEMORY_2: &str = "backend = { kind = \"memory\", size = \"2 GiB\" }";
    const RAW: &str = "backend = { kind = \"raw\", path = \"/x\" }";

    #[test]
    fn equal_configurations_do_not_differ() {
        let text = subsystem("a", "", &[(1, MEMORY_1)]);
        assert_eq!(difference(&config(&text), &config(&text)), ConfigDiff::default());
    }

    #[test]
    fn adds_and_removes_subsystems_and_namespaces() {
        let old = subsystem("a", "", &[(1, MEMORY_1), (2, MEMORY_1)]) + &subsystem("b", "", &[]);
        let new = subsystem("a", "", &[(1, MEMORY_1), (3, MEMORY_1)]) + &subsystem("c", "", &[(1, MEMORY_1)]);
        assert_eq!(
            steps(&old, &new),
            [
                "remove namespace 2 of nqn.2026-01.io.x:a",
                "remove subsystem nqn.2026-01.io.x:b",
                "add namespace 3 to nqn.2026-01.io.x:a",
                "add subsystem nqn.2026-01.io.x:c",
                "add namespace 1 to nqn.2026-01.io.x:c",
            ]
        );
    }

    #[test]
    fn size_change_is_a_resize() {
        let old = subsystem("a", "", &[(1, MEMORY_1)]);
        let new = subsystem("a", "", &[(1, MEMORY_2)]);
        assert_eq!(steps(&old, &new), ["resize namespace 1 of nqn.2026-01.io.x:a"]);
    }

    #[test]
    fn raw_device_is_always_checked_for_growth() {
        let text = subsystem("a", "", &[(1, RAW)]);
        assert_eq!(steps(&text, &text), ["resize namespace 1 of nqn.2026-01.io.x:a"]);
    }

    #[test]
    fn identity_change_replaces_namespace() {
        for keys in [
            format!("block_size = 512\n{MEMORY_1}"),
            format!("uuid = \"2b6f3a52-8d55-4c62-9a0b-4fd0a1b2c3d4\"\n{MEMORY_1}"),
            RAW.to_owned(),
        ] {
            let old = subsystem("a", "", &[(1, MEMORY_1)]);
            let new = subsystem("a", "", &[(1, &keys)]);
            assert_eq!(
                steps(&old, &new),
                ["remove namespace 1 of nqn.2026-01.io.x:a", "add namespace 1 to nqn.2026-01.io.x:a"]
            );
        }
    }

    #[test]
    fn hosts_change_in_place() {
        let old = subsystem("a", "", &[]);
        let new = subsystem("a", "allow_any_host = true", &[]);
        assert_eq!(steps(&old, &new), ["change the hosts of nqn.2026-01.io.x:a"]);
    }

    #[test]
    fn reports_keys_that_require_restart() {
        let old = config(&subsystem("a", "", &[]));
        let new = config(
            &("[cores]\ncount = 1\n[metrics]\nenabled = false\n[log]\nformat = \"json\"\n".to_owned()
                + &subsystem("a", "serial = \"x\"", &[])),
        );
        let difference = difference(&old, &new);
        assert!(difference.changes.is_empty());
        assert_eq!(
            difference.requires_restart,
            ["cores and buffers", "log.format", "metrics", "serial and model of nqn.2026-01.io.x:a"]
        );
    }
}
