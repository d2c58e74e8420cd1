//! The invariants of the state machine (CONTROL C4).
//!
//! Every member applies the same entries, so a panic here would end all nodes at once, and with them all volume I/O. A
//! violation is therefore returned as an error, which halts only the member.
//!
//! [`check_change`] runs after every entry, also in releases, and looks only at the records that the entry has changed.
//! [`State::check_invariants`] runs the same checks on all records, and adds those that need the whole state. Only
//! tests and the simulator call it.
//!
//! | module | contents |
//! |---|---|
//! | `violation` | the error |
//! | `records` | what holds for each volume, segment, pool and device |
//! | `transitions` | how a record may differ from its previous version |
//! | `space` | the provisioned bytes of pools |
//! | `whole_state` | uniqueness, and other rules that cannot be checked record by record |

mod records;
mod space;
mod transitions;
mod violation;
mod whole_state;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;

use self::records::Record;
use self::space::SpaceChanges;
use crate::ids::{SegmentId, VolumeId};
use crate::state::State;
use crate::volumes::Volume;

pub use violation::Violation;
pub(crate) use violation::ensure;

impl State {
    /// Checks the invariants of all records. The cost grows with the state.
    ///
    /// # Errors
    /// Describes the first violated invariant.
    pub fn check_invariants(&self) -> Result<(), Violation> {
        for record in Record::all(self) {
            record.check(self)?;
        }
        for pool in self.pools.keys() {
            Record::PoolSpace(*pool).check(self)?;
        }
        whole_state::check(self)
    }
}

/// Checks the effect of one log entry. The cost is proportional to the records that differ, except after the commands
/// that scan the state themselves: the removal of a node, and the reports that follow a recovery.
pub(crate) fn check_change(before: &State, after: &State) -> Result<(), Violation> {
    transitions::check_counters(before, after)?;

    let mut touched = Vec::new();
    let mut space = SpaceChanges::default();
    for Change { key, old, new } in changes(&before.volumes, &after.volumes) {
        space.add_volume(old, new);
        match (old, new) {
            (Some(old), Some(new)) => {
                transitions::check_volume(key, old, new)?;
                touched.extend(changed_records(key, Some(old), new));
            }
            // An adopted volume is what its nodes have reported, and input must not halt a member.
            (None, Some(_)) if is_adopting(before, after) => {}
            (None, Some(new)) => touched.extend(changed_records(key, None, new)),
            (_, None) => {}
        }
    }
    for Change { old, new, .. } in changes(&before.adoptions, &after.adoptions) {
        space.add_volume(old.map(|item| &item.newest.volume), new.map(|item| &item.newest.volume));
    }
    for Change { key, old, new } in changes(&before.tombstones, &after.tombstones) {
        space.add_tombstones(key, old, new);
    }
    for Change { key, old, new } in changes(&before.pools, &after.pools) {
        space.add_pool(key, old, new);
        touched.push(Record::Pool(key));
    }
    touched.extend(changes(&before.devices, &after.devices).map(|change| Record::Device(change.key)));
    if !touched.is_empty() || !space.is_empty() {
        transitions::check_revised(before, after)?;
    }

    touched.extend(space.unbalanced_pools().map(Record::PoolSpace));
    if after.nodes.len() < before.nodes.len() || after.pools.len() < before.pools.len() {
        // Any record that has remained may refer to what was removed.
        touched.extend(Record::all(before));
    }
    for record in touched {
        // A record that was inconsistent before this entry, as one from a backup may be, must not halt every member.
        if let Err(violation) = record.check(after)
            && record.check(before).is_ok()
        {
            return Err(violation);
        }
    }
    Ok(())
}

/// Returns whether an entry has advanced the adoption of volumes after a recovery (PROTOCOL R10).
fn is_adopting(before: &State, after: &State) -> bool {
    before.node_reports != after.node_reports || after.adoptions.len() < before.adoptions.len()
}

/// Returns a volume, and those of its segments that differ from `old`.
fn changed_records(id: VolumeId, old: Option<&Volume>, new: &Volume) -> Vec<Record> {
    let mut records = vec![Record::Volume(id)];
    for (index, segment) in (0..).zip(&new.segments) {
        if old.and_then(|old| old.segments.get(index as usize)) != Some(segment) {
            records.push(Record::Segment(SegmentId { volume: id, index }));
        }
    }
    records
}

/// A row that was inserted, modified or removed.
struct Change<'a, K, V> {
    key: K,
    old: Option<&'a V>,
    new: Option<&'a V>,
}

/// Returns the rows that differ. The parts that the two versions of a table share are skipped.
fn changes<'a, K: Ord + Copy, V: PartialEq>(
    before: &'a OrdMap<K, V>,
    after: &'a OrdMap<K, V>,
) -> impl Iterator<Item = Change<'a, K, V>> {
    before.diff(after).map(|item| match item {
        DiffItem::Add(key, new) => Change { key: *key, old: None, new: Some(new) },
        DiffItem::Remove(key, old) => Change { key: *key, old: Some(old), new: None },
        DiffItem::Update { old: (_, old), new: (key, new) } => {
            Change { key: *key, old: Some(old), new: Some(new) }
        }
    })
}

#[cfg(test)]
mod tests;
