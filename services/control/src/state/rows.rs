//! The state as rows of a store: all of them for a snapshot, the changed ones after a command (CONTROL C3, C10).

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Segment, State, Table, Witness};
use crate::ids::{MemberId, NodeId, SegmentId, VolumeId};
use crate::level::{Level, TooNew};

/// A row of the store: a table's name with the row's key, and the row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Row {
    /// Where it is.
    pub key: Vec<u8>,
    /// What is there.
    pub value: Vec<u8>,
}

/// What to write so that the store has what the state has.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Changes {
    /// What the keys of many rows begin with that are gone. These go first.
    pub gone_under: Vec<Vec<u8>>,
    /// Keys of rows that are gone.
    pub gone: Vec<Vec<u8>>,
    /// Rows that are new or were changed.
    pub put: Vec<Row>,
}

/// A stored row cannot be read: it is damaged, or of a later version. The member must not go on (CONTROL C8).
#[derive(Debug, thiserror::Error)]
pub enum BadRow {
    /// There is no such table.
    #[error("row {key:?} is of a table that this version does not know")]
    Table {
        /// Its key.
        key: String,
    },
    /// Its table is known, and it does not fit.
    #[error("row {key:?} cannot be read: {source}")]
    Form {
        /// Its key.
        key: String,
        /// Why.
        source: serde_json::Error,
    },
    /// A volume lacks a segment, or a segment its volume.
    #[error("segment {0} is missing, or its volume")]
    Segment(SegmentId),
    /// A later version wrote them, and they may mean what this one does not know.
    #[error(transparent)]
    Level(#[from] TooNew),
    /// There are rows, and none says of which cluster.
    #[error("the row {HEAD:?} is missing")]
    NoHead,
}

/// Key of the row with what is in no table.
const HEAD: &str = "state";

/// What is in no table. It changes with each command.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Head {
    cluster: Uuid,
    level: Level,
    revision: u64,
    now_ms: u64,
    last_member: MemberId,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    witnesses: Option<BTreeMap<NodeId, Witness>>,
}

/// What can be read of a [`Head`] of any version.
#[derive(Debug, Deserialize)]
struct HeadLevel {
    level: Level,
}

/// The level of the state that has these rows. To be looked at first: of a later version's rows any may be strange.
fn level<'a>(mut rows: impl Iterator<Item = &'a Row>) -> Result<Level, BadRow> {
    let head = rows.find(|row| row.key == HEAD.as_bytes()).ok_or(BadRow::NoHead)?;
    let head: Result<HeadLevel, _> = serde_json::from_slice(&head.value);
    Ok(head.map_err(|source| BadRow::Form { key: HEAD.to_owned(), source })?.level)
}

impl State {
    fn head(&self) -> Result<Row, serde_json::Error> {
        let Self { cluster, level, revision, now_ms, last_member, ref witnesses, .. } = *self;
        let witnesses = witnesses.clone();
        let value = serde_json::to_vec(&Head { cluster, level, revision, now_ms, last_member, witnesses })?;
        Ok(Row { key: HEAD.into(), value })
    }

    /// What has changed since this was last asked.
    ///
    /// # Errors
    /// Never, as far as is known: every field has a form.
    pub fn take_changes(&mut self) -> Result<Changes, serde_json::Error> {
        let mut changes = Changes::default();
        changes.put.push(self.head()?);
        changes.take("member", &mut self.members)?;
        changes.take("token", &mut self.tokens)?;
        changes.take("authority", &mut self.authorities)?;
        changes.take("credential", &mut self.credentials)?;
        changes.take("node", &mut self.nodes)?;
        changes.take("pool", &mut self.pools)?;
        changes.take("device", &mut self.devices)?;
        self.take_volumes(&mut changes)?;
        changes.take("leftover", &mut self.leftovers)?;
        changes.take("adopting", &mut self.adopting)?;
        changes.take("event", &mut self.events)?;
        changes.take("answer", &mut self.requests.answers)?;
        Ok(changes)
    }

    /// Of a volume only the segments that were changed: there may be thousands.
    fn take_volumes(&mut self, changes: &mut Changes) -> Result<(), serde_json::Error> {
        for id in self.volumes.take_changed() {
            let Some(volume) = self.volumes.noted(&id) else {
                changes.gone.push(row_key("volume", &id)?);
                changes.gone_under.push(segments_key(id)?);
                continue;
            };
            let changed = volume.segments.take_changed();
            // It may have taken the place of one that had more.
            if changed.len() == volume.segments.len() {
                changes.gone_under.push(segments_key(id)?);
            }
            for index in changed {
                if let Some(segment) = volume.segments.get(index) {
                    changes.put.push(segment_row(id, index, segment)?);
                }
            }
            changes.put.push(row("volume", &id, &volume.frame())?);
        }
        Ok(())
    }

