//! A cluster with the real state machine and reconcilers, whose primaries finish each task in one step.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::checker::{Checker, check_retention};
use crate::cluster::ControlMember;
use crate::failover::Failover;
use crate::fixture::{SEGMENT_BYTES, id, new_volume, start, view};
use crate::ids::{DiskId, IdGenerator, MemberId, NodeId, PoolId, ReplicaId, SegmentId, SnapshotId, VolumeId};
use crate::nodes::NodeCommand;
use crate::operator::{self, PlanError, Request};
use crate::policies::Policies;
use crate::rebalance::ReplicaBalancer;
use crate::rebalance::SETTLE_TIME;
use crate::rebuild::Rebuild;
use crate::reconcile::Reconciler;
use crate::recovery::{self, RecoveryCommand, Revision, VolumeRecord, VolumeReport};
use crate::replicas::{InSyncChange, ReplicaCommand};
use crate::report::Reports;
use crate::snapshots::{Access, Proposer, SealStage, SnapshotCommand, SnapshotRef, SnapshotUsage, Snapshots};
use crate::state::ClusterChange;
use crate::volumes::{NewVolume, Source, SpecPatch, VolumeCommand};
use crate::{ClusterView, Command, Entry, Outcome, Rejection, State, apply};

/// What a primary reports for each segment that has shards, while the volume has snapshots.
pub(super) const HELD_BYTES: u64 = 8 << 20;

/// Nodes with one pool each, numbered from 1.
pub(super) struct Model {
    pub(super) state: State,
    pub(super) live_nodes: BTreeSet<NodeId>,
    pub(super) elapsed: Duration,
    /// The setting of new volumes and clones.
    pub(super) has_thick_snapshots: bool,
    /// The segments without shards.
    pub(super) unwritten: BTreeSet<SegmentId>,
    /// The first violation of a rule.
    pub(super) violation: Option<String>,
    /// The volumes that the last pass could not reconcile.
    pub(super) blocked: BTreeMap<VolumeId, String>,
    ids: IdGenerator,
    checker: Checker,
    rebuild: Rebuild,
    balancer: ReplicaBalancer,
    snapshots: Snapshots,
    pub(super) policies: Policies,
    /// What the reconcilers see of the nodes.
    pub(super) reports: Reports,
}

impl Drop for Model {
    fn drop(&mut self) {
        assert!(std::thread::panicking() || self.violation.is_none(), "{:?}", self.violation);
    }
}

impl Model {
    /// Takes the capacity of each pool, in segments. New volumes have thick snapshots.
    pub(super) fn new(capacities: &[u64]) -> Self {
        let mut model = Self {
            state: State::new(id(0)),
            live_nodes: BTreeSet::new(),
            elapsed: Duration::ZERO,
            has_thick_snapshots: true,
            unwritten: BTreeSet::new(),
            violation: None,
            blocked: BTreeMap::new(),
            ids: IdGenerator::new(1),
            checker: Checker::default(),
            rebuild: Rebuild::new(Some(Duration::from_secs(30))),
            balancer: ReplicaBalancer::new(SETTLE_TIME),
            snapshots: Snapshots::default(),
            policies: Policies::default(),
            reports: Reports::default(),
        };
        for (node, segments) in (1..).zip(capacities) {
            model.set_capacity(node, *segments);
        }
        model
    }

    /// Like [`Self::new`], but new volumes have thin snapshots.
    pub(super) fn thin(capacities: &[u64]) -> Self {
        let mut model = Self::new(capacities);
        model.has_thick_snapshots = false;
        model
    }

    /// Resizes a node's pool, or adds the node.
    pub(super) fn set_capacity(&mut self, number: u128, segments: u64) {
        let pool = PoolId(id(number));
        let node = NodeId(id(number));
        if !self.state.nodes.contains_key(&node) {
            start(&mut self.state, number, number);
            self.live_nodes.insert(node);
        }
        let name = "p".to_owned();
        let class = "nvme".to_owned();
        let capacity_bytes = segments * SEGMENT_BYTES;
        self.apply(Command::Node(NodeCommand::SetPool {
            pool,
            node,
            name,
            class,
            capacity_bytes,
            is_volatile: false,
        }))
        .expect("set pool");
    }

