//! Tests of a member that meets an entry which violates an invariant (CONTROL C4).

use std::cell::RefCell;
use std::rc::Rc;

use ashlar_io::{Bug, Bugs};

use super::storage::{LogWrite, StorageContents};
use super::*;
use crate::cluster::ControlMember;
use crate::fixture::{SEGMENT_BYTES, cluster, id};
use crate::ids::{DiskId, MemberId, PoolId, ReplicaId, VolumeId};
use crate::state::{Changes, Row};
use crate::volumes::{Placement, UpdateVolume, VolumeCommand, VolumePatch};
use crate::{Command, Entry, State};

const VOLUME: VolumeId = VolumeId(uuid::Uuid::from_u128(1));
const BUGGY: Bugs = Bugs::NONE.with(Bug::GrowWithoutProvisioning);

/// Storage that outlives its member. The log is only appended to, and no row is deleted.
#[derive(Default, Clone)]
struct SharedStorage(Rc<RefCell<StorageContents>>);

impl Storage for SharedStorage {
    fn load(&mut self) -> Result<StorageContents, StorageFailure> {
        Ok(self.0.borrow().clone())
    }

    fn write_log(&mut self, write: &LogWrite) -> Result<(), StorageFailure> {
        let mut contents = self.0.borrow_mut();
        contents.header = Some(write.header.clone());
        contents.entries.extend(write.entries.clone());
        Ok(())
    }

    fn write_state(&mut self, changes: &Changes) -> Result<(), StorageFailure> {
        let rows = &mut self.0.borrow_mut().rows;
        rows.retain(|row| changes.put.iter().all(|new| new.key != row.key));
        rows.extend(changes.put.clone());
        Ok(())
    }

    fn sync_state(&mut self) -> Result<(), StorageFailure> {
        Ok(())
    }

    fn replace_state(&mut self, rows: &[Row]) -> Result<(), StorageFailure> {
        self.0.borrow_mut().rows = rows.to_vec();
        Ok(())
    }
}

fn identity() -> Identity {
    Identity { cluster: uuid::Uuid::nil(), incarnation: 1, id: MemberId(1), disk: DiskId(id(1)) }
}

fn start(storage: &SharedStorage, bugs: Bugs) -> Member<SharedStorage> {
    Member::start(identity(), storage.clone(), Settings { bugs, ..Settings::default() })
        .expect("start member")
}

/// Returns the only voter of a cluster, which has proposed a resize that its bug applies incorrectly.
fn resizing_member(storage: &mut SharedStorage) -> Member<SharedStorage> {
    let mut state = cluster(1);
    state.members.insert(identity().id, ControlMember::new(identity().disk, String::new()));
    bootstrap_from_state(storage, identity(), &state).expect("bootstrap cluster");
    let mut member = start(storage, BUGGY);
    member.tick();
    member.process().expect("win the election");
    let placement = |pool| Placement { replica: ReplicaId(id(100 + pool)), pool: PoolId(id(pool)) };
    let segments = vec![vec![placement(1), placement(2)]];
    let command = Command::Volume(VolumeCommand::Update(Box::new(UpdateVolume {
        volume: VOLUME,
        patch: VolumePatch { bytes: Some(2 * SEGMENT_BYTES), ..VolumePatch::default() },
        new_segments: segments,
    })));
    member.propose(&Entry { now_ms: 0, request: None, command }).expect("propose resize");
    member
}

fn volume_bytes(state: &State) -> u64 {
    state.volumes[&VOLUME].bytes
}

#[test]
fn member_halts_before_an_invalid_state_is_stored_or_visible() {
    let mut storage = SharedStorage::default();
    let mut member = resizing_member(&mut storage);
    let state = member.state().clone();
    let applied = member.applied();
    let rows = storage.0.borrow().rows.clone();

    let error = member.process().expect_err("the resize violates an invariant");
    assert!(matches!(error, FatalError::Invariant { index, .. } if index == applied.index + 1), "{error}");
    assert!(error.to_string().contains("provisioned bytes"), "{error}");
    assert_eq!(member.state(), &state);
    assert_eq!(member.applied(), applied);
    assert_eq!(storage.0.borrow().rows, rows);
    assert!(matches!(member.process(), Err(FatalError::Halted)));
}

#[test]
fn restarted_member_halts_again_until_the_bug_is_fixed() {
    let mut storage = SharedStorage::default();
    resizing_member(&mut storage).process().expect_err("the resize violates an invariant");
    // The commit index was not stored, so the entry is applied only after an election.
    let mut buggy = start(&storage, BUGGY);
    buggy.tick();
    assert!(matches!(buggy.process(), Err(FatalError::Invariant { .. })));

    let mut fixed = start(&storage, Bugs::NONE);
    fixed.tick();
    fixed.process().expect("apply the resize");
    assert_eq!(volume_bytes(fixed.state()), 2 * SEGMENT_BYTES);
    assert_eq!(fixed.state().check_invariants(), Ok(()));
}

#[test]
fn salvage_skips_the_entry_that_halted_the_member() {
    let mut storage = SharedStorage::default();
    resizing_member(&mut storage).process().expect_err("the resize violates an invariant");
    let state = salvage::salvage_with(&mut storage, BUGGY).expect("salvage state").state;
    assert_eq!(volume_bytes(&state), SEGMENT_BYTES);
    assert_eq!(state.check_invariants(), Ok(()));
}
