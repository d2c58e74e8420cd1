//! Converts a volume's health conditions to a CSI volume condition.

use ashlar_csi::v1::VolumeCondition;
use ashlar_proto::v1::{Volume, VolumeHealth};

/// A resync needs no action, so it is reported but not abnormal. Unknown health is abnormal.
pub(crate) fn condition(volume: &Volume) -> VolumeCondition {
    let abnormal = !matches!(volume.health(), VolumeHealth::Healthy | VolumeHealth::Resyncing);
    let causes: Vec<_> =
        volume.conditions.iter().map(|found| format!("{}: {}", found.kind, found.cause)).collect();
    let message = if !causes.is_empty() {
        causes.join(". ")
    } else if abnormal {
        "volume health is unknown".to_owned()
    } else {
        "volume is healthy".to_owned()
    };
    VolumeCondition { abnormal, message }
}

#[cfg(test)]
mod tests {
    use ashlar_proto::v1::Condition;

    use super::*;

    #[test]
    fn unknown_health_is_abnormal_and_causes_are_passed_on() {
        let mut volume = Volume::default();
        assert!(condition(&volume).abnormal);
        volume.set_health(VolumeHealth::Resyncing);
        volume.conditions.push(Condition {
            kind: "Kind".to_owned(),
            cause: "why".to_owned(),
            ..Condition::default()
        });
        assert_eq!(condition(&volume), VolumeCondition { abnormal: false, message: "Kind: why".to_owned() });
    }
}
