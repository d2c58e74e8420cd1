//! Tests of projects, quotas and shares, through the commands that a cluster applies.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_io::PrimaryEpoch;

use super::*;
use crate::backups::{PendingBackup, Series, SeriesKey, VolumeBackup};
use crate::cluster::ControlMember;
use crate::credentials::{Credential, CredentialCommand, CredentialRole, Secret};
use crate::fixture::{
    SEGMENT_BYTES, apply_ok, cluster, id, minutely_policy, new_volume, nodes, set_own_policy, start, view,
};
use crate::health::Kind;
use crate::hosts::{self, GrantHost, HostChange, HostCommand, KeySet, KeyType, Keys};
use crate::ids::{DiskId, IdGenerator, Instance, MemberId, NodeId, SeriesId, SnapshotId};
use crate::nodes::NodeCommand;
use crate::operator::{self, Request};
use crate::projects::{ProjectCommand, health, queries};
use crate::recovery::{self, Adoption, RecoveryCommand, Revision, VolumeRecord, VolumeReport};
use crate::replicas::{PrimaryChange, ReplicaCommand};
use crate::revision::StateRevision;
use crate::snapshots::{Proposer, SealStage, SnapshotCommand, SnapshotRef, SnapshotUsage};
use crate::state::{ClusterChange, EVENTS_MAX, PrimaryChangeCause, VolumeChange};
use crate::trash::{self, Relief, TrashCommand};
use crate::volumes::{Deletion, NewVolume, Primary, SpecPatch, VolumeCommand, VolumePatch};
use crate::{Command, Entry, apply};

const NQN: &str = "nqn.2014-08.org.example:host";

/// What a volume of one segment and two replicas counts.
const VOLUME_BYTES: u64 = 2 * SEGMENT_BYTES;

fn volume(number: u128) -> VolumeId {
    VolumeId(id(number))
}

/// Applies a command, and checks that a rejection leaves nothing behind.
fn submit(state: &mut State, command: Command) -> Result<(), Rejection> {
    let before = state.clone();
    let result = apply(state, &Entry { now_ms: 0, request: None, command }).map(drop);
    assert!(result.is_ok() || *state == before, "{result:?} has changed the state");
    state.check_invariants().expect("invariants hold");
    result
}

#[track_caller]
fn assert_over_limit(result: Result<(), Rejection>) {
    assert!(matches!(result, Err(Rejection::QuotaExceeded(_))), "{result:?}");
}

fn change_project(name: &str, change: ProjectChange) -> Command {
    Command::Project(ProjectCommand { name: name.to_owned(), change })
}

fn set_quota(state: &mut State, name: &str, bytes: u64) {
    apply_ok(state, change_project(name, ProjectChange::SetQuota { quota_bytes: Some(bytes) }));
}

/// Returns a cluster with the empty projects `a` and `b`, and with volumes in the default project.
fn tenants(volumes: u128) -> State {
    let mut state = cluster(volumes);
    for name in ["a", "b"] {
        apply_ok(&mut state, change_project(name, ProjectChange::Create { quota_bytes: None }));
    }
    state
}

fn rename(number: u128, name: &str) -> Command {
    Command::update_volume(
        volume(number),
        VolumePatch { name: Some(name.to_owned()), ..VolumePatch::default() },
    )
}

fn trash(number: u128) -> Command {
    Command::Volume(VolumeCommand::Delete { volume: volume(number), deletion: Deletion::ToTrash })
}

fn undelete(number: u128, name: &str) -> Command {
    Command::Trash(TrashCommand::Undelete {
        volume: volume(number),
        becomes_thin: false,
        name: name.to_owned(),
        stays_closed: false,
    })
}

fn grant(number: u128, nqn: &str) -> Command {
    Command::Host(HostCommand::Grant(GrantHost::new(volume(number), nqn)))
}

fn keys() -> KeySet {
    [(KeyType::Host, Secret("secret".to_owned()))].into()
}

fn change_host(project: &str, change: HostChange) -> Command {
    Command::Host(HostCommand::Change { nqn: QualifiedName::new(project, NQN).to_string(), change })
}

fn add_credential(name: &str, role: CredentialRole, project: Option<&str>) -> Command {
    let project = project.map(str::to_owned);
    let credential = Credential {
        certificate: name.to_owned(),
        role,
        expires_at_ms: 1,
        ttl_s: 0,
        host: None,
        project,
        creator: None,
        has_chosen_ttl: None,
    };
    Command::Credential(CredentialCommand::Add { name: name.to_owned(), credential })
}

