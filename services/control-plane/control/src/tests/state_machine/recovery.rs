//! Tests that a restored control plane adopts the newer state held by its nodes (PROTOCOL R10, CONTROL C13).

use std::collections::{BTreeMap, BTreeSet};

use ashlar_io::{MembershipEpoch, PrimaryEpoch};

use super::*;
use crate::cluster::{ControlMember, FeatureLevel};
use crate::ids::DiskId;
use crate::nodes::{Node, NodeCommand, Pool};
use crate::recovery::{self, Backup, BackupError, RecoveryCommand, Revision, VolumeRecord, VolumeReport};
use crate::replicas::ReplicaCommand;
use crate::revision::StateRevision;
use crate::state::{ClusterChange, List};
use crate::volumes::{Deletion, Replica, Segment, Volume, VolumeCommand};

/// A model of the volume records and replicas that nodes persist.
#[derive(Debug, Default)]
struct NodeModel {
    records: BTreeMap<(NodeId, VolumeId), VolumeRecord>,
    stored_replicas: BTreeMap<(NodeId, VolumeId), BTreeMap<ReplicaId, PoolId>>,
    /// IDs of deleted volumes. Unlike a real cluster, the command generator reuses them.
    deleted: BTreeSet<VolumeId>,
}

/// An injected bug that the tests must detect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bug {
    None,
    /// The restored control plane ignores the nodes' newer records.
    LowerEpochAtRestore,
}

impl NodeModel {
    /// Updates the model after a command.
    fn observe(&mut self, before: &State, state: &State, command: &Command) {
        if let Command::Volume(VolumeCommand::ClearTombstones { pool, replicas }) = command
            && let Some(tombstones) = before.tombstones.get(pool)
        {
            let freed = |id: &ReplicaId| replicas.contains(id) && tombstones.contains_key(id);
            for stored_replicas in self.stored_replicas.values_mut() {
                stored_replicas.retain(|id, _| !freed(id));
            }
        }
        self.deleted.extend(before.volumes.keys().filter(|id| !state.volumes.contains_key(*id)));
        let as_of = Revision { incarnation: 1, revision: state.revision };
        for (id, volume) in &state.volumes {
            for (replica, info) in volume.segments.iter().flat_map(|segment| &segment.replicas) {
                let node = state.node_of(info.pool).expect("pool exists");
                self.stored_replicas.entry((node, *id)).or_default().insert(*replica, info.pool);
            }
            let affected = self
                .stored_replicas
                .iter()
                .filter(|((_, volume_id), stored_replicas)| volume_id == id && !stored_replicas.is_empty());
            let affected: Vec<NodeId> = affected.map(|((node, _), _)| *node).collect();
            for node in affected {
                self.records.insert((node, *id), VolumeRecord { as_of, volume: volume.clone() });
            }
        }
    }

    fn reports(&self, node: NodeId, bug: Bug) -> Vec<VolumeReport> {
        let own = self.stored_replicas.iter().filter(|((owner, _), _)| *owner == node);
        let report = |((_, volume), stored_replicas): (&(NodeId, VolumeId), &BTreeMap<ReplicaId, PoolId>)| {
            let record = match bug {
                Bug::None => self.records.get(&(node, *volume)).cloned(),
                Bug::LowerEpochAtRestore => None,
            };
            let epoch = record.as_ref().map_or(PrimaryEpoch::ZERO, |record| record.volume.primary_epoch);
            VolumeReport {
                volume: *volume,
                epoch,
                fence: None,
                record,
                stored_replicas: stored_replicas.clone(),
            }
        };
        own.map(report).collect()
    }
}

/// Returns the epochs of all volumes and segments.
fn epochs(state: &State) -> BTreeMap<(VolumeId, Option<usize>), u64> {
    let mut epochs = BTreeMap::new();
    for (id, volume) in &state.volumes {
        epochs.insert((*id, None), u64::from(volume.primary_epoch.0));
        for (index, segment) in volume.segments.iter().enumerate() {
            epochs.insert((*id, Some(index)), segment.membership_epoch.0);
        }
    }
    epochs
}

