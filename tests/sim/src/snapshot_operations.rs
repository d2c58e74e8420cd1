//! The operator takes, reads, clones, reverts and deletes snapshots (CONTROL C32–C36).

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::backups::Authority;
use ashlar_control::hosts::ANY_HOST;
use ashlar_control::ids::{IdGenerator, SnapshotId, VolumeId};
use ashlar_control::operator::Request;
use ashlar_control::policies::PolicyRef;
use ashlar_control::report::Reports;
use ashlar_control::snapshots::{self, Access, SnapshotCommand, SnapshotRef, SnapshotState};
use ashlar_control::state::{EXTENT_BYTES, State};
use ashlar_control::volumes::{VolumePatch, layout_copy};
use ashlar_control::{ClusterView, Command};
use ashlar_io::World;
use ashlar_proto::v1::{
    CloneVolumeRequest, CreateVolumeRequest, ListChangedRangesRequest, Policy, Retention,
};
use ashlar_sim::Random;
use ashlar_volume::task::until;
use ashlar_workflows as workflows;
use ashlar_workflows::scope::Scope;
use ashlar_workflows::snapshots::catalog::Selector;
use futures_util::future::{join, join_all};

use crate::host;
use crate::operator::{Operator, VOLUME_EXTENTS_MAX};
use crate::rpc::{now_ms, timeout, wait_until};
use crate::snapshot_model::Changes;

/// Number of volumes, including hidden ones, from which no clones are added, so that any one drive can hold them all.
pub(crate) const RECORDS_MAX: usize = 5;

/// Number of dependent writes that usually lasts from the request of a snapshot until after its cut.
pub(crate) const RACING_WRITES: u64 = 32;

/// How long the operator tries to read a read-only clone.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The time in which nodes usually save a committed record.
const SAVE_TIME: Duration = Duration::from_millis(2);

/// The shortest interval that a policy can have.
pub(crate) const POLICY_INTERVAL_S: u32 = 60;

pub(crate) fn listed(state: &State) -> Vec<SnapshotRef> {
    snapshots::all_snapshots(state)
        .map(|(volume, _, snapshot)| SnapshotRef { volume, snapshot: snapshot.id })
        .collect()
}

/// Returns a policy of one volume that runs at the start of each minute, and keeps one snapshot or backup. `target` is
/// a resource name, or empty for snapshots.
pub(crate) fn minutely_policy(volume: &str, target: &str) -> Policy {
    Policy {
        display_name: "minutely".to_owned(),
        owner_volume: volume.to_owned(),
        target: target.to_owned(),
        interval_seconds: POLICY_INTERVAL_S,
        window_seconds: Some(0),
        keep: Some(Retention { last: 1, ..Retention::default() }),
        ..Policy::default()
    }
}

impl Operator {
    /// Starts a random operation on snapshots or clones.
    pub(crate) fn act_on_snapshots(self: &Rc<Self>, random: &mut Random) {
        let state = self.cluster.state();
        let snapshots = listed(&state);
        if snapshots.is_empty() || random.one_in(3) {
            return self.snapshot_random_volumes(random);
        }
        let source = *random.pick(&snapshots);
        let may_clone = state.volumes.len() < RECORDS_MAX;
        let clones =
            state.volumes.iter().filter(|(_, volume)| volume.is_writable() && !volume.ancestors().is_empty());
        let clones = Vec::from_iter(clones.map(|(id, _)| *id));
        match random.below(16) {
            0..3 if !clones.is_empty() => {
                let change = SnapshotCommand::Flatten { volume: *random.pick(&clones) };
                self.spawn(format!("{change:?}"), async move |operator| {
                    operator.change(change).await;
                });
            }
            0..5 if may_clone => self.create_random_clone(&state, source, random),
            5..7 if may_clone => {
                let is_kept = random.one_in(4);
                self.spawn(format!("read {source:?}"), async move |operator| {
                    if let Some(clone) = operator.clone_snapshot(source, Access::ReadOnly).await {
                        timeout(&operator.cluster.world, READ_TIMEOUT, operator.read_volume(clone)).await;
                        if !is_kept {
                            operator.delete_volume(clone).await;
                        }
                    }
                });
            }
            7..9 if !state.volumes[&source.volume].is_hidden() => {
                self.spawn(format!("revert to {source:?}"), async move |operator| {
                    operator.revert(source).await;
                });
            }
            9 => self.spawn(format!("delete the volume of {source:?}"), async move |operator| {
                operator.delete_volume(source.volume).await;
            }),
            12 if may_clone => {
                let leaving = random.below(2) as usize;
                self.spawn(format!("copy {source:?}"), async move |operator| {
                    if operator.copy_snapshot(source, leaving).await.is_some() {
                        operator.pause().await;
                        operator.clone_snapshot(source, Access::ReadWrite).await;
                    }
                });
            }
            10..12 => self.list_random_changes(source, random),
            _ => {
                let only = random.coin().then_some(source.volume);
                self.spawn(
                    format!("delete snapshot {} of {only:?}", source.snapshot),
                    async move |operator| {
                        operator.delete_snapshot(source.snapshot, only).await;
                    },
                );
            }
        }
    }

