//! Plans and reports the rebuilds after a mass failure in a large cluster (CONTROL C11).
//!
//! CPU times are only printed. All of this runs on the leader's Raft thread, as the failover pass does.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::{Rebuild, SpareCapacity};
use crate::failover::Failover;
use crate::fixture::{SEGMENT_BYTES, add_pool, apply_ok, id, start};
use crate::health::{Kind, Observation};
use crate::ids::{IdGenerator, Instance, MemberId, NodeId, PoolId, ReplicaId, VolumeId};
use crate::reconcile::Reconciler as _;
use crate::report::{NodeReport, Reports};
use crate::volumes::{
    CreateVolume, FailureDomain, IndependentSource, Placement, Primary, VolumeCommand, VolumeSource,
    VolumeSpec,
};
use crate::{Command, State};

const ZONES: u128 = 3;
const NODES_PER_ZONE: u128 = 42;
const VOLUMES: u128 = 1_000;
const SEGMENTS_PER_VOLUME: u128 = 4;

/// Half of the first zone.
const DOWN_NODES: u128 = NODES_PER_ZONE / 2;

/// The primary of all volumes.
const PRIMARY: u128 = ZONES * NODES_PER_ZONE;

/// Returns a cluster whose pools are 70% provisioned, with a replica of each segment in each zone.
fn cluster() -> State {
    let mut state = State::new(id(0));
    for number in 1..=ZONES * NODES_PER_ZONE {
        start(&mut state, number, number);
        add_pool(&mut state, number, number);
        state.pools.get_mut(&PoolId(id(number))).expect("pool exists").capacity_bytes = 136 * SEGMENT_BYTES;
        let node = state.nodes.get_mut(&NodeId(id(number))).expect("node exists");
        node.topology.insert("zone".to_owned(), ((number - 1) / NODES_PER_ZONE).to_string());
    }
    for number in 0..VOLUMES {
        let placements = |segment: u128| {
            let pools = (0..ZONES).map(|zone| zone * NODES_PER_ZONE + segment % NODES_PER_ZONE + 1);
            let placement = |pool: u128| Placement {
                replica: ReplicaId(id(segment << 8 | pool)),
                pool: PoolId(id(pool)),
            };
            Vec::from_iter(pools.map(placement))
        };
        let volume = VolumeId(id(number));
        let first = number * SEGMENTS_PER_VOLUME;
        let create = Command::Volume(VolumeCommand::Create(Box::new(CreateVolume {
            volume,
            name: format!("v{number}"),
            bytes: SEGMENT_BYTES * SEGMENTS_PER_VOLUME as u64,
            padding_bytes: 0,
            spec: VolumeSpec {
                replica_count: ZONES as u32,
                domain: FailureDomain::Topology("zone".to_owned()),
                ..VolumeSpec::default()
            },
            hosts: BTreeSet::new(),
            source: VolumeSource::Independent(IndependentSource::empty(SEGMENT_BYTES, 1)),
            segments: (first..first + SEGMENTS_PER_VOLUME).map(placements).collect(),
        })));
        apply_ok(&mut state, create);
        let record = state.volumes.get_mut(&volume).expect("volume exists");
        record.primary = Some(Primary { node: NodeId(id(PRIMARY)), instance: Instance(id(PRIMARY)) });
        for index in 0..SEGMENTS_PER_VOLUME as usize {
            let replicas = record.segments.get_mut(index).expect("segment exists").replicas.values_mut();
            for replica in replicas.filter(|replica| replica.pool.0.as_u128() <= DOWN_NODES) {
                replica.in_sync = None;
            }
        }
    }
    state
}

fn timed<T>(label: &str, work: impl FnOnce() -> T) -> T {
    let started = Instant::now();
    let result = work();
    println!("{label}: {:.0?}", started.elapsed());
    result
}

#[test]
#[ignore = "make test-long: creates 1,000 volumes on 126 nodes"]
fn rebuilds_are_announced_and_then_withheld_after_half_a_zone_has_failed() {
    let mut seen = Observation {
        state: cluster(),
        reports: Reports::default(),
        live_nodes: (DOWN_NODES + 1..=ZONES * NODES_PER_ZONE).map(|number| NodeId(id(number))).collect(),
        local: MemberId(1),
        has_leader: true,
        lacks_leader_report: false,
        voters: BTreeSet::new(),
        followers: BTreeMap::new(),
        now_ms: 0,
    };
    let delay = Duration::from_secs(60);
    let mut ids = IdGenerator::new(0);
    let mut rebuild = Rebuild::new(Some(delay));
    timed("failover pass", || Failover::default().plan(seen.view(), Duration::ZERO, &mut ids));
    let mut spare = SpareCapacity::default();
    assert!(timed("spare capacity", || spare.update(seen.view(), Duration::ZERO).is_empty()));
    timed("rebuild pass within the delay", || rebuild.plan(seen.view(), Duration::ZERO, &mut ids));

    let mut report = NodeReport::default();
    report.summary.instance = Some(Instance(id(PRIMARY)));
    report.summary.rebuild_outlook = rebuild.outlook().clone();
    for (volume, record) in &seen.state.volumes {
        report.update_volume(*volume, |report| report.open_epoch = Some(record.primary_epoch));
    }
    seen.reports.insert(NodeId(id(PRIMARY)), report);
    let conditions = timed("conditions", || seen.conditions());
    let degraded = Vec::from_iter(conditions.iter().filter(|found| found.kind == Kind::VolumeDegraded));
    assert!(degraded.len() as u128 >= VOLUMES / 2);
    assert!(degraded.iter().all(|found| found.cause.contains("1 min")));

    let plan = timed("rebuild pass at the limit", || rebuild.plan(seen.view(), delay, &mut ids));
    assert!(plan.blocked.is_empty() && !plan.commands.is_empty());
    assert!(rebuild.outlook().withheld_bytes > 1_000 * SEGMENT_BYTES);
}
