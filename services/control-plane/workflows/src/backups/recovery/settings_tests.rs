//! Carries every setting of a volume from the API through create, update, clone, backup and recovery.
//!
//! [`any_spec`] names all fields, so a new setting does not compile until it is generated here.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;

use ashlar_control::backups::{self, SeriesKey, VolumeDescription};
use ashlar_control::failover::PathPolicy;
use ashlar_control::hosts::Mechanism;
use ashlar_control::ids::{IdGenerator, Instance, Layer, MemberId, NodeId, PoolId, SnapshotId, VolumeId};
use ashlar_control::nodes::NodeCommand;
use ashlar_control::operator::{self, Request};
use ashlar_control::rebalance::Locality;
use ashlar_control::report::Reports;
use ashlar_control::snapshots::{Access, Proposer, SealStage, SnapshotCommand, SnapshotRef};
use ashlar_control::state::State;
use ashlar_control::volumes::{
    BlockSize, FailureDomain, IoLimits, NewVolume, Source, VolumeSpec, WriteCache,
};
use ashlar_control::{ClusterView, Command, Entry, apply};
use ashlar_proto::v1::{self, CreateVolumeRequest};
use proptest::prelude::*;
use proptest::{collection, option};
use uuid::Uuid;

use super::entry::described;
use crate::scope::Scope;
use crate::volumes::spec::{describe_spec, validate_create, validate_update};

const CLASSES: [&str; 2] = ["nvme", "ssd"];
const VOLUME_BYTES: u64 = 4 << 20;

/// The update mask of all settings that can change.
const MUTABLE_SETTINGS: &[&str] = &[
    "replica_count",
    "failure_domain",
    "class",
    "pinned_node",
    "locality",
    "write_through",
    "thin",
    "thick_snapshots",
    "io_limits",
    "resync_limit",
    "required_security.authentication",
    "required_security.tls",
    "delete_protection",
    "labels",
];

fn any_domain() -> impl Strategy<Value = FailureDomain> {
    let zone = FailureDomain::Topology("zone".to_owned());
    proptest::sample::select(vec![FailureDomain::Device, FailureDomain::Node, zone])
}

fn any_io_limits() -> impl Strategy<Value = IoLimits> {
    let limits = (1..9_000_u64, 1..9_000_u64, (1_u64 << 20)..1 << 30, (1_u64 << 20)..1 << 30);
    let limits = limits.prop_map(|(iops, burst_ios, bytes_per_s, burst_bytes)| IoLimits {
        iops,
        burst_ios,
        bytes_per_s,
        burst_bytes,
    });
    prop_oneof![Just(IoLimits::default()), limits]
}

prop_compose! {
    fn any_spec()(
        replica_count in 1..=3_u32,
        domain in any_domain(),
        class in option::of(proptest::sample::select(&CLASSES[..])),
        node in option::of("n[1-3]"),
        preferred_topology in collection::btree_map("zone", "z[1-3]", 0..=1),
        locality in proptest::sample::select(vec![Locality::Follow, Locality::Off]),
        block_bytes in proptest::sample::select(vec![512, 4096]),
        write_cache in proptest::sample::select(vec![WriteCache::WriteBack, WriteCache::WriteThrough]),
        (is_thin, has_thick_snapshots) in proptest::sample::select(vec![(false, false), (false, true), (true, false)]),
        io_limits in any_io_limits(),
        resync_limit in option::of((1_u64 << 20)..1 << 30),
        mechanisms in proptest::sample::subsequence(vec![Mechanism::Authentication, Mechanism::Tls], 0..=2),
        is_protected in any::<bool>(),
        labels in collection::btree_map("[a-z]{1,8}", "[a-z]{1,8}", 0..3),
    ) -> VolumeSpec {
        VolumeSpec {
            replica_count,
            // The replicas of a pinned volume share their node.
            domain: if node.is_some() { FailureDomain::Device } else { domain },
            class: class.map(str::to_owned),
            node,
            preferred_topology,
            locality,
            block_size: BlockSize::from_bytes(block_bytes).expect("valid block size"),
            write_cache,
            is_thin,
            has_thick_snapshots,
            io_limits,
            resync_limit: resync_limit.and_then(NonZeroU64::new),
            required_security: mechanisms.into_iter().collect(),
            is_protected,
            labels,
        }
    }
}

/// Three nodes in as many zones, each with three pools of each class.
struct Cluster {
    state: State,
    ids: IdGenerator,
}

impl Cluster {
    fn new() -> Self {
        let mut cluster = Self { state: State::new(Uuid::nil()), ids: IdGenerator::new(1) };
        for number in 1..=3 {
            let node = NodeId(cluster.ids.generate());
            let instance = Instance(cluster.ids.generate());
            cluster.apply(Command::Node(NodeCommand::Register {
                node,
                name: format!("n{number}"),
                instance,
                member: MemberId(number),
                addresses: Vec::new(),
                topology: [("zone".to_owned(), format!("z{number}"))].into(),
            }));
            for (index, class) in CLASSES.repeat(3).into_iter().enumerate() {
                let pool = PoolId(cluster.ids.generate());
                let name = format!("p{index}");
                let class = class.to_owned();
                cluster.apply(Command::Node(NodeCommand::SetPool {
                    pool,
                    node,
                    name,
                    class,
                    capacity_bytes: 1 << 40,
                    is_volatile: false,
                }));
            }
        }
        cluster
    }

    fn apply(&mut self, command: Command) {
        apply(&mut self.state, &Entry { now_ms: 0, request: None, command }).expect("apply command");
    }

