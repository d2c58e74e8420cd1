//! Diffs two versions of the state. Structural sharing makes the cost proportional to the size of the change.

use std::collections::BTreeSet;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;

use super::State;
use crate::ids::VolumeId;

fn changed<V: PartialEq>(before: &OrdMap<VolumeId, V>, after: &OrdMap<VolumeId, V>) -> BTreeSet<VolumeId> {
    let changed = before.diff(after).map(|item| match item {
        DiffItem::Add(id, _) | DiffItem::Remove(id, _) | DiffItem::Update { new: (id, _), .. } => *id,
    });
    changed.collect()
}

impl State {
    /// Returns the volumes that were added, modified or removed since `before`, or whose paths changed.
    pub fn changed_volumes(&self, before: &State) -> BTreeSet<VolumeId> {
        let mut volumes = changed(&before.volumes, &self.volumes);
        volumes.extend(changed(&before.adoptions, &self.adoptions));
        volumes.extend(changed(&before.paths, &self.paths));
        volumes
    }
}

#[cfg(test)]
mod tests {
    use ashlar_io::PrimaryEpoch;
    use uuid::Uuid;

    use super::*;
    use crate::recovery::{Adoption, Revision, VolumeRecord};
    use crate::volumes::{Volume, VolumeSpec};

    #[test]
    fn diff_reports_added_modified_and_removed_volumes() {
        let volume = Volume::new("db".to_owned(), 1, 1, 1, VolumeSpec::default());
        let id = |number| VolumeId(Uuid::from_u128(number));
        let mut before = State::new(Uuid::nil());
        for number in 1..=100 {
            before.volumes.insert(id(number), volume.clone());
        }
        let mut after = before.clone();
        after.volumes.remove(&id(7));
        after.volumes.get_mut(&id(30)).expect("volume exists").primary_epoch = PrimaryEpoch(2);
        assert!(after.volumes.get_mut(&id(31)).is_some(), "mutable access alone is not a change");
        after.volumes.remove(&id(50));
        let newest = VolumeRecord { as_of: Revision::default(), volume: volume.clone() };
        after.adoptions.insert(
            id(50),
            Adoption { newest, epoch: PrimaryEpoch(1), fence: None, stored_replicas: [].into() },
        );
        after.volumes.insert(id(200), volume);
        assert_eq!(after.changed_volumes(&before), BTreeSet::from([7, 30, 50, 200].map(id)));
        assert_eq!(after.changed_volumes(&after.clone()), BTreeSet::new());
    }
}
