//! Runs in which volumes are deleted, undeleted and purged while the pools are full (CONTROL C62, C64).
//!
//! A run fills three pools and deletes some volumes. It then probes early purges in the quiet cluster, and continues
//! with random operations and faults. The model of a volume knows nothing of the trash, so each read after an undelete
//! is checked against the writes before the deletion.
//!
//! | module | contents |
//! |---|---|
//! | `checker` | every purge has an event and a cause |
//! | `probes` | requests, drains and rebuilds purge only old volumes, and only if that helps |

mod checker;
mod probes;

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::cluster::{ClusterCommand, ClusterUpdate};
use ashlar_control::ids::VolumeId;
use ashlar_control::operator::Request;
use ashlar_control::rebalance::RebalanceUpdate;
use ashlar_control::snapshots::Access;
use ashlar_control::state::EXTENT_BYTES;
use ashlar_control::trash::{TrashCommand, TrashSettings};
use ashlar_control::volumes::{Deletion, FailureDomain, Volume, VolumePatch};
use ashlar_control::{Command, trash};
use ashlar_io::World;
use ashlar_sim::scenario::Scenario;
use ashlar_sim::{Random, RunError, Simulation};
use ashlar_volume::task::until;
use ashlar_workflows as workflows;

use self::checker::Checker;
use crate::fault_classes::{FaultClass, FaultSelection};
use crate::faults::{self, CLOCK_JUMP_MS, Faults};
use crate::full_pools::uses_shared_space;
use crate::harness::{self, Cache, Harness};
use crate::host;
use crate::host_log::FullPeriods;
use crate::media_faults::Media;
use crate::operator::{DRIVE_SETS, Operator};
use crate::oracle::Oracle;
use crate::rpc::{timeout, wait_until};
use crate::snapshot_operations::listed;

const NODES: u32 = 3;

/// The size of a segment, and of the smallest volume.
const SEGMENT_EXTENTS: u64 = 6;

/// The volume that the operator keeps trying to delete.
const PROTECTED_NAME: &str = "precious";

/// Time within which an undeleted volume must be readable, or the trash must have expired, without faults.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// The `trash` scenario.
pub(crate) struct TrashScenario;

impl Scenario for TrashScenario {
    fn name(&self) -> &'static str {
        "trash"
    }

    fn description(&self) -> &'static str {
        "deletions and undeletions in full pools, with faults: contents after undelete, no needless purge"
    }

    fn run(&self, simulation: &Simulation) -> Result<(), RunError> {
        let mut random = simulation.random();
        let mut settings = harness::settings(Cache::Random, simulation.bugs(), &mut random);
        settings.rebuild_after = Some(Duration::from_secs(*random.pick(&[3, 8])));
        let classes = [FaultClass::Fua, FaultClass::ClockJump].into_iter().collect();
        settings.faults = FaultSelection::Subset(classes).draw(&mut random);
        let oracle = Oracle::new(settings.blocks + 2);
        let harness = Harness::new(simulation, settings);
        harness.cluster.oracle.replace(Some(oracle));
        let has_snapshots = random.one_in(4);
        simulation
            .run(async move {
                let checker = Checker::start(&harness.cluster);
                Run { harness, checker, has_snapshots }.run(&mut random).await
            })?
            .map_err(RunError::Failed)
    }
}

impl Operator {
    async fn set_retention(&self, retention_s: u32) -> bool {
        let update = ClusterUpdate { trash: Some(TrashSettings { retention_s }), ..ClusterUpdate::default() };
        self.propose(Command::Cluster(ClusterCommand::Update { update })).await
    }

    /// Deletes a volume while hosts write to it.
    async fn move_to_trash(&self, volume: VolumeId) -> bool {
        let cluster = &self.cluster;
        let is_protected =
            cluster.state().volumes.get(&volume).is_some_and(|record| record.spec.is_protected);
        cluster.history(volume).may_be_deleted |= !is_protected;
        host::submit(cluster, 8, &mut cluster.simulation.random());
        self.outcome(workflows::trash::delete_volume(self, volume, Deletion::ToTrash).await).is_some()
    }

    /// Undeletes a volume, under a new name if its own is taken, and reads it.
    async fn undelete(&self, volume: VolumeId) -> Result<(), String> {
        let key = volume.to_string();
        for name in [String::new(), format!("u{}", self.cluster.world.random())] {
            if self.outcome(workflows::trash::undelete_volume(self, &key, &name).await).is_some() {
                let is_gone = || self.cluster.state().volumes.get(&volume).is_none_or(Volume::is_hidden);
                let read = until(wait_until(&self.cluster.world, is_gone), self.read_volume(volume));
                let outcome = timeout(&self.cluster.world, STEP_TIMEOUT, read).await;
                if outcome
                    .ok_or_else(|| format!("volume {volume} is unreadable after its undelete"))?
                    .is_some()
                {
                    self.cluster.simulation.cover("volumes read after an undelete");
                }
                break;
            }
        }
        Ok(())
    }
}

