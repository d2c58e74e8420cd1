//! Persists a volume's history on this node, at the request of its primary (SNAPSHOTS A1).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use ashlar_control::command::Command;
use ashlar_control::ids::VolumeId;
use ashlar_control::snapshots::{AbortCause, SnapshotCommand};
use ashlar_io::Bug;
use ashlar_volume::BackupCoverage;

use crate::conversions::{CommittedHistory, committed_history};
use crate::environment::{Environment, VersionedState};
use crate::error::AgentError;
use crate::node::local_node::LocalNode;
use crate::node::volume_records::{enter_cluster, save_records};
use crate::state::volume_table::VolumeTable;

struct Persisted {
    history: CommittedHistory,
    /// A revision of the node state that has the history.
    revision: u64,
}

pub(crate) struct HistoryStore<E: Environment> {
    node: Rc<LocalNode<E>>,
    volumes: Rc<VolumeTable>,
    /// What was last persisted, for the volumes that have a task.
    persisted: RefCell<BTreeMap<VolumeId, Persisted>>,
}

impl<E: Environment> HistoryStore<E> {
    pub(crate) fn new(node: &Rc<LocalNode<E>>, volumes: &Rc<VolumeTable>) -> Self {
        Self { node: Rc::clone(node), volumes: Rc::clone(volumes), persisted: RefCell::default() }
    }

    /// Persists a volume's record in the state directory and on the devices.
    /// Aborts a pending snapshot if the backup does not fit (SNAPSHOTS F8).
    pub(super) async fn persist(&self, current: &VersionedState, id: VolumeId) -> Result<(), AgentError> {
        enter_cluster(&self.node, current.state.cluster).await?;
        if self.node.bug(Bug::AgentSkipsHistoryRecord) {
            return Ok(());
        }
        save_records(&self.node, current, [id]).await?;
        let Some(volume) = current.state.volumes.get(&id) else { return Ok(()) };
        // A failover must not wait for a backup unless the history has changed.
        let history = committed_history(volume);
        let persisted = self.persisted.borrow_mut().remove(&id);
        let revision = match persisted {
            Some(persisted) if persisted.history == history => persisted.revision,
            _ => self.node.engine().state()?.revision,
        };
        if self.volumes.contains(id) {
            self.persisted.borrow_mut().insert(id, Persisted { history, revision });
        }
        if self.node.engine().backups().require_backup(revision).await? == BackupCoverage::MarkOnly
            && let Some(cut) = &volume.history.cut
        {
            let change =
                SnapshotCommand::Abort { volume: id, layer: cut.layer, cause: AbortCause::BackupTooLarge };
            self.node.commit(Command::Snapshot(change)).await?;
        }
        Ok(())
    }

    /// Drops the state of a volume whose task ends.
    pub(crate) fn forget(&self, id: VolumeId) {
        self.persisted.borrow_mut().remove(&id);
    }
}
