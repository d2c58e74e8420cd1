//! Describes NVMe/TCP to the transport-independent controller.

use ashlar_auth::Requirement;
use ashlar_nvme::log::discovery::{TcpSecurity, TransportType};
use ashlar_reactor::net::{StreamOptions, TcpWatch};

use crate::controller::{AdminConnection, Binding};
use crate::limits::CONTESTED_PEER_TIMEOUT;

/// What the controllers of NVMe/TCP connections report about their transport.
pub const TCP_BINDING: Binding = Binding { trtype: TransportType::Tcp, address_subtype };

/// Only the first byte, SECTYPE, is defined (NVMe-TCP 1.0 §3.1.1).
fn address_subtype(tls: Requirement) -> [u8; 256] {
    let sectype = match tls {
        Requirement::Required => TcpSecurity::Tls13,
        Requirement::Optional => TcpSecurity::None,
    };
    let mut tsas = [0; 256];
    tsas[0] = sectype.code();
    tsas
}

impl AdminConnection for TcpWatch {
    fn is_established(&self) -> bool {
        TcpWatch::is_established(self)
    }

    fn probe(&self) {
        // If this fails, the ordinary timeouts remain.
        let _ = self.set_options(StreamOptions { user_timeout: CONTESTED_PEER_TIMEOUT });
    }
}