struct Run {
    harness: Harness,
    checker: Rc<Checker>,
    has_snapshots: bool,
}

impl Run {
    async fn run(self, random: &mut Random) -> Result<(), String> {
        self.set_up(random).await?;
        self.probe(random).await?;
        let workload = host::run_workload(&self.harness.cluster, 300, random.fork());
        until(workload, self.disturb(random)).await;
        self.empty_trash(random).await?;
        self.harness.finish().await
    }

    fn create_request(
        &self,
        name: &str,
        extents: u64,
        replicas: u32,
        random: &mut Random,
    ) -> (VolumeId, Request) {
        let mut request = self.harness.operator.create_request(replicas, Some(FailureDomain::Node), random);
        let Request::CreateVolume { volume, new } = &mut request else { unreachable!("not a creation") };
        name.clone_into(&mut new.name);
        new.bytes = Some(extents * EXTENT_BYTES);
        new.segment_bytes = SEGMENT_EXTENTS * EXTENT_BYTES;
        new.spec.is_protected = Some(name == PROTECTED_NAME);
        (*volume, request)
    }

    /// Returns the volumes in use.
    fn visible(&self) -> Vec<VolumeId> {
        let state = self.harness.cluster.state();
        state.volumes.iter().filter(|(_, volume)| !volume.is_hidden()).map(|(id, _)| *id).collect()
    }

    /// Fills the pools with volumes, and deletes about half of them.
    async fn set_up(&self, random: &mut Random) -> Result<(), String> {
        let Harness { cluster, operator, .. } = &self.harness;
        self.harness.boot(&[DRIVE_SETS[0]; NODES as usize]).await?;
        // A move would change the sums on which the probes rely.
        let update = RebalanceUpdate { is_paused: Some(true), ..RebalanceUpdate::default() };
        operator.update_rebalance(update).await;
        operator.execute(&self.create_request(PROTECTED_NAME, 2, 2, random).1).await;
        if self.has_snapshots {
            // Writes to volumes with thin snapshots can fail in a full pool.
            cluster.full_periods.set(FullPeriods { started: 1, ended: 0 });
        }
        for index in 0..random.between(5, 8) {
            let extents = random.between(SEGMENT_EXTENTS, 2 * SEGMENT_EXTENTS);
            let (volume, request) = self.create_request(&format!("v{index}"), extents, 2, random);
            if operator.execute(&request).await && self.has_snapshots && index < 2 {
                operator.snapshot(&[volume], 0).await;
            }
        }
        self.harness.converge(Duration::ZERO).await?;
        // The trash is charged only for data.
        let fills_all = !random.one_in(3);
        for path in host::optimized_paths(cluster) {
            if fills_all {
                _ = path.verify(random).await;
            } else if random.coin() {
                _ = path.fill(random).await;
            }
        }
        for volume in self.visible() {
            if !random.one_in(3) {
                operator.move_to_trash(volume).await;
            }
        }
        let state = cluster.state();
        for trashed in trash::trashed(&state) {
            if !random.one_in(4) {
                self.checker.mark_aged(trashed.id);
                let ages_s = vec![(trashed.reference(), state.trash.minimum_s())];
                operator.propose(Command::Trash(TrashCommand::RecordAges { ages_s })).await;
            }
        }
        Ok(())
    }

    async fn probe(&self, random: &mut Random) -> Result<(), String> {
        let cluster = &self.harness.cluster;
        let offset_ms = cluster.simulation.wall_clock_offset_ms();
        offset_ms.update(|ms| ms + CLOCK_JUMP_MS);
        self.harness.converge(Duration::from_secs(2)).await?;
        offset_ms.update(|ms| ms - CLOCK_JUMP_MS);
        match random.below(4) {
            0 if !self.has_snapshots => self.probe_drain(random).await?,
            1 if !self.has_snapshots => self.probe_rebuild(random).await?,
            2 => self.cut_power(random).await,
            _ => {}
        }
        for _ in 0..random.between(1, 3) {
            self.probe_request(random).await?;
        }
        Ok(())
    }

    /// Cuts the power of a converged cluster. No host can flush a deleted volume, so its deletion must have.
    async fn cut_power(&self, random: &mut Random) {
        let cluster = &self.harness.cluster;
        for volume in self.checker.trashed() {
            cluster.with_oracle(|_, _| ());
            let mut history = cluster.history(volume);
            let flush = history.model.flush();
            history.model.flushed(flush);
        }
        faults::cut_all_power(cluster, random).await;
        faults::restart_unsteadily(cluster, random).await;
    }

