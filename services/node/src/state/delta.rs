//! Row-level deltas between two states.
//!
//! A node failure causes one update per volume, so rewriting the whole state each time would be quadratic.

use std::collections::BTreeMap;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use serde::Serialize;
use serde_json::{Map, Value, json};

use super::State;

/// Returns the changed fields and table rows as JSON. A removed row is `null`.
pub(super) fn between(old: &State, new: &State) -> serde_json::Result<Value> {
    // Destructure exhaustively, so that adding a field causes a compile error here.
    let State {
        node,
        revision,
        pools,
        devices,
        added_devices,
        volumes,
        deleted,
        stale_segments,
        cluster,
        foreign_volumes,
        cluster_replicas,
        takeovers,
        volume_records,
        observed_revision,
        scrubs,
    } = new;
    let mut change = Map::new();
    change.insert("node".to_owned(), json!(node));
    change.insert("revision".to_owned(), json!(revision));
    if *observed_revision != old.observed_revision {
        change.insert("observed_revision".to_owned(), json!(observed_revision));
    }
    if *cluster != old.cluster {
        change.insert("cluster".to_owned(), json!(cluster));
    }
    diff_table(&mut change, "pools", &old.pools, pools)?;
    diff_table(&mut change, "devices", &old.devices, devices)?;
    diff_table(&mut change, "added_devices", &old.added_devices, added_devices)?;
    diff_shared_table(&mut change, "volumes", &old.volumes, volumes)?;
    diff_shared_table(&mut change, "deleted", &old.deleted, deleted)?;
    diff_table(&mut change, "stale_segments", &old.stale_segments, stale_segments)?;
    diff_shared_table(&mut change, "foreign_volumes", &old.foreign_volumes, foreign_volumes)?;
    diff_shared_table(&mut change, "cluster_replicas", &old.cluster_replicas, cluster_replicas)?;
    diff_shared_table(&mut change, "takeovers", &old.takeovers, takeovers)?;
    diff_shared_table(&mut change, "volume_records", &old.volume_records, volume_records)?;
    diff_shared_table(&mut change, "scrubs", &old.scrubs, scrubs)?;
    Ok(Value::Object(change))
}

fn diff_table<K: Ord + Serialize, V: PartialEq + Serialize>(
    change: &mut Map<String, Value>,
    table: &str,
    old: &BTreeMap<K, V>,
    new: &BTreeMap<K, V>,
) -> serde_json::Result<()> {
    let put = new.iter().filter(|(key, row)| old.get(key) != Some(row)).map(|(key, row)| (key, Some(row)));
    let removed = old.keys().filter(|key| !new.contains_key(key)).map(|key| (key, None));
    insert_rows(change, table, put.chain(removed).collect())
}

/// Like [`diff_table`], but skips subtrees that the two persistent maps share.
fn diff_shared_table<K: Ord + Serialize, V: PartialEq + Serialize>(
    change: &mut Map<String, Value>,
    table: &str,
    old: &OrdMap<K, V>,
    new: &OrdMap<K, V>,
) -> serde_json::Result<()> {
    let changed = old.diff(new).map(|item| match item {
        DiffItem::Add(key, row) | DiffItem::Update { new: (key, row), .. } => (key, Some(row)),
        DiffItem::Remove(key, _) => (key, None),
    });
    insert_rows(change, table, changed.collect())
}

fn insert_rows<K: Ord + Serialize, V: Serialize>(
    change: &mut Map<String, Value>,
    table: &str,
    changed: BTreeMap<&K, Option<&V>>,
) -> serde_json::Result<()> {
    if !changed.is_empty() {
        change.insert(table.to_owned(), serde_json::to_value(changed)?);
    }
    Ok(())
}

/// Applies a delta to a serialized state.
pub(super) fn apply(document: &mut Value, change: Value) {
    let (Value::Object(document), Value::Object(change)) = (document, change) else { return };
    for (field, new) in change {
        let Value::Object(rows) = new else {
            document.insert(field, new);
            continue;
        };
        let table = document.entry(field).or_insert_with(|| json!({}));
        for (key, row) in rows {
            match table {
                Value::Object(table) if row.is_null() => drop(table.remove(&key)),
                Value::Object(table) => drop(table.insert(key, row)),
                _ => {}
            }
        }
    }
}
