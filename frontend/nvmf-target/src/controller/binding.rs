//! What a controller needs to know about the transport that carries its queues.

use std::fmt;

use ashlar_auth::Requirement;
use ashlar_nvme::log::discovery::TransportType;

/// The values that a transport's binding specification contributes to log pages.
#[derive(Debug, Clone, Copy)]
pub struct Binding {
    /// TRTYPE in discovery and error log entries.
    pub trtype: TransportType,
    /// Returns TSAS for the discovery entry of a portal, given whether the host must use a secure channel there.
    pub address_subtype: fn(Requirement) -> [u8; 256],
}

/// The connection of an admin queue, as any core can observe it.
pub(crate) trait AdminConnection: fmt::Debug + Send + Sync {
    /// Returns whether neither side has closed the connection, even if its own core has not noticed that yet.
    fn is_established(&self) -> bool;

    /// Makes the transport close the connection within seconds once the host no longer answers.
    fn probe(&self);
}
