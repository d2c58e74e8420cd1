//! `ashlar volume wait`: blocks until a volume reaches a health state.

use ashlar_client::display::health_name;
use ashlar_client::exit::Outcome;
use ashlar_client::output;
use ashlar_client::requests::fetch_volume;
use ashlar_proto::readiness::Readiness;
use ashlar_proto::v1::{PopulationType, Volume, VolumeHealth};
use clap::{Args, ValueEnum};

use crate::wait::{WaitArgs, Waiter};

/// Options of `ashlar volume wait`.
#[derive(Debug, Clone, Args)]
pub(crate) struct VolumeWaitArgs {
    /// Volume name or ID
    #[arg(value_name = "VOLUME")]
    name: String,
    /// Condition to wait for
    #[arg(long = "for", value_enum, default_value = "healthy")]
    condition: Condition,
    #[command(flatten)]
    wait: WaitArgs,
}

/// A volume state to wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Condition {
    /// All requested replicas are in sync, and no import or restore is unfinished.
    Healthy,
    /// A primary is serving the volume, and no import or restore is unfinished.
    Available,
    /// A primary is serving the volume, but a replica is missing, offline or resyncing.
    Degraded,
}

impl Condition {
    fn holds(self, volume: &Volume) -> bool {
        let is_degraded = matches!(volume.health(), VolumeHealth::Degraded | VolumeHealth::Resyncing);
        let is_healthy = volume.health() == VolumeHealth::Healthy;
        match self {
            Self::Healthy | Self::Available if is_incomplete(volume) => false,
            // A primary reports healthy until the replicas start to change after `volume set`.
            Self::Healthy => is_healthy && volume.pending_segments == 0,
            Self::Available => is_healthy || is_degraded,
            Self::Degraded => is_degraded,
        }
    }
}

/// Returns whether hosts must wait for an import or restore. A standby is left out, because it never finishes.
fn is_incomplete(volume: &Volume) -> bool {
    volume.population.as_ref().is_some_and(|population| population.r#type() != PopulationType::Standby)
}

fn describe(volume: &Volume) -> String {
    let total = volume.spec().replica_count;
    let detail = match volume.reason.as_str() {
        "" if is_incomplete(volume) => "its import or restore has not finished".to_owned(),
        "" if volume.health() == VolumeHealth::Healthy && volume.pending_segments > 0 => {
            "its replicas are still being added, moved or removed".to_owned()
        }
        "" => format!("{} of {total} replicas in sync", volume.in_sync_replica_count),
        reason => reason.to_owned(),
    };
    format!("volume {} is {} ({detail})", volume.display_name, health_name(volume.health()))
}

/// Waits until a volume meets `condition`, and returns it.
pub(super) fn wait_for(waiter: &Waiter<'_>, name: &str, condition: Condition) -> Outcome<Volume> {
    waiter.poll(&format!("waiting for volume {name}"), async |channel| {
        let volume = fetch_volume(channel, name).await?;
        Ok(if condition.holds(&volume) {
            Readiness::Ready(volume)
        } else {
            Readiness::Pending(describe(&volume))
        })
    })
}

/// Runs `ashlar volume wait`.
pub(super) fn run(args: &VolumeWaitArgs) -> Outcome {
    let volume = wait_for(&args.wait.start(), &args.name, args.condition)?;
    output::print_updated(&volume, &describe(&volume))
}

#[cfg(test)]
mod tests {
    use ashlar_proto::v1::VolumePopulation;

    use super::*;

    #[test]
    fn volume_is_not_available_until_its_restore_has_finished() {
        for (kind, expected) in [
            (PopulationType::Import, false),
            (PopulationType::Restore, false),
            (PopulationType::Standby, true),
        ] {
            let population = Some(VolumePopulation { r#type: kind.into(), ..VolumePopulation::default() });
            let volume = Volume { health: VolumeHealth::Healthy.into(), population, ..Volume::default() };
            assert_eq!(Condition::Healthy.holds(&volume), expected, "{kind:?}");
            assert_eq!(Condition::Available.holds(&volume), expected, "{kind:?}");
        }
    }

    #[test]
    fn conditions_depend_on_health_and_pending_segments() {
        use Condition::{Available, Degraded, Healthy};
        for (health, pending_segments, expected) in [
            (VolumeHealth::Healthy, 0, &[Healthy, Available][..]),
            (VolumeHealth::Healthy, 3, &[Available]),
            (VolumeHealth::Resyncing, 2, &[Available, Degraded]),
            (VolumeHealth::Degraded, 2, &[Available, Degraded]),
            (VolumeHealth::Unavailable, 2, &[]),
        ] {
            let volume = Volume { health: health.into(), pending_segments, ..Volume::default() };
            let all = Condition::value_variants().iter().copied();
            let met: Vec<_> = all.filter(|condition| condition.holds(&volume)).collect();
            assert_eq!(met, expected, "{health:?} with {pending_segments} pending");
        }
    }
}
