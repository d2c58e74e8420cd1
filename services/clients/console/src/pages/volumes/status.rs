//! The badge of a volume's health, and what it implies for its other fields.

use ashlar_client::display::health_name;
use ashlar_proto::v1::VolumeHealth;
use maud::Html;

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

pub(super) fn health_badge(health: VolumeHealth, freshness: Freshness) -> Html {
    view::badge(health_tone(health), health_name(health), freshness)
}