    fn now_ms(&self) -> u64 {
        self.elapsed.as_secs() * 1000
    }

    /// Applies and checks a command. A batched one must have a single item, or be certain to succeed.
    pub(super) fn apply(&mut self, command: Command) -> Result<(), Rejection> {
        self.state.now_ms = self.now_ms();
        let before = self.state.clone();
        let entry = Entry { now_ms: self.now_ms(), request: None, command };
        let result = apply(&mut self.state, &entry).and_then(|outcome| match outcome {
            Outcome::Items(items) => items.into_iter().try_for_each(|item| item.map(drop)),
            Outcome::Done => Ok(()),
        });
        let checked = match result {
            Ok(()) => self.checker.observe(&before, &entry.command, &self.state),
            Err(_) if self.state == before => Ok(()),
            Err(_) => Err("a rejected command has changed the state".to_owned()),
        };
        if let Err(violation) = checked {
            self.violation.get_or_insert(format!("{violation} after {:?}", entry.command));
        }
        result
    }

    pub(super) fn change(&mut self, change: SnapshotCommand) -> Result<(), Rejection> {
        self.apply(Command::Snapshot(change))
    }

    pub(super) fn execute(&mut self, request: &Request) -> Result<(), PlanError> {
        let command = operator::plan(view(&self.state, &self.live_nodes), request, &mut self.ids)?;
        Ok(self.apply(command)?)
    }

    pub(super) fn create(&mut self, segments: u64, replica_count: u32) -> Result<VolumeId, PlanError> {
        let volume = VolumeId(self.ids.generate());
        let new = NewVolume {
            spec: SpecPatch {
                replica_count: Some(replica_count),
                has_thick_snapshots: Some(self.has_thick_snapshots),
                ..SpecPatch::default()
            },
            name: volume.to_string(),
            ..new_volume(0, segments * SEGMENT_BYTES)
        };
        self.execute(&Request::CreateVolume { volume, new }).map(|()| volume)
    }

    pub(super) fn clone_snapshot(
        &mut self,
        source: SnapshotRef,
        edit: impl FnOnce(&mut NewVolume),
    ) -> Result<VolumeId, PlanError> {
        let volume = VolumeId(self.ids.generate());
        let mut new = NewVolume {
            name: volume.to_string(),
            bytes: None,
            spec: SpecPatch { has_thick_snapshots: Some(self.has_thick_snapshots), ..SpecPatch::default() },
            source: Source::Snapshot { snapshot: source, access: Access::ReadWrite },
            ..new_volume(0, 0)
        };
        edit(&mut new);
        self.execute(&Request::CreateVolume { volume, new }).map(|()| volume)
    }

    /// Starts a revert, which [`Self::serve`] carries out.
    pub(super) fn revert(&mut self, source: SnapshotRef) -> Result<(), Rejection> {
        self.change(SnapshotCommand::RevertInPlace { source })
    }

    /// Requests a snapshot, which is named after its ID.
    pub(super) fn request(&mut self, volumes: &[VolumeId]) -> Result<SnapshotId, Rejection> {
        let snapshot = SnapshotId(self.ids.generate());
        let volumes = volumes.iter().copied().collect();
        self.change(SnapshotCommand::Create { snapshot, name: snapshot.to_string(), volumes, policy: None })?;
        Ok(snapshot)
    }

    /// Takes a snapshot, after assigning a primary if necessary.
    pub(super) fn snapshot(&mut self, volume: VolumeId) -> SnapshotRef {
        self.fail_over();
        let snapshot = self.request(&[volume]).expect("request snapshot");
        self.seal(volume);
        SnapshotRef { volume, snapshot }
    }

    pub(super) fn proposer(&self, id: VolumeId) -> Option<Proposer> {
        let volume = self.state.volumes.get(&id)?;
        let primary = volume.primary.filter(|primary| self.live_nodes.contains(&primary.node))?;
        Some(Proposer { volume: id, primary, epoch: volume.primary_epoch })
    }

