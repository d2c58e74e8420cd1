//! Finds a volume's geometry, snapshots and ancestors in the backups of the node state on its devices.
//!
//! Only the fields that the offline commands need are decoded, so that these do not depend on the control plane.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_cipher::Wrapped;
use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_io::{NodeId, PoolId, VolumeId};
use ashlar_proto::short_id;
use ashlar_store::device::{SalvagePlan, SegmentPlan};
use ashlar_store::format::Superblock;
use ashlar_store::{EXTENT_BLOCKS, Layer};
use ashlar_volume::state::backup_format::{decode, split_mark};
use serde::Deserialize;
use serde::de::IgnoredAny;
use uuid::Uuid;

use super::offline::BLOCK_BYTES;

/// The geometry of a volume without a record, which is that of every volume that the API creates.
const SEGMENT_BYTES: u64 = 32 << 30;
pub(super) const SHARDS: u32 = 32;

#[derive(Deserialize, Default)]
#[serde(default)]
struct NodeState {
    revision: u64,
    replicas: BTreeMap<VolumeId, Vec<Vec<LocalReplica>>>,
    volume_records: BTreeMap<VolumeId, Record>,
}

#[derive(Deserialize)]
struct LocalReplica {
    pool: PoolId,
    devices: BTreeSet<Uuid>,
}

#[derive(Deserialize)]
struct Record {
    as_of: (u64, u64),
    spec: String,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct Volume {
    name: String,
    bytes: u64,
    segment_bytes: u64,
    shards: u32,
    spec: Spec,
    encryption: Option<Encryption>,
    presence: Presence,
    history: History,
    segments: Vec<Segment>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "snake_case")]
enum Presence {
    #[default]
    Visible,
    Trashed(IgnoredAny),
    Purged,
    SnapshotCopy(IgnoredAny),
}

#[derive(Deserialize, Default)]
struct Spec {
    block_size: Option<String>,
}

#[derive(Deserialize)]
struct Encryption {
    data_key: Wrapped,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct History {
    snapshots: BTreeMap<u32, Snapshot>,
}

#[derive(Deserialize)]
struct Snapshot {
    name: String,
    bytes: u64,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct Segment {
    replicas: BTreeMap<Uuid, Replica>,
    history: SegmentHistory,
}

#[derive(Deserialize)]
struct Replica {
    pool: PoolId,
    in_sync: Option<IgnoredAny>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct SegmentHistory {
    ancestors: Vec<Ancestor>,
}

#[derive(Deserialize)]
struct Ancestor {
    volume: VolumeId,
    layer: u32,
}

#[derive(Deserialize)]
struct Membership {
    cluster: Option<Uuid>,
}

/// Returns the cluster of the node that wrote `catalog`. Returns `None` if it has none, or the backup is unreadable.
pub(super) fn cluster_of(catalog: &[u8]) -> Option<Uuid> {
    let (_, backup) = split_mark(catalog);
    decode::<Membership>(backup)?.cluster
}

/// What the operator asks for.
pub(super) struct Selection<'a> {
    /// Name or ID.
    pub(super) volume: &'a str,
    pub(super) snapshot: Option<&'a str>,
    /// Overrides the recorded size.
    pub(super) bytes: Option<u64>,
}

/// The newest backup of each node, and the devices that have been given.
#[derive(Default)]
pub(super) struct Backups {
    nodes: BTreeMap<NodeId, NodeState>,
    devices: BTreeSet<Uuid>,
}

impl Backups {
    /// Adds a device and its catalog. Returns a warning if the backup is unusable or outdated.
    pub(super) fn add(&mut self, superblock: &Superblock, catalog: &[u8]) -> Result<(), &'static str> {
        self.devices.insert(superblock.device.0);
        let (mark, backup) = split_mark(catalog);
        let state: NodeState =
            decode(backup).ok_or("the device has no readable backup of its node's state")?;
        let newest = self.nodes.entry(superblock.node).or_default();
        if state.revision >= newest.revision {
            *newest = state;
        }
        if mark.is_some() {
            Err(
                "the backup of the node's state is outdated, so a snapshot that was deleted since has wrong contents",
            )
        } else {
            Ok(())
        }
    }

