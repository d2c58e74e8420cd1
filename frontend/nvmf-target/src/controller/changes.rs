//! Change notifications: detects namespace, ANA and discovery log changes between inventories.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ashlar_nvme::event::AsyncEvent;
use ashlar_nvme::ids::Nsid;

use super::{Access, Controller, ControllerKind, discovery};
use crate::inventory::{Inventory, Namespace, Subsystem};

/// Differences between two versions of a subsystem.
#[derive(Debug, Default, PartialEq, Eq)]
struct SubsystemDiff {
    /// Namespaces that were added or removed, or whose attributes changed.
    namespaces: BTreeSet<Nsid>,
    /// ANA groups whose state changed, for namespaces present in both versions.
    states: BTreeSet<u32>,
    /// Groups whose description in the log differs in any way.
    groups: BTreeSet<u32>,
}

impl SubsystemDiff {
    fn between(old: Option<&Subsystem>, new: Option<&Subsystem>) -> Self {
        let empty = BTreeMap::new();
        let old = old.map_or(&empty, |subsystem| &subsystem.namespaces);
        let new = new.map_or(&empty, |subsystem| &subsystem.namespaces);
        let mut difference = Self::default();
        for (nsid, before) in old {
            match new.get(nsid) {
                Some(after) => difference.compare(before, after),
                None => difference.mark_changed(before),
            }
        }
        for (nsid, after) in new {
            if !old.contains_key(nsid) {
                difference.mark_changed(after);
            }
        }
        difference
    }

    fn mark_changed(&mut self, namespace: &Namespace) {
        self.namespaces.insert(namespace.nsid);
        self.groups.insert(namespace.ana_group);
    }

    fn compare(&mut self, before: &Arc<Namespace>, after: &Arc<Namespace>) {
        if Arc::ptr_eq(before, after) {
            return;
        }
        // An ANA state change alone is not a namespace attribute change (NVMe Base 2.0 §5.16.1.5).
        let same_but_state = Namespace { ana_state: after.ana_state, ..Namespace::clone(before) };
        if same_but_state != **after {
            self.namespaces.insert(after.nsid);
        }
        if before.ana_group != after.ana_group {
            self.groups.extend([before.ana_group, after.ana_group]);
        }
        if before.ana_state != after.ana_state {
            self.states.insert(after.ana_group);
            self.groups.insert(after.ana_group);
        }
    }
}

impl Controller {
    /// Switches to a new inventory and raises events for the changes visible to this host.
    pub fn inventory_changed(&self, inventory: &Arc<Inventory>) -> Access {
        let old = self.inventory.replace(Arc::clone(inventory));
        match self.shared.kind {
            ControllerKind::Discovery => self.discovery_changed(inventory),
            ControllerKind::Io => self.subsystem_changed(&old, inventory),
        }
        self.access()
    }

    fn subsystem_changed(&self, old: &Inventory, new: &Inventory) {
        let name = &self.shared.subsystem;
        let old = old.subsystems.get(name);
        let new = new.subsystems.get(name);
        let difference = SubsystemDiff::between(old.map(AsRef::as_ref), new.map(AsRef::as_ref));
        let configuration = self.features.borrow().async_events();
        self.ana.borrow_mut().record_changes(&difference.groups);
        if !difference.namespaces.is_empty() {
            self.changed.borrow_mut().add(difference.namespaces);
            if configuration.namespace_attribute() {
                self.events.raise(AsyncEvent::NamespaceAttributeChanged);
            }
        }
        if !difference.states.is_empty() && configuration.ana_change() {
            self.events.raise(AsyncEvent::AnaChange);
        }
    }

    fn discovery_changed(&self, new: &Inventory) {
        let entries = discovery::entries(new, &self.shared.host_nqn, self.binding, self.local_address);
        let has_changed = self.discovery.borrow_mut().replace(entries, new.revision);
        if has_changed && self.features.borrow().async_events().discovery_change() {
            self.events.raise(AsyncEvent::DiscoveryLogChange);
        }
    }
}