    fn usage(&self, volume: VolumeId) -> BTreeMap<u32, SnapshotUsage> {
        let record = &self.state.volumes[&volume];
        let held_bytes = if record.history.snapshots.is_empty() { 0 } else { HELD_BYTES };
        let mut usage = SnapshotUsage { held_bytes, ..SnapshotUsage::default() };
        if record.is_charged_for_allocation() {
            usage.allocated_bytes = SEGMENT_BYTES + held_bytes;
            usage.excess_bytes = held_bytes;
        }
        let all = (0..).take(record.segments.len());
        let written = all.filter(|index| !self.unwritten.contains(&SegmentId { volume, index: *index }));
        written.map(|index| (index, usage)).collect()
    }

    /// Seals the volume's pending snapshot, if it has one.
    pub(super) fn seal(&mut self, id: VolumeId) {
        let Some(proposer) = self.proposer(id) else { return };
        if let Some(cut) = self.state.volumes[&id].history.cut.clone().filter(|cut| !cut.is_sealed) {
            let segments = self.usage(id);
            let seal =
                SnapshotCommand::Seal { proposer, layer: cut.layer, segments, stage: SealStage::Persisted };
            self.change(seal).expect("seal snapshot");
        }
    }

    pub(super) fn set_in_sync(
        &mut self,
        segment: SegmentId,
        pool: PoolId,
        joins: bool,
    ) -> Result<(), Rejection> {
        let Proposer { primary, epoch: primary_epoch, .. } =
            self.proposer(segment.volume).ok_or(Rejection::NotPrimary(segment.volume))?;
        let record = self.state.segment(segment).expect("segment exists");
        let epoch = record.membership_epoch;
        let (replica, _) = record.replica_in(pool).expect("replica exists");
        let joins = joins.then(|| self.state.nodes[&NodeId(pool.0)].instance);
        let changes =
            vec![InSyncChange { segment, epoch, primary_epoch, replica, joins, is_incomplete: false }];
        self.apply(Command::Replica(ReplicaCommand::ChangeInSyncSets { primary, changes }))
    }

    /// Does the work of a volume's primary.
    pub(super) fn serve(&mut self, id: VolumeId) {
        let Some(proposer) = self.proposer(id) else { return };
        let volume = self.state.volumes[&id].clone();
        for (index, segment) in (0..).zip(&volume.segments) {
            let is_live = |pool: PoolId| self.live_nodes.contains(&NodeId(pool.0));
            if !segment.replicas.values().any(|replica| replica.in_sync.is_some() && is_live(replica.pool)) {
                return;
            }
            let wrong = segment.replicas.values().filter(|item| item.in_sync.is_some() != is_live(item.pool));
            for replica in Vec::from_iter(wrong) {
                // The state machine decides whether a clone may join.
                let _ = self.set_in_sync(
                    SegmentId { volume: id, index },
                    replica.pool,
                    replica.in_sync.is_none(),
                );
            }
        }
        self.seal(id);
        if let Some(revert) = volume.contents.revert() {
            self.change(SnapshotCommand::AdvanceRevert { proposer, completed: revert.stage })
                .expect("advance revert");
        }
        let history = &self.state.volumes[&id].history;
        let segments = self.usage(id);
        let is_due = history.revision != history.reported_revision && history.cut.is_none();
        let next = match self.state.volumes[&id].flatten_stage() {
            Some(completed) => Some(SnapshotCommand::AdvanceFlatten { proposer, completed }),
            None => is_due.then_some(SnapshotCommand::ReportUsage {
                proposer,
                revision: history.revision,
                segments,
            }),
        };
        if let Some(change) = next {
            self.change(change).expect("report progress");
        }
    }

    fn plan<R: Reconciler>(&mut self, select: impl FnOnce(&mut Self) -> R) -> R {
        let mut reconciler = select(self);
        let now_ms = self.now_ms();
        let view = ClusterView { now_ms, reports: &self.reports, ..view(&self.state, &self.live_nodes) };
        let plan = reconciler.plan(view, self.elapsed, &mut self.ids);
        self.blocked.extend(plan.blocked);
        // An earlier command of the pass may have changed a clone along with its parent.
        for command in plan.commands {
            _ = self.apply(command);
        }
        for confirmation in crate::fixture::confirmations(&self.state) {
            _ = self.apply(confirmation);
        }
        reconciler
    }