fn plan(state: &State, request: &Request) -> Command {
    let mut ids = IdGenerator::new(state.revision.0);
    operator::plan(view(state, &nodes([1, 2, 3])), request, &mut ids).expect("plan request")
}

fn create_volume(state: &State, name: &str) -> Command {
    let new = NewVolume { name: name.to_owned(), ..new_volume(0, SEGMENT_BYTES) };
    plan(state, &Request::CreateVolume { volume: volume(100 + u128::from(state.revision.0)), new })
}

fn snapshot(number: u128, name: &str) -> Command {
    let snapshot = SnapshotId(id(number));
    let volumes = [volume(1)].into();
    let change = SnapshotCommand::Create { snapshot, name: name.to_owned(), volumes, policy: None };
    Command::Snapshot(change)
}

/// Gives volume 1 a primary, which snapshots need.
fn promote(state: &mut State) -> Primary {
    let primary = Primary { node: NodeId(id(1)), instance: Instance(id(1)) };
    let cause = PrimaryChangeCause::Requested;
    let promotion =
        PrimaryChange { volume: volume(1), epoch: PrimaryEpoch::ZERO, primary: Some(primary), cause };
    apply_ok(state, Command::Replica(ReplicaCommand::ChangePrimaries { moves: vec![promotion] }));
    primary
}

#[test]
fn names_are_unique_within_a_project_that_exists() {
    let mut state = tenants(0);
    for name in ["db", "a/db", "b/db", "kubernetes/db"] {
        let command = create_volume(&state, name);
        submit(&mut state, command).expect(name);
    }
    assert!(queries::find_project(&state, KUBERNETES_PROJECT).is_some());
    let unknown = create_volume(&state, "c/db");
    assert_eq!(submit(&mut state, unknown), Err(not_found("c")));
    let id = state.find_volume("a/db").expect("volume exists");
    let taken = submit(
        &mut state,
        Command::update_volume(id, VolumePatch { name: Some("b/db".to_owned()), ..VolumePatch::default() }),
    );
    assert!(matches!(taken, Err(Rejection::AlreadyExists(_))), "{taken:?}");
}

#[test]
fn undelete_may_exceed_the_quota_by_one_volume() {
    let mut state = tenants(3);
    for command in [rename(1, "a/v1"), rename(2, "a/v2"), rename(3, "a/v3"), trash(2), trash(3)] {
        apply_ok(&mut state, command);
    }
    set_quota(&mut state, "a", VOLUME_BYTES);
    submit(&mut state, undelete(2, "a/v2")).expect("undelete the first volume");
    assert_over_limit(submit(&mut state, undelete(3, "a/v3")));
}

#[test]
fn quota_limits_every_way_to_grow() {
    let mut state = tenants(3);
    for command in [rename(1, "a/v1"), rename(2, "a/v2"), trash(2)] {
        apply_ok(&mut state, command);
    }
    set_quota(&mut state, "a", VOLUME_BYTES);
    assert_eq!(queries::quota_left_bytes(&state, "a"), Some(0), "the trash does not count");
    let patch = VolumePatch { bytes: Some(2 * SEGMENT_BYTES), ..VolumePatch::default() };
    let grow = plan(&state, &Request::UpdateVolume { volume: volume(1), patch });
    for command in [
        create_volume(&state, "a/new"),
        grow,
        Command::update_volume(volume(1), SpecPatch { replica_count: Some(3), ..SpecPatch::default() }),
        rename(3, "a/v3"),
        Command::Batch { commands: vec![rename(3, "a/v3")] },
    ] {
        assert_over_limit(submit(&mut state, command.clone()));
        let mut raised = state.clone();
        set_quota(&mut raised, "a", 2 * VOLUME_BYTES);
        submit(&mut raised, command).expect("request fits");
    }
}

