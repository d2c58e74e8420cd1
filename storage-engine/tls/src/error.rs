//! Failures of the record layer, and the alerts that report them to the peer (RFC 8446 §6).

pub(crate) const CLOSE_NOTIFY: u8 = 0;
pub(crate) const USER_CANCELED: u8 = 90;

/// Why no more records can be received or sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TlsError {
    /// The peer sent `close_notify`.
    #[error("connection closed by peer")]
    Closed,
    /// The peer sent an error alert with this description.
    #[error("received TLS alert {0}")]
    Alert(u8),
    /// A record could not be decrypted.
    #[error("TLS record authentication failed: modified in transit or wrong key")]
    BadRecordMac,
    /// A record is longer than the protocol allows.
    #[error("TLS record is too long")]
    RecordOverflow,
    /// A record or message is not allowed at this point.
    #[error("unexpected TLS message: {0}")]
    UnexpectedMessage(&'static str),
    /// A message has the wrong length.
    #[error("malformed TLS message: {0}")]
    Decode(&'static str),
    /// A field has an undefined value.
    #[error("invalid TLS parameter: {0}")]
    IllegalParameter(&'static str),
    /// A local operation failed.
    #[error("failed to {0}")]
    Internal(&'static str),
}

impl TlsError {
    /// Returns the description of the alert with which to close the connection, or `None` if none may be sent.
    pub(crate) fn alert(self) -> Option<u8> {
        match self {
            Self::Closed => Some(CLOSE_NOTIFY),
            Self::Alert(_) => None,
            Self::UnexpectedMessage(_) => Some(10),
            Self::BadRecordMac => Some(20),
            Self::RecordOverflow => Some(22),
            Self::IllegalParameter(_) => Some(47),
            Self::Decode(_) => Some(50),
            Self::Internal(_) => Some(80),
        }
    }
}
