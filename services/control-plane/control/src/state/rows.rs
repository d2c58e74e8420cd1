//! Serializes the state as key-value rows: all rows for a snapshot, or only the changed rows after a command (CONTROL
//! C4).

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{State, Table};
use crate::cluster::{FeatureLevel, UnsupportedFeatureLevel};
use crate::encryption::EncryptionSettings;
use crate::health::PastIncidents;
use crate::ids::{MemberId, NodeId, SegmentId, VolumeId};
use crate::rebalance::{BackgroundPriority, RebalanceProgress, RebalanceSettings};
use crate::rebuild::OutageAges;
use crate::recovery::ReportStatus;
use crate::revision::StateRevision;
use crate::trash::TrashSettings;
use crate::volumes::Segment;

/// A key-value pair in the state store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Row {
    /// The table name, a slash and the JSON-encoded key.
    pub key: Vec<u8>,
    /// The JSON-encoded value.
    pub value: Vec<u8>,
}

/// A write batch that brings the store up to date with the in-memory state.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Changes {
    /// Key prefixes to delete. These are applied first.
    pub delete_prefixes: Vec<Vec<u8>>,
    /// Keys to delete.
    pub delete: Vec<Vec<u8>>,
    /// Rows to insert or update.
    pub put: Vec<Row>,
}

/// A stored row is corrupt or from an unsupported version. The member must halt (CONTROL C8).
#[derive(Debug, thiserror::Error)]
pub enum RowError {
    /// There is no such table.
    #[error("row {key:?} belongs to a table that this version does not support")]
    UnknownTable { key: String },
    /// The row does not match its table's schema.
    #[error("failed to decode row {key:?}: {source}")]
    Decode { key: String, source: serde_json::Error },
    /// A volume is missing a segment, or a segment has no volume.
    #[error("segment {0} is out of sequence or has no volume")]
    Segment(SegmentId),
    /// The state is too old or too new for this version.
    #[error(transparent)]
    Level(#[from] UnsupportedFeatureLevel),
    #[error("header row {HEADER_KEY:?} is missing")]
    MissingHeader,
}

/// Key of the header row.
const HEADER_KEY: &str = "state";

/// The state fields that belong to no table. Rewritten with every batch.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Header {
    cluster: Uuid,
    level: FeatureLevel,
    revision: StateRevision,
    now_ms: u64,
    last_member: MemberId,
    #[serde(default, skip_serializing_if = "BackgroundPriority::is_default")]
    background_priority: BackgroundPriority,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    encryption: Option<EncryptionSettings>,
    rebalance: RebalanceSettings,
    rebalance_progress: RebalanceProgress,
    #[serde(default, skip_serializing_if = "crate::state::is_default")]
    outage_ages: OutageAges,
    #[serde(default, skip_serializing_if = "crate::state::is_default")]
    trash: TrashSettings,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    node_reports: Option<BTreeMap<NodeId, ReportStatus>>,
    #[serde(default, skip_serializing_if = "crate::state::is_default")]
    past_incidents: PastIncidents,
}

/// The part of a [`Header`] that every version can parse.
#[derive(Debug, Deserialize)]
struct HeaderLevel {
    level: FeatureLevel,
}

/// Reads the feature level from the value of the header row. Check it first, because the rows of another version may
/// not parse.
fn feature_level_in(header: &[u8]) -> Result<FeatureLevel, RowError> {
    let header: HeaderLevel = serde_json::from_slice(header)
        .map_err(|source| RowError::Decode { key: HEADER_KEY.to_owned(), source })?;
    Ok(header.level)
}

impl State {
    fn header(&self) -> Result<Row, serde_json::Error> {
        let header = Header {
            cluster: self.cluster,
            level: self.feature_level,
            revision: self.revision,
            now_ms: self.now_ms,
            last_member: self.last_member,
            background_priority: self.background_priority,
            encryption: self.encryption,
            rebalance: self.rebalance,
            rebalance_progress: self.rebalance_progress,
            outage_ages: self.outage_ages.clone(),
            trash: self.trash,
            node_reports: self.node_reports.clone(),
            past_incidents: self.past_incidents,
        };
        let value = serde_json::to_vec(&header)?;
        Ok(Row { key: HEADER_KEY.into(), value })
    }