#[test]
fn project_over_its_quota_can_write_back_up_and_shrink() {
    let mut state = tenants(1);
    apply_ok(&mut state, rename(1, "a/v1"));
    let primary = promote(&mut state);
    set_quota(&mut state, "a", 1);
    assert_over_limit(submit(&mut state, snapshot(1, "manual")));
    submit(&mut state, snapshot(2, "backup:1")).expect("take the snapshot of a backup");

    let proposer = Proposer { volume: volume(1), primary, epoch: state.volumes[&volume(1)].primary_epoch };
    let usage = SnapshotUsage {
        held_bytes: SEGMENT_BYTES,
        allocated_bytes: 2 * SEGMENT_BYTES,
        cells: 1,
        excess_bytes: SEGMENT_BYTES,
    };
    let seal = SnapshotCommand::Seal {
        proposer,
        layer: Default::default(),
        segments: [(0, usage)].into(),
        stage: SealStage::Persisted,
    };
    submit(&mut state, Command::Snapshot(seal)).expect("report what hosts have written");
    assert_eq!(queries::project_usage(&state, "a").bytes, 2 * VOLUME_BYTES);
    let shrink =
        Command::update_volume(volume(1), SpecPatch { replica_count: Some(1), ..SpecPatch::default() });
    for command in [grant(1, NQN), rename(1, "a/other"), shrink, trash(1)] {
        submit(&mut state, command).expect("request needs no space");
    }
    assert_eq!(queries::project_usage(&state, "a").bytes, SEGMENT_BYTES, "the snapshot outlasts the trash");
}

#[test]
fn project_over_its_quota_gets_one_pending_backup_per_volume_and_target() {
    let mut state = tenants(1);
    apply_ok(&mut state, rename(1, "a/v1"));
    promote(&mut state);
    let source = SnapshotRef { volume: volume(1), snapshot: SnapshotId(id(9)) };
    let backup = VolumeBackup {
        name: "first".to_owned(),
        snapshot: source,
        created_ms: 0,
        bytes: SEGMENT_BYTES,
        padding_bytes: 0,
        group_size: 1,
        policy: None,
        upload: None,
        verified_ms: None,
    };
    let mut series = Series::new(SeriesId(id(1)), "a/v1".to_owned());
    series.pending.push(PendingBackup {
        number: 1,
        backup,
        is_claimed: false,
        block_size: Default::default(),
        is_encrypted: false,
        replica_count: 2,
        labels: BTreeMap::new(),
        filesystem: None,
        interval_s: None,
        description: None,
    });
    state.backups.series.insert(SeriesKey { volume: volume(1), target: "slow".to_owned() }, series);
    let take = |quota_bytes, name| {
        let mut state = state.clone();
        state.projects.get_or_default("a".to_owned()).quota_bytes = Some(quota_bytes);
        apply(&mut state, &Entry { now_ms: 0, request: None, command: snapshot(1, name) }).map(drop)
    };
    assert_over_limit(take(1, "backup:slow:1"));
    take(1, "backup:other:1").expect("back up to another target");
    take(10 * VOLUME_BYTES, "backup:slow:1").expect("queue a backup within the quota");
}

#[test]
fn quota_that_is_nearly_used_up_is_a_condition() {
    let mut state = tenants(1);
    for (quota_bytes, expected) in [(2 * VOLUME_BYTES, None), (VOLUME_BYTES, Some(Kind::ProjectQuotaLow))] {
        set_quota(&mut state, DEFAULT_PROJECT, quota_bytes);
        let mut found = Vec::new();
        health::check_health(view(&state, &BTreeSet::new()), &mut found);
        assert_eq!(found.first().map(|condition| condition.kind), expected);
    }
}

#[test]
fn only_an_empty_project_can_be_deleted() {
    let delete = || change_project("a", ProjectChange::Delete);
    let mut empty = tenants(1);
    for commands in [
        vec![rename(1, "a/v1")],
        vec![rename(1, "a/v1"), trash(1)],
        vec![add_credential("c", CredentialRole::Viewer, Some("a"))],
        vec![change_host("a", HostChange::Create(keys()))],
    ] {
        let mut state = empty.clone();
        apply_ok(&mut state, Command::Batch { commands });
        assert!(matches!(submit(&mut state, delete()), Err(Rejection::ProjectInUse(_))));
    }
    apply_ok(&mut empty, Command::Host(HostCommand::Register { name: "a/worker".to_owned() }));
    submit(&mut empty, delete()).expect("delete project");
    assert!(empty.registered_hosts.is_empty());
    assert!(submit(&mut empty, change_project(DEFAULT_PROJECT, ProjectChange::Delete)).is_err());
}

