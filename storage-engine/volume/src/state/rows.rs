//! Encodes the node state as rows with JSON values. The key is `FIELD` for a scalar and `FIELD/KEY` for a map entry.
//!
//! A node failure causes one update per volume, so only changed rows are written.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::key_value::{KeyValueStore, StateError};
use super::schema::{SCHEMA_VERSION, State};

/// New values by key. `None` deletes a row.
#[derive(Debug, Clone, Default)]
pub(super) struct ChangedRows(BTreeMap<Vec<u8>, Option<Vec<u8>>>);

impl ChangedRows {
    /// Adds the rows that turn `old` into `new`.
    pub(super) fn add(&mut self, old: &State, new: &State) -> serde_json::Result<()> {
        macro_rules! fields {
            ($($field:ident: $kind:ident,)+) => {
                // The pattern is exhaustive, so that a field that is missing from the list is a compile error.
                let State { $($field),+ } = new;
                $(self.$kind(stringify!($field), &old.$field, $field)?;)+
            };
        }
        fields! {
            version: scalar,
            node: scalar,
            revision: scalar,
            pools: map,
            devices: map,
            added_devices: map,
            added_pools: map,
            deleted: shared_map,
            stale_segments: map,
            deferred_steps: map,
            cluster: scalar,
            foreign_volumes: shared_map,
            replicas: shared_map,
            takeovers: shared_map,
            volume_records: shared_map,
            observed_revision: scalar,
            rosters: shared_map,
            is_restored: scalar,
            abandoned_devices: scalar,
            evacuated_devices: scalar,
            scrubs: shared_map,
            flushed_by: map,
            cache_failures: map,
        }
        Ok(())
    }

    /// Writes the rows as one batch.
    pub(super) async fn write(self, store: &impl KeyValueStore) -> Result<(), StateError> {
        store.write(self.0.into_iter().collect()).await
    }

    /// Returns one JSON object with the value of each key, which is `null` for a deleted row.
    pub(super) fn into_json(self) -> serde_json::Result<Vec<u8>> {
        // The values are JSON already.
        let mut json = b"{".to_vec();
        for (index, (key, value)) in self.0.iter().enumerate() {
            if index > 0 {
                json.push(b',');
            }
            serde_json::to_writer(&mut json, &String::from_utf8_lossy(key))?;
            json.push(b':');
            json.extend_from_slice(value.as_deref().unwrap_or(b"null"));
        }
        json.push(b'}');
        Ok(json)
    }

    /// Scalars are small and always written, so that the first batch is complete.
    fn scalar<T: Serialize>(&mut self, field: &str, _old: &T, new: &T) -> serde_json::Result<()> {
        self.0.insert(field.into(), Some(serde_json::to_vec(new)?));
        Ok(())
    }

    fn map<K: Ord + Serialize, V: PartialEq + Serialize>(
        &mut self,
        field: &str,
        old: &BTreeMap<K, V>,
        new: &BTreeMap<K, V>,
    ) -> serde_json::Result<()> {
        let mut changed = old.keys().chain(new.keys()).filter(|key| old.get(key) != new.get(key));
        changed.try_for_each(|key| self.entry(field, key, new.get(key)))
    }

    /// Like [`ChangedRows::map`], but skips subtrees that the two persistent maps share.
    fn shared_map<K: Ord + Serialize, V: PartialEq + Serialize>(
        &mut self,
        field: &str,
        old: &OrdMap<K, V>,
        new: &OrdMap<K, V>,
    ) -> serde_json::Result<()> {
        old.diff(new).try_for_each(|item| {
            let (DiffItem::Add(key, _) | DiffItem::Update { new: (key, _), .. } | DiffItem::Remove(key, _)) =
                item;
            self.entry(field, key, new.get(key))
        })
    }

    fn entry(
        &mut self,
        field: &str,
        key: &impl Serialize,
        value: Option<&impl Serialize>,
    ) -> serde_json::Result<()> {
        let key: String = serde_json::from_value(serde_json::to_value(key)?)?;
        self.0.insert(format!("{field}/{key}").into(), value.map(serde_json::to_vec).transpose()?);
        Ok(())
    }
}

/// Applies a row to the JSON form of a state. `null` deletes a map entry.
pub(super) fn set_row(fields: &mut Map<String, Value>, key: &str, value: Value) {
    let Some((field, key)) = key.split_once('/') else {
        fields.insert(key.to_owned(), value);
        return;
    };
    match fields.entry(field).or_insert_with(|| Map::new().into()) {
        Value::Object(map) if value.is_null() => {
            map.remove(key);
        }
        Value::Object(map) => {
            map.insert(key.to_owned(), value);
        }
        // The schema rejects the field.
        _ => {}
    }
}

/// Converts the JSON form of a state to a [`State`], or to a subset of its fields.
pub(super) fn from_fields<T: DeserializeOwned>(fields: Map<String, Value>) -> Result<T, StateError> {
    // Check the version first, because the other fields depend on it.
    let version = fields.get("version").and_then(Value::as_u64).unwrap_or(0);
    match version.cmp(&SCHEMA_VERSION.into()) {
        Ordering::Less => Err(StateError::Obsolete),
        Ordering::Equal => Ok(serde_json::from_value(Value::Object(fields))?),
        Ordering::Greater => Err(StateError::Schema(format!("unsupported schema version {version}"))),
    }
}

/// Loads the state, or returns `None` if the store is empty.
///
/// # Errors
/// Fails if the store cannot be read or has rows of another schema.
pub fn load(store: &impl KeyValueStore) -> Result<Option<State>, StateError> {
    let mut fields = Map::new();
    for (key, value) in store.load()? {
        set_row(&mut fields, &String::from_utf8_lossy(&key), serde_json::from_slice(&value)?);
    }
    if fields.is_empty() { Ok(None) } else { from_fields(fields).map(Some) }
}

/// Atomically replaces the stored state. For use before the store is passed to [`super::MetadataStore::new`].
///
/// # Errors
/// Fails if the store cannot be read or written.
pub async fn save(store: &impl KeyValueStore, state: &State) -> Result<(), StateError> {
    let mut rows = ChangedRows(store.load()?.into_iter().map(|(key, _)| (key, None)).collect());
    rows.add(&State::new(state.node), state)?;
    rows.write(store).await
}