/// Restores a backup, then has all surviving nodes rejoin and report.
fn restored(backup: &State, last: &State, nodes: &NodeModel, bug: Bug) -> State {
    let bytes = Backup { incarnation: 1, state: backup.clone() }.encode().expect("serialize value");
    let Backup { incarnation, mut state } = Backup::decode(&bytes).expect("decode backup");
    let initial_member = ControlMember::new(DiskId(uuid(6, 0)), "a:1".to_owned());
    recovery::reset_for_recovery(
        &mut state,
        incarnation,
        MemberId(9),
        initial_member,
        ClusterChange::Restored,
    );
    let mut apply_ok = |command| {
        let result = apply(&mut state, &entry(command));
        assert_eq!(result, Ok(Outcome::Done));
        assert_eq!(state.check_invariants(), Ok(()));
    };
    for (&node, Node { name, instance, .. }) in &last.nodes {
        let name = name.clone();
        let instance = *instance;
        let member = MemberId(10);
        let addresses = Vec::new();
        let topology = BTreeMap::new();
        apply_ok(Command::Node(NodeCommand::Register { node, name, instance, member, addresses, topology }));
    }
    for (&pool, Pool { node, name, class, capacity_bytes, .. }) in &last.pools {
        let name = name.clone();
        let class = class.clone();
        apply_ok(Command::Node(NodeCommand::SetPool {
            pool,
            node: *node,
            name,
            class,
            capacity_bytes: *capacity_bytes,
            is_volatile: false,
        }));
    }
    for &node in last.nodes.keys() {
        apply_ok(Command::Recovery(RecoveryCommand::ReportVolumes {
            node,
            volumes: nodes.reports(node, bug),
            is_last: true,
        }));
    }
    state
}

