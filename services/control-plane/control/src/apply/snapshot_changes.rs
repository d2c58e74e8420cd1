//! Dispatches the commands on snapshots and clones.

use super::snapshots::{abort, create, cut_of, delete, report_usage, seal};
use super::{Rejection, clones, reverts};
use crate::command::SnapshotChange;
use crate::state::{CopyStage, State};

/// Applies a change. A rejected one may leave partial effects, so the caller passes a copy of the state.
pub(super) fn apply(state: &mut State, change: &SnapshotChange) -> Result<(), Rejection> {
    match change {
        SnapshotChange::Create { snapshot, name, volumes, policy } => {
            create(state, *snapshot, name, volumes, policy.as_ref())
        }
        SnapshotChange::Seal { proposer, layer, segments, stage } => {
            seal(state, *proposer, *layer, segments, *stage)
        }
        SnapshotChange::Abort { volume, layer, cause } => {
            if cut_of(state, *volume).is_some_and(|cut| cut.layer == *layer) {
                abort(state, *volume, *cause);
            }
            Ok(())
        }
        SnapshotChange::Delete { snapshot, volume } => delete(state, *snapshot, *volume),
        SnapshotChange::ReportUsage { proposer, revision, segments } => {
            report_usage(state, *proposer, *revision, segments)
        }
        SnapshotChange::CreateCopy { layout, leaving } => clones::create_copy(state, layout, leaving),
        SnapshotChange::ReleaseCopy { volume } => clones::release_copy(state, *volume),
        SnapshotChange::RevertInPlace { source } => reverts::start(state, *source),
        SnapshotChange::AdvanceRevert { proposer, completed } => {
            reverts::advance(state, *proposer, *completed)
        }
        SnapshotChange::Flatten { volume } => clones::flatten(state, *volume),
        SnapshotChange::AdvanceFlatten { proposer, completed } => match completed {
            CopyStage::Copying => clones::report_copied(state, *proposer),
            CopyStage::Copied => clones::drop_ancestors(state, *proposer),
        },
    }
}