    /// Returns the row changes since the last call.
    ///
    /// # Errors
    /// Propagates JSON serialization errors; none is expected.
    pub fn take_changes(&mut self) -> Result<Changes, serde_json::Error> {
        let mut changes = Changes::default();
        changes.put.push(self.header()?);
        changes.take("member", &mut self.members)?;
        changes.take("start", &mut self.start_tokens)?;
        changes.take("token", &mut self.tokens)?;
        changes.take("ca", &mut self.certificate_authorities)?;
        changes.take("member_key", &mut self.member_keys)?;
        changes.take("project", &mut self.projects)?;
        changes.take("deleted_project", &mut self.deleted_projects)?;
        changes.take("credential", &mut self.credentials)?;
        changes.take("login", &mut self.logins)?;
        changes.take("host", &mut self.registered_hosts)?;
        changes.take("revoked_host_key", &mut self.revoked_host_keys)?;
        changes.take("node", &mut self.nodes)?;
        changes.take("pool", &mut self.pools)?;
        changes.take("move", &mut self.replica_moves)?;
        changes.take("device", &mut self.devices)?;
        self.take_volumes(&mut changes)?;
        changes.take("trash_age", &mut self.trash_ages_s)?;
        changes.take("paths", &mut self.paths)?;
        changes.take("tombstone", &mut self.tombstones)?;
        changes.take("adoption", &mut self.adoptions)?;
        changes.take("ledger", &mut self.ledger)?;
        changes.take("backup_target", &mut self.backups.targets)?;
        changes.take("backup_series", &mut self.backups.series)?;
        changes.take("backup", &mut self.backups.complete)?;
        changes.take("policy", &mut self.policies)?;
        changes.take("receiver", &mut self.receivers)?;
        changes.take("failure", &mut self.failures)?;
        changes.take("condition", &mut self.conditions)?;
        changes.take("incident", &mut self.incidents)?;
        changes.take("event", &mut self.events)?;
        changes.take("request", &mut self.requests.results)?;
        // Taking the changes has copied volumes. Each query would compare all their segments with the index's copy.
        self.update_index();
        Ok(changes)
    }

    /// Collects volume changes. Only modified segments are written, since a volume can have thousands.
    fn take_volumes(&mut self, changes: &mut Changes) -> Result<(), serde_json::Error> {
        for id in self.volumes.take_changed() {
            let Some(volume) = self.volumes.get_mut_untracked(&id) else {
                changes.delete.push(row_key("volume", &id)?);
                changes.delete_prefixes.push(segments_key(id)?);
                continue;
            };
            let changed = volume.segments.take_changed();
            // The volume may have replaced one that had more segments.
            if changed.len() == volume.segments.len() {
                changes.delete_prefixes.push(segments_key(id)?);
            }
            for index in changed {
                if let Some(segment) = volume.segments.get(index) {
                    changes.put.push(segment_row(id, index, segment)?);
                }
            }
            changes.put.push(row("volume", &id, &volume.without_segments())?);
        }
        Ok(())
    }

