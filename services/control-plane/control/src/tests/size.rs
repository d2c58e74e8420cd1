//! State size for large clusters. Sizes are asserted; timings are only printed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use ashlar_io::{MembershipEpoch, PrimaryEpoch};
use uuid::Uuid;

use crate::ids::{Instance, MemberId, NodeId, PoolId, ReplicaId, SegmentId, VolumeId};
use crate::nodes::NodeCommand;
use crate::replicas::{InSyncChange, PrimaryChange, ReplicaCommand};
use crate::state::{Outcome, PrimaryChangeCause, Row};
use crate::volumes::{
    CreateVolume, IndependentSource, Placement, Primary, VolumeCommand, VolumeSource, VolumeSpec,
};
use crate::{Command, Entry, State, apply};

/// Segment size, which makes the largest volume 64 TiB.
const SEGMENT_BYTES: u64 = 4 << 30;

/// Maximum state size of a segment with three replicas.
const SEGMENT_ROW_BYTES_MAX: usize = 600;

fn id(kind: u128, number: usize) -> Uuid {
    // Scatter the IDs like random UUIDs.
    Uuid::from_u128((kind << 64 | number as u128).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835))
}

fn primary() -> Primary {
    Primary { node: NodeId(id(1, 0)), instance: Instance(id(5, 0)) }
}

fn entry(command: Command) -> Entry {
    Entry { now_ms: 0, request: None, command }
}

fn cluster() -> State {
    let mut state = State::new(Uuid::nil());
    for number in 0..3 {
        let node = NodeId(id(1, number));
        let name = format!("n{number}");
        let register = Command::Node(NodeCommand::Register {
            member: MemberId(1),
            node,
            name: name.clone(),
            instance: Instance(id(5, number)),
            addresses: Vec::new(),
            topology: BTreeMap::new(),
        });
        let class = "nvme".to_owned();
        let capacity_bytes = u64::MAX / 2;
        let pool = PoolId(id(2, number));
        let set_pool = Command::Node(NodeCommand::SetPool {
            pool,
            node,
            name,
            class,
            capacity_bytes,
            is_volatile: true,
        });
        for command in [register, set_pool] {
            apply(&mut state, &entry(command)).expect("apply command");
        }
    }
    state
}

fn create(number: usize, segments: usize) -> Entry {
    let replica = |segment: usize, slot| ReplicaId(id(4, (number << 32) + segment * 3 + slot));
    let placement = |segment, slot| Placement { replica: replica(segment, slot), pool: PoolId(id(2, slot)) };
    entry(Command::Volume(VolumeCommand::Create(Box::new(CreateVolume {
        volume: VolumeId(id(3, number)),
        name: format!("volume-{number}"),
        bytes: SEGMENT_BYTES * segments as u64,
        padding_bytes: 0,
        spec: VolumeSpec { replica_count: 3, ..VolumeSpec::default() },
        hosts: BTreeSet::new(),
        source: VolumeSource::Independent(IndependentSource::empty(SEGMENT_BYTES, 4)),
        segments: (0..segments)
            .map(|segment| (0..3).map(|slot| placement(segment, slot)).collect())
            .collect(),
    }))))
}

fn bytes(rows: &[Row]) -> usize {
    rows.iter().map(|row| row.key.len() + row.value.len()).sum()
}

fn timed<T>(label: &str, work: impl FnOnce() -> T) -> T {
    let start = Instant::now();
    let result = work();
    println!("{label}: {} ms", start.elapsed().as_millis());
    result
}

#[test]
#[ignore = "make test-long: takes two minutes"]
fn state_scales_to_ten_thousand_volumes() {
    let mut state = cluster();
    timed("create 10,000 volumes", || {
        for number in 0..10_000 {
            assert_eq!(apply(&mut state, &create(number, 1)), Ok(Outcome::Done));
        }
    });
    timed("serialize changes", || state.take_changes().expect("serialize rows"));
    let rows = timed("serialize snapshot", || state.rows().expect("serialize rows"));
    let restored = timed("load state", || State::from_rows(&rows));
    assert_eq!(restored.expect("load state from rows"), state);
    println!("{} bytes, {} per volume", bytes(&rows), bytes(&rows) / 10_000);
    let volume = VolumeId(id(3, 77));
    let moves = vec![PrimaryChange {
        volume,
        epoch: PrimaryEpoch::ZERO,
        primary: Some(primary()),
        cause: PrimaryChangeCause::Requested,
    }];
    apply(&mut state, &entry(Command::Replica(ReplicaCommand::ChangePrimaries { moves })))
        .expect("volume exists");
    let changes = state.take_changes().expect("serialize rows");
    assert_eq!(changes.put.len(), 3, "only the volume, event and header rows are written");
}

#[test]
fn state_of_largest_volume_is_compact() {
    const SEGMENTS: usize = 16_384;
    let mut state = cluster();
    let create = create(0, SEGMENTS);
    println!("command size: {} bytes", create.encode().expect("serialize value").len());
    assert_eq!(apply(&mut state, &create), Ok(Outcome::Done));
    let changes = state.take_changes().expect("serialize rows");
    let per_segment = bytes(&changes.put) / SEGMENTS;
    println!("{} bytes, {per_segment} per segment", bytes(&changes.put));
    assert!(per_segment <= SEGMENT_ROW_BYTES_MAX, "{per_segment} bytes per segment");
    let volume = VolumeId(id(3, 0));
    let moves = vec![PrimaryChange {
        volume,
        epoch: PrimaryEpoch::ZERO,
        primary: Some(primary()),
        cause: PrimaryChangeCause::Requested,
    }];
    apply(&mut state, &entry(Command::Replica(ReplicaCommand::ChangePrimaries { moves })))
        .expect("volume exists");
    state.take_changes().expect("serialize rows");
    let change = InSyncChange {
        segment: SegmentId { volume, index: 5 },
        epoch: MembershipEpoch(1),
        primary_epoch: PrimaryEpoch(1),
        replica: ReplicaId(id(4, 5 * 3 + 1)),
        joins: None,
        is_incomplete: false,
    };
    let change = entry(Command::Replica(ReplicaCommand::ChangeInSyncSets {
        primary: primary(),
        changes: vec![change],
    }));
    assert_eq!(apply(&mut state, &change), Ok(Outcome::Items(vec![Ok(2)])));
    let changes = timed("serialize one segment change", || state.take_changes().expect("serialize rows"));
    println!("change size: {} bytes", bytes(&changes.put));
    assert_eq!(changes.put.len(), 5, "only the segment, volume, node, event and header rows are written");
}
