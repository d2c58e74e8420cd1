//! Snapshots, group snapshots and changed block tracking.

use std::ops::Range;

use ashlar_csi::v1::group_controller_client::GroupControllerClient;
use ashlar_csi::v1::snapshot_metadata_client::SnapshotMetadataClient;
use ashlar_csi::v1::{
    CreateVolumeGroupSnapshotRequest, DeleteVolumeGroupSnapshotRequest, GetMetadataAllocatedRequest,
    GetMetadataDeltaRequest, GetMetadataResponse, GetSnapshotRequest, GetVolumeGroupSnapshotRequest,
    ListSnapshotsRequest, Snapshot, VolumeGroupSnapshot,
};
use ashlar_tests::cluster::Cluster;
use futures_util::TryStreamExt;
use tonic::{Code, Status};
use uuid::Uuid;

use crate::csi::fixture::{Plugin, write_block};
use crate::csi::worker::settle;

/// Lists snapshots in pages of two.
pub(crate) fn list(plugin: &Plugin, volume: &str, snapshot: &str) -> Vec<Snapshot> {
    let source_volume_id = volume.to_owned();
    let snapshot_id = snapshot.to_owned();
    let mut request =
        ListSnapshotsRequest { max_entries: 2, source_volume_id, snapshot_id, ..Default::default() };
    let mut listed = Vec::new();
    loop {
        let page = settle(|| plugin.call(async |mut client| client.list_snapshots(request.clone()).await));
        let page = page.expect("list snapshots");
        assert!(page.entries.len() <= 2);
        listed.extend(page.entries.into_iter().filter_map(|entry| entry.snapshot));
        if page.next_token.is_empty() {
            return listed;
        }
        request.starting_token = page.next_token;
    }
}

fn get(plugin: &Plugin, id: &str) -> Result<Option<Snapshot>, Code> {
    let request = GetSnapshotRequest { snapshot_id: id.to_owned() };
    let response = settle(|| plugin.call(async |mut client| client.get_snapshot(request.clone()).await))?;
    Ok(response.snapshot)
}

#[test]
fn snapshots_are_idempotent_listed_and_outlive_their_volume() {
    let cluster = Cluster::start(1);
    let plugin = Plugin::with_credential(&cluster);
    let uuid = Uuid::from_u128(7).to_string();
    let one = plugin.create("pvc-1");
    let two = plugin.create(&uuid);
    let all = [("snap", &one), ("Größe / 2", &one), (&uuid, &two)]
        .map(|(name, volume)| plugin.snapshot(name, volume).expect("create snapshot"));
    let first = &all[0];
    let id = &all[0].snapshot_id;
    assert!(first.ready_to_use && first.creation_time.is_some() && first.group_snapshot_id.is_empty());
    assert_eq!(first.size_bytes, 16 << 20);
    assert_eq!(first.source_volume_id, one);
    for (name, volume, code) in [
        ("snap", &*two, Code::AlreadyExists),
        ("new", &uuid, Code::NotFound),
        ("new", "", Code::InvalidArgument),
        ("", &one, Code::InvalidArgument),
    ] {
        assert_eq!(plugin.snapshot(name, volume), Err(code), "{name} of {volume}");
    }

    plugin.delete(&one);
    assert_eq!(plugin.snapshot("snap", &one).as_ref(), Ok(first));
    assert_eq!(get(&plugin, id), Ok(Some(first.clone())));
    for (volume, snapshot, expected) in [
        ("", "", &all[..]),
        (&one, "", &all[..2]),
        ("", id, &all[..1]),
        (&two, id, &[]),
        (&uuid, "", &[]),
        ("nonsense", "", &[]),
        ("", "nonsense", &[]),
    ] {
        let listed = list(&plugin, volume, snapshot);
        let is_equal = listed.len() == expected.len() && expected.iter().all(|item| listed.contains(item));
        assert!(is_equal, "volume {volume:?}, snapshot {snapshot:?}: {listed:?}");
    }
    let invalid = ListSnapshotsRequest { starting_token: "nonsense".to_owned(), ..Default::default() };
    assert_eq!(plugin.code(async |mut client| client.list_snapshots(invalid).await), Code::Aborted);

    for id in [id, id, "nonsense"] {
        plugin.delete_snapshot(id);
        assert_eq!(get(&plugin, id), Err(Code::NotFound));
    }
    assert_eq!(list(&plugin, &one, ""), all[1..2]);
}

pub(crate) fn create_group(
    plugin: &Plugin,
    name: &str,
    volumes: &[&str],
) -> Result<VolumeGroupSnapshot, Code> {
    let source_volume_ids = volumes.iter().map(|id| (*id).to_owned()).collect();
    let request =
        CreateVolumeGroupSnapshotRequest { name: name.to_owned(), source_volume_ids, ..Default::default() };
    let create = async |channel| {
        GroupControllerClient::new(channel).create_volume_group_snapshot(request.clone()).await
    };
    Ok(settle(|| plugin.with_channel(create))?.into_inner().group_snapshot.expect("field is set"))
}

fn get_group(plugin: &Plugin, id: &str, members: &[String]) -> Result<VolumeGroupSnapshot, Code> {
    let request =
        GetVolumeGroupSnapshotRequest { group_snapshot_id: id.to_owned(), snapshot_ids: members.to_vec() };
    let get =
        async |channel| GroupControllerClient::new(channel).get_volume_group_snapshot(request.clone()).await;
    Ok(settle(|| plugin.with_channel(get))?.into_inner().group_snapshot.expect("field is set"))
}

