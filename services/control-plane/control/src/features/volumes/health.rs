//! Conditions of volumes: availability, I/O problems and redundancy.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_io::Bug;

use super::{Replica, Segment, Volume, WriteCache};
use crate::failover::{Failover, NO_CANDIDATE};
use crate::health::{Condition, Kind, Object, Observation, Severity};
use crate::ids::{DeviceId, NodeId, PoolId, ReplicaId, VolumeId};
use crate::nodes::{self, awaits_resources, read_only_remedy};
use crate::rebuild::PendingRebuilds;
use crate::reconcile::Reconciler as _;
use crate::replicas::{self, Assessment, Source, Standing};
use crate::report::{STALE_AFTER, VolumeSymptoms};
use crate::{ClusterView, State, encryption, gray_failure, integrity, recovery, snapshots};

/// A one-word summary of a volume's conditions, ordered from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum VolumeHealth {
    /// The volume is served with the requested redundancy.
    Healthy,
    /// The missing redundancy is being restored.
    Resyncing,
    /// Redundancy is missing, or some I/O fails or is slow.
    Degraded,
    /// There is no current information.
    Unknown,
    /// I/O is blocked.
    Unavailable,
}

impl VolumeHealth {
    /// Summarizes the conditions of one volume.
    pub fn from_conditions(conditions: &[Condition]) -> Self {
        conditions.iter().map(Self::of).max().unwrap_or(Self::Healthy)
    }

    fn of(condition: &Condition) -> Self {
        match condition.kind {
            Kind::VolumeUnavailable | Kind::VolumeLocked | Kind::VolumeStalled => Self::Unavailable,
            Kind::VolumeStatusUnknown | Kind::MemberFailed => Self::Unknown,
            Kind::VolumeDegraded | Kind::VolumeSlow => Self::Degraded,
            Kind::VolumeResyncing => Self::Resyncing,
            kind if kind.severity() == Severity::Critical => Self::Degraded,
            _ => Self::Healthy,
        }
    }

    /// Returns whether the volume is known to serve I/O.
    pub fn is_available(self) -> bool {
        self <= Self::Degraded
    }
}

/// Explains why a volume is still pending after a control plane recovery or restore, if it is.
pub fn adoption_condition(state: &State, id: VolumeId) -> Option<Condition> {
    let adoption = state.adoptions.get(&id)?;
    let names = Vec::from_iter(recovery::awaited_nodes(state, adoption));
    // Another volume may have taken the name, and a hidden one is not found by its ID.
    let key = if adoption.newest.volume.is_hidden() { state.volume_name(id) } else { id.to_string() };
    let (cause, remedy) = if names.is_empty() {
        (
            "no complete replica was found: the volume was deleted after the backup, or is lost".to_owned(),
            format!("remove it with `ashlar volume delete {key}`"),
        )
    } else {
        (
            format!("control plane recovery is waiting for nodes {}", names.join(", ")),
            "run `ashlar node mark-lost` for any that are permanently lost".to_owned(),
        )
    };
    let nodes = names.iter().filter_map(|name| state.find_node(name)).map(Object::Node);
    Some(Kind::VolumeUnavailable.on(Object::Volume(id), cause, remedy).caused_by(nodes))
}

pub(crate) fn check_health(
    observation: &Observation,
    id: VolumeId,
    volume: &Volume,
    slow_pools: &BTreeSet<PoolId>,
    pending: Option<&PendingRebuilds<'_>>,
    found: &mut Vec<Condition>,
) {
    let view = observation.view();
    let check = VolumeCheck { view, id, volume, has_leader: observation.has_leader };
    let availability = check.availability();
    // A blocked failover is the cause of VolumeUnavailable, which also has a remedy.
    let is_unavailable =
        availability.as_ref().is_err_and(|condition| condition.kind == Kind::VolumeUnavailable);
    let failures = view.state.volume_failures(id, |key| !is_unavailable || key.task != Failover::TASK);
    let symptoms = availability.as_ref().ok().copied();
    found.extend(integrity::check_health(view.state, id, volume, symptoms, || {
        check.damaged_pools().collect()
    }));
    match availability {
        Ok(symptoms) => {
            found.extend(encryption::locked_condition(view, id, volume));
            check.io(symptoms, found);
            found.extend(check.redundancy(symptoms, pending).or_else(|| check.damaged_replicas()));
            found.extend(check.slow_replicas(slow_pools));
            found.extend(slow_write_through(view.state, id, volume));
        }
        Err(condition) => found.push(condition),
    }
    if !failures.is_empty() {
        let remedy = "fix the cause; the task is retried automatically";
        found.push(Kind::ReconcileFailing.on(Object::Volume(id), failures.join("; "), remedy));
    }
}