    fn create_random_clone(self: &Rc<Self>, state: &State, source: SnapshotRef, random: &mut Random) {
        let parent = &state.volumes[&source.volume];
        let mut request = self.clone_request(source);
        let larger = (parent.bytes + EXTENT_BYTES).min(VOLUME_EXTENTS_MAX * EXTENT_BYTES);
        let volume = request.volume.get_or_insert_default();
        volume.size_bytes = if random.one_in(3) { larger } else { 0 };
        let spec = volume.spec.get_or_insert_default();
        spec.replica_count = if random.one_in(3) { random.between(1, 3) as u32 } else { 0 };
        if random.one_in(4) {
            request.source = format!("volumes/{}", source.volume);
        }
        self.spawn(format!("clone {}", request.source), async move |operator| {
            operator.outcome(workflows::volumes::create_clone(operator, &request, Authority::Cluster).await);
        });
    }

    fn snapshot_random_volumes(self: &Rc<Self>, random: &mut Random) {
        let state = self.cluster.state();
        let writable = state.volumes.iter().filter(|(_, volume)| volume.is_writable());
        let writable = Vec::from_iter(writable.map(|(id, _)| *id));
        if writable.is_empty() {
            return;
        }
        let group = BTreeSet::from_iter((0..random.between(1, 3)).map(|_| *random.pick(&writable)));
        let writes = if random.coin() { RACING_WRITES } else { 0 };
        self.spawn(format!("snapshot {group:?}"), async move |operator| {
            operator.snapshot(&Vec::from_iter(group), writes).await;
        });
    }

    fn list_random_changes(self: &Rc<Self>, to: SnapshotRef, random: &mut Random) {
        let older = listed(&self.cluster.state()).into_iter().take_while(|other| *other != to);
        let bases = Vec::from_iter(older.filter(|other| other.volume == to.volume).map(Some).chain([None]));
        let from = *random.pick(&bases);
        self.spawn(format!("list the changes from {from:?} to {to:?}"), async move |operator| {
            operator.list_changes(from, to).await;
        });
    }

    /// Lists the changes up to each snapshot, or deletes them all, after which no space may remain in use for them.
    pub(crate) fn finish_snapshots(self: &Rc<Self>, random: &mut Random) {
        let is_deleting = random.one_in(4);
        for key in listed(&self.cluster.state()) {
            if is_deleting {
                self.spawn(format!("delete {key:?}"), async move |operator| {
                    operator.delete_snapshot(key.snapshot, Some(key.volume)).await;
                });
            } else {
                self.list_random_changes(key, random);
            }
        }
    }

    /// Gives each writable volume a policy that keeps one snapshot.
    pub(crate) async fn add_snapshot_policies(&self) {
        for (&volume, _) in self.cluster.state().volumes.iter().filter(|(_, volume)| !volume.is_hidden()) {
            self.outcome(
                workflows::policies::set_policy(self, minutely_policy(&volume.to_string(), ""), None).await,
            );
        }
    }

    pub(crate) async fn remove_snapshot_policies(&self) {
        for (&volume, record) in &self.cluster.state().volumes {
            for item in record.policies.iter().filter(|item| item.policy.target.is_none()) {
                self.delete_policy(PolicyRef::own(volume, &item.policy)).await;
            }
        }
    }

    /// Waits until the policies are due.
    pub(crate) async fn wait_for_policies(&self) {
        let world = &self.cluster.world;
        let interval_ms = u64::from(POLICY_INTERVAL_S) * 1000;
        world.sleep(Duration::from_millis(interval_ms - now_ms(world) % interval_ms)).await;
    }

    pub(crate) async fn change(&self, change: SnapshotCommand) -> bool {
        self.propose(Command::Snapshot(change)).await
    }

    /// Waits until primaries are about to act on the next change, which nodes must first back up (SNAPSHOTS A1).
    pub(crate) async fn wait_for_primaries(&self) {
        let backed_up = async {
            self.cluster.changed.notified().await;
            self.cluster.world.sleep(SAVE_TIME).await;
            let processes = self.cluster.processes();
            let agents = processes.iter().filter_map(|process| process.agent.get());
            join_all(agents.map(|agent| agent.engine().backups().wait_for_backup())).await;
        };
        until(self.pause(), backed_up).await;
    }

    /// Takes a snapshot while a host issues up to `writes` dependent writes. Returns its ID if it has become ready.
    pub(crate) async fn snapshot(&self, group: &[VolumeId], writes: u64) -> Option<SnapshotId> {
        let cluster = &self.cluster;
        let name = format!("s{}", self.cluster.world.random());
        let listed =
            || Some(Selector::group(&name).all(&cluster.state(), &Scope::Cluster).first()?.snapshot.clone());
        let is_pending = || listed().is_some_and(|snapshot| snapshot.state == SnapshotState::Pending);
        let volumes = Vec::from_iter(group.iter().map(|id| format!("volumes/{id}")));
        let race = async {
            self.wait_for_primaries().await;
            host::write_in_order(cluster, group, writes, &is_pending).await;
        };
        let (created, ()) = join(workflows::snapshots::create_snapshot(self, &name, &volumes), race).await;
        self.outcome(created);
        while is_pending() {
            self.wait_for_volume_change().await;
        }
        listed().map(|snapshot| snapshot.id)
    }