fn delete_group(plugin: &Plugin, id: &str, members: &[String]) -> Result<(), Code> {
    let request =
        DeleteVolumeGroupSnapshotRequest { group_snapshot_id: id.to_owned(), snapshot_ids: members.to_vec() };
    let delete = async |channel| {
        GroupControllerClient::new(channel).delete_volume_group_snapshot(request.clone()).await
    };
    settle(|| plugin.with_channel(delete)).map(drop)
}

#[test]
fn group_snapshot_is_created_and_deleted_as_a_whole() {
    let cluster = Cluster::start(1);
    let plugin = Plugin::with_credential(&cluster);
    let [a, b, c] = &["a", "b", "c"].map(|name| plugin.create(name));
    let group = create_group(&plugin, "group", &[a, b, c]).expect("create group snapshot");
    let single = create_group(&plugin, "single", &[a]).expect("create group snapshot");
    for (group, size) in [(&group, 3), (&single, 1)] {
        assert!(group.ready_to_use && group.creation_time.is_some() && group.snapshots.len() == size);
        assert!(group.snapshots.iter().all(|member| member.group_snapshot_id == group.group_snapshot_id));
    }
    assert_eq!(create_group(&plugin, "group", &[c, b, a]).as_ref(), Ok(&group));
    assert_eq!(create_group(&plugin, "group", &[a, b]), Err(Code::AlreadyExists));
    assert_eq!(create_group(&plugin, "new", &[a, "b"]), Err(Code::NotFound));
    assert_eq!(create_group(&plugin, "new", &[]), Err(Code::InvalidArgument));

    let all =
        Vec::from_iter(group.snapshots.iter().chain(&single.snapshots).map(|item| item.snapshot_id.clone()));
    let id = &group.group_snapshot_id;
    let members = &all[..3];
    for mismatch in [&all[..2], &all] {
        assert_eq!(get_group(&plugin, id, mismatch), Err(Code::InvalidArgument));
        assert_eq!(delete_group(&plugin, id, mismatch), Err(Code::InvalidArgument));
    }
    assert_eq!(get_group(&plugin, id, members).as_ref(), Ok(&group));
    plugin.delete_snapshot(&members[0]);
    assert_eq!(list(&plugin, "", &members[1]), group.snapshots[1..2]);
    for id in [id, id, "single"] {
        assert_eq!(delete_group(&plugin, id, members), Ok(()));
        assert_eq!(get_group(&plugin, id, members), Err(Code::NotFound));
    }
    assert_eq!(Vec::from_iter(list(&plugin, "", "").into_iter().map(|item| item.snapshot_id)), all[3..]);
}

/// Returns the ranges that changed since `base`, or the allocated ones, requesting one range per message.
fn ranges(
    plugin: &Plugin,
    base: Option<&str>,
    target: &str,
    starting_offset: i64,
) -> Result<Vec<Range<i64>>, Code> {
    let receive = async |channel| -> Result<Vec<GetMetadataResponse>, Status> {
        let mut client = SnapshotMetadataClient::new(channel);
        let snapshot_id = target.to_owned();
        let response = if let Some(base) = base {
            let request = GetMetadataDeltaRequest {
                base_snapshot_id: base.to_owned(),
                target_snapshot_id: snapshot_id,
                starting_offset,
                max_results: 1,
            };
            client.get_metadata_delta(request).await?
        } else {
            let request = GetMetadataAllocatedRequest { snapshot_id, starting_offset, max_results: 1 };
            client.get_metadata_allocated(request).await?
        };
        response.into_inner().try_collect().await
    };
    let messages = settle(|| plugin.with_channel(receive))?;
    assert!(!messages.is_empty());
    assert!(
        messages.iter().all(|item| item.block_metadata.len() <= 1 && item.volume_capacity_bytes == 16 << 20)
    );
    let blocks = messages.into_iter().flat_map(|message| message.block_metadata);
    Ok(blocks.map(|block| block.byte_offset..block.byte_offset + block.size_bytes).collect())
}

#[test]
fn snapshot_metadata_has_the_written_ranges() {
    let cluster = Cluster::start(1);
    let plugin = Plugin::with_credential(&cluster);
    let volume = plugin.create("pvc-1");
    let other = plugin.create("pvc-2");
    let snapshot = |name, volume| plugin.snapshot(name, volume).expect("create snapshot").snapshot_id;
    let written = [0, 1 << 20, 9 << 20].map(|offset| offset..offset + 4096);
    write_block(&cluster, &volume, written[0].start, b'a');
    let base = snapshot("base", &volume);
    for range in &written[1..] {
        write_block(&cluster, &volume, range.start, b'b');
    }
    let target = snapshot("target", &volume);
    let empty = snapshot("empty", &other);

    assert_eq!(ranges(&plugin, None, &target, 0), Ok(written.to_vec()));
    assert_eq!(ranges(&plugin, None, &empty, 0), Ok(Vec::new()));
    let delta = |offset| ranges(&plugin, Some(&base), &target, offset);
    for (offset, first) in [(0, 1), (written[1].end - 1, 1), (written[1].end, 2), (16 << 20, 3)] {
        assert_eq!(delta(offset), Ok(written[first..].to_vec()), "from {offset}");
    }
    for offset in [-1, (16 << 20) + 1] {
        assert_eq!(delta(offset), Err(Code::OutOfRange));
    }
    assert_eq!(ranges(&plugin, Some(&empty), &target, 0), Err(Code::InvalidArgument));
    plugin.delete_snapshot(&base);
    assert_eq!(delta(0), Err(Code::NotFound));
}
