//! The steps from which scripts are built. Nodes are identified by their machine's index. A step that fails ends the
//! run.

use std::rc::Rc;
use std::time::Duration;

use ashlar_control::Command;
use ashlar_control::failover::PathPolicy;
use ashlar_control::ids::{NodeId, VolumeId};
use ashlar_control::operator::Request;
use ashlar_control::state::EXTENT_BYTES;
use ashlar_control::volumes::{Replica, SpecPatch, Volume, VolumePatch, WriteCache};
use ashlar_io::World;
use ashlar_sim::value::Value;

use super::setup::Setup;
use crate::cluster::CommandFilter;
use crate::drive::Drive;
use crate::harness::Harness;
use crate::host::{self, HostPath};
use crate::rpc::timeout;

/// Virtual time for which a script waits for a condition.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Harness {
    /// Ends the run with `message` unless `condition` holds.
    pub(super) async fn ensure(&self, condition: bool, message: &str) {
        if !condition {
            self.cluster.simulation.fail(message);
            std::future::pending().await
        }
    }

    /// Waits for a condition. One that depends on the volume's configuration is noticed at the moment of the commit.
    pub(super) async fn wait(&self, what: &str, condition: impl Fn() -> bool) {
        let world = &self.cluster.world;
        let wait = async {
            while !condition() {
                timeout(world, POLL_INTERVAL, self.cluster.changed.notified()).await;
            }
        };
        self.ensure(
            timeout(world, WAIT_TIMEOUT, wait).await.is_some(),
            &format!("timed out waiting for {what}"),
        )
        .await;
        self.cluster.simulation.note(format!("script: saw {what}"));
    }

    pub(super) async fn sleep_ms(&self, milliseconds: u64) {
        self.cluster.world.sleep(Duration::from_millis(milliseconds)).await;
    }

    /// Starts a burst of requests and lets the cluster run for up to `steps_max` polls.
    pub(super) async fn burst(&self, steps_max: u64) {
        host::submit(&self.cluster, 8, &mut self.random());
        self.cluster.simulation.after_steps(self.random().below(steps_max)).await;
    }

    /// Clears all faults.
    pub(super) fn heal(&self) {
        self.cluster.network.heal();
        self.cluster.control_blocked.take();
        self.cluster.delay_filter.take();
        for machine in self.cluster.machines() {
            for drive in machine.drives.borrow().iter().filter(|drive| !drive.is_broken.get()) {
                drive.device.recover();
            }
            self.cluster.start(&machine);
        }
    }

    /// Clears all faults and waits until the cluster has converged.
    pub(super) async fn settle(&self) {
        self.heal();
        if let Err(problem) = self.converge(Duration::ZERO).await {
            self.ensure(false, &problem).await;
        }
    }

    /// Creates and selects the volume that `setup` describes.
    pub(super) async fn create_volume(&self, setup: Setup) -> VolumeId {
        let mut request = self.operator.create_request(setup.replicas, None, &mut self.random());
        if let Request::CreateVolume { volume, new } = &mut request {
            self.select(*volume);
            new.bytes = Some(setup.extents * EXTENT_BYTES);
            new.shards = setup.shards;
            new.segment_bytes = u64::from(setup.shards) * setup.shard_extents * EXTENT_BYTES;
        }
        self.execute(request).await;
        self.volume_id()
    }

    pub(super) fn volume_id(&self) -> VolumeId {
        self.selected.get().expect("the volume was created")
    }

    /// Makes all further steps act on another volume.
    pub(super) fn select(&self, volume: VolumeId) {
        self.selected.set(Some(volume));
    }

    pub(super) fn volume(&self) -> Volume {
        self.cluster.state().volumes[&self.volume_id()].clone()
    }

    pub(super) fn node_id(&self, node: usize) -> NodeId {
        self.cluster.machine(node).node(&self.cluster.state()).expect("the node is registered")
    }

    pub(super) fn drive(&self, node: usize, index: usize) -> Rc<Drive> {
        Rc::clone(&self.cluster.machine(node).drives.borrow()[index])
    }

    /// Returns a node's replica of the first segment.
    fn replica(&self, node: usize) -> Option<Replica> {
        let state = self.cluster.state();
        let node = self.node_id(node);
        self.volume().segments[0]
            .replicas
            .values()
            .find(|replica| state.node_of(replica.pool) == Some(node))
            .copied()
    }

    pub(super) fn is_in_sync(&self, node: usize) -> bool {
        self.replica(node).is_some_and(|replica| replica.in_sync.is_some())
    }

    /// Returns the node that is assigned as primary.
    pub(super) fn assigned(&self) -> Option<usize> {
        let state = self.cluster.state();
        let node = state.volumes.get(&self.volume_id())?.primary?.node;
        self.cluster
            .machines()
            .iter()
            .find(|machine| machine.node(&state) == Some(node))
            .map(|machine| machine.index)
    }

    /// Returns the node that has the volume open in the current epoch.
    pub(super) fn serving(&self) -> Option<usize> {
        let node = self.assigned()?;
        let epoch = self.cluster.machine(node).process()?.agent.get()?.open_epoch(self.volume_id())?;
        (epoch == self.volume().primary_epoch).then_some(node)
    }

    /// Waits until the volume is served and returns its primary.
    pub(super) async fn primary(&self) -> usize {
        self.wait("a primary", || self.serving().is_some()).await;
        self.serving().expect("the volume is served")
    }

    /// Returns the primary, then the other nodes with replicas of the first segment, then the rest.
    pub(super) async fn roles<const N: usize>(&self) -> [usize; N] {
        let primary = self.primary().await;
        let mut nodes: Vec<_> = self.cluster.machines().iter().map(|machine| machine.index).collect();
        nodes.sort_by_key(|node| (*node != primary, self.replica(*node).is_none()));
        std::array::from_fn(|index| nodes[index])
    }

    pub(super) async fn wait_for_failover(&self, old: usize) -> usize {
        self.wait("a failover", || self.serving().is_some_and(|node| node != old)).await;
        self.primary().await
    }

    /// Checks that no node serves the volume for several failover times.
    pub(super) async fn ensure_unavailable(&self, message: &str) {
        for _ in 0..60 {
            self.sleep_ms(100).await;
            self.ensure(self.serving().is_none(), message).await;
        }
    }

    /// Returns the path through a node that considers itself the primary.
    pub(super) fn path(&self, node: usize) -> HostPath {
        let mut paths = host::optimized_paths(&self.cluster).into_iter();
        paths
            .find(|path| path.machine() == node && path.volume == self.volume_id())
            .expect("the node has an optimized path")
    }

    pub(super) fn value(&self) -> Value {
        Value::new(&mut self.random())
    }

    /// Writes a new value to a block.
    pub(super) async fn write(&self, node: usize, block: u64) {
        let result = self.path(node).write(block..block + 1, self.value()).await;
        self.ensure(result.is_ok(), &format!("write of block {block} failed: {result:?}")).await;
    }

    /// Reads a block and checks it against the model.
    pub(super) async fn read(&self, node: usize, block: u64) {
        let result = self.path(node).read(block..block + 1).await;
        self.ensure(result.is_ok(), &format!("read of block {block} failed: {result:?}")).await;
    }

    pub(super) fn start(&self, node: usize) {
        self.cluster.start(&self.cluster.machine(node));
    }

    pub(super) fn kill(&self, node: usize) {
        self.cluster.kill(&self.cluster.machine(node));
    }

    pub(super) fn cut_power(&self, node: usize) {
        self.cluster.cut_power(&self.cluster.machine(node));
    }

    /// Kills a node or cuts its power.
    pub(super) fn crash(&self, node: usize) {
        if self.random().coin() { self.kill(node) } else { self.cut_power(node) }
    }

    /// Kills a node and writes block 0 without it.
    pub(super) async fn make_stale(&self, node: usize) {
        self.kill(node);
        self.wait("the replica's removal", || !self.is_in_sync(node)).await;
        self.write(self.primary().await, 0).await;
    }

    /// Blocks all traffic between a node and the others.
    pub(super) fn isolate(&self, node: usize) {
        for other in self.cluster.machines().iter().filter(|other| other.index != node) {
            self.cluster.network.partition(node, other.index);
            self.cluster.network.partition(other.index, node);
        }
    }

    /// Makes matching proposals time out from now on.
    pub(super) fn delay(&self, filter: CommandFilter) {
        self.cluster.delayed.take();
        self.cluster.delay_filter.set(Some(filter));
    }

    pub(super) async fn wait_for_delayed(&self) {
        self.wait("a delayed proposal", || !self.cluster.delayed.borrow().is_empty()).await;
    }

    pub(super) async fn execute(&self, request: Request) {
        self.ensure(self.operator.execute(&request).await, &format!("failed to execute {request:?}")).await;
    }

    pub(super) async fn switch_over(&self, node: usize) {
        self.execute(Request::MoveVolume {
            volume: self.volume_id(),
            to: self.node_id(node),
            paths: PathPolicy::Preserve,
        })
        .await;
        self.wait("the switchover", || self.serving() == Some(node)).await;
    }

    /// Makes the volume write-through, and waits until it is served in that mode.
    pub(super) async fn enable_write_through(&self) {
        let volume = self.volume_id();
        let commands = vec![
            Command::update_volume(volume, VolumePatch { hosts: Some([].into()), ..VolumePatch::default() }),
            Command::update_volume(
                volume,
                SpecPatch { write_cache: Some(WriteCache::WriteThrough), ..SpecPatch::default() },
            ),
            Command::update_volume(
                volume,
                VolumePatch {
                    hosts: Some(self.volume().grants.hosts().cloned().collect()),
                    ..VolumePatch::default()
                },
            ),
        ];
        let is_applied = self.operator.propose(Command::Batch { commands }).await;
        self.ensure(is_applied, "failed to change the write cache mode").await;
        let has_path = || host::path_to(&self.cluster, volume).is_some_and(|path| path.is_write_through);
        self.wait("a write-through path", || self.serving().is_some() && has_path()).await;
    }

    /// Grows the volume by one segment.
    pub(super) async fn grow(&self) {
        let Volume { bytes, segment_bytes, .. } = self.volume();
        let patch = VolumePatch { bytes: Some(bytes + segment_bytes), ..VolumePatch::default() };
        self.execute(Request::UpdateVolume { volume: self.volume_id(), patch }).await;
    }
}
