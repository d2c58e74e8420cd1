//! Host errors: failed commands, lost connections and protocol violations.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use ashlar_auth::dhchap::HostFailure;
use ashlar_auth::tls::TlsHandshakeError;
use ashlar_nvme::fabrics::InvalidParameter;
use ashlar_nvme::pdu::FatalErrorStatus;
use ashlar_nvme::status::StatusField;
use ashlar_nvme::{Nsid, Qid, Status};

/// A command that the controller completed with a status other than success.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CommandError {
    /// The whole status field: status, DNR, More, CRD.
    pub field: StatusField,
    /// Dwords 0 and 1 of the completion. For Connect, they identify the invalid parameter.
    pub result: u64,
    pub opcode: u8,
}

impl CommandError {
    #[must_use]
    pub const fn status(&self) -> Status {
        self.field.status()
    }

    /// Returns the Do Not Retry bit.
    #[must_use]
    pub const fn dnr(&self) -> bool {
        self.field.dnr()
    }

    /// Returns the More bit, which indicates details in the error log.
    #[must_use]
    pub const fn more(&self) -> bool {
        self.field.more()
    }
}

impl std::fmt::Display for CommandError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let status = self.status();
        let retry = if self.dnr() { ", do not retry" } else { "" };
        let opcode = self.opcode;
        let sct = status.sct();
        let sc = status.sc();
        write!(f, "command {opcode:02x}h failed: ")?;
        // Command-specific status codes have different meanings for Fabrics and NVM commands.
        match status.fabrics_name() {
            Some(name) if opcode == ashlar_nvme::opcode::FABRICS => f.write_str(name)?,
            _ => write!(f, "{status}")?,
        }
        write!(f, " (status {sct:x}h/{sc:02x}h{retry})")
    }
}

impl std::error::Error for CommandError {}

/// A violation of NVMe or NVMe/TCP by the controller. Transport violations terminate the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ProtocolError {
    /// A PDU type that is invalid from a controller or in the current state.
    #[error("unexpected PDU type {kind:02x}h")]
    UnexpectedPdu {
        /// PDU-Type.
        kind: u8,
    },
    /// An invalid header field.
    #[error("PDU type {kind:02x}h has invalid {field} {value:#x}")]
    Field {
        /// PDU-Type.
        kind: u8,
        /// The field's name in the specification.
        field: &'static str,
        /// The field's byte offset in the PDU.
        offset: u8,
        value: u32,
    },
    /// The header does not match its digest.
    #[error(
        "header digest mismatch in PDU type {kind:02x}h: received {received:#010x}, computed {computed:#010x}"
    )]
    HeaderDigest {
        /// PDU-Type.
        kind: u8,
        received: u32,
        /// The digest computed from the header.
        computed: u32,
    },
    /// A command identifier that no outstanding command has.
    #[error("PDU type {kind:02x}h refers to command {cid:#06x}, which is not outstanding")]
    UnknownCommand {
        /// PDU-Type.
        kind: u8,
        cid: u16,
    },
    /// Data for a command that reads none, or an R2T for one that has none to send.
    #[error("PDU type {kind:02x}h does not match the data direction of command {cid:#06x}")]
    WrongDirection {
        /// PDU-Type.
        kind: u8,
        cid: u16,
    },
    /// A C2HData or R2T range that is not contiguous with the previous one or exceeds the transfer length.
    #[error(
        "PDU type {kind:02x}h for command {cid:#06x} has invalid range {offset}+{len}: expected offset \
         {expected} in a transfer of {total} bytes"
    )]
    OutOfRange {
        /// PDU-Type.
        kind: u8,
        cid: u16,
        /// The offset in the PDU.
        offset: u32,
        /// The length in the PDU.
        len: u32,
        expected: u32,
        /// The command's length.
        total: u32,
    },
    /// LAST_PDU is set too early or is missing from the final PDU.
    #[error("C2HData for command {cid:#06x}: LAST does not mark the end of its data")]
    LastFlag { cid: u16 },
    /// The success flag although flow control is on.
    #[error("C2HData for command {cid:#06x} has the success flag, but flow control is enabled")]
    SuccessFlag { cid: u16 },
    /// A successful completion before all data was transferred.
    #[error("command {cid:#06x} succeeded after transferring only {transferred} of {total} bytes")]
    ShortTransfer {
        cid: u16,
        /// Bytes received, or requested by R2T.
        transferred: u32,
        /// The command's length.
        total: u32,
    },
    /// More R2Ts outstanding than granted.
    #[error("command {cid:#06x} has more than {max} R2Ts outstanding")]
    TooManyR2ts {
        cid: u16,
        /// MAXR2T + 1.
        max: u32,
    },
    /// SQHD outside the queue.
    #[error(
        "completion of command {cid:#06x} has SQHD {sqhd}, out of range for a queue of {entries} entries"
    )]
    Sqhd { cid: u16, sqhd: u16, entries: u16 },
    /// An ICResp that is malformed or does not match the request.
    #[error("invalid ICResp: {field} is {value}, expected {expected}")]
    IcResp {
        field: &'static str,
        value: u32,
        /// A description of the valid values.
        expected: &'static str,
    },
    /// An invalid value in the result or data of a command.
    #[error("invalid {field}: {value}")]
    InvalidData {
        /// The structure and field.
        field: &'static str,
        value: u64,
    },
}

