//! The access of hosts to volumes: keys, attachments, address bindings, connections and revocation.

pub(super) mod attachments;
pub(super) mod bindings;
pub(super) mod connections;
pub(super) mod registry;
pub(super) mod revocation;
pub(super) mod service;
