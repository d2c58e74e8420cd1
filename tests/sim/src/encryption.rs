//! The operator's changes to the master key.

use std::rc::Rc;

use ashlar_cipher::KeyId;
use ashlar_control::Command;
use ashlar_control::cluster::{ClusterCommand, ClusterUpdate};
use ashlar_proto::v1::MasterKeyState;
use ashlar_workflows as workflows;

use crate::operator::Operator;

impl Operator {
    /// Gives the cluster its first master key, and makes encryption the default.
    pub(crate) async fn enable_encryption(&self) {
        let key = self.cluster.keys.add();
        for process in &self.cluster.processes() {
            self.cluster.supply_keys(process);
        }
        let update = ClusterUpdate { encrypts_by_default: Some(true), ..ClusterUpdate::default() };
        while !self.activate(key).await
            || !self.propose(Command::Cluster(ClusterCommand::Update { update })).await
        {
            self.pause().await;
        }
    }

    pub(crate) async fn activate(&self, key: KeyId) -> bool {
        self.outcome(workflows::encryption::activate_master_key(self, key).await).is_some()
    }

    /// Returns whether the cluster calls all other keys unused.
    pub(crate) async fn needs_only(&self, key: KeyId) -> bool {
        let incarnation = self.cluster.versioned_state().revision.incarnation;
        let keys = workflows::encryption::list_master_keys(self)
            .await
            .expect("the operator waits for a leader")
            .keys;
        let expected =
            |id: &str| if id == key.to_string() { MasterKeyState::Current } else { MasterKeyState::Unused };
        keys.iter().any(|listed| listed.state() == MasterKeyState::Current)
            && keys.iter().all(|listed| listed.state() == expected(&listed.id))
            && self.cluster.versioned_state().revision.incarnation == incarnation
    }

    /// Replaces the master key, and destroys the old one as soon as the cluster allows it.
    pub(crate) async fn rotate(&self) {
        let key = self.cluster.keys.add();
        // A restore of the control plane can undo the activation.
        while !(self.activate(key).await && self.needs_only(key).await) {
            self.pause().await;
        }
        self.cluster.simulation.cover("rotations of the master key");
        self.cluster.keys.keep_only(key);
        // It still needs the old key.
        self.backup.take();
    }

    pub(crate) fn start_rotation(self: &Rc<Self>) {
        if !self.is_rotating.replace(true) {
            self.spawn("rotate the master key".to_owned(), async |operator| {
                operator.rotate().await;
                operator.is_rotating.set(false);
            });
        }
    }
}