/// An error from an operation on a controller.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum HostError {
    /// The TCP connection could not be made.
    #[error("failed to connect to {address}: {cause}")]
    Connect {
        address: SocketAddr,
        /// The text of the OS error. Some, such as a lack of file descriptors, have no [`io::ErrorKind`].
        cause: String,
    },
    /// The TLS handshake failed.
    #[error("TLS handshake with {address} failed: {cause}")]
    Tls { address: SocketAddr, cause: TlsHandshakeError },
    #[error("{operation} at {address} timed out after {limit:?}")]
    TimedOut {
        address: SocketAddr,
        /// The operation that timed out.
        operation: &'static str,
        limit: Duration,
    },
    /// The connection ended; whether the command was executed is unknown.
    #[error("connection to {address} lost on queue {qid}: {cause}")]
    ConnectionLost { address: SocketAddr, qid: Qid, cause: DisconnectReason },
    /// The controller completed the command with an error.
    #[error(transparent)]
    Command(#[from] CommandError),
    /// The command's data does not match its digest. The connection remains usable.
    #[error("data digest mismatch")]
    DataDigest,
    /// The controller returned an invalid response to an admin command.
    #[error("controller protocol violation: {0}")]
    Protocol(#[from] ProtocolError),
    /// The controller reports a fatal status (CSTS.CFS).
    #[error("the controller reports a fatal status")]
    ControllerFatal,
    /// A parameter is outside the supported range.
    #[error("invalid {parameter}: {value} (maximum {max})")]
    Limit { parameter: &'static str, value: u64, max: u64 },
    /// The namespace does not exist or is inactive.
    #[error("namespace {0} is not active")]
    NoNamespace(Nsid),
    /// The controller requires authentication, but the host has no key.
    #[error("the controller requires authentication, but this host has no DH-HMAC-CHAP key")]
    AuthenticationRequired,
    /// The controller requires secure channel concatenation, which this host has not enabled.
    #[error("the controller requires secure channel concatenation")]
    ConcatenationRequired,
    /// This host requires secure channel concatenation, but the controller does not request authentication.
    #[error("secure channel concatenation failed: the controller has no key for this host")]
    ConcatenationUnavailable,
    /// The host has a controller key, but the controller does not use authentication and so cannot be verified.
    #[error("failed to verify the controller: it does not use authentication for this host")]
    ControllerNotAuthenticated,
    /// A DH-HMAC-CHAP transaction failed.
    #[error("authentication failed: {0}")]
    Authentication(#[from] HostFailure),
    /// A path leads to a different namespace than the session's other paths.
    #[error("namespace {nsid} at {address} does not match the namespace on the other paths")]
    NamespaceMismatch { address: SocketAddr, nsid: Nsid },
    /// No path to the namespace could be used in time.
    #[error("no usable path to the namespace within {limit:?}: {}", paths.join("; "))]
    NoPath {
        limit: Duration,
        /// The address and the problem of each path.
        paths: Vec<String>,
    },
    /// The discovery log kept changing while it was read.
    #[error("the discovery log changed {0} times while it was read")]
    DiscoveryUnstable(u32),
}

impl HostError {
    /// Returns whether recovery requires a new association.
    #[must_use]
    pub const fn is_lost(&self) -> bool {
        matches!(self, Self::ConnectionLost { .. } | Self::Connect { .. } | Self::TimedOut { .. })
    }

    /// Returns the status if the controller completed the command with an error.
    #[must_use]
    pub const fn status(&self) -> Option<Status> {
        match self {
            Self::Command(error) => Some(error.status()),
            _ => None,
        }
    }

    /// Returns whether a retry may succeed, later or on a new association.
    pub(crate) fn is_retryable(&self) -> bool {
        match self {
            // The controller was removed before this I/O queue connected. A new association gets a new controller.
            Self::Command(error)
                if error.status() == Status::CONNECT_INVALID_PARAMETERS
                    && error.result == u64::from(InvalidParameter::CNTLID.dw0()) =>
            {
                true
            }
            Self::Command(error) => !error.dnr(),
            Self::DataDigest | Self::ControllerFatal => true,
            other => other.is_lost(),
        }
    }

    /// Returns whether the target does not currently export the subsystem or namespace.
    pub(crate) fn is_not_found(&self) -> bool {
        match self {
            Self::Command(error) => match error.status() {
                Status::CONNECT_INVALID_PARAMETERS => {
                    error.result == u64::from(InvalidParameter::SUBNQN.dw0())
                }
                status => status == Status::INVALID_NAMESPACE_OR_FORMAT,
            },
            // A target has no key for a subsystem that it does not export.
            other => matches!(other, Self::NoNamespace(_) | Self::Tls { .. }),
        }
    }

    /// Returns whether the error is specific to the path, so that another path may succeed.
    pub(crate) fn is_path_error(&self) -> bool {
        let is_path_status =
            |status: Status| status.is_path_related() || status == Status::ABORTED_SQ_DELETION;
        self.is_lost() || self.status().is_some_and(is_path_status)
    }
}

/// Why a connection ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DisconnectReason {
    /// The host closed the connection.
    #[error("closed by this host")]
    Closed,
    /// The controller closed the connection.
    #[error("closed by the controller")]
    ClosedByPeer,
    /// The controller sent a termination request.
    #[error("terminated by the controller: {reason:?}, information {information:#x}")]
    Terminated {
        /// FES, if it is a defined one.
        reason: Option<FatalErrorStatus>,
        /// FEI.
        information: u32,
    },
    /// The host terminated the connection after a protocol violation.
    #[error("controller protocol violation: {0}")]
    Protocol(ProtocolError),
    /// The kernel reported an error.
    #[error("{0}")]
    Io(io::ErrorKind),
    #[error("command timed out after {0:?}")]
    CommandTimeout(Duration),
    #[error("Keep Alive timed out after {0:?}")]
    KeepAlive(Duration),
    /// Another connection to the same controller was lost, and the controller with it.
    #[error("another connection of the association was lost")]
    Association,
}

#[cfg(test)]
mod tests {
    use ashlar_nvme::opcode::FABRICS;
    use ashlar_nvme::status::Retry;

    use super::*;

    #[test]
    fn status_name_depends_on_opcode() {
        let field = StatusField::new(Status::CONNECT_INVALID_PARAMETERS, Retry::Futile);
        let message = |opcode| CommandError { field, result: 0, opcode }.to_string();
        let connect = message(FABRICS);
        let write = message(1);
        assert!(
            connect.starts_with("command 7fh failed: Connect Invalid Parameters (status 1h/82h"),
            "{connect}"
        );
        assert!(write.starts_with("command 01h failed: Attempted Write to Read Only Range"), "{write}");
    }
}
