//! The `--locality` option.

use ashlar_proto::v1;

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