    pub(crate) async fn delete_snapshot(&self, snapshot: SnapshotId, only: Option<VolumeId>) -> bool {
        self.cluster.snapshots.borrow_mut().allow_deletion(snapshot, only);
        let volume = only.map(|id| id.to_string());
        let snapshot = snapshot.to_string();
        let selector = Selector { volume: volume.as_deref(), snapshot: Some(&snapshot) };
        self.outcome(workflows::snapshots::delete_selected(self, selector).await).is_some()
    }

    pub(crate) async fn delete_volume(&self, volume: VolumeId) -> bool {
        self.cluster.history(volume).may_be_deleted = true;
        self.execute(&Request::DeleteVolume { volume }).await
    }

    pub(crate) fn resource_name(&self, source: SnapshotRef) -> String {
        let SnapshotRef { volume, snapshot } = source;
        format!("volumes/{volume}/snapshots/{snapshot}")
    }

    fn clone_request(&self, source: SnapshotRef) -> CloneVolumeRequest {
        let display_name = format!("c{}", self.cluster.world.random() as u32);
        let volume = Some(CreateVolumeRequest { display_name, allow_any_host: true, ..Default::default() });
        CloneVolumeRequest { source: self.resource_name(source), volume, read_only: false }
    }

    pub(crate) async fn clone_snapshot(&self, source: SnapshotRef, access: Access) -> Option<VolumeId> {
        let request =
            CloneVolumeRequest { read_only: access == Access::ReadOnly, ..self.clone_request(source) };
        Some(self.outcome(workflows::volumes::create_clone(self, &request, Authority::Cluster).await)?.id)
    }

    /// Starts a copy of a snapshot, as the leader does when it has many clones. `leaving` replicas of each segment are
    /// to move.
    pub(crate) async fn copy_snapshot(&self, source: SnapshotRef, leaving: usize) -> Option<VolumeId> {
        let state = self.cluster.state();
        let mut ids = IdGenerator::new(self.cluster.world.random());
        let view =
            ClusterView { state: &state, live_nodes: &BTreeSet::new(), reports: Reports::NONE, now_ms: 0 };
        let layout = layout_copy(view, source, &mut ids).ok()?;
        let placements = layout.segments.iter().flat_map(|placements| placements.iter().take(leaving));
        let volume = layout.volume;
        let leaving = placements.map(|placement| placement.replica).collect();
        self.cluster.history(volume).may_be_deleted = true;
        self.change(SnapshotCommand::CreateCopy { layout, leaving }).await.then_some(volume)
    }

    /// Reads and checks all used blocks of a volume, retrying until that succeeds.
    pub(crate) async fn read_volume(&self, volume: VolumeId) {
        loop {
            wait_until(&self.cluster.world, || host::path_to(&self.cluster, volume).is_some()).await;
            if let Some(path) = host::path_to(&self.cluster, volume)
                && path.read_all().await.is_ok()
            {
                return;
            }
            self.pause().await;
        }
    }

    /// Detaches the snapshot's volume, reverts it and attaches it again. Returns whether the revert was started.
    pub(crate) async fn revert(&self, source: SnapshotRef) -> bool {
        let volume = source.volume;
        self.propose(Command::update_volume(
            volume,
            VolumePatch { hosts: Some(BTreeSet::new()), ..VolumePatch::default() },
        ))
        .await;
        let result =
            workflows::volumes::revert(self, &volume.to_string(), &source.snapshot.to_string()).await;
        let has_started = self.outcome(result).is_some();
        let is_reverting = |state: State| {
            state.volumes.get(&volume).is_some_and(|record| record.contents.revert().is_some())
        };
        while is_reverting(self.cluster.state()) {
            self.wait_for_volume_change().await;
        }
        self.propose(Command::update_volume(
            volume,
            VolumePatch { hosts: Some([ANY_HOST.to_owned()].into()), ..VolumePatch::default() },
        ))
        .await;
        has_started
    }

    /// Lists the changed ranges, and passes them to the model.
    pub(crate) async fn list_changes(&self, from: Option<SnapshotRef>, to: SnapshotRef) -> Option<()> {
        let name = self.resource_name(to);
        let base = from.map(|from| self.resource_name(from)).unwrap_or_default();
        let mut request = ListChangedRangesRequest { name, base, ..Default::default() };
        let mut ranges = Vec::new();
        loop {
            let page = self.outcome(workflows::snapshots::list_changed_ranges(self, &request).await)?;
            ranges.extend(page.ranges.iter().map(|range| range.offset..range.offset + range.length));
            let Some(offset) = page.next_offset else { break };
            request.start_offset = offset;
        }
        self.cluster.snapshots.borrow_mut().changes.push(Changes { from, to, ranges });
        Some(())
    }
}
