//! Dispatches the commands on snapshots and clones.

pub(super) mod clones;
pub(super) mod family;
pub(super) mod family_limits;
pub(super) mod lifecycle;
pub(super) mod reverts;
pub(super) mod space;

use self::lifecycle::{abort, create, cut_of, delete, report_usage, seal};
use super::{CopyStage, SnapshotCommand};
use crate::state::{Rejection, State};

/// Applies a change. A rejected one may leave partial effects, so the caller passes a copy of the state.
pub(crate) fn apply(state: &mut State, change: &SnapshotCommand) -> Result<(), Rejection> {
    match change {
        SnapshotCommand::Create { snapshot, name, volumes, policy } => {
            create(state, *snapshot, name, volumes, policy.as_ref())
        }
        SnapshotCommand::Seal { proposer, layer, segments, stage } => {
            seal(state, *proposer, *layer, segments, *stage)
        }
        SnapshotCommand::Abort { volume, layer, cause } => {
            if cut_of(state, *volume).is_some_and(|cut| cut.layer == *layer) {
                abort(state, *volume, *cause);
            }
            Ok(())
        }
        SnapshotCommand::Delete { snapshot, volume } => delete(state, *snapshot, *volume),
        SnapshotCommand::ReportUsage { proposer, revision, segments } => {
            report_usage(state, *proposer, *revision, segments)
        }
        SnapshotCommand::CreateCopy { layout, leaving } => clones::create_copy(state, layout, leaving),
        SnapshotCommand::ReleaseCopy { volume } => clones::release_copy(state, *volume),
        SnapshotCommand::RevertInPlace { source } => reverts::start(state, *source),
        SnapshotCommand::AdvanceRevert { proposer, completed } => {
            reverts::advance(state, *proposer, *completed)
        }
        SnapshotCommand::Flatten { volume } => clones::flatten(state, *volume),
        SnapshotCommand::AdvanceFlatten { proposer, completed } => match completed {
            CopyStage::Copying => clones::report_copied(state, *proposer),
            CopyStage::Copied => clones::drop_ancestors(state, *proposer),
        },
    }
}
