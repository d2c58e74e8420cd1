//! The node service, maintenance, and the addresses of this node.

mod address_selection;
pub(crate) mod addresses;
mod maintenance;
pub(super) mod service;