#[test]
fn project_can_neither_change_nor_use_the_host_of_another() {
    let mut state = tenants(2);
    for command in [rename(1, "a/v1"), rename(2, "b/v2"), grant(1, NQN)] {
        apply_ok(&mut state, command);
    }
    let attach =
        || Command::Host(HostCommand::Grant(GrantHost { keys: keys(), ..GrantHost::new(volume(2), NQN) }));
    for command in [change_host("b", HostChange::Create(keys())), attach()] {
        assert_eq!(submit(&mut state, command), Err(hosts::foreign_host(NQN, "a")));
    }
    apply_ok(&mut state, change_host("a", HostChange::Create(keys())));
    for change in [HostChange::Rotate(keys()), HostChange::Revoke, HostChange::Delete] {
        assert!(matches!(submit(&mut state, change_host("b", change)), Err(Rejection::NotFound(_))));
    }
    for command in [grant(2, NQN), attach(), rename(1, "b/v1")] {
        assert_eq!(submit(&mut state, command), Err(hosts::foreign_host(NQN, "a")));
    }
}

#[test]
fn host_of_the_default_project_serves_all() {
    let mut state = tenants(2);
    let host = change_host(DEFAULT_PROJECT, HostChange::Create(keys()));
    for command in [host, grant(1, NQN), rename(1, "a/v1"), rename(2, "b/v2"), grant(2, NQN)] {
        submit(&mut state, command).expect("share host");
    }
    let deleted = submit(&mut state, change_host(DEFAULT_PROJECT, HostChange::Delete));
    assert!(matches!(deleted, Err(Rejection::InUse(text)) if text.contains("a volume of another project")));
}

#[test]
fn undeleted_volume_drops_a_host_that_another_project_has_registered() {
    let mut state = tenants(1);
    let host = change_host("b", HostChange::Create(keys()));
    for command in [rename(1, "a/v1"), grant(1, NQN), trash(1), host, undelete(1, "a/v1")] {
        apply_ok(&mut state, command);
    }
    assert!(state.volumes[&volume(1)].grants.is_empty());
}

#[test]
fn attached_volume_cannot_change_its_project() {
    let mut state = tenants(1);
    apply_ok(&mut state, grant(1, "nqn.2026-01.io.ashlar:csi.worker.1"));
    assert!(matches!(submit(&mut state, rename(1, "a/v1")), Err(Rejection::InUse(_))));
    submit(&mut state, rename(1, "other")).expect("rename within the project");
}

#[test]
fn full_shares_leave_room_for_others() {
    let mut state = tenants(0);
    let mut fill = |project: Option<&str>| {
        let add = |number| add_credential(&format!("{project:?}{number}"), CredentialRole::Viewer, project);
        (0..1000).take_while(|number| crate::apply::execute(&mut state, &add(*number)).is_ok()).count()
    };
    assert_eq!([Some("a"), Some("b"), None].map(&mut fill), [500, 250, 250]);
}

#[test]
fn share_of_grants_blocks_only_new_grants_of_that_project() {
    let mut state = tenants(3);
    for command in [rename(1, "a/v1"), rename(2, "a/v2")] {
        apply_ok(&mut state, command);
    }
    // A volume that awaits adoption counts too, and the commands below do not copy it.
    let mut large = state.volumes.remove(&volume(1)).expect("volume exists");
    large.grants = (0..SharedTable::Grants.rows_max() / 2).map(|number| format!("{number:06}")).collect();
    let newest = VolumeRecord { as_of: Revision::default(), volume: large };
    let adoption =
        Adoption { newest, epoch: PrimaryEpoch::ZERO, fence: None, stored_replicas: BTreeMap::new() };
    state.adoptions.insert(volume(1), adoption);
    let mut submit = |command| apply(&mut state, &Entry { now_ms: 0, request: None, command }).map(drop);
    assert_over_limit(submit(grant(2, NQN)));
    submit(grant(3, NQN)).expect("grant in another project");
    submit(rename(2, "a/other")).expect("rename without a new grant");
}

fn set_metadata_capacity(state: &mut State, node: u128, bytes: u64) {
    apply_ok(state, Command::Node(NodeCommand::SetMetadataCapacity { node: NodeId(id(node)), bytes }));
}