    pub(super) fn fail_over(&mut self) {
        self.plan(|_| Failover::default());
    }

    /// Runs one pass of each reconciler, 10 s after the previous one.
    pub(super) fn reconcile(&mut self) {
        self.elapsed += Duration::from_secs(10);
        self.blocked.clear();
        self.fail_over();
        self.rebuild = self.plan(|model| std::mem::replace(&mut model.rebuild, Rebuild::new(None)));
        self.balancer = self.plan(|model| std::mem::take(&mut model.balancer));
        let before = self.state.clone();
        self.snapshots = self.plan(|model| std::mem::take(&mut model.snapshots));
        self.policies = self.plan(|model| std::mem::take(&mut model.policies));
        if let Err(violation) = check_retention(&before, &self.state) {
            self.violation.get_or_insert(violation);
        }
    }

    /// Runs the reconcilers, the primaries and garbage collection once.
    pub(super) fn step(&mut self) {
        self.reconcile();
        for id in Vec::from_iter(self.state.volumes.keys().copied()) {
            self.serve(id);
        }
        for (&pool, tombstones) in &self.state.tombstones.clone() {
            if self.live_nodes.contains(&NodeId(pool.0)) {
                let replicas = tombstones.keys().copied().collect();
                self.apply(Command::Volume(VolumeCommand::ClearTombstones { pool, replicas }))
                    .expect("clear tombstones");
            }
        }
    }

    /// Takes steps until nothing has changed for longer than any delay. Returns false if that does not happen.
    pub(super) fn settle(&mut self) -> bool {
        let mut idle = 0;
        for _ in 0..300 {
            let revision = self.state.revision;
            self.step();
            idle = if self.state.revision == revision { idle + 1 } else { 0 };
            if idle > 4 {
                return true;
            }
        }
        false
    }

    pub(super) fn pools(&self, volume: VolumeId) -> BTreeSet<u128> {
        self.state.volumes[&volume].pools().into_iter().map(|pool| pool.0.as_u128()).collect()
    }

    /// Restores a backup. Each live node reports the volumes of the current state, as `records` has them. The other
    /// nodes are marked as lost.
    pub(super) fn restore(&mut self, backup: &State, records: impl Fn(VolumeId) -> State) {
        let last = std::mem::replace(&mut self.state, backup.clone());
        let member = ControlMember::new(DiskId(id(1)), String::new());
        recovery::reset_for_recovery(&mut self.state, 1, MemberId(1), member, ClusterChange::Restored);
        // One incarnation is enough, since the model's nodes keep no records between restores.
        self.state.revision.0 += last.revision.0;
        for (node, info) in &last.nodes {
            start(&mut self.state, node.0.as_u128(), info.instance.0.as_u128());
        }
        for &node in last.nodes.keys() {
            let report = |&volume: &VolumeId| {
                let state = records(volume);
                let record = state.volumes.get(&volume)?;
                let local = record.segments.iter().filter_map(|segment| segment.replica_in(PoolId(node.0)));
                let stored_replicas: BTreeMap<ReplicaId, _> =
                    local.map(|(id, item)| (id, item.pool)).collect();
                let epoch = record.primary_epoch;
                let as_of = Revision { incarnation: 1, revision: state.revision };
                let record = Some(VolumeRecord { as_of, volume: record.clone() });
                Some(VolumeReport { volume, epoch, fence: None, record, stored_replicas })
            };
            let volumes = last.volumes.keys().filter_map(report).collect();
            let command = if self.live_nodes.contains(&node) {
                Command::Recovery(RecoveryCommand::ReportVolumes { node, volumes, is_last: true })
            } else {
                Command::Recovery(RecoveryCommand::MarkNodeLost { node })
            };
            self.apply(command).expect("report volumes");
        }
    }
}
