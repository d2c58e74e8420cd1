//! Garbage collection of node state for deleted volumes.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_io::VolumeId;
use ashlar_node::state_directory::StateDirectory;
use ashlar_proto::v1::DeleteVolumeRequest;
use ashlar_proto::v1::volume_service_client::VolumeServiceClient;
use ashlar_volume::state::{self, State};
use tonic::Status;

use crate::cluster::Member;
use crate::devices::api;
use crate::replication::{cluster, create_named, eventually};
use crate::volumes::temp_dir;

/// Number of volumes that are deleted right after creation.
const SHORT_LIVED: u32 = 16;

pub(crate) fn delete(member: &Member, name: &str) -> Result<(), Status> {
    // Without `force`, the request fails if a primary that is busy opening volumes takes a second to list its hosts.
    let request = DeleteVolumeRequest { name: format!("volumes/{name}"), force: true, purge: true };
    api(&member.dir, async |channel| VolumeServiceClient::new(channel).delete_volume(request).await.map(drop))
}

/// Loads a copy of a running node's state. Returns `None` if the files changed during the copy.
fn load_state(member: &Member) -> Option<State> {
    let state_dir = member.dir.join("state");
    let copy = temp_dir();
    let directory = StateDirectory::lock(copy.path()).ok()?;
    let database = copy.path().join("metadata");
    std::fs::create_dir(&database).ok()?;
    for file in std::fs::read_dir(state_dir.join("metadata")).ok()?.flatten() {
        std::fs::copy(file.path(), database.join(file.file_name())).ok()?;
    }
    let database = directory.open_database().ok()?;
    state::load(&database).ok()?
}

/// Returns the volumes referenced by each non-empty table of the node state.
fn volumes(state: &State) -> BTreeMap<&'static str, BTreeSet<VolumeId>> {
    let all: [(_, BTreeSet<VolumeId>); _] = [
        ("replicas", state.replicas.keys().copied().collect()),
        ("records", state.volume_records.keys().copied().collect()),
        ("takeovers", state.takeovers.keys().copied().collect()),
        ("scrubbed", state.scrubs.keys().copied().collect()),
        ("to be freed", state.deleted.keys().copied().collect()),
    ];
    all.into_iter().filter(|(_, volumes)| !volumes.is_empty()).collect()
}

#[test]
#[ignore = "make test-long: creates and deletes many volumes"]
fn short_lived_volumes_leave_no_node_state() {
    let dir = temp_dir();
    let members = cluster(dir.path(), "");
    for number in 0..SHORT_LIVED {
        let name = format!("short-{number}");
        // Earlier volumes may not have released their space yet.
        eventually("capacity is available", || create_named(&members[0], &name, 3), Result::is_ok);
        std::thread::sleep(std::time::Duration::from_millis(u64::from(number) * 10));
        delete(&members[0], &name).expect("delete volume");
    }
    for member in &members {
        let remaining = || load_state(member).map(|state| volumes(&state));
        eventually("no volume is referenced", remaining, |remaining| {
            remaining.as_ref().is_some_and(BTreeMap::is_empty)
        });
    }
}