/// Grants a volume to hosts until that is refused, and returns their number.
fn fill_metadata(state: &mut State, number: u128) -> usize {
    (0..1000)
        .take_while(|host| submit(state, grant(number, &format!("{NQN}{number}-{host:03}"))).is_ok())
        .count()
}

#[test]
fn each_project_gets_half_of_the_metadata_that_the_others_leave() {
    let mut state = tenants(2);
    for command in [rename(1, "a/v1"), rename(2, "b/v2")] {
        apply_ok(&mut state, command);
    }
    set_metadata_capacity(&mut state, 1, 16_000);
    let hosts = [1, 2].map(|number| fill_metadata(&mut state, number));
    assert!((45..53).contains(&hosts[0]) && (20..27).contains(&hosts[1]), "{hosts:?}");
    let mut found = Vec::new();
    health::check_health(view(&state, &BTreeSet::new()), &mut found);
    assert_eq!(Vec::from_iter(found.iter().map(|condition| condition.kind)), [Kind::ProjectLimitNear; 2]);

    let mut alone = cluster(1);
    set_metadata_capacity(&mut alone, 1, 16_000);
    assert!(fill_metadata(&mut alone, 1) > 2 * hosts[0], "a single project may use everything");
}

#[test]
fn node_beyond_its_metadata_limit_refuses_only_growth() {
    let mut state = tenants(2);
    for command in [rename(1, "a/v1"), rename(2, "a/v2")] {
        apply_ok(&mut state, command);
    }
    promote(&mut state);
    set_metadata_capacity(&mut state, 1, 100);
    set_metadata_capacity(&mut state, 2, 100);
    let grow = VolumePatch { bytes: Some(2 * SEGMENT_BYTES), ..VolumePatch::default() };
    let labels =
        SpecPatch { labels: Some([("k".to_owned(), "v".to_owned())].into()), ..SpecPatch::default() };
    for command in [
        create_volume(&state, "a/new"),
        plan(&state, &Request::UpdateVolume { volume: volume(1), patch: grow }),
        Command::update_volume(volume(1), labels),
        snapshot(1, "manual"),
        set_own_policy(volume(1), minutely_policy("often", None)),
        rename(2, "b/v2"),
    ] {
        assert_over_limit(submit(&mut state, command));
    }
    let scheduled = SnapshotCommand::Create {
        snapshot: SnapshotId(id(3)),
        name: "hourly-1".to_owned(),
        volumes: [volume(1)].into(),
        policy: Some("hourly".to_owned()),
    };
    for command in
        [grant(1, NQN), snapshot(2, "backup:1"), Command::Snapshot(scheduled), rename(2, "a/x"), trash(2)]
    {
        submit(&mut state.clone(), command).expect("request needs no room");
    }
}

#[test]
fn new_volumes_avoid_a_node_whose_metadata_is_full() {
    for node in 1..=2 {
        let mut state = cluster(1);
        set_metadata_capacity(&mut state, node, 100);
        for number in 0..3 {
            let create = create_volume(&state, &format!("new{number}"));
            submit(&mut state, create).expect("place the volume on the other nodes");
        }
    }
}

#[test]
fn project_displaces_its_own_volumes_from_the_trash() {
    let mut state = tenants(3);
    for (number, project) in (1..).zip(["b", "a", "a"]) {
        apply_ok(&mut state, rename(number, &format!("{project}/v")));
        apply_ok(&mut state, trash(number));
        state.trash_ages_s.insert(volume(number), state.trash.minimum_s());
    }
    for (requester, expected) in [(None, 2), (Some("a"), 2), (Some("b"), 1)] {
        let live = nodes([1, 2, 3]);
        let relief = trash::relief_for_request(view(&state, &live), requester, |view| {
            trash::trashed(view.state).len() < 3
        });
        let Relief::Purge(command) = relief else { panic!("{relief:?}") };
        let mut purged = state.clone();
        apply_ok(&mut purged, *command);
        assert!(
            trash::trashed(&purged).len() == 2 && trash::trashed_volume(&purged, volume(expected)).is_none()
        );
    }
}