/// Reports a volume that flushes a device for every write (NVME N16).
fn slow_write_through(state: &State, id: VolumeId, volume: &Volume) -> Option<Condition> {
    let is_writable = !volume.is_hidden() && volume.is_writable();
    if volume.spec.write_cache != WriteCache::WriteThrough || !is_writable {
        return None;
    }
    let pools = volume.segments.iter().flat_map(in_sync_pools);
    let volatile = pools.filter(|pool| state.pools.get(pool).is_some_and(|pool| pool.is_volatile));
    let names = Vec::from_iter(BTreeSet::from_iter(volatile).into_iter().map(|pool| state.pool_name(pool)));
    let cause = match names.as_slice() {
        [] => return None,
        [name] => format!("every write is flushed, because pool {name} has a volatile write cache"),
        names => format!(
            "every write is flushed, because pools {} have volatile write caches",
            names.join(" and ")
        ),
    };
    let remedy = format!(
        "find the volatile drives with `ashlar device list`, and turn their caches off or replace them with \
         drives that have power-loss protection (`ashlar device replace OLD NEW`), or use a copy from \
         `ashlar volume clone {} NEW --write-cache write-back`",
        volume.name
    );
    Some(Kind::WriteThroughSlow.on(Object::Volume(id), cause, remedy))
}

fn in_sync_pools(segment: &Segment) -> impl Iterator<Item = PoolId> {
    segment.replicas.values().filter(|replica| replica.in_sync.is_some()).map(|replica| replica.pool)
}

/// Responsible objects, each with a predicate such as `is unreachable`.
type Faults = BTreeMap<Object, String>;

struct VolumeCheck<'a> {
    view: ClusterView<'a>,
    id: VolumeId,
    volume: &'a Volume,
    has_leader: bool,
}

/// How much longer absent replicas are awaited, ordered from shortest to longest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum RemainingWait {
    Seconds(u64),
    Unlimited,
}

impl<'a> VolumeCheck<'a> {
    fn condition(&self, kind: Kind, summary: &str, faults: Faults, remedy: &str) -> Condition {
        let details =
            faults.iter().map(|(object, fault)| format!("{} {fault}", object.describe(self.view.state)));
        let cause = Vec::from_iter([summary.to_owned()].into_iter().chain(details)).join("; ");
        kind.on(Object::Volume(self.id), cause, remedy).caused_by(faults.into_keys())
    }

    /// Returns the failed node or device behind a pool, if there is one.
    fn fault(&self, pool: PoolId) -> Option<(Object, String)> {
        let view = self.view;
        let node = self.view.state.node_of(pool)?;
        if !view.is_live(node) {
            return Some((Object::Node(node), "is unreachable".to_owned()));
        }
        let Some(report) = view.report(node) else {
            let (device, _) =
                view.state.devices.iter().find(|(_, device)| device.pool == pool && device.is_missing)?;
            return Some((Object::Device(*device), "was last reported as missing".to_owned()));
        };
        let (device, _) = report.summary.devices.iter().find(|(id, report)| {
            report.failure.is_some() && view.state.devices.get(*id).is_some_and(|device| device.pool == pool)
        })?;
        if view.state.devices.get(device).is_some_and(|known| awaits_resources(view, *device, known)) {
            return Some((Object::Node(node), "lacks the resources to open a device".to_owned()));
        }
        Some((Object::Device(*device), "is missing or has failed".to_owned()))
    }

    /// Returns a clause with the address at which the primary reaches a pool, unless the pool is on its own node.
    fn location(&self, pool: PoolId) -> String {
        let state = self.view.state;
        let primary = self.volume.primary.map(|primary| primary.node);
        let remote = state.node_of(pool).filter(|node| Some(*node) != primary);
        match remote.and_then(|node| state.address(node)) {
            Some(address) if !address.is_empty() => format!(" at {address}"),
            _ => String::new(),
        }
    }

