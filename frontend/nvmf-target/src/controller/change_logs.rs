//! What has changed since the host last read the Changed Namespace List and ANA logs.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_nvme::identify::NamespaceList;
use ashlar_nvme::ids::Nsid;

/// Namespaces that changed since the host read the list (log 04h).
#[derive(Debug, Default)]
pub(super) struct ChangedNamespaces(BTreeSet<Nsid>);

impl ChangedNamespaces {
    pub(super) fn add(&mut self, nsids: impl IntoIterator<Item = Nsid>) {
        self.0.extend(nsids);
    }

    pub(super) fn list(&self) -> NamespaceList {
        if self.0.len() > NamespaceList::MAX {
            return NamespaceList::overflow();
        }
        NamespaceList::from_ids(self.0.iter().copied())
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}

/// Change counts of the ANA log and of its groups.
#[derive(Debug, Default)]
pub(super) struct AnaCounts {
    log: u64,
    /// The count when the host last read the log.
    read: Option<u64>,
    groups: BTreeMap<u32, u64>,
}

impl AnaCounts {
    pub(super) fn record_changes(&mut self, groups: &BTreeSet<u32>) {
        if groups.is_empty() {
            return;
        }
        self.log += 1;
        for group in groups {
            *self.groups.entry(*group).or_default() += 1;
        }
    }

    pub(super) fn log(&self) -> u64 {
        self.log
    }

    pub(super) fn mark_read(&mut self) {
        self.read = Some(self.log);
    }

    /// Returns whether the log has changed since the host last read it.
    pub(super) fn is_stale(&self) -> bool {
        self.read.is_some_and(|read| read != self.log)
    }

    pub(super) fn group(&self, group: u32) -> u64 {
        self.groups.get(&group).copied().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_namespace_list_overflows_above_1024_entries() {
        let mut changed = ChangedNamespaces::default();
        changed.add((1..=1024).map(Nsid));
        assert_eq!(changed.list().iter().count(), 1024);
        changed.add([Nsid(1025)]);
        assert!(changed.list().is_overflow());
        assert_eq!(changed.list().iter().count(), 1);
        changed.clear();
        assert_eq!(changed.list().iter().count(), 0);
    }
}