    /// Returns the newest record of each volume.
    fn volumes(&self) -> BTreeMap<VolumeId, Volume> {
        let mut records = Vec::from_iter(self.nodes.values().flat_map(|state| &state.volume_records));
        records.sort_by_key(|(_, record)| record.as_of);
        records
            .into_iter()
            .filter_map(|(id, record)| Some((*id, serde_json::from_str(&record.spec).ok()?)))
            .collect()
    }

    /// Returns the key and the logical block size of a volume, if it is encrypted.
    pub(super) fn data_key(&self, id: VolumeId) -> Option<(Wrapped, u32)> {
        let Volume { encryption, spec, .. } = self.volumes().remove(&id)?;
        let data_key = encryption?.data_key;
        let block_size = spec.block_size.and_then(|bytes| bytes.parse().ok()).unwrap_or(BLOCK_BYTES as u32);
        Some((data_key, block_size))
    }

    /// Describes the selected volume. `stored` are the volumes that have shards on the devices.
    pub(super) fn plan(
        &self,
        selection: &Selection<'_>,
        stored: &BTreeSet<VolumeId>,
    ) -> Outcome<SalvagePlan> {
        let action = format!("salvaging volume {}", selection.volume);
        let volumes = self.volumes();
        let snapshot_of = |volume: &Volume| {
            let mut snapshots = volume.history.snapshots.iter();
            let (layer, snapshot) = snapshots.find(|(_, found)| Some(&*found.name) == selection.snapshot)?;
            Some((Layer(*layer), snapshot.bytes))
        };
        let ids = volumes.keys().chain(stored).copied();
        let whole =
            short_id::expand(selection.volume, ids).map_err(|error| Failure::usage(&action, error))?;
        let wanted = whole.or(Uuid::parse_str(selection.volume).ok().map(VolumeId));
        // A deleted volume stays hidden while it has snapshots (CONTROL C35).
        let mut found = Vec::from_iter(volumes.iter().filter(|(id, volume)| {
            let has_name = volume.name == selection.volume;
            let has_id = wanted == Some(**id);
            if selection.snapshot.is_some() {
                (has_id || has_name) && snapshot_of(volume).is_some()
            } else {
                has_id || (has_name && matches!(volume.presence, Presence::Visible | Presence::Trashed(_)))
            }
        }));
        // A name selects a volume in the trash only if no other has it (CONTROL C62).
        let is_trashed = |volume: &Volume| matches!(volume.presence, Presence::Trashed(_));
        if selection.snapshot.is_none() && found.iter().any(|(_, volume)| !is_trashed(volume)) {
            found.retain(|(_, volume)| !is_trashed(volume));
        }
        let unrecorded = Volume { segment_bytes: SEGMENT_BYTES, shards: SHARDS, ..Volume::default() };
        // Without a record, a volume can be selected only by its ID, and has no known snapshots.
        let stored_id = wanted.filter(|id| stored.contains(id) && selection.snapshot.is_none());
        let (id, volume) = match (&found[..], stored_id) {
            ([(id, volume)], _) => (**id, *volume),
            ([], Some(id)) if selection.bytes.is_some() => (id, &unrecorded),
            ([], Some(_)) => {
                return Err(
                    Failure::usage(action, "the devices have no record of its size").hint("add --size")
                );
            }
            (found, _) => {
                let reason =
                    if found.is_empty() { "no such volume or snapshot" } else { "the name is ambiguous" };
                return Err(Failure::new(Exit::NotFound, action, reason).hint(describe(&volumes, stored)));
            }
        };
        let snapshot = snapshot_of(volume);
        let recorded = snapshot.map_or(volume.bytes, |(_, bytes)| bytes);
        let bytes = selection.bytes.unwrap_or(recorded);
        if bytes < recorded.max(1) {
            let reason = format!("--size {bytes} is zero or less than the recorded {recorded} bytes");
            return Err(Failure::usage(action, reason).hint("omit --size, or pass the volume's latest size"));
        }
        Ok(SalvagePlan {
            volume: id,
            snapshot: snapshot.map(|(layer, _)| layer),
            blocks: bytes.min(i64::MAX as u64).div_ceil(BLOCK_BYTES),
            segment_extents: (volume.segment_bytes / BLOCK_BYTES / u64::from(EXTENT_BLOCKS)) as u32,
            shards: volume.shards,
            segments: volume
                .segments
                .iter()
                .enumerate()
                .map(|(index, item)| self.segment(id, index, item))
                .collect(),
        })
    }

