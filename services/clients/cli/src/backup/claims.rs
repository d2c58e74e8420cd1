//! Kubernetes manifests that bind recovered and undeleted volumes to the claims that they had.

use ashlar_proto::v1::Volume;
use ashlar_proto::{PVC_ACCESS_MODES_LABEL, PVC_VOLUME_MODE_LABEL, VolumeClaim, volume_claim};
use serde_json::{Value, json};

const DRIVER: &str = "csi.ashlar.io";

pub(crate) fn claim_of(volume: &Volume) -> Option<VolumeClaim> {
    volume_claim(|key| volume.spec().labels.get(key).cloned())
}

/// Returns whether the modes of the claim must be guessed, because the volume has no label for them.
pub(super) fn has_unknown_modes(volume: &Volume) -> bool {
    !volume.spec().labels.contains_key(PVC_VOLUME_MODE_LABEL)
}

/// Returns a PersistentVolume and its claim. Each names the other, so that neither can bind to a third object.
/// An empty `class` keeps Kubernetes from adding the default one to the claim, which would then not match.
pub(crate) fn manifests(volume: &Volume, claim: &VolumeClaim, class: &str) -> [Value; 2] {
    let label = |key: &str| volume.spec().labels.get(key).map(String::as_str);
    // A guess must never let a node format what was a raw block volume.
    let guess = if volume.filesystem.is_empty() { "Block" } else { "Filesystem" };
    let volume_mode = label(PVC_VOLUME_MODE_LABEL).unwrap_or(guess);
    let access_modes = Vec::from_iter(label(PVC_ACCESS_MODES_LABEL).unwrap_or("ReadWriteOnce").split('.'));
    let name = format!("ashlar-{}", volume.uid);
    // A claim cannot shrink, so with the rounded size, its original manifest could not be applied again.
    let size = volume.size_bytes.saturating_sub(volume.padding_bytes).to_string();
    let mut csi = json!({ "driver": DRIVER, "volumeHandle": volume.uid });
    if volume_mode == "Filesystem" && !volume.filesystem.is_empty() {
        csi["fsType"] = json!(volume.filesystem);
    }
    let mut persistent_volume = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        // The annotation lets the provisioner delete the volume, if the reclaim policy is changed to that.
        "metadata": { "name": name, "annotations": { "pv.kubernetes.io/provisioned-by": DRIVER } },
        "spec": {
            "accessModes": access_modes,
            "capacity": { "storage": size },
            "claimRef": { "namespace": claim.namespace, "name": claim.name },
            "csi": csi,
            "persistentVolumeReclaimPolicy": "Retain",
            "storageClassName": class,
            "volumeMode": volume_mode,
        },
    });
    let pinned_node = &volume.spec().pinned_node;
    if !pinned_node.is_empty() {
        let node =
            json!({ "key": ashlar_proto::NODE_TOPOLOGY_KEY, "operator": "In", "values": [pinned_node] });
        persistent_volume["spec"]["nodeAffinity"] =
            json!({ "required": { "nodeSelectorTerms": [{ "matchExpressions": [node] }] } });
    }
    let persistent_volume_claim = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": { "namespace": claim.namespace, "name": claim.name },
        "spec": {
            "accessModes": access_modes,
            "resources": { "requests": { "storage": size } },
            "storageClassName": class,
            "volumeMode": volume_mode,
            "volumeName": name,
        },
    });
    [persistent_volume, persistent_volume_claim]
}

#[cfg(test)]
mod tests {
    use ashlar_proto::v1::VolumeSpec;
    use ashlar_proto::{PVC_NAME_LABEL, PVC_NAMESPACE_LABEL};

    use super::*;

    fn manifests_of(filesystem: &str, more_labels: &[(&str, &str)]) -> [Value; 2] {
        let labels = [(PVC_NAME_LABEL, "data"), (PVC_NAMESPACE_LABEL, "shop")].into_iter();
        let labels = labels.chain(more_labels.iter().copied());
        let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
        let volume = Volume {
            uid: "1234".to_owned(),
            size_bytes: 954 << 20,
            padding_bytes: 341_504,
            filesystem: filesystem.to_owned(),
            spec: Some(VolumeSpec { labels, ..VolumeSpec::default() }),
            ..Volume::default()
        };
        manifests(&volume, &claim_of(&volume).expect("the volume has a claim"), "")
    }

    #[test]
    fn volume_and_claim_agree_on_all_that_binding_compares() {
        let modes =
            [(PVC_VOLUME_MODE_LABEL, "Block"), (PVC_ACCESS_MODES_LABEL, "ReadOnlyMany.ReadWriteMany")];
        let [volume, claim] = manifests_of("", &modes);
        for field in ["accessModes", "storageClassName", "volumeMode"] {
            assert_eq!(volume["spec"][field], claim["spec"][field], "{field}");
        }
        assert_eq!(claim["spec"]["accessModes"], json!(["ReadOnlyMany", "ReadWriteMany"]));
        assert_eq!(volume["spec"]["claimRef"], claim["metadata"]);
        assert_eq!(volume["metadata"]["name"], claim["spec"]["volumeName"]);
        assert_eq!(volume["spec"]["capacity"], claim["spec"]["resources"]["requests"]);
        assert_eq!(volume["spec"]["capacity"]["storage"], "1000000000");
        assert_eq!(volume["spec"]["csi"], json!({ "driver": DRIVER, "volumeHandle": "1234" }));
    }

    #[test]
    fn unrecorded_mode_follows_the_file_system() {
        let [formatted, _] = manifests_of("xfs", &[]);
        assert_eq!(formatted["spec"]["volumeMode"], "Filesystem");
        assert_eq!(formatted["spec"]["csi"]["fsType"], "xfs");
        let [raw, _] = manifests_of("", &[]);
        assert_eq!(raw["spec"]["volumeMode"], "Block");
    }
}
