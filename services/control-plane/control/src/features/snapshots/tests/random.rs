//! Random operations and faults, followed by the loss or drain of nodes and the deletion of everything.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::str::FromStr;

use ashlar_io::Bugs;
use rand::{Rng, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;

use super::model::Model;
use crate::failover::PathPolicy;
use crate::fixture::{SEGMENT_BYTES, id, minutely_policy, set_own_policy, view};
use crate::hosts::{GrantHost, HostCommand};
use crate::ids::{IdGenerator, NodeId, PoolId, SegmentId, VolumeId};
use crate::nodes::{NodeCommand, ReplicaLoss, SchedulingState};
use crate::operator::Request;
use crate::placement::pending_segments;
use crate::policies::{Policy, PolicyCommand, PolicyRef, Retention};
use crate::replicas::ReplicaCommand;
use crate::snapshots::queries::{family, history};
use crate::snapshots::{AbortCause, Access, SnapshotCommand, SnapshotRef};
use crate::state::Row;
use crate::volumes::{Deletion, Source, SpecPatch, VolumeCommand, VolumePatch, layout_copy};
use crate::{Command, State};

const NODES: u64 = 7;
const OPERATIONS: u32 = 160;
const VOLUMES_MAX: usize = 8;

struct Run {
    model: Model,
    rng: Xoshiro256PlusPlus,
    /// The lowest replica count. With 2, the run ends in the loss of a node, and otherwise in drains.
    replicas_min: u32,
    backup: State,
    /// The rows, as maintained by incremental changes.
    rows: BTreeMap<Vec<u8>, Row>,
}

impl Run {
    fn below(&mut self, bound: u64) -> u64 {
        self.rng.next_u64() % bound.max(1)
    }

    fn pick<T: Copy>(&mut self, items: Vec<T>) -> Option<T> {
        items.get(self.below(items.len() as u64) as usize).copied()
    }

    fn node(&mut self) -> NodeId {
        NodeId(id(u128::from(1 + self.below(NODES))))
    }

    fn replica_count(&mut self) -> u32 {
        (1 + self.below(4) as u32).clamp(self.replicas_min, 3)
    }

    fn volume(&mut self) -> Option<VolumeId> {
        self.pick(self.model.state.volumes.keys().copied().collect())
    }

    fn snapshot(&mut self) -> Option<SnapshotRef> {
        let all = history::all_snapshots(&self.model.state)
            .map(|(volume, _, item)| SnapshotRef { volume, snapshot: item.id });
        self.pick(all.collect())
    }

    /// Leaves some segments of a new volume without shards.
    fn add(&mut self, volume: VolumeId) {
        let index = 1 + self.below(3) as u32;
        self.model.unwritten.insert(SegmentId { volume, index });
    }

    /// Makes a request. Returns `None` if it was impossible or was refused, which is common.
    fn operate(&mut self) -> Option<()> {
        let has_room = self.model.state.volumes.len() < VOLUMES_MAX;
        let count = self.replica_count();
        let segments = 1 + self.below(3);
        if self.model.state.volumes.len() < 2 {
            let volume = self.model.create(segments, count).ok()?;
            self.add(volume);
            return Some(());
        }
        let volume = self.volume()?;
        match self.below(21) {
            0..4 => {
                let group = [volume, self.volume()?];
                self.model.request(&group[..1 + segments as usize % 2]).ok().map(drop)
            }
            4..8 if has_room => {
                let source = self.snapshot()?;
                let variant = self.below(6);
                let clone = self.model.clone_snapshot(source, |new| match variant {
                    0 => new.source = Source::Snapshot { snapshot: source, access: Access::ReadOnly },
                    1 => new.bytes = Some(segments * SEGMENT_BYTES),
                    2 | 3 => new.spec.replica_count = Some(count),
                    _ => {}
                });
                self.add(clone.ok()?);
                Some(())
            }
            8 => {
                let source = self.snapshot()?;
                self.model.revert(source).ok()
            }
            9 => self.model.change(SnapshotCommand::Flatten { volume }).ok(),
            10 | 11 => self.delete(),
            12 => {
                let patch =
                    VolumePatch::from(SpecPatch { replica_count: Some(count), ..SpecPatch::default() });
                self.model.execute(&Request::UpdateVolume { volume, patch }).ok()
            }
            13 => {
                let patch = VolumePatch { bytes: Some(segments * SEGMENT_BYTES), ..VolumePatch::default() };
                self.model.execute(&Request::UpdateVolume { volume, patch }).ok()
            }
            14 => {
                let layer = self.model.state.volumes[&volume].history.cut.as_ref()?.layer;
                self.model.change(SnapshotCommand::Abort { volume, layer, cause: AbortCause::Failed }).ok()
            }
            15 => self.set_policy(volume, 1 + count % 2),
            16 => self.advance_host(volume),
            17 => self
                .model
                .apply(Command::update_volume(
                    volume,
                    SpecPatch { has_thick_snapshots: Some(segments != 1), ..SpecPatch::default() },
                ))
                .ok(),
            18 | 19 if has_room => {
                let source = self.snapshot()?;
                let mut ids = IdGenerator::new(self.rng.next_u64());
                let layout =
                    layout_copy(view(&self.model.state, &self.model.live_nodes), source, &mut ids).ok()?;
                let replicas = layout.segments.iter().flatten().map(|placement| placement.replica);
                let leaving = replicas.step_by(segments as usize).collect();
                self.model.change(SnapshotCommand::CreateCopy { layout, leaving }).ok()
            }
            _ => {
                self.model.unwritten.retain(|segment| segment.volume != volume);
                None
            }
        }
    }

    fn set_policy(&mut self, volume: VolumeId, keep: u32) -> Option<()> {
        let retention = Retention { last: keep, ..Retention::default() };
        self.model.apply(set_own_policy(volume, Policy { retention, ..minutely_policy("often", None) })).ok()
    }

    fn delete_policy(&mut self, volume: VolumeId) -> Option<()> {
        let policy = PolicyRef::Own { volume, name: "often".to_owned(), target: None };
        self.model.apply(Command::Policy(Box::new(PolicyCommand::Delete { policy }))).ok()
    }

    /// Takes the next step in granting and revoking the access of a host.
    fn advance_host(&mut self, volume: VolumeId) -> Option<()> {
        let record = &self.model.state.volumes[&volume];
        let host = "h".to_owned();
        let command = if record.grants.lists(&host) {
            Command::Host(HostCommand::Revoke { volume, host })
        } else if record.grants.is_revoking(&host) {
            Command::Host(HostCommand::CompleteRevocation { volume, host })
        } else {
            Command::Host(HostCommand::Grant(GrantHost::new(volume, host)))
        };
        self.model.apply(command).ok()
    }

    fn delete(&mut self) -> Option<()> {
        if self.below(2) == 0 {
            let volume = self.volume()?;
            return self.model.execute(&Request::DeleteVolume { volume }).ok();
        }
        let SnapshotRef { volume, snapshot } = self.snapshot()?;
        let volume = (self.below(2) == 0).then_some(volume);
        self.model.change(SnapshotCommand::Delete { snapshot, volume }).ok()
    }

    fn inject_fault(&mut self) -> Option<()> {
        let node = self.node();
        let volume = self.volume()?;
        let count = self.model.state.volumes[&volume].segments.len() as u64;
        let segment = SegmentId { volume, index: self.below(count) as u32 };
        let record = self.model.state.segment(segment)?.clone();
        let (&replica, &info) = self.pick(record.replicas.iter().collect())?;
        match self.below(13) {
            0 | 1 => self.model.live_nodes.remove(&NodeId(info.pool.0)).then_some(()),
            2 | 3 => self.model.live_nodes.insert(node).then_some(()),
            4 => self.model.execute(&Request::DrainNode { node, paths: PathPolicy::Force }).ok(),
            5 => self
                .model
                .apply(Command::Node(NodeCommand::SetScheduling { node, scheduling: SchedulingState::Ready }))
                .ok(),
            6 => self.model.execute(&Request::MoveVolume { volume, to: node, paths: PathPolicy::Force }).ok(),
            7 => {
                let request = crate::rebuild::removal_step(&self.model.state, segment, &record, replica)?;
                self.model.apply(request).ok()?;
                let confirmation = crate::fixture::confirmations(&self.model.state).pop()?;
                self.model.apply(confirmation).ok()
            }
            8 | 12 => {
                // A device is lost. The primaries of the clones may notice that first.
                self.model.set_in_sync(segment, info.pool, false).ok()?;
                let dependents = family::dependents_of(&self.model.state, segment).into_iter();
                let clones = dependents.filter(|(.., item)| item.is_in_sync_in(info.pool)).map(|(id, ..)| id);
                let mut clones = Vec::from_iter(clones);
                clones.truncate(self.below(8) as usize);
                for &volume in &clones {
                    self.model.set_in_sync(SegmentId { volume, ..segment }, info.pool, false).ok()?;
                }
                let part = crate::replicas::RemovedPart::Shards([0].into());
                crate::fixture::assume_verified(&mut self.model.state, segment, replica, part);
                let replicas = vec![(segment, replica)];
                self.model
                    .apply(Command::Node(NodeCommand::ReportReplicaLoss {
                        replicas,
                        loss: ReplicaLoss::Data,
                    }))
                    .ok()?;
                let clone = self.pick(clones)?;
                self.model.serve(clone);
                Some(())
            }
            9 => {
                // The replica misses a snapshot, and then the others are lost for a while.
                self.model.set_in_sync(segment, info.pool, false).ok()?;
                self.model.request(&[volume]).ok()?;
                self.model.seal(volume);
                let from = NodeId(info.pool.0);
                let epoch = self.model.state.volumes[&volume].primary_epoch;
                let lost = self.model.state.nodes.keys().copied().filter(|node| *node != from).collect();
                self.model
                    .apply(Command::Replica(ReplicaCommand::AcceptDataLoss {
                        volume,
                        epoch,
                        from,
                        lost,
                        failed_pools: [].into(),
                    }))
                    .ok()
            }
            10 => {
                self.restore();
                None
            }
            _ => {
                self.backup = self.model.state.clone();
                None
            }
        }
    }

    fn restore(&mut self) {
        let last = self.model.state.clone();
        self.model.live_nodes = last.nodes.keys().copied().collect();
        self.model.restore(&self.backup, |_| last.clone());
        for volume in Vec::from_iter(self.model.state.adoptions.keys().copied()) {
            assert!(!last.volumes.contains_key(&volume), "only deleted volumes cannot be adopted");
            self.model
                .apply(Command::Volume(VolumeCommand::Delete { volume, deletion: Deletion::Permanent }))
                .expect("delete volume");
        }
        self.model.state.take_changes().expect("serialize rows");
        let rows = self.model.state.rows().expect("serialize rows");
        self.rows = rows.into_iter().map(|row| (row.key.clone(), row)).collect();
    }

    fn store_changes(&mut self) {
        let changes = self.model.state.take_changes().expect("serialize rows");
        self.rows.retain(|key, _| {
            !changes.delete.contains(key)
                && !changes.delete_prefixes.iter().any(|prefix| key.starts_with(prefix))
        });
        self.rows.extend(changes.put.into_iter().map(|row| (row.key.clone(), row)));
    }

    /// Ends all faults, then loses or drains nodes, and checks that every volume recovers.
    fn evacuate(&mut self) -> Result<(), String> {
        for number in 1..=u128::from(NODES) {
            let node = NodeId(id(number));
            let scheduling = SchedulingState::Ready;
            self.model.live_nodes.insert(node);
            self.model.set_capacity(number, 400);
            self.model
                .apply(Command::Node(NodeCommand::SetScheduling { node, scheduling }))
                .expect("uncordon node");
        }
        self.check_settled(&[])?;
        let mut nodes = Vec::new();
        let count = if self.replicas_min > 1 { 1 } else { 4 };
        for _ in 0..count {
            let pools = self.model.state.volumes.values().flat_map(|volume| volume.pools());
            let Some(node) = self.pick(pools.map(|pool| NodeId(pool.0)).collect()) else { break };
            nodes.push(node);
            if self.replicas_min > 1 {
                self.model.live_nodes.remove(&node);
                continue;
            }
            let drain = Request::DrainNode { node, paths: PathPolicy::Force };
            self.model.execute(&drain).map_err(|error| format!("drain was refused: {error}"))?;
            for _ in 0..self.below(4) {
                self.model.step();
            }
        }
        self.check_settled(&nodes)
    }

    fn check_settled(&mut self, empty: &[NodeId]) -> Result<(), String> {
        let has_settled = self.model.settle();
        let state = &self.model.state;
        let unsettled = state.volumes.iter().find(|(_, volume)| {
            pending_segments(state, volume) > 0
                || volume.primary.is_none_or(|primary| empty.contains(&primary.node))
                || empty.iter().any(|node| volume.pools().contains(&PoolId(node.0)))
                || volume.history.cut.is_some()
                || volume.is_flattening()
                || volume.contents.revert().is_some()
        });
        match unsettled {
            None if has_settled => Ok(()),
            _ => Err(format!("no convergence without {empty:?}: {unsettled:?}, {:?}", self.model.blocked)),
        }
    }

    fn operate_with_faults(&mut self) -> Result<(), String> {
        for _ in 0..OPERATIONS {
            match self.below(10) {
                0..5 => {
                    self.operate();
                }
                5 | 6 => {
                    self.inject_fault();
                }
                7 => self.model.reconcile(),
                8 => {
                    if let Some(volume) = self.volume() {
                        self.model.serve(volume);
                    }
                }
                _ => self.model.step(),
            }
            if let Some(violation) = self.model.violation.take() {
                return Err(violation);
            }
        }
        Ok(())
    }

    fn wind_down(&mut self) -> Result<(), String> {
        for volume in Vec::from_iter(self.model.state.volumes.keys().copied()) {
            self.delete_policy(volume);
        }
        self.store_changes();
        self.evacuate()?;
        self.store_changes();
        let stored = State::from_rows(self.rows.values()).expect("load rows");
        if stored.volumes != self.model.state.volumes || stored.pools != self.model.state.pools {
            return Err("the stored rows differ from the state".to_owned());
        }
        self.model.live_nodes = self.model.state.nodes.keys().copied().collect();
        for _ in 0..1000 {
            if self.model.state.volumes.is_empty() {
                break;
            }
            if self.delete().is_some() && self.below(8) == 0 {
                self.model.step();
            }
        }
        self.model.step();
        let State { volumes, tombstones, pools, .. } = &self.model.state;
        if !volumes.is_empty()
            || !tombstones.is_empty()
            || pools.values().any(|pool| pool.provisioned_bytes > 0)
        {
            return Err(format!("something is left: {volumes:?}, {pools:?} (C35)"));
        }
        Ok(())
    }
}

fn variable<T: FromStr<Err: Debug>>(name: &str) -> Option<T> {
    std::env::var(name).ok().map(|text| text.parse().expect(name))
}

fn start(seed: u64) -> Run {
    let mut model = Model::new(&[[8, 16, 60][seed as usize % 3]; NODES as usize]);
    model.has_thick_snapshots = seed % 4 < 2;
    model.state.bugs = variable("ASHLAR_BUGS").unwrap_or(Bugs::NONE);
    let rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    let backup = model.state.clone();
    Run { model, rng, replicas_min: 1 + (seed % 2) as u32, backup, rows: BTreeMap::new() }
}

/// `ASHLAR_SEEDS` sets a higher number of runs, and `ASHLAR_SEED` selects one.
#[test]
fn random_operations_keep_the_rules_and_converge() {
    let only = variable("ASHLAR_SEED");
    let mut seen = BTreeSet::new();
    for seed in only.map_or(0..variable("ASHLAR_SEEDS").unwrap_or(36), |seed| seed..seed + 1) {
        let mut run = start(seed);
        assert_eq!(run.operate_with_faults(), Ok(()), "seed {seed}");
        for volume in run.model.state.volumes.values() {
            let depth = volume.depth();
            for (feature, is_present) in [
                ("nested", depth > 1),
                ("copied", volume.is_snapshot_copy()),
                ("hidden", volume.is_hidden()),
                ("reverting", volume.contents.revert().is_some()),
                ("flattened", volume.origin.is_some() && depth == 0),
            ] {
                if is_present {
                    seen.insert(feature);
                }
            }
        }
        let result = run.wind_down();
        assert_eq!(run.model.violation.take(), None, "seed {seed}");
        assert_eq!(result, Ok(()), "seed {seed}");
    }
    assert!(only.is_some() || seen.len() == 5, "the runs are too simple: {seen:?}");
}