    fn segment(&self, volume: VolumeId, index: usize, segment: &Segment) -> SegmentPlan {
        let in_sync = segment.replicas.values().filter(|replica| replica.in_sync.is_some());
        let pools = BTreeSet::from_iter(in_sync.map(|replica| replica.pool));
        let mut local =
            self.nodes.values().filter_map(|state| state.replicas.get(&volume)?.get(index)).flatten();
        let has_all_devices = local.any(|LocalReplica { pool, devices }| {
            pools.contains(pool) && !devices.is_empty() && devices.is_subset(&self.devices)
        });
        let ancestors =
            segment.history.ancestors.iter().map(|ancestor| (ancestor.volume, Layer(ancestor.layer)));
        SegmentPlan { ancestors: ancestors.collect(), in_sync_pools: Some(pools), has_all_devices }
    }
}

/// Lists the volumes that can be selected.
fn describe(volumes: &BTreeMap<VolumeId, Volume>, stored: &BTreeSet<VolumeId>) -> String {
    let describe = |id: &VolumeId| {
        let Some(Volume { name, history, .. }) = volumes.get(id) else { return format!("\n  {id}") };
        let snapshots = history.snapshots.values().map(|snapshot| format!(", snapshot {}", snapshot.name));
        format!("\n  {id} ({name}{})", String::from_iter(snapshots))
    };
    if stored.is_empty() {
        "the devices store no volumes".to_owned()
    } else {
        format!("select one of these volumes by its ID:{}", String::from_iter(stored.iter().map(describe)))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn cluster_is_read_from_the_backup() {
        let cluster = Uuid::from_u128(9);
        let backup = json!({ "version": 1, "cluster": cluster }).to_string();
        assert_eq!(cluster_of(backup.as_bytes()), Some(cluster));
        assert_eq!(cluster_of(br#"{ "version": 1 }"#), None);
        assert_eq!(cluster_of(&[]), None);
    }

    #[test]
    fn name_selects_the_visible_volume_or_the_one_with_the_snapshot() {
        let [old, new] = [1, 2].map(Uuid::from_u128).map(VolumeId);
        let pool = PoolId(Uuid::from_u128(3));
        let device = Uuid::from_u128(4);
        let record = |presence, history, ancestors| {
            let replicas = json!({ pool.to_string(): { "pool": pool, "in_sync": {} } });
            let segments = json!([{ "replicas": replicas, "history": { "ancestors": ancestors } }]);
            let spec = json!({
                "name": "db", "bytes": 8192, "presence": presence, "history": history, "segments": segments
            });
            json!({ "as_of": [1, 1], "spec": spec.to_string() })
        };
        let history = json!({ "snapshots": { "7": { "name": "s", "bytes": 4096 } } });
        let state = json!({
            "replicas": { new.to_string(): [[{ "pool": pool, "devices": [device] }]] },
            "volume_records": {
                old.to_string(): record("purged", history, json!([])),
                new.to_string(): record("visible", json!({}), json!([{ "volume": old, "layer": 7 }])),
            },
        });
        let state = serde_json::from_value(state).expect("decode state");
        let backups =
            Backups { nodes: [(NodeId(Uuid::from_u128(5)), state)].into(), devices: [device].into() };
        let plan =
            |volume, snapshot| backups.plan(&Selection { volume, snapshot, bytes: None }, &[old, new].into());
        let head = plan("db", None).expect("find volume");
        assert_eq!(head.volume, new);
        assert_eq!(head.snapshot, None);
        assert_eq!(head.blocks, 2);
        let in_sync_pools = Some([pool].into());
        assert_eq!(
            head.segments,
            [SegmentPlan { ancestors: vec![(old, Layer(7))], in_sync_pools, has_all_devices: true }]
        );
        let snapshot = plan("db", Some("s")).expect("find snapshot");
        assert_eq!(snapshot.volume, old);
        assert_eq!(snapshot.snapshot, Some(Layer(7)));
        assert_eq!(snapshot.blocks, 1);
        assert!(plan("other", None).is_err() && plan("db", Some("other")).is_err());
    }
}
