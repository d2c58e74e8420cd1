//! The cluster's certificate authorities, and the keys of its members (CONTROL C26).

mod apply;
mod health;
mod plan;
mod queries;
mod state;

pub(crate) use apply::apply;
pub(crate) use health::check_health;
pub use plan::{Blocker, LocalStatus, PkiCommand, PkiView, RotationCause, Step, TRUSTED_CAS_MAX};
pub use queries::{ca_bundle, current_ca, member_of_disk};
pub use state::{CaGeneration, CertificateAuthority, Holdings, MemberKey};
