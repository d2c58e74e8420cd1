//! Backups and restores whose targets were lost in a recovery of the control plane (BACKUP B5).

use crate::ClusterView;
use crate::backups::{Restore, queries};
use crate::health::{Condition, Kind, Object};

pub(super) fn check(view: ClusterView<'_>, found: &mut Vec<Condition>) {
    let state = view.state;
    for (&id, volume) in &state.volumes {
        if let Some(Restore { target, source, .. }) = volume.contents.restore()
            && !state.backups.targets.contains_key(target)
        {
            found.push(Kind::RestoreFailing.on(
                Object::Volume(id),
                format!(
                    "cannot restore {source}: a recovery of the control plane has lost backup target {target}"
                ),
                format!("run `ashlar backup target add {target}` with its previous settings"),
            ));
        }
        if volume.backup_targets.is_empty() {
            continue;
        }
        let lost = queries::lost_backup_targets(state, id).join(", ");
        if !lost.is_empty() {
            found.push(Kind::BackupsStopped.on(
                Object::Volume(id),
                format!("its backups have stopped: a recovery of the control plane has lost target {lost}"),
                format!(
                    "run `ashlar backup target add` with the previous name and settings and then `ashlar backup \
                     recover`, or `ashlar backup dismiss {}` if it needs no backups",
                    volume.name
                ),
            ));
        }
    }
}