    /// Explains each pool by its failed node or device, or else by `symptom` and the error that the primary saw.
    fn faults(&self, pools: &BTreeSet<PoolId>, symptom: &str, symptoms: &VolumeSymptoms) -> Faults {
        pools
            .iter()
            .map(|pool| self.fault(*pool).unwrap_or_else(|| self.reported_fault(*pool, symptom, symptoms)))
            .collect()
    }

    /// Describes a pool for which only the primary's report shows a problem.
    fn reported_fault(&self, pool: PoolId, symptom: &str, symptoms: &VolumeSymptoms) -> (Object, String) {
        let location = self.location(pool);
        let description = match symptoms.failures.get(&pool) {
            Some(reason) => format!("{symptom} ({reason}){location}"),
            None => format!("{symptom}{location}"),
        };
        (Object::Pool(pool), description)
    }

    /// Returns the symptoms of a volume that is being served, or else the reason that it is not.
    fn availability(&self) -> Result<&'a VolumeSymptoms, Condition> {
        let Self { view, id, volume, .. } = *self;
        let Some(primary) = volume.primary else {
            return Err(self
                .rollback()
                .or_else(|| self.restored_image())
                .unwrap_or_else(|| self.unavailable(NO_CANDIDATE)));
        };
        if !view.is_live(primary.node) {
            return Err(self.primary_unavailable(primary.node, "is unreachable"));
        }
        let is_fresh = |age| age < STALE_AFTER || view.state.has_bug(Bug::TrustStaleReport);
        let Some((report, _)) = view.reports.latest(primary.node).filter(|(_, age)| is_fresh(*age)) else {
            let cause = self.describe_primary(primary.node, "is not reporting");
            let remedy = "run `ashlar cluster check` on that node";
            return Err(Kind::VolumeStatusUnknown
                .on(Object::Volume(id), cause, remedy)
                .caused_by([Object::Node(primary.node)]));
        };
        // Either the new instance's report or its registration may arrive first.
        let registered = view.state.nodes.get(&primary.node).map(|node| node.instance);
        if report.summary.instance != Some(primary.instance) || registered != Some(primary.instance) {
            return Err(self.primary_unavailable(primary.node, "has restarted"));
        }
        let is_reachable = |segment| in_sync_pools(segment).any(|pool| view.is_pool_live(pool));
        match report.volumes.get(&id).filter(|report| report.open_epoch == Some(volume.primary_epoch)) {
            None => Err(self.primary_unavailable(primary.node, "is opening the volume")),
            Some(report) if report.symptoms.is_suspended => {
                Err(self.primary_unavailable(primary.node, "has suspended the volume"))
            }
            Some(report) if volume.segments.iter().all(is_reachable) => Ok(&report.symptoms),
            Some(_) => Err(self.unavailable("a segment of the volume has no reachable in-sync replica")),
        }
    }

    fn describe_primary(&self, node: NodeId, problem: &str) -> String {
        format!("primary node {} {problem}", self.view.state.node_name(node))
    }

    fn primary_unavailable(&self, node: NodeId, problem: &str) -> Condition {
        self.unavailable(&self.describe_primary(node, problem)).caused_by([Object::Node(node)])
    }

    /// Describes the choice that an operator has to make after a rollback (PROTOCOL R33).
    fn rollback(&self) -> Option<Condition> {
        let newer = &self.volume.integrity.newer_pools;
        let in_sync = BTreeSet::from_iter(self.volume.segments.iter().flat_map(in_sync_pools));
        let older = &in_sync - newer;
        let remedy = format!(
            "stop the hosts, then either return to the data from before the rollback with {}, or keep what was served \
             since with {}",
            self.recovery_command(Some(newer.first()?)),
            self.recovery_command(older.first())
        );
        let mut faults = Faults::new();
        faults.extend(older.iter().map(|pool| (Object::Pool(*pool), "has older contents".to_owned())));
        faults.extend(newer.iter().map(|pool| (Object::Pool(*pool), "has the missing writes".to_owned())));
        let summary =
            "stopped because the in-sync replicas were rolled back, so hosts may have read outdated data";
        Some(self.condition(Kind::VolumeUnavailable, summary, faults, &remedy))
    }

    /// Describes the choice after the only current replica was restored from an image (PROTOCOL R40).
    fn restored_image(&self) -> Option<Condition> {
        let (index, image) = self.volume.integrity.restored_segments.first_key_value()?;
        let segment = self.volume.segments.get(*index as usize)?;
        let restored = BTreeSet::from_iter(in_sync_pools(segment));
        let snapshots = match image.missed {
            Some(_) => ", which deletes the snapshots that are newer than the image",
            None if image.epoch.is_some() || self.volume.history.listed().next().is_none() => "",
            None => ", and then delete any snapshot that is newer than the image",
        };
        let mut remedy = format!(
            "stop the hosts, and continue with the data of the image with {}{snapshots}",
            self.recovery_command(restored.first())
        );
        let mut faults = Faults::new();
        faults.extend(restored.iter().map(|pool| (Object::Pool(*pool), "has older contents".to_owned())));
        let mut others = segment.replicas.values().filter(|replica| !image.is_newer_than(replica));
        if let Some(newer) = image.newer.filter(|pool| segment.replica_in(*pool).is_some()) {
            faults.insert(Object::Pool(newer), "has newer data".to_owned());
            remedy = if self.view.is_pool_live(newer) {
                format!(
                    "stop the hosts, and continue with the newer data with {}",
                    self.recovery_command(Some(&newer))
                )
            } else {
                format!("bring back pool {}; only if it is lost, {remedy}", self.view.state.pool_name(newer))
            };
        } else if let Some(other) = others.find(|replica| replica.in_sync.is_none() && !replica.is_blank) {
            faults.insert(Object::Pool(other.pool), "may have newer data".to_owned());
            let command = self.recovery_command(Some(&other.pool));
            remedy = format!(
                "if the other replica was in sync after the image was taken, use {command}; else {remedy}"
            );
        }
        let summary = "stopped because the node with its latest data was restored from an image";
        Some(self.condition(Kind::VolumeUnavailable, summary, faults, &remedy))
    }

    /// Returns the command that recovers the volume from the node of `pool`.
    fn recovery_command(&self, pool: Option<&PoolId>) -> String {
        let state = self.view.state;
        let node = pool.and_then(|pool| state.node_of(*pool));
        let node = node.map_or_else(|| "NODE".to_owned(), |node| state.node_name(node));
        format!("`ashlar volume recover {} --from {node} --accept-data-loss`", state.volume_name(self.id))
    }

    fn unavailable(&self, summary: &str) -> Condition {
        let state = self.view.state;
        let pools: BTreeSet<_> = self.volume.segments.iter().flat_map(in_sync_pools).collect();
        let mut faults: Faults = pools.iter().filter_map(|pool| self.fault(*pool)).collect();
        // A takeover may have to write to any in-sync replica.
        for device in self.read_only_devices(pools.iter().copied()) {
            faults.entry(Object::Device(device)).or_insert_with(|| "is read-only".to_owned());
        }
        // Each new leader takes a while to declare a node down, so a series of elections can delay that indefinitely.
        for node in pools.iter().filter_map(|pool| state.node_of(*pool)) {
            if self.view.report(node).is_none() {
                faults.entry(Object::Node(node)).or_insert_with(|| "is not reporting".to_owned());
            }
        }
        // The summary names an unreachable primary.
        if let Some(primary) = self.volume.primary {
            faults.remove(&Object::Node(primary.node));
        }
        if state.has_bug(Bug::OmitCause) {
            faults.clear();
        }
        let remedy = if self.has_leader {
            self.outage_remedy()
        } else {
            "restore the quorum first, as described for NoLeader".to_owned()
        };
        let mut condition = self.condition(Kind::VolumeUnavailable, summary, faults, &remedy);
        if !self.has_leader {
            condition.cause += "; failover is blocked because the control plane has no leader";
        } else if let Some(wait) = self.replica_wait() {
            return Condition { cause: format!("{}; {wait}", condition.cause), ..condition };
        }
        if self.has_leader || !self.is_latest_data_reachable() {
            condition.cause += &format!(
                "; the latest data is on node {}",
                replicas::describe_required_nodes(state, self.volume)
            );
        }
        condition
    }

    fn is_latest_data_reachable(&self) -> bool {
        self.volume.segments.iter().all(|segment| {
            replicas::latest_data(self.view.state, self.volume, segment)
                .is_available(|node| self.view.is_live(node))
        })
    }

    /// Offers a recovery only if waiting cannot help (PROTOCOL R38).
    fn outage_remedy(&self) -> String {
        let state = self.view.state;
        match replicas::assess_recovery(self.view, self.id, self.volume, None) {
            Assessment::Unneeded => {
                "wait for the failover; if it keeps failing, restore these nodes, their devices and their links"
                    .to_owned()
            }
            Assessment::Premature(wait) => wait,
            Assessment::Permitted(Source::Node(source)) => format!(
                "give up the writes that only the lost replicas had with `ashlar volume recover {} --from {} \
                 --accept-data-loss`",
                state.volume_name(self.id),
                state.node_name(source)
            ),
            Assessment::Permitted(Source::Unreachable) => {
                "bring back a node or device that has another replica, or restore the volume from a backup".to_owned()
            }
            Assessment::Permitted(Source::Lost) => format!(
                "no other replica is left; unless the lost node or device returns, {}, and restore a backup if there \
                 is one",
                integrity::describe_deletion(state, self.id)
            ),
        }
    }

    /// Describes the wait for absent replicas, if nothing else blocks the volume (PROTOCOL R31).
    fn replica_wait(&self) -> Option<String> {
        let state = self.view.state;
        let now_ms = self.view.now_ms;
        let faulty =
            BTreeSet::from_iter(self.volume.pools().into_iter().filter(|pool| self.fault(*pool).is_some()));
        let is_failing = faulty.is_empty() && state.is_takeover_failing(self.id);
        let mut awaited = BTreeSet::new();
        let mut is_waiting = false;
        let mut longest = RemainingWait::Seconds(0);
        for segment in &self.volume.segments {
            let members = segment.replicas.values().filter(|replica| replica.in_sync.is_some());
            let (absent, present): (Vec<_>, Vec<_>) =
                members.partition(|replica| faulty.contains(&replica.pool));
            let best = present
                .iter()
                .filter_map(|replica| replicas::standing_of(state, self.volume, segment, replica))
                .max()?;
            if best > Standing::Waiting || (absent.is_empty() && !is_failing) {
                continue;
            }
            let pools = present.iter().filter_map(|replica| state.pools.get(&replica.pool));
            let records = pools.filter_map(|pool| {
                let instance = state.nodes.get(&pool.node)?.instance;
                pool.cache.as_ref().filter(|cache| cache.report.instance == instance)
            });
            let waits = records.map(|cache| {
                cache.remaining_s(now_ms).map_or(RemainingWait::Unlimited, RemainingWait::Seconds)
            });
            longest = longest.max(waits.min()?);
            awaited.extend(absent.iter().map(|replica| state.pool_name(replica.pool)));
            is_waiting = true;
        }
        if !is_waiting {
            return None;
        }
        let awaited = if awaited.is_empty() {
            "all in-sync replicas".to_owned()
        } else {
            format!("the replicas in {}", Vec::from_iter(awaited).join(" and "))
        };
        let duration = match longest {
            RemainingWait::Unlimited => "indefinitely".to_owned(),
            RemainingWait::Seconds(seconds) => format!("up to {seconds} s more"),
        };
        Some(format!(
            "waiting {duration} (`cluster.replica_wait_s`) for {awaited}, which may have unflushed writes that were \
             lost elsewhere in the outage"
        ))
    }

    fn io(&self, symptoms: &VolumeSymptoms, found: &mut Vec<Condition>) {
        if !symptoms.blocking.is_empty() && !self.view.state.has_bug(Bug::IgnoreStall) {
            found.push(self.condition(
                Kind::VolumeStalled,
                "I/O is waiting for a replica",
                self.faults(&symptoms.blocking, "does not respond", symptoms),
                "restore the replica's node, device or link, or the quorum needed to evict it",
            ));
        }
        if !symptoms.congested.is_empty() {
            found.push(self.condition(
                Kind::VolumeCongested,
                "I/O takes over 5 s",
                self.faults(&symptoms.congested, "is behind a full link", symptoms),
                "check the speed of the links; to stay within their I/O timeout, give hosts fewer or shorter queues",
            ));
        }
        if let Some((segment, error)) = &symptoms.error {
            let segment = self.volume.segments.get(*segment as usize);
            // The replica that caused the error may have been evicted since.
            let pools: BTreeSet<_> = segment
                .into_iter()
                .flat_map(|segment| segment.replicas.values())
                .filter(|replica| replica.in_sync.is_some() || symptoms.failures.contains_key(&replica.pool))
                .map(|replica| replica.pool)
                .collect();
            let (failed, others): (BTreeSet<PoolId>, BTreeSet<PoolId>) = pools
                .iter()
                .copied()
                .partition(|pool| self.fault(*pool).is_some() || symptoms.failures.contains_key(pool));
            let names =
                Vec::from_iter(pools.iter().map(|pool| self.view.state.pool_name(*pool))).join(" and ");
            let mut faults = self.faults(&failed, "returned an error", symptoms);
            let read_only = self.read_only_devices(segment.into_iter().flat_map(in_sync_pools));
            faults.extend(read_only.iter().map(|id| (Object::Device(*id), "is read-only".to_owned())));
            let mut full = others.clone();
            full.retain(|pool| snapshots::shortage(self.view, *pool).is_some_and(|short| short.is_full));
            faults.extend(full.iter().map(|pool| (Object::Pool(*pool), "is full".to_owned())));
            let suspects = if full.is_empty() { others } else { BTreeSet::new() };
            let remedy = match read_only.first() {
                None if !full.is_empty() => "resolve PoolFull for these pools".to_owned(),
                Some(id) => format!("resolve DeviceFailing for the device: {}", read_only_remedy(*id)),
                None => "if these pools or the storage behind their devices are full, add space or delete snapshots or \
                         volumes; otherwise check their devices, and their links to the primary"
                    .to_owned(),
            };
            let summary = format!("requests for data in {names} do not succeed: {error}");
            let condition = self.condition(Kind::VolumeIoErrors, &summary, faults, &remedy);
            found.push(condition.caused_by(suspects.into_iter().map(Object::Pool)));
        } else {
            found.extend(self.missing_data());
        }
    }

    fn read_only_devices(&self, pools: impl Iterator<Item = PoolId>) -> BTreeSet<DeviceId> {
        let devices = pools.flat_map(|pool| nodes::devices_in(self.view.state, pool));
        devices.filter(|(_, device)| device.is_read_only).map(|(id, _)| *id).collect()
    }

    /// The last in-sync replica is never evicted, so nothing else reveals the loss of its device while it is idle.
    fn missing_data(&self) -> Option<Condition> {
        let affected =
            self.volume.segments.iter().filter(|segment| {
                !segment.replicas.iter().any(|(id, replica)| self.has_all_data(*id, replica))
            });
        let faults: Faults = affected.flat_map(in_sync_pools).filter_map(|pool| self.fault(pool)).collect();
        let summary =
            "a segment of the volume has no complete in-sync replica, so requests for its data can fail";
        let remedy = "reattach the device; if it is permanently lost, run `ashlar device remove` for it";
        (!faults.is_empty()).then(|| self.condition(Kind::VolumeIoErrors, summary, faults, remedy))
    }

    /// Whether a replica is in sync, and its node has not reported it as missing.
    fn has_all_data(&self, id: ReplicaId, replica: &Replica) -> bool {
        let node = self.view.state.node_of(replica.pool);
        let report = node.and_then(|node| self.view.report(node)?.volumes.get(&self.id));
        replica.in_sync.is_some() && report.is_none_or(|report| !report.missing_replicas.contains(&id))
    }

    /// A slow replica beside a good one serves no reads, so it is harmless while it delays no write (CONTROL C19).
    fn slow_replicas(&self, slow: &BTreeSet<PoolId>) -> Option<Condition> {
        // A primary that is slow itself measures no delays.
        let has_slow_primary =
            self.volume.primary.is_some_and(|primary| gray_failure::is_slow(self.view.state, primary.node));
        let mut faults = Faults::new();
        for segment in &self.volume.segments {
            let is_unavoidable = has_slow_primary || in_sync_pools(segment).all(|pool| slow.contains(&pool));
            for pool in in_sync_pools(segment).filter(|pool| slow.contains(pool)) {
                if is_unavoidable || self.view.is_delayed_by(self.id, pool) {
                    faults.insert(Object::Pool(pool), "is slow".to_owned());
                }
            }
        }
        let remedy = "repair the slow device or node, or provide capacity on another node for a replacement";
        (!faults.is_empty())
            .then(|| self.condition(Kind::VolumeSlow, "writes wait for a slow replica", faults, remedy))
    }

    /// Returns the pools of the in-sync replicas that have lost metadata.
    fn damaged_pools(&self) -> impl Iterator<Item = PoolId> {
        self.volume.segments.iter().flat_map(in_sync_pools).filter(|pool| self.is_damaged(*pool))
    }

    fn is_damaged(&self, pool: PoolId) -> bool {
        let report =
            self.view.state.node_of(pool).and_then(|node| self.view.report(node)?.volumes.get(&self.id));
        report.is_some_and(|report| report.damaged_pools.contains(&pool))
    }

    /// A replica that has lost metadata stays in sync, but provides no redundancy until it is repaired (PROTOCOL S23).
    fn damaged_replicas(&self) -> Option<Condition> {
        let faults: Faults =
            self.damaged_pools().map(|pool| (Object::Pool(pool), "has lost metadata".to_owned())).collect();
        let remedy =
            "wait for the repair from other replicas, and follow the remedy of any VolumeDataLost condition";
        (!faults.is_empty())
            .then(|| self.condition(Kind::VolumeDegraded, "a replica is damaged", faults, remedy))
    }

    /// Counts replicas per segment. One that is being built in addition to the requested number is no problem.
    fn redundancy(
        &self,
        symptoms: &VolumeSymptoms,
        pending: Option<&PendingRebuilds<'_>>,
    ) -> Option<Condition> {
        let placed = self.volume.spec.replica_count as usize;
        let desired = self.volume.next_placement().map_or(placed, |next| next.replica_count as usize);
        let is_resyncing = |pool: &PoolId| symptoms.resyncing.contains(pool) && self.fault(*pool).is_none();
        let mut fewest = desired;
        let mut is_recovering = true;
        let mut pools = BTreeSet::new();
        for segment in &self.volume.segments {
            let usable =
                segment.replicas.values().filter(|replica| is_live_and_in_sync(self.view, replica)).count();
            if usable < desired {
                let unusable =
                    segment.replicas.values().filter(|replica| !is_live_and_in_sync(self.view, replica));
                let others = unusable.map(|replica| replica.pool);
                fewest = fewest.min(usable);
                // The replicas beyond those that can be placed now follow when the flatten ends.
                is_recovering &= usable + others.clone().filter(is_resyncing).count() >= desired.min(placed);
                pools.extend(others);
            }
        }
        if fewest == desired {
            return None;
        }
        let mut summary = format!("{fewest} of {desired} replicas are in sync");
        let mut restore = "restore the replica's node, device or link, or provide capacity for a rebuild";
        if pools.is_empty() && !is_recovering {
            summary += "; no other replica has been placed yet";
            restore = "provide a node with free capacity that is up, and neither cordoned nor in maintenance";
        }
        let (kind, remedy) = if is_recovering {
            (Kind::VolumeResyncing, "wait; `ashlar operation list` shows the progress")
        } else {
            (Kind::VolumeDegraded, restore)
        };
        let mut condition =
            self.condition(kind, &summary, self.faults(&pools, "is out of sync", symptoms), remedy);
        if !is_recovering && let Some(start) = pending.and_then(|pending| pending.next_start(self.volume)) {
            condition.cause += &format!("; {start}");
        }
        Some(condition)
    }
}

/// Without a quorum, the in-sync set still lists the replicas of nodes that are down.
fn is_live_and_in_sync(view: ClusterView<'_>, replica: &Replica) -> bool {
    let node = view.state.node_of(replica.pool).filter(|node| view.is_live(*node));
    node.and_then(|node| view.state.nodes.get(&node))
        .is_some_and(|node| replica.in_sync == Some(node.instance))
}

/// Returns the number of usable replicas in the segment that has the fewest. The last in-sync replica stays in sync
/// when its device fails, so `is_unavailable` must report such pools.
pub fn in_sync_replica_count(
    view: ClusterView<'_>,
    volume: &Volume,
    is_unavailable: impl Fn(PoolId) -> bool,
) -> u32 {
    let is_usable = |replica: &&Replica| is_live_and_in_sync(view, replica) && !is_unavailable(replica.pool);
    let counts = volume.segments.iter().map(|segment| segment.replicas.values().filter(is_usable).count());
    counts.min().unwrap_or(0) as u32
}