/// Checks that no volume or in-sync set was lost and that no epoch was reused.
fn check(last: &State, restored: &State, except: &BTreeSet<VolumeId>) -> Result<(), String> {
    let before = epochs(last);
    let after = epochs(restored);
    for (key, epoch) in before.iter().filter(|((id, _), _)| !except.contains(id)) {
        match after.get(key) {
            None => return Err(format!("{key:?} is lost")),
            Some(now) if now < epoch => {
                return Err(format!("the epoch of {key:?} fell from {epoch} to {now}"));
            }
            Some(_) => {}
        }
    }
    for (id, old) in last.volumes.iter().filter(|(id, _)| !except.contains(id)) {
        let new = &restored.volumes[id];
        if old.primary_epoch == new.primary_epoch && old.primary != new.primary {
            return Err(format!("volume {id} has two primaries in epoch {}", old.primary_epoch));
        }
        for (old, new) in old.segments.iter().zip(&new.segments) {
            if !old.in_sync().eq(new.in_sync()) {
                return Err(format!("in-sync set of volume {id} changed"));
            }
        }
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    #[test]
    fn restored_control_plane_adopts_node_state(
        commands in prop::collection::vec(command(), 1..120), backed_up in 0..120usize,
    ) {
        let mut state = State::new(Uuid::nil());
        let mut nodes = NodeModel::default();
        let mut backup = state.clone();
        for (number, command) in commands.into_iter().enumerate() {
            let before = state.clone();
            // Only the effect matters, so rejections are ignored.
            let _ = apply(&mut state, &entry(command.clone()));
            nodes.observe(&before, &state, &command);
            if number == backed_up {
                backup = state.clone();
            }
        }
        // The generator can move a pool to another node, which is impossible in a real cluster.
        let stays = |(id, old): (&PoolId, &Pool)| state.pools.get(id).is_none_or(|new| new.node == old.node);
        prop_assume!(backup.pools.iter().all(stays));
        let restored = restored(&backup, &state, &nodes, Bug::None);
        prop_assert_eq!(check(&state, &restored, &nodes.deleted), Ok(()));
    }
}

struct StaleBackup {
    backup: State,
    /// The state just before the control plane was lost.
    last: State,
    nodes: NodeModel,
    volume: VolumeId,
}

/// Builds a backup that predates a primary epoch change and a replica falling out of sync.
fn stale_backup() -> StaleBackup {
    let (mut state, volume, [_, second], primary) = fixture();
    let backup = state.clone();
    let mut nodes = NodeModel::default();
    assert_eq!(change(&mut state, primary, volume, 1, second, None), Ok(2));
    let moves = vec![PrimaryChange {
        volume,
        epoch: PrimaryEpoch(1),
        primary: Some(primary),
        cause: PrimaryChangeCause::Requested,
    }];
    let command = Command::Replica(ReplicaCommand::ChangePrimaries { moves });
    apply(&mut state, &entry(command.clone())).expect("volume exists");
    nodes.observe(&backup, &state, &command);
    StaleBackup { backup, last: state, nodes, volume }
}

#[test]
fn replica_removed_after_the_backup_gets_a_tombstone() {
    let StaleBackup { backup, last, mut nodes, volume } = stale_backup();
    let removed = ReplicaId(uuid(5, 99));
    let (&pool, info) = last.pools.iter().next().expect("a pool exists");
    nodes.stored_replicas.entry((info.node, volume)).or_default().insert(removed, pool);
    let state = restored(&backup, &last, &nodes, Bug::None);
    let tombstones: Vec<_> = state.tombstones.values().flat_map(BTreeMap::keys).collect();
    assert_eq!(tombstones, [&removed]);
}

#[test]
fn ignoring_node_records_is_detected() {
    let StaleBackup { backup, last, nodes, .. } = stale_backup();
    let none = BTreeSet::new();
    assert_eq!(check(&last, &restored(&backup, &last, &nodes, Bug::None), &none), Ok(()));
    let violation = check(&last, &restored(&backup, &last, &nodes, Bug::LowerEpochAtRestore), &none);
    println!("{violation:?}");
    assert!(violation.is_err());
}

#[test]
fn adoption_waits_until_nodes_report_or_are_marked_lost() {
    let StaleBackup { backup, last, nodes, volume } = stale_backup();
    let mut state = backup;
    let initial_member = ControlMember::new(DiskId(uuid(6, 0)), "a:1".to_owned());
    recovery::reset_for_recovery(&mut state, 1, MemberId(9), initial_member, ClusterChange::Recovered);
    let [first, second] = [0, 1].map(|number| NodeId(uuid(1, number)));
    assert_eq!(recovery::pending_nodes(&state), ["n0".to_owned(), "n1".to_owned()].into());
    let report = |node| {
        Command::Recovery(RecoveryCommand::ReportVolumes {
            node,
            volumes: nodes.reports(node, Bug::None),
            is_last: true,
        })
    };
    assert_eq!(apply(&mut state, &entry(report(first))), Ok(Outcome::Done));
    assert!(state.volumes.is_empty());
    assert!(state.adoptions.contains_key(&volume));
    let delete = apply(
        &mut state,
        &entry(Command::Volume(VolumeCommand::Delete { volume, deletion: Deletion::Permanent })),
    );
    assert!(matches!(delete, Err(Rejection::InUse(_))), "{delete:?}");
    let remove = apply(&mut state, &entry(Command::Node(NodeCommand::Remove { node: first })));
    assert!(matches!(remove, Err(Rejection::InUse(_))), "{remove:?}");
    assert_eq!(
        apply(&mut state, &entry(Command::Recovery(RecoveryCommand::MarkNodeLost { node: second }))),
        Ok(Outcome::Done)
    );
    assert_eq!(state.check_invariants(), Ok(()));
    let old = &last.volumes[&volume];
    let new = &state.volumes[&volume];
    assert!(new.primary_epoch > old.primary_epoch, "the previous primary has not registered yet");
    assert!(new.primary.is_none(), "the previous primary has not registered yet");
    assert_eq!(new.segments[0].replicas.len(), 1, "the lost node's replica is discarded");
    assert_eq!(state.tombstones.len(), 1, "a tombstone remains in case the node returns");
    let late = apply(&mut state, &entry(report(second)));
    assert!(matches!(late, Err(Rejection::Invalid(_))), "{late:?}");
}

/// One replica moved off a drained node and the other off a dead node, which returns with stale data. Only the drained
/// node knows the new locations.
#[test]
fn stale_replica_is_not_adopted_while_reports_are_pending() {
    let (old, volume, [first, second], _) = fixture();
    let mut state = State::new(Uuid::nil());
    let initial_member = ControlMember::new(DiskId(uuid(6, 0)), "a:1".to_owned());
    recovery::reset_for_recovery(&mut state, 1, MemberId(9), initial_member, ClusterChange::Restored);
    let [drained, dead, third, fourth] = [0, 1, 2, 3].map(|number| NodeId(uuid(1, number)));
    let register = |state: &mut State, node, number| {
        let name = format!("n{number}");
        let instance = Instance(uuid(5, number));
        let member = MemberId(10);
        let addresses = Vec::new();
        let topology = BTreeMap::new();
        let register =
            Command::Node(NodeCommand::Register { node, name, instance, member, addresses, topology });
        let pool = PoolId(uuid(2, number));
        let capacity_bytes = 4 * SEGMENT_BYTES;
        let name = "fast".to_owned();
        let class = "nvme".to_owned();
        let pool = Command::Node(NodeCommand::SetPool {
            pool,
            node,
            name,
            class,
            capacity_bytes,
            is_volatile: false,
        });
        for command in [register, pool] {
            assert_eq!(apply(state, &entry(command)), Ok(Outcome::Done));
        }
    };
    let older = old.volumes[&volume].clone();
    let mut newer = Volume { segments: List::default(), ..older.clone() };
    let [newest, other] = [2, 3].map(|number| ReplicaId(uuid(4, number)));
    for segment in &older.segments {
        let template = &segment.replicas[&first];
        let replica_in = |id, number| (id, Replica { pool: PoolId(uuid(2, number)), ..*template });
        let replicas = [replica_in(newest, 2), replica_in(other, 3)].into();
        newer.segments.push(Segment {
            membership_epoch: MembershipEpoch(segment.membership_epoch.0 + 4),
            replicas,
            ..segment.clone()
        });
    }
    let report = |state: &mut State,
                  node,
                  (revision, known): (u64, &Volume),
                  stored_replicas: Option<ReplicaId>| {
        let record = VolumeRecord {
            as_of: Revision { incarnation: 0, revision: StateRevision(revision) },
            volume: known.clone(),
        };
        let with_pool = |id| (id, known.segments[0].replicas[&id].pool);
        let epoch = known.primary_epoch;
        let stored_replicas = stored_replicas.into_iter().map(with_pool).collect();
        let volumes =
            vec![VolumeReport { volume, epoch, fence: None, record: Some(record), stored_replicas }];
        assert_eq!(
            apply(
                state,
                &entry(Command::Recovery(RecoveryCommand::ReportVolumes { node, volumes, is_last: true }))
            ),
            Ok(Outcome::Done)
        );
    };
    register(&mut state, drained, 0);
    register(&mut state, dead, 1);
    let mut without = state.clone();
    report(&mut state, drained, (20, &newer), None);
    report(&mut state, dead, (10, &older), Some(second));
    assert!(state.volumes.is_empty(), "{:?}", state.volumes);
    register(&mut state, third, 2);
    register(&mut state, fourth, 3);
    report(&mut state, third, (20, &newer), Some(newest));
    report(&mut state, fourth, (20, &newer), Some(other));
    assert!(state.volumes[&volume].segments[0].replicas.keys().eq([&newest, &other]));

    // Repeat with the drained node lost as well.
    register(&mut without, third, 2);
    report(&mut without, dead, (10, &older), Some(second));
    assert_eq!(
        apply(&mut without, &entry(Command::Recovery(RecoveryCommand::MarkNodeLost { node: drained }))),
        Ok(Outcome::Done)
    );
    assert_eq!(without.volumes.len(), 0);
    assert_eq!(recovery::pending_nodes(&without), ["n2".to_owned()].into());
}

#[test]
fn node_missing_from_backup_is_marked_lost_by_pool_id() {
    let StaleBackup { last, nodes, volume, .. } = stale_backup();
    let mut state = State::new(Uuid::nil());
    let initial_member = ControlMember::new(DiskId(uuid(6, 0)), "a:1".to_owned());
    recovery::reset_for_recovery(&mut state, 1, MemberId(9), initial_member, ClusterChange::Restored);
    let [survivor, lost] = [0, 1].map(|number| NodeId(uuid(1, number)));
    let pool_of = |node| last.pools.iter().find(|(_, pool)| pool.node == node).expect("node has a pool");
    let Node { name, instance, .. } = last.nodes[&survivor].clone();
    let addresses = Vec::new();
    let topology = BTreeMap::new();
    let member = MemberId(10);
    let (pool, Pool { name: pool_name, class, capacity_bytes, .. }) = pool_of(survivor);
    let pool_name = pool_name.clone();
    let class = class.clone();
    let capacity_bytes = *capacity_bytes;
    let set_pool = Command::Node(NodeCommand::SetPool {
        pool: *pool,
        node: survivor,
        name: pool_name,
        class,
        capacity_bytes,
        is_volatile: false,
    });
    for command in [
        Command::Node(NodeCommand::Register { node: survivor, name, instance, member, addresses, topology }),
        set_pool,
        Command::Recovery(RecoveryCommand::ReportVolumes {
            node: survivor,
            volumes: nodes.reports(survivor, Bug::None),
            is_last: true,
        }),
    ] {
        assert_eq!(apply(&mut state, &entry(command)), Ok(Outcome::Done));
    }
    let lost_pool = pool_of(lost).0.0;
    assert_eq!(state.volumes.len(), 0);
    assert_eq!(recovery::pending_nodes(&state), [lost_pool.to_string()].into());
    let unknown = apply(&mut state, &entry(Command::Recovery(RecoveryCommand::MarkNodeLost { node: lost })));
    assert!(matches!(unknown, Err(Rejection::NotFound(_))), "{unknown:?}");
    let marked_lost = apply(
        &mut state,
        &entry(Command::Recovery(RecoveryCommand::MarkNodeLost { node: NodeId(lost_pool) })),
    );
    assert_eq!(marked_lost, Ok(Outcome::Done));
    assert_eq!(state.check_invariants(), Ok(()));
    assert_eq!(state.volumes[&volume].segments[0].replicas.len(), 1, "the lost node's replica is discarded");
}

#[test]
fn volume_without_replicas_is_not_recreated() {
    let StaleBackup { mut backup, last, volume, .. } = stale_backup();
    assert_eq!(restored(&backup, &last, &NodeModel::default(), Bug::None).known_volumes().count(), 0);
    // Until the upgrade is finalized, the volume waits for its deletion as it does in 0.6.
    backup.feature_level = FeatureLevel::OLDEST;
    let mut state = restored(&backup, &last, &NodeModel::default(), Bug::None);
    assert!(state.volumes.is_empty());
    assert!(recovery::pending_nodes(&state).is_empty());
    assert_eq!(
        apply(
            &mut state,
            &entry(Command::Volume(VolumeCommand::Delete { volume, deletion: Deletion::Permanent }))
        ),
        Ok(Outcome::Done)
    );
    assert_eq!(state.adoptions.len(), 0);
    assert_eq!(state.check_invariants(), Ok(()));
}

#[test]
fn corrupt_backup_is_rejected() {
    let (state, ..) = fixture();
    let bytes = Backup { incarnation: 3, state: state.clone() }.encode().expect("serialize value");
    assert_eq!(Backup::decode(&bytes).expect("decode backup"), Backup { incarnation: 3, state });
    let end = bytes.iter().position(|byte| *byte == b'\n').expect("backup has a header line");
    for offset in [end + 1, bytes.len() / 2, bytes.len() - 2] {
        let mut damaged = bytes.clone();
        damaged[offset] ^= 1;
        assert!(matches!(Backup::decode(&damaged), Err(BackupError::Corrupt)), "byte {offset}");
    }
    assert!(matches!(Backup::decode(&bytes[..bytes.len() - 9]), Err(BackupError::Corrupt)));
    assert!(matches!(Backup::decode(b"hello\n"), Err(BackupError::Format)));
    let text = String::from_utf8(bytes).expect("backup is UTF-8");
    let decode =
        |version| Backup::decode(text.replace("\"version\":3", &format!("\"version\":{version}")).as_bytes());
    assert!(matches!(decode(4), Err(BackupError::Version(4))));
}

#[test]
fn backup_of_version_0_5_is_refused_by_its_header() {
    let header = r#"{"format":"ashlar control plane backup","version":2,"incarnation":1,"revision":92}"#;
    let error =
        Backup::decode(format!("{header}\nunknown rows\n").as_bytes()).expect_err("backup is too old");
    assert!(error.to_string().contains("`ashlar backup recover`"), "{error}");
}

#[test]
fn backup_below_the_oldest_feature_level_is_refused_with_the_remedy() {
    let state = State { feature_level: FeatureLevel(FeatureLevel::OLDEST.0 - 1), ..State::new(Uuid::nil()) };
    let bytes = Backup { incarnation: 1, state }.encode().expect("encode backup");
    let error = Backup::decode(&bytes).expect_err("the backup is too old").to_string();
    assert!(error.contains("`ashlar backup recover`"), "{error}");
}