#[test]
fn project_displaces_its_own_events() {
    let mut state = tenants(2);
    for command in [rename(1, "a/v1"), rename(2, "b/v2")] {
        apply_ok(&mut state, command);
    }
    let others =
        |state: &State| state.events.values().filter(|event| event.kind.owner() != Some("a")).count();
    let before = state.clone();
    for _ in 0..EVENTS_MAX {
        state.record_volume_event(volume(1), VolumeChange::Resized);
        state.revision.advance();
    }
    assert!(state.events.len() <= EVENTS_MAX);
    assert_eq!(others(&state), others(&before));
    assert_eq!(state.event_after(before.revision), None, "a watch must notice the gap");
    assert!(!state.has_events_from(1));
    let recent = state.event_after(StateRevision(state.revision.0 - EVENTS_MAX as u64 / 2));
    assert!(state.has_events_from(recent.expect("recent events are complete")));
}

fn projects_of_volumes(state: &State) -> Vec<&str> {
    let sorted = BTreeMap::from_iter(state.known_volumes());
    sorted.into_values().map(Volume::project).collect()
}

fn reset(state: &mut State) {
    let member = ControlMember::new(DiskId(id(1)), "10.0.0.1:1".to_owned());
    recovery::reset_for_recovery(state, 1, MemberId(9), member, ClusterChange::Restored);
}

/// Makes both nodes that have replicas report the volumes of `newest`.
fn report(state: &mut State, newest: &State) {
    let as_of = Revision { incarnation: 1, revision: StateRevision(1000) };
    let reports = newest.volumes.iter().map(|(id, volume)| {
        let replicas = volume.segments.iter().flat_map(|segment| &segment.replicas);
        VolumeReport {
            volume: *id,
            epoch: volume.primary_epoch,
            fence: None,
            record: Some(VolumeRecord { as_of, volume: volume.clone() }),
            stored_replicas: replicas.map(|(id, replica)| (*id, replica.pool)).collect(),
        }
    });
    let volumes = Vec::from_iter(reports);
    for node in 1..=2 {
        start(state, node, node);
        let node = NodeId(id(node));
        apply_ok(
            state,
            Command::Recovery(RecoveryCommand::ReportVolumes {
                node,
                volumes: volumes.clone(),
                is_last: true,
            }),
        );
    }
    assert!(state.adoptions.is_empty());
}

#[test]
fn csi_credentials_are_limited_to_the_project_of_kubernetes() {
    let mut state = cluster(0);
    apply_ok(&mut state, add_credential("admin", CredentialRole::Admin, None));
    apply_ok(&mut state, add_credential("controller", CredentialRole::CsiController, None));
    apply_ok(&mut state, add_credential("node", CredentialRole::CsiNode, None));
    let limits = ["admin", "controller", "node"].map(|name| state.credentials[name].project.as_deref());
    assert_eq!(limits, [None, Some(KUBERNETES_PROJECT), Some(KUBERNETES_PROJECT)]);
}

#[test]
fn adoption_creates_the_projects_of_the_reported_volumes() {
    let mut newest = cluster(2);
    let mut restored = newest.clone();
    apply_ok(&mut newest, change_project("a", ProjectChange::Create { quota_bytes: None }));
    apply_ok(&mut newest, rename(2, "a/v2"));
    reset(&mut restored);
    report(&mut restored, &newest);
    assert_eq!(projects_of_volumes(&restored), ["default", "a"]);
    assert!(queries::find_project(&restored, "a").is_some());
}

#[test]
fn adoption_gives_no_project_a_host_that_several_use() {
    let mut newest = tenants(2);
    let host = change_host(DEFAULT_PROJECT, HostChange::Create(keys()));
    for command in [host, grant(1, NQN), grant(2, NQN), rename(1, "a/v1"), rename(2, "b/v2")] {
        apply_ok(&mut newest, command);
    }
    let mut restored = cluster(0);
    reset(&mut restored);
    report(&mut restored, &newest);
    let host = hosts::find_host(&restored, NQN).expect("host is registered");
    assert_eq!((host.project.as_str(), &host.keys), (DEFAULT_PROJECT, &Keys::Lost));
}

#[test]
fn messages_name_an_unlisted_host_only_if_there_is_one_project() {
    let shown = |state: &State| hosts::shown_nqn(state, &state.volumes[&volume(1)], NQN);
    assert_eq!(shown(&cluster(1)), NQN);
    let mut state = tenants(1);
    assert_eq!(shown(&state), hosts::UNLISTED_HOST);
    apply_ok(&mut state, grant(1, NQN));
    assert_eq!(shown(&state), NQN);
}
