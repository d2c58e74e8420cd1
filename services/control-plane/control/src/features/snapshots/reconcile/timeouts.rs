//! Aborts snapshots that stay pending, deletes abandoned ones, and starts flattens and copies (CONTROL C32, C35, C48).
//! Also releases those of backups when a pool runs short (BACKUP B16).

use std::time::Duration;

use super::{copies, flatten};
use crate::ids::{IdGenerator, Layer, VolumeId};
use crate::reconcile::{Plan, Reconciler, Timers};
use crate::snapshots::queries::history;
use crate::snapshots::{AbortCause, SnapshotCommand, SnapshotRef, SnapshotState};
use crate::state::{SnapshotKey, State};
use crate::{ClusterView, Command, backups};

/// How long a snapshot may be pending. Sealing it waits for every replica, including one that is about to be removed.
const PENDING_TIMEOUT: Duration = Duration::from_secs(300);

/// How long a temporary snapshot may be ready. The call that took it needs it for only one more command.
const TEMPORARY_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum number of deletions per pass, so that other proposals are not delayed.
const DELETIONS_MAX: usize = 64;

/// The reconciler for snapshots.
#[derive(Debug)]
pub(crate) struct Snapshots {
    pending: Timers<(VolumeId, Layer)>,
    temporary: Timers<SnapshotRef>,
    unused_copies: Timers<VolumeId>,
}

impl Default for Snapshots {
    fn default() -> Self {
        Self { pending: Timers::new(), temporary: Timers::new(), unused_copies: Timers::new() }
    }
}

impl Reconciler for Snapshots {
    const TASK: &str = "snapshot";
    const INTERVAL: Duration = Duration::from_secs(1);

    fn plan(&mut self, view: ClusterView<'_>, elapsed: Duration, ids: &mut IdGenerator) -> Plan {
        let is_waiting = view.state.volumes.values().any(|volume| volume.history.cut.is_some());
        let mut plan = Plan { is_waiting, ..Plan::default() };
        plan_releases(view, &mut plan);
        self.plan_removals(view, elapsed, &mut plan);
        plan.commands.extend(flatten::plan(view));
        copies::plan(view, &mut self.unused_copies, elapsed, ids, &mut plan);
        plan
    }
}

impl Snapshots {
    /// Aborts the snapshots that stay pending, and deletes those that were abandoned.
    fn plan_removals(&mut self, view: ClusterView<'_>, elapsed: Duration, plan: &mut Plan) {
        let state = view.state;
        let cuts =
            state.volumes.iter().filter_map(|(id, volume)| Some((*id, volume.history.cut.as_ref()?.layer)));
        let overdue = self.pending.update(cuts, elapsed, PENDING_TIMEOUT).into_iter();
        let aborts = overdue.map(|(volume, layer)| SnapshotCommand::Abort {
            volume,
            layer,
            cause: AbortCause::TimedOut,
        });
        let temporary = history::find_snapshots(state, SnapshotKey::Temporary)
            .filter(|(.., item)| item.state == SnapshotState::Ready);
        let temporary = temporary.map(|(volume, _, snapshot)| SnapshotRef { volume, snapshot: snapshot.id });
        let temporary = Vec::from_iter(temporary.chain(unused_backup_snapshots(state)));
        plan.is_waiting |= !temporary.is_empty();
        let abandoned = self.temporary.update(temporary, elapsed, TEMPORARY_TIMEOUT).into_iter();
        let deletions = abandoned.map(|SnapshotRef { volume, snapshot }| SnapshotCommand::Delete {
            snapshot,
            volume: Some(volume),
        });
        let changes = aborts.chain(deletions).take(DELETIONS_MAX);
        plan.commands.extend(changes.map(Command::Snapshot));
    }
}

/// Returns the snapshots of backups and standbys that nothing needs (BACKUP B16).
fn unused_backup_snapshots(state: &State) -> impl Iterator<Item = SnapshotRef> {
    history::find_snapshots(state, SnapshotKey::Backup)
        .filter(|(.., item)| item.state == SnapshotState::Ready)
        .map(|(volume, _, snapshot)| SnapshotRef { volume, snapshot: snapshot.id })
        .filter(|snapshot| {
            !backups::is_snapshot_in_use(state, *snapshot) && !backups::is_backup_base(state, *snapshot)
        })
}

/// Releases the snapshots of backups in pools that are running out of space (BACKUP B16).
fn plan_releases(view: ClusterView<'_>, plan: &mut Plan) {
    // Pools fill up without a change of the state.
    plan.is_waiting |= backups::releasable_snapshots(view.state).next().is_some();
    let releases = backups::backup_releases(view).into_iter().take(DELETIONS_MAX);
    plan.commands.extend(releases.map(|change| Command::Backup(Box::new(change))));
}