    /// All rows, in an order that is the same on every member.
    ///
    /// # Errors
    /// Never, as far as is known: every field has a form.
    pub fn rows(&self) -> Result<Vec<Row>, serde_json::Error> {
        let mut rows = vec![self.head()?];
        put_all("member", &self.members, &mut rows)?;
        put_all("token", &self.tokens, &mut rows)?;
        put_all("authority", &self.authorities, &mut rows)?;
        put_all("credential", &self.credentials, &mut rows)?;
        put_all("node", &self.nodes, &mut rows)?;
        put_all("pool", &self.pools, &mut rows)?;
        put_all("device", &self.devices, &mut rows)?;
        for (id, volume) in &self.volumes {
            rows.push(row("volume", id, &volume.frame())?);
            for (index, segment) in volume.segments.iter().enumerate() {
                rows.push(segment_row(*id, index, segment)?);
            }
        }
        put_all("leftover", &self.leftovers, &mut rows)?;
        put_all("adopting", &self.adopting, &mut rows)?;
        put_all("event", &self.events, &mut rows)?;
        put_all("answer", &self.requests.answers, &mut rows)?;
        Ok(rows)
    }

    /// The state that has these rows.
    ///
    /// # Errors
    /// One is damaged, or of a later version.
    pub fn from_rows<'a>(rows: impl IntoIterator<Item = &'a Row, IntoIter: Clone>) -> Result<Self, BadRow> {
        let rows = rows.into_iter();
        level(rows.clone())?.check()?;
        let mut state = Self::new(Uuid::nil());
        let mut segments = BTreeMap::new();
        for row in rows {
            let of = |source| BadRow::Form { key: row.name(), source };
            if row.key == HEAD.as_bytes() {
                let head: Head = serde_json::from_slice(&row.value).map_err(of)?;
                let Head { cluster, level, revision, now_ms, last_member, witnesses } = head;
                state = Self { cluster, level, revision, now_ms, last_member, witnesses, ..state };
                continue;
            }
            let slash = row.key.iter().position(|byte| *byte == b'/').unwrap_or(row.key.len());
            let (table, key) = row.key.split_at(slash);
            let (key, value) = (key.get(1..).unwrap_or_default(), &row.value);
            let restored = match table {
                b"member" => restore(&mut state.members, key, value),
                b"token" => restore(&mut state.tokens, key, value),
                b"authority" => restore(&mut state.authorities, key, value),
                b"credential" => restore(&mut state.credentials, key, value),
                b"node" => restore(&mut state.nodes, key, value),
                b"pool" => restore(&mut state.pools, key, value),
                b"device" => restore(&mut state.devices, key, value),
                b"volume" => restore(&mut state.volumes, key, value),
                b"segment" => restore_segment(&mut segments, key, value),
                b"leftover" => restore(&mut state.leftovers, key, value),
                b"adopting" => restore(&mut state.adopting, key, value),
                b"event" => restore(&mut state.events, key, value),
                b"answer" => restore(&mut state.requests.answers, key, value),
                _ => return Err(BadRow::Table { key: row.name() }),
            };
            restored.map_err(of)?;
        }
        for (id, segment) in segments {
            let volume = state.volumes.noted(&id.volume);
            let volume = volume.filter(|volume| volume.segments.len() == id.index as usize);
            volume.ok_or(BadRow::Segment(id))?.segments.restore(segment);
        }
        state.requests.restore_order();
        Ok(state)
    }
}

impl Row {
    fn name(&self) -> String {
        String::from_utf8_lossy(&self.key).into_owned()
    }
}

impl Changes {
    fn take<K, V>(&mut self, name: &str, table: &mut Table<K, V>) -> Result<(), serde_json::Error>
    where
        K: Ord + Clone + Serialize,
        V: Clone + Serialize,
    {
        for key in table.take_changed() {
            match table.get(&key) {
                Some(value) => self.put.push(row(name, &key, value)?),
                None => self.gone.push(row_key(name, &key)?),
            }
        }
        Ok(())
    }
}

/// What keys of a volume's segments begin with.
fn segments_key(volume: VolumeId) -> Result<Vec<u8>, serde_json::Error> {
    let mut key = row_key("segment", &volume)?;
    key.push(b'/');
    Ok(key)
}

