//! Finds a series by its ID, which is all that a target or a restore knows of it.
//!
//! Like that of the volumes, the index is never stored, and a lookup also considers what has changed since its last
//! update.

use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};
use uuid::Uuid;

use crate::backups::{Series, SeriesKey};
use crate::ids::{SeriesId, VolumeId};

type AllSeries = OrdMap<SeriesKey, Series>;

#[derive(Debug, Clone, Default)]
pub(super) struct SeriesIndex {
    /// The version of the table that `keys` describes.
    series: AllSeries,
    keys: OrdSet<(SeriesId, SeriesKey)>,
}

/// Derived data does not distinguish states.
impl PartialEq for SeriesIndex {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for SeriesIndex {}

impl SeriesIndex {
    /// Catches up with the `current` series.
    pub(super) fn update(&mut self, current: &AllSeries) {
        for item in self.series.diff(current) {
            let key = changed_key(&item);
            if let Some(old) = self.series.get(key) {
                self.keys.remove(&(old.id, key.clone()));
            }
            if let Some(new) = current.get(key) {
                self.keys.insert((new.id, key.clone()));
            }
        }
        self.series.clone_from(current);
    }

    pub(super) fn find<'a>(
        &self,
        current: &'a AllSeries,
        id: SeriesId,
    ) -> Option<(&'a SeriesKey, &'a Series)> {
        let first = (id, SeriesKey { volume: VolumeId(Uuid::nil()), target: String::new() });
        let indexed = self.keys.range(first..).take_while(|(other, _)| *other == id).map(|(_, key)| key);
        let changed = self.series.diff(current).map(|item| changed_key(&item));
        let candidates = indexed.chain(changed).filter_map(|key| current.get_key_value(key));
        candidates.filter(|(_, series)| series.id == id).min_by_key(|(key, _)| *key)
    }
}

fn changed_key<'a>(item: &DiffItem<'a, 'a, SeriesKey, Series>) -> &'a SeriesKey {
    match *item {
        DiffItem::Add(key, _) | DiffItem::Remove(key, _) | DiffItem::Update { new: (key, _), .. } => key,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::id;

    /// Returns a table from pairs of a volume and a series.
    fn table(rows: &[(u128, u128)]) -> AllSeries {
        let mut table = AllSeries::new();
        for &(volume, series) in rows {
            let key = SeriesKey { volume: VolumeId(id(volume)), target: "t".to_owned() };
            table.insert(key, Series::new(SeriesId(id(series)), "v".to_owned()));
        }
        table
    }

    #[test]
    fn lookup_follows_moved_and_replaced_series_before_and_after_an_update() {
        let mut index = SeriesIndex::default();
        index.update(&table(&[(2, 20), (3, 30), (4, 40), (5, 50)]));
        let current = table(&[(1, 20), (3, 31), (4, 40)]);
        for _ in 0..2 {
            let volume_of = |series| {
                let (key, _) = index.find(&current, SeriesId(id(series)))?;
                Some(key.volume.0.as_u128())
            };
            assert_eq!([20, 30, 31, 40, 50].map(volume_of), [Some(1), None, Some(3), Some(4), None]);
            index.update(&current);
        }
        assert_eq!(index.keys.len(), 3);
    }
}
