//! Missing master keys and locked volumes (ENCRYPTION E10).

use super::queries;
use crate::ClusterView;
use crate::health::{Condition, Kind, Object};
use crate::ids::VolumeId;
use crate::volumes::Volume;

pub(crate) fn check_health(view: ClusterView<'_>, found: &mut Vec<Condition>) {
    let in_use = queries::master_keys_in_use(view.state);
    for &node in view.state.nodes.keys() {
        let Some(keyring) = view.report(node).map(|report| &report.summary.keyring) else { continue };
        let Some((key, problem)) = in_use.keys().find_map(|key| Some((*key, keyring.problem(*key)?))) else {
            continue;
        };
        let (state, remedy) = if keyring.has(key) {
            ("is only in memory", "put the key back into its keyring file before it restarts")
        } else {
            ("is missing", "copy the key into its keyring file; no restart is needed")
        };
        let cause = format!("master key {key} {state}: {problem}");
        found.push(Kind::MasterKeyMissing.on(Object::Node(node), cause, remedy));
    }
}

/// Returns the condition of a volume that its primary has open, but does not serve.
pub(crate) fn locked_condition(view: ClusterView<'_>, id: VolumeId, volume: &Volume) -> Option<Condition> {
    let encryption = volume.encryption.as_ref()?;
    let node = volume.primary?.node;
    let name = view.state.node_name(node);
    let (report, _) = view.reports.latest(node)?;
    let condition = match &report.volumes.get(&id)?.lock_cause {
        Some(cause) => Kind::VolumeLocked.on(
            Object::Volume(id),
            format!("primary node {name} cannot decrypt it: {cause}"),
            format!(
                "copy master key {} into the keyring files of the nodes; if it is lost, activate a new key, restore a \
                 backup, and delete this volume and its snapshots",
                encryption.data_key.master_key
            ),
        ),
        None if encryption.is_stored => return None,
        None => Kind::VolumeUnavailable.on(
            Object::Volume(id),
            format!("primary node {name} is storing its key on the devices of its replicas"),
            "wait, or resolve the other conditions of the volume and its nodes",
        ),
    };
    Some(condition.caused_by([Object::Node(node)]))
}