fn segment_row(volume: VolumeId, index: usize, segment: &Segment) -> Result<Row, serde_json::Error> {
    let mut key = segments_key(volume)?;
    serde_json::to_writer(&mut key, &index)?;
    Ok(Row { key, value: serde_json::to_vec(segment)? })
}

fn restore_segment(
    segments: &mut BTreeMap<SegmentId, Segment>,
    key: &[u8],
    value: &[u8],
) -> Result<(), serde_json::Error> {
    let slash = key.iter().rposition(|byte| *byte == b'/').unwrap_or(0);
    let (volume, index) = key.split_at(slash);
    let index = serde_json::from_slice(index.get(1..).unwrap_or_default())?;
    let id = SegmentId { volume: serde_json::from_slice(volume)?, index };
    segments.insert(id, serde_json::from_slice(value)?);
    Ok(())
}

fn row_key(table: &str, key: &impl Serialize) -> Result<Vec<u8>, serde_json::Error> {
    let mut bytes = format!("{table}/").into_bytes();
    serde_json::to_writer(&mut bytes, key)?;
    Ok(bytes)
}

fn row(table: &str, key: &impl Serialize, value: &impl Serialize) -> Result<Row, serde_json::Error> {
    Ok(Row { key: row_key(table, key)?, value: serde_json::to_vec(value)? })
}

fn put_all<K, V>(name: &str, table: &Table<K, V>, rows: &mut Vec<Row>) -> Result<(), serde_json::Error>
where
    K: Ord + Serialize,
    V: Serialize,
{
    for (key, value) in table {
        rows.push(row(name, key, value)?);
    }
    Ok(())
}

fn restore<K, V>(table: &mut Table<K, V>, key: &[u8], value: &[u8]) -> Result<(), serde_json::Error>
where
    K: Ord + Clone + DeserializeOwned,
    V: Clone + DeserializeOwned,
{
    table.restore(serde_json::from_slice(key)?, serde_json::from_slice(value)?);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Command, Entry, Request};
    use crate::ids::{Instance, NodeId};

    fn register(number: u128) -> Entry {
        let id = number.to_string();
        Entry {
            now_ms: 7,
            request: Some(Request { caller: "ops".to_owned(), method: "Add".to_owned(), id, body: 1 }),
            command: Command::RegisterNode {
                member: MemberId(1),
                node: NodeId(Uuid::from_u128(number)),
                name: format!("n{number}"),
                instance: Instance(Uuid::nil()),
                addresses: Vec::new(),
                topology: BTreeMap::new(),
            },
        }
    }

    #[test]
    fn a_command_writes_only_the_rows_that_it_changed_and_they_make_the_state_again() {
        let mut state = State::new(Uuid::from_u128(5));
        let mut store = BTreeMap::new();
        for number in 0..20 {
            crate::apply(&mut state, &register(number)).expect("it is new");
            let changes = state.take_changes().expect("they have a form");
            assert_eq!(changes.put.len(), 4, "the head, the node, the event, the answer");
            store.extend(changes.put.into_iter().map(|row| (row.key.clone(), row)));
        }
        crate::apply(
            &mut state,
            &Entry {
                now_ms: 8,
                request: None,
                command: Command::RemoveNode { node: NodeId(Uuid::from_u128(3)) },
            },
        )
        .expect("it holds nothing");
        let changes = state.take_changes().expect("they have a form");
        assert_eq!(changes.gone.len(), 1);
        store.extend(changes.put.into_iter().map(|row| (row.key.clone(), row)));
        changes.gone.iter().for_each(|key| drop(store.remove(key)));
        assert_eq!(State::from_rows(store.values()).expect("they are whole"), state);
        assert_eq!(
            State::from_rows(&state.rows().expect("they have a form")).expect("they are whole"),
            state
        );
    }

    #[test]
    fn a_row_of_a_later_version_stops_the_member() {
        let mut rows = State::new(Uuid::nil()).rows().expect("they have a form");
        rows.push(Row { key: b"quota/1".to_vec(), value: b"1".to_vec() });
        assert!(matches!(State::from_rows(&rows), Err(BadRow::Table { .. })));
    }

    #[test]
    fn the_level_of_a_later_version_is_the_first_that_is_said() {
        let mut state = State::new(Uuid::nil());
        state.level = Level(Level::NEWEST.0 + 1);
        let mut rows = state.rows().expect("they have a form");
        rows.insert(0, Row { key: b"quota/1".to_vec(), value: b"1".to_vec() });
        let refused = State::from_rows(&rows).expect_err("it is of a later version").to_string();
        assert!(refused.contains("install that version"), "{refused}");
    }
}
