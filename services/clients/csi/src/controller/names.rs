//! Maps CSI names, which can be any Unicode string, to the names of volumes and snapshots.

use uuid::Uuid;

/// Maximum length of an Ashlar volume name. Snapshot names can be longer.
const NAME_MAX: usize = 63;

fn hashed(name: &str) -> String {
    format!("csi-{}", Uuid::new_v5(&Uuid::NAMESPACE_OID, name.as_bytes()))
}

/// Returns the CSI name if it is a valid Ashlar volume name, or else a name derived from its hash.
pub(super) fn volume_name(name: &str) -> String {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    let has_valid_ends = name.starts_with(|c: char| c != '-') && name.ends_with(|c: char| c != '-');
    if has_valid_ends && name.len() <= NAME_MAX && name.chars().all(is_allowed) {
        return name.to_owned();
    }
    hashed(name)
}

/// Like [`volume_name`], but a snapshot cannot have a UUID as its name.
pub(super) fn snapshot_name(name: &str) -> String {
    if Uuid::parse_str(name).is_ok() { hashed(name) } else { volume_name(name) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_csi_name_maps_to_valid_volume_name() {
        let valid = "pvc-2f0a7c7e-9a1e-4a0c-8d9a-0a4d3e5f6a7b";
        assert_eq!(volume_name(valid), valid);
        for invalid in ["Größe", "-a", "a-", &"x".repeat(128), "a/b"] {
            let name = volume_name(invalid);
            assert!(name.len() <= NAME_MAX && volume_name(&name) == name, "{name}");
            assert_eq!(volume_name(invalid), name, "the mapping must be deterministic");
        }
        assert_ne!(volume_name("A"), volume_name("B"));
    }
}