    /// Starts random faults and operations, and waits until both have ended.
    async fn disturb(&self, random: &mut Random) {
        let Harness { cluster, operator, .. } = &self.harness;
        if random.one_in(3) {
            operator.set_retention(8).await;
        }
        // An undeleted volume may be thin, and its writes can then fail.
        cluster.full_periods.set(FullPeriods { started: 1, ended: 0 });
        let faults = Faults::new(cluster, &Media::new(cluster));
        for _ in 0..random.between(6, 16) {
            if random.one_in(3) {
                faults.inject(random.fork());
            } else {
                self.act(random);
            }
            let max_ms = *random.pick(&[20, 1_000, 3_000]);
            timeout(&cluster.world, Duration::from_millis(random.below(max_ms)), cluster.changed.notified())
                .await;
        }
        wait_until(&cluster.world, || faults.are_cleared()).await;
        // An operation that never ends fails the final checks.
        timeout(
            &cluster.world,
            STEP_TIMEOUT,
            wait_until(&cluster.world, || operator.pending.borrow().is_empty()),
        )
        .await;
    }

    /// Starts a random operation.
    fn act(&self, random: &mut Random) {
        let Harness { cluster, operator, .. } = &self.harness;
        let state = cluster.state();
        let visible = self.visible();
        let trashed = self.checker.trashed();
        let snapshots = listed(&state);
        // The protected volume is always there.
        let volume = *random.pick(&visible);
        let checker = Rc::clone(&self.checker);
        match random.below(12) {
            0..4 if !trashed.is_empty() => {
                let volume = *random.pick(&trashed);
                // Faults may keep it from being read.
                operator.spawn(format!("undelete {volume}"), async move |operator| {
                    _ = operator.undelete(volume).await;
                });
            }
            4 | 5 => {
                let name = format!("v{}", random.below(8));
                let (_, request) = self.create_request(&name, random.between(SEGMENT_EXTENTS, 24), 2, random);
                operator.spawn(format!("create {name}"), async move |operator| {
                    checker.excuse(operator.execute(&request)).await;
                });
            }
            6 => {
                let bytes = state.volumes[&volume].bytes + random.between(1, 8) * EXTENT_BYTES;
                let patch = VolumePatch { bytes: Some(bytes), ..VolumePatch::default() };
                operator.spawn(format!("resize {volume}"), async move |operator| {
                    checker.excuse(operator.execute(&Request::UpdateVolume { volume, patch })).await;
                });
            }
            7 if self.has_snapshots => operator.spawn(format!("snapshot {volume}"), async move |operator| {
                checker.excuse(operator.snapshot(&[volume], 0)).await;
            }),
            8 if !snapshots.is_empty() => {
                let source = *random.pick(&snapshots);
                operator.spawn(format!("clone {source:?}"), async move |operator| {
                    checker.excuse(operator.clone_snapshot(source, Access::ReadWrite)).await;
                });
            }
            9 if !trashed.is_empty() => {
                let volume = *random.pick(&trashed);
                operator.spawn(format!("purge {volume}"), async move |operator| {
                    if let Some(trashed) = trash::trashed_volume(&state, volume) {
                        operator.outcome(workflows::trash::purge(operator, trashed).await);
                    }
                });
            }
            _ => operator.spawn(format!("delete {volume}"), async move |operator| {
                operator.move_to_trash(volume).await;
            }),
        }
    }

    /// Undeletes most volumes and lets the others expire.
    async fn empty_trash(&self, random: &mut Random) -> Result<(), String> {
        let Harness { cluster, operator, .. } = &self.harness;
        self.remove_sharers().await?;
        self.harness.converge(Duration::ZERO).await?;
        for volume in self.checker.trashed() {
            if !random.one_in(4) {
                operator.undelete(volume).await?;
            }
        }
        let expiry = async {
            while !self.checker.trashed().is_empty() {
                operator.set_retention(3).await;
                operator.pause().await;
            }
        };
        timeout(&cluster.world, STEP_TIMEOUT, expiry).await.ok_or("the trash does not expire (C62)")?;
        self.remove_sharers().await
    }

    /// Deletes the snapshots and the volumes that share space, whose resyncs and writes may lack it otherwise.
    async fn remove_sharers(&self) -> Result<(), String> {
        let Harness { cluster, operator, .. } = &self.harness;
        let remove = async {
            loop {
                let state = cluster.state();
                let sharing = state.volumes.iter().filter(|(_, volume)| uses_shared_space(volume));
                let doomed = sharing.filter(|(_, volume)| volume.has_head() && !volume.spec.is_protected);
                let doomed = BTreeSet::from_iter(doomed.map(|(id, _)| *id));
                let snapshots = listed(&state);
                if doomed.is_empty() && snapshots.is_empty() {
                    return Ok::<(), String>(());
                }
                for volume in doomed {
                    if state.volumes[&volume].is_trashed() {
                        operator.undelete(volume).await?;
                    }
                    operator.delete_volume(volume).await;
                }
                for snapshot in snapshots {
                    operator.delete_snapshot(snapshot.snapshot, Some(snapshot.volume)).await;
                }
                operator.pause().await;
            }
        };
        timeout(&cluster.world, 2 * STEP_TIMEOUT, remove).await.ok_or("failed to delete the snapshots")?
    }
}
