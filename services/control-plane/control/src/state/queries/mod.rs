//! Methods of [`State`](super::State) and its records, by topic.
//!
//! They are kept apart from the definitions of the records, which `State` contains and which therefore cannot depend on
//! it.

mod adoption;
mod backups;
mod diff;
mod encryption;
mod failures;
mod family;
mod impairments;
mod locality;
mod lookups;
mod objects;
mod paths;
mod pki;
mod policies;
mod projects;
mod rebalance;
mod registrations;
mod snapshots;
mod trash;

pub use locality::Origins;
pub(crate) use registrations::REGISTRATION_EXPIRY_MS;
pub use trash::TrashedVolume;