    /// Returns all rows in a deterministic order.
    ///
    /// # Errors
    /// Propagates JSON serialization errors; none is expected.
    pub fn rows(&self) -> Result<Vec<Row>, serde_json::Error> {
        let mut rows = vec![self.header()?];
        put_all("member", &self.members, &mut rows)?;
        put_all("start", &self.start_tokens, &mut rows)?;
        put_all("token", &self.tokens, &mut rows)?;
        put_all("ca", &self.certificate_authorities, &mut rows)?;
        put_all("member_key", &self.member_keys, &mut rows)?;
        put_all("project", &self.projects, &mut rows)?;
        put_all("deleted_project", &self.deleted_projects, &mut rows)?;
        put_all("credential", &self.credentials, &mut rows)?;
        put_all("login", &self.logins, &mut rows)?;
        put_all("host", &self.registered_hosts, &mut rows)?;
        put_all("revoked_host_key", &self.revoked_host_keys, &mut rows)?;
        put_all("node", &self.nodes, &mut rows)?;
        put_all("pool", &self.pools, &mut rows)?;
        put_all("move", &self.replica_moves, &mut rows)?;
        put_all("device", &self.devices, &mut rows)?;
        for (id, volume) in &self.volumes {
            rows.push(row("volume", id, &volume.without_segments())?);
            for (index, segment) in volume.segments.iter().enumerate() {
                rows.push(segment_row(*id, index, segment)?);
            }
        }
        put_all("trash_age", &self.trash_ages_s, &mut rows)?;
        put_all("paths", &self.paths, &mut rows)?;
        put_all("tombstone", &self.tombstones, &mut rows)?;
        put_all("adoption", &self.adoptions, &mut rows)?;
        put_all("ledger", &self.ledger, &mut rows)?;
        put_all("backup_target", &self.backups.targets, &mut rows)?;
        put_all("backup_series", &self.backups.series, &mut rows)?;
        put_all("backup", &self.backups.complete, &mut rows)?;
        put_all("policy", &self.policies, &mut rows)?;
        put_all("receiver", &self.receivers, &mut rows)?;
        put_all("failure", &self.failures, &mut rows)?;
        put_all("condition", &self.conditions, &mut rows)?;
        put_all("incident", &self.incidents, &mut rows)?;
        put_all("event", &self.events, &mut rows)?;
        put_all("request", &self.requests.results, &mut rows)?;
        Ok(rows)
    }

    /// Rebuilds the state from its rows.
    ///
    /// # Errors
    /// Fails if a row is corrupt or from an unsupported version.
    pub fn from_rows<'a>(rows: impl IntoIterator<Item = &'a Row, IntoIter: Clone>) -> Result<Self, RowError> {
        let rows = rows.into_iter();
        let header = rows.clone().find(|row| row.key == HEADER_KEY.as_bytes());
        let header = header.ok_or(RowError::MissingHeader)?;
        feature_level_in(&header.value)?.check()?;
        let mut state = Self::new(Uuid::nil());
        let mut segments = BTreeMap::new();
        for row in rows {
            let decode_error = |source| RowError::Decode { key: row.name(), source };
            if row.key == HEADER_KEY.as_bytes() {
                let header: Header = serde_json::from_slice(&row.value).map_err(decode_error)?;
                state = Self {
                    cluster: header.cluster,
                    feature_level: header.level,
                    revision: header.revision,
                    now_ms: header.now_ms,
                    last_member: header.last_member,
                    node_reports: header.node_reports,
                    past_incidents: header.past_incidents,
                    background_priority: header.background_priority,
                    encryption: header.encryption,
                    rebalance: header.rebalance,
                    rebalance_progress: header.rebalance_progress,
                    outage_ages: header.outage_ages,
                    trash: header.trash,
                    ..state
                };
                continue;
            }
            let slash = row.key.iter().position(|byte| *byte == b'/').unwrap_or(row.key.len());
            let (table, key) = row.key.split_at(slash);
            let key = key.get(1..).unwrap_or_default();
            let value = &row.value;
            let restored = match table {
                b"member" => restore(&mut state.members, key, value),
                b"start" => restore(&mut state.start_tokens, key, value),
                b"token" => restore(&mut state.tokens, key, value),
                b"ca" => restore(&mut state.certificate_authorities, key, value),
                b"member_key" => restore(&mut state.member_keys, key, value),
                b"project" => restore(&mut state.projects, key, value),
                b"deleted_project" => restore(&mut state.deleted_projects, key, value),
                b"credential" => restore(&mut state.credentials, key, value),
                b"login" => restore(&mut state.logins, key, value),
                b"host" => restore(&mut state.registered_hosts, key, value),
                b"revoked_host_key" => restore(&mut state.revoked_host_keys, key, value),
                b"node" => restore(&mut state.nodes, key, value),
                b"pool" => restore(&mut state.pools, key, value),
                b"move" => restore(&mut state.replica_moves, key, value),
                b"device" => restore(&mut state.devices, key, value),
                b"volume" => restore(&mut state.volumes, key, value),
                b"segment" => restore_segment(&mut segments, key, value),
                b"trash_age" => restore(&mut state.trash_ages_s, key, value),
                b"paths" => restore(&mut state.paths, key, value),
                b"tombstone" => restore(&mut state.tombstones, key, value),
                b"adoption" => restore(&mut state.adoptions, key, value),
                b"ledger" => restore(&mut state.ledger, key, value),
                b"backup_target" => restore(&mut state.backups.targets, key, value),
                b"backup_series" => restore(&mut state.backups.series, key, value),
                b"backup" => restore(&mut state.backups.complete, key, value),
                b"policy" => restore(&mut state.policies, key, value),
                b"receiver" => restore(&mut state.receivers, key, value),
                b"failure" => restore(&mut state.failures, key, value),
                b"condition" => restore(&mut state.conditions, key, value),
                b"incident" => restore(&mut state.incidents, key, value),
                b"event" => restore(&mut state.events, key, value),
                b"request" => restore(&mut state.requests.results, key, value),
                _ => return Err(RowError::UnknownTable { key: row.name() }),
            };
            restored.map_err(decode_error)?;
        }
        for (id, segment) in segments {
            match state.volumes.get_mut_untracked(&id.volume) {
                Some(volume) if volume.segments.len() == id.index as usize => {
                    volume.segments.restore(segment)
                }
                _ => return Err(RowError::Segment(id)),
            }
        }
        state.requests.restore_order();
        state.update_index();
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
                None => self.delete.push(row_key(name, &key)?),
            }
        }
        Ok(())
    }
}

