//! Hosts, their keys, and their access to volumes (CONTROL C24, C60, C71, C89).
//!
//! A volume has one grant for each host. A grant ends in two steps, because the host's writes can outlast its access.

mod apply;
mod command;
mod health;
mod queries;
mod state;

pub(crate) use apply::apply;
pub(crate) use apply::grants::{check_grants, remove_hosts, set_hosts, update_key_versions};
pub(crate) use apply::keys::{adopt_keys, foreign_host, share_if_foreign};
pub(crate) use apply::registry::add_host;
pub use command::{GrantHost, HostCommand, NewAttachment, PinHolder, SetHolder, WorkerClaim};
pub(crate) use health::check_health;
pub use queries::admission::{
    Admission, UNLISTED_HOST, admission, all_hosts, find_host, other_project_listing,
};
pub(crate) use queries::admission::{omit_host_keys, shown_nqn, volume_listing};
pub use queries::presence::{TAKEOVER_DELAY, is_connected};
pub use queries::registrations::{csi_node_renewed_ms, knows_csi_node, needs_registration};
pub use state::attachment::{HostAttachment, HostBinding, Sharing, is_attachment};
pub use state::grants::{ANY_HOST, Grant, Grants};
pub use state::host::{Host, HostChange, KeySet, KeyType, KeyVersion, Keys, Mechanism, Registration};
