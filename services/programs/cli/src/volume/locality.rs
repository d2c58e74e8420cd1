//! The `--locality` option, and the description of whether a volume's I/O is local.

use ashlar_proto::v1::{self, LocalityState, Volume};

/// Value of `--locality`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Locality {
    /// If the only host runs on a storage node, move the primary there, and after a delay one replica
    Follow,
    /// Ignore where the host runs
    Off,
}

/// Returns the value of the API's field, which is unspecified without the option.
pub(super) fn to_proto(option: Option<Locality>) -> i32 {
    let locality = match option {
        None => v1::Locality::Unspecified,
        Some(Locality::Follow) => v1::Locality::Follow,
        Some(Locality::Off) => v1::Locality::Off,
    };
    locality.into()
}

/// Describes the setting.
pub(super) fn describe_setting(volume: &Volume) -> String {
    if !volume.pinned_node.is_empty() {
        return format!("is pinned to node {}", volume.pinned_node);
    }
    match volume.locality() {
        v1::Locality::Unspecified | v1::Locality::Follow => "follows its host".to_owned(),
        v1::Locality::Off => "does not follow its host".to_owned(),
    }
}

/// Says whether I/O is local, and if not, why.
pub(super) fn describe(volume: &Volume) -> String {
    let status = volume.locality_status.clone().unwrap_or_default();
    let verdict = match status.state() {
        LocalityState::Unspecified => return "unknown".to_owned(),
        LocalityState::NoHost => {
            return format!("no host is connected; the volume {}", describe_setting(volume));
        }
        LocalityState::Local if !volume.pinned_node.is_empty() => {
            return format!("I/O is local to node {}, to which the volume is pinned", status.host_node);
        }
        LocalityState::Local => return format!("I/O is local to node {}", status.host_node),
        LocalityState::Pending => "I/O is not local yet",
        LocalityState::Blocked | LocalityState::Remote => "I/O is not local",
    };
    if status.host_node.is_empty() && !volume.pinned_node.is_empty() {
        format!("{verdict}: {}; the volume {}", status.reason, describe_setting(volume))
    } else if status.host_node.is_empty() {
        format!("{verdict}: {}", status.reason)
    } else {
        format!("{verdict}: the host runs on node {}; {}", status.host_node, status.reason)
    }
}