/// Returns the key prefix of a volume's segments.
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

/// For `skip_serializing_if`: a field that has its default takes no space in a row or a command.
pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Command, Entry};
    use crate::ids::{Instance, NodeId};
    use crate::nodes::NodeCommand;

    fn register(number: u128) -> Entry {
        let id = number.to_string();
        Entry {
            now_ms: 7,
            request: Some(id),
            command: Command::Node(NodeCommand::Register {
                member: MemberId(1),
                node: NodeId(Uuid::from_u128(number)),
                name: format!("n{number}"),
                instance: Instance(Uuid::nil()),
                addresses: Vec::new(),
                topology: BTreeMap::new(),
            }),
        }
    }

    #[test]
    fn incremental_changes_reproduce_the_state() {
        let mut state = State::new(Uuid::from_u128(5));
        let mut store = BTreeMap::new();
        for number in 0..20 {
            crate::apply(&mut state, &register(number)).expect("apply command");
            let changes = state.take_changes().expect("serialize rows");
            assert_eq!(changes.put.len(), 4, "expected header, node, event and request rows");
            store.extend(changes.put.into_iter().map(|row| (row.key.clone(), row)));
        }
        crate::apply(
            &mut state,
            &Entry {
                now_ms: 8,
                request: None,
                command: Command::Node(NodeCommand::Remove { node: NodeId(Uuid::from_u128(3)) }),
            },
        )
        .expect("remove empty node");
        let changes = state.take_changes().expect("serialize rows");
        assert_eq!(changes.delete.len(), 1);
        store.extend(changes.put.into_iter().map(|row| (row.key.clone(), row)));
        for key in &changes.delete {
            store.remove(key);
        }
        assert_eq!(State::from_rows(store.values()).expect("load state from rows"), state);
        assert_eq!(
            State::from_rows(&state.rows().expect("serialize rows")).expect("load state from rows"),
            state
        );
    }

    #[test]
    fn unknown_table_is_rejected() {
        let mut rows = State::new(Uuid::nil()).rows().expect("serialize rows");
        rows.push(Row { key: b"quota/1".to_vec(), value: b"1".to_vec() });
        assert!(matches!(State::from_rows(&rows), Err(RowError::UnknownTable { .. })));
    }

    #[test]
    fn unsupported_feature_level_is_reported_first() {
        for (level, remedy) in [
            (FeatureLevel::OLDEST.0 - 1, "`ashlar backup recover`"),
            (FeatureLevel::NEWEST.0 + 1, "install that version"),
        ] {
            let state = State { feature_level: FeatureLevel(level), ..State::new(Uuid::nil()) };
            let mut rows = state.rows().expect("serialize rows");
            rows.insert(0, Row { key: b"quota/1".to_vec(), value: b"1".to_vec() });
            let rejected = State::from_rows(&rows).expect_err("feature level is unsupported").to_string();
            assert!(rejected.contains(remedy), "{rejected}");
        }
    }
}
