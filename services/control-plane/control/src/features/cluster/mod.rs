//! The control plane itself: its members and voters, its settings and its feature level (CONTROL C7, C13).

mod apply;
mod command;
mod feature_level;
mod health;
mod membership;
mod reconcile;
mod state;
mod voter_spread;

pub(crate) use apply::apply;
pub use command::{ClusterCommand, ClusterUpdate};
pub use feature_level::{FeatureLevel, OLD_CLUSTER_REMEDY, UnsupportedFeatureLevel};
pub(crate) use health::{LAG_ENTRIES_MAX, check_health};
pub use membership::{
    JoinRequest, MembershipError, RemovalStep, check_join_key, check_removal, next_removal_step, plan_join,
};
pub(crate) use reconcile::VoterSelection;
pub use reconcile::{VOTERS_MAX, voter_limit};
pub use state::{ControlMember, JoinToken};