    fn execute(&mut self, request: &Request) {
        let live_nodes = BTreeSet::from_iter(self.state.nodes.keys().copied());
        let view =
            ClusterView { state: &self.state, live_nodes: &live_nodes, reports: Reports::NONE, now_ms: 0 };
        let command = operator::plan(view, request, &mut self.ids).expect("plan request");
        self.apply(command);
    }

    fn create(&mut self, request: CreateVolumeRequest, source: Source) -> VolumeId {
        let request = CreateVolumeRequest { size_bytes: VOLUME_BYTES, ..request };
        let new = NewVolume { source, ..validate_create(&Scope::Cluster, request).expect("valid request") };
        let volume = VolumeId(self.ids.generate());
        self.execute(&Request::CreateVolume { volume, new });
        volume
    }

    /// Takes a snapshot, in the place of the volume's primary.
    fn snapshot(&mut self, volume: VolumeId) -> SnapshotRef {
        let to = *self.state.nodes.keys().next().expect("a node exists");
        self.execute(&Request::MoveVolume { volume, to, paths: PathPolicy::Force });
        let snapshot = SnapshotId(self.ids.generate());
        let change = SnapshotCommand::Create {
            snapshot,
            name: "s".to_owned(),
            volumes: [volume].into(),
            policy: None,
        };
        self.apply(Command::Snapshot(change));
        let record = &self.state.volumes[&volume];
        let proposer =
            Proposer { volume, primary: record.primary.expect("has a primary"), epoch: record.primary_epoch };
        for stage in [SealStage::Recorded, SealStage::Persisted] {
            let change =
                SnapshotCommand::Seal { proposer, layer: Layer(0), segments: BTreeMap::new(), stage };
            self.apply(Command::Snapshot(change));
        }
        SnapshotRef { volume, snapshot }
    }

    fn spec_of(&self, volume: VolumeId) -> VolumeSpec {
        self.state.volumes[&volume].requested_spec()
    }
}

fn request(name: &str, spec: &VolumeSpec) -> CreateVolumeRequest {
    let mut spec = describe_spec(spec.clone());
    // Unset would mean "as the source" for a copy.
    spec.required_security.get_or_insert_default();
    CreateVolumeRequest { display_name: name.to_owned(), spec: Some(spec), ..CreateVolumeRequest::default() }
}

fn api_volume(spec: &VolumeSpec) -> v1::Volume {
    v1::Volume { spec: Some(describe_spec(spec.clone())), ..v1::Volume::default() }
}

proptest! {
    #[test]
    fn update_changes_all_settings_but_the_fixed_ones(old in any_spec(), new in any_spec()) {
        let old = VolumeSpec { write_cache: WriteCache::WriteBack, ..old };
        let mut cluster = Cluster::new();
        let volume = cluster.create(request("db", &old), Source::Empty);
        prop_assert_eq!(&cluster.spec_of(volume), &old);

        let mask = Vec::from_iter(MUTABLE_SETTINGS.iter().map(|field| format!("spec.{field}")));
        let patch = validate_update(&Scope::Cluster, &api_volume(&old), &api_volume(&new), &mask);
        let patch = patch.expect("valid update");
        cluster.execute(&Request::UpdateVolume { volume, patch });
        let expected = VolumeSpec { block_size: old.block_size, preferred_topology: old.preferred_topology, ..new };
        prop_assert_eq!(cluster.spec_of(volume), expected);
    }

    #[test]
    fn clone_has_the_settings_of_its_request_or_of_its_source(original in any_spec(), own in any_spec()) {
        let mut cluster = Cluster::new();
        let volume = cluster.create(request("db", &original), Source::Empty);
        let source = Source::Snapshot { snapshot: cluster.snapshot(volume), access: Access::default() };

        let plain = CreateVolumeRequest { display_name: "plain".to_owned(), ..CreateVolumeRequest::default() };
        let plain = cluster.create(plain, source.clone());
        let inherited = VolumeSpec {
            replica_count: original.replica_count,
            domain: original.domain,
            class: original.class.clone(),
            block_size: original.block_size,
            required_security: original.required_security,
            is_thin: original.is_thin,
            // The default on pools without a volatile cache.
            write_cache: WriteCache::WriteThrough,
            ..VolumeSpec::default()
        };
        prop_assert_eq!(cluster.spec_of(plain), inherited);

        let own = VolumeSpec { block_size: original.block_size, ..own };
        let custom = cluster.create(request("custom", &own), source);
        prop_assert_eq!(cluster.spec_of(custom), VolumeSpec { class: own.class.clone().or(original.class), ..own });
    }

    #[test]
    fn recovery_brings_back_all_settings_but_the_pinned_node(spec in any_spec()) {
        let mut lost = Cluster::new();
        let volume = lost.create(request("db", &spec), Source::Empty);
        let key = SeriesKey { volume, target: "target".to_owned() };
        let description = backups::describe_volume(&lost.state, &key, &lost.state.volumes[&volume]);
        let mut stored = serde_json::to_value(description).expect("serialize description");
        stored["field_of_a_later_version"] = true.into();

        let description: VolumeDescription = serde_json::from_value(stored).expect("parse description");
        let mut cluster = Cluster::new();
        let recovered = cluster.create(described("db", &description), Source::Empty);
        prop_assert_eq!(cluster.spec_of(recovered), VolumeSpec { node: None, ..spec });
    }
}

#[test]
fn description_of_a_volume_without_settings_is_read() {
    let text = r#"{"volume": null, "is_deleted": true, "replica_count": 0, "domain": null}"#;
    let description: VolumeDescription = serde_json::from_str(text).expect("parse description");
    assert!(description.is_deleted);
}
