//! The badge of a volume's health, and what it implies for its other fields.

use ashlar_client::display::health_name;
use ashlar_proto::v1::{Volume, VolumeHealth};
use maud::Markup;

use crate::cluster::Freshness;
use crate::view::{self, Tone};

pub(crate) fn health_tone(health: VolumeHealth) -> Tone {
    match health {
        VolumeHealth::Healthy => Tone::Good,
        VolumeHealth::Resyncing => Tone::Info,
        VolumeHealth::Degraded => Tone::Warning,
        VolumeHealth::Unavailable => Tone::Critical,
        VolumeHealth::Unknown | VolumeHealth::Unspecified => Tone::Unknown,
    }
}

pub(super) fn health_badge(health: VolumeHealth, freshness: Freshness) -> Markup {
    view::badge(health_tone(health), health_name(health), freshness)
}

/// Returns whether the primary has reported. If not, connections, load and replica states are missing or outdated.
pub(super) fn is_observed(volume: &Volume) -> bool {
    matches!(volume.health(), VolumeHealth::Healthy | VolumeHealth::Resyncing | VolumeHealth::Degraded)
}
