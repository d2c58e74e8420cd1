//! The reasons for which a controller refuses a host, as counted and logged.

use openssl::error::ErrorStack;

use super::group::ExchangeError;
use super::message::Explanation;
use crate::policy::Violation;

/// The reason why a host failed to authenticate, or lost its connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum Failure {
    /// The response matches none of the host's keys. A replayed response fails this way too.
    #[error("the host used a wrong or revoked key")]
    WrongKey,
    /// See [`Violation::NoKey`].
    #[error("no key is configured for the host")]
    NoKey,
    /// The host requested bidirectional authentication, but the controller has no key.
    #[error("the host asked the controller to authenticate, but no controller key is configured")]
    NoControllerKey,
    /// The host sent a failure message.
    #[error("the host rejected the controller; check its controller key")]
    RejectedByHost,
    /// The host offered no acceptable protocol, hash function, group or secure channel.
    #[error("the host offered no acceptable hash function, DH group or secure channel")]
    Unsupported,
    /// A message was malformed or out of sequence.
    #[error("the host sent an invalid message")]
    InvalidMessage,
    /// The host disconnected or sent other commands instead of authenticating.
    #[error("the host did not authenticate; check that it has a key")]
    Abandoned,
    /// The host did not finish in time.
    #[error("the host did not finish authenticating in time")]
    Timeout,
    /// See [`crate::Overloaded`].
    #[error("too many key exchanges are waiting")]
    Overloaded,
    /// See [`Violation::TlsRequired`].
    #[error("the host must use TLS")]
    TlsRequired,
    /// See [`crate::tls::TlsHandshakeError`].
    #[error("the TLS handshake failed")]
    TlsHandshake,
    /// Connect contradicts the PSK identity.
    #[error("Connect names another host or subsystem than the TLS PSK identity")]
    TlsIdentity,
    /// An established connection received an invalid record or an error alert.
    #[error("the host sent an invalid TLS record")]
    TlsRecord,
    /// An established connection does not satisfy a new policy.
    #[error("the connection no longer satisfies the security policy")]
    Revoked,
    /// OpenSSL failed.
    #[error("a cryptographic operation failed")]
    Internal,
    /// See [`Violation::WrongAddress`].
    #[error("the host's attachment is not bound to this address")]
    WrongAddress,
}

impl Failure {
    /// All reasons, in the order of their discriminants.
    pub const ALL: [Self; 16] = [
        Self::WrongKey,
        Self::NoKey,
        Self::NoControllerKey,
        Self::RejectedByHost,
        Self::Unsupported,
        Self::InvalidMessage,
        Self::Abandoned,
        Self::Timeout,
        Self::Overloaded,
        Self::TlsRequired,
        Self::TlsHandshake,
        Self::TlsIdentity,
        Self::TlsRecord,
        Self::Revoked,
        Self::Internal,
        Self::WrongAddress,
    ];

    /// Returns the metric label value.
    pub const fn name(self) -> &'static str {
        match self {
            Self::WrongKey => "wrong_key",
            Self::NoKey => "no_key",
            Self::NoControllerKey => "no_controller_key",
            Self::RejectedByHost => "rejected_by_host",
            Self::Unsupported => "unsupported",
            Self::InvalidMessage => "invalid_message",
            Self::Abandoned => "abandoned",
            Self::Timeout => "timeout",
            Self::Overloaded => "overloaded",
            Self::TlsRequired => "tls_required",
            Self::TlsHandshake => "tls_handshake",
            Self::TlsIdentity => "tls_identity",
            Self::TlsRecord => "tls_record",
            Self::Revoked => "revoked",
            Self::Internal => "internal",
            Self::WrongAddress => "wrong_address",
        }
    }
}

impl From<Violation> for Failure {
    fn from(violation: Violation) -> Self {
        match violation {
            Violation::TlsRequired => Self::TlsRequired,
            Violation::NoKey => Self::NoKey,
            Violation::WrongAddress => Self::WrongAddress,
            Violation::NotAuthenticated | Violation::TlsKeyRemoved => Self::Revoked,
        }
    }
}

/// A failure, with the explanation that the host receives.
#[derive(Debug, Clone, Copy)]
pub(super) struct Refusal(pub(super) Failure, pub(super) Explanation);

impl From<Explanation> for Refusal {
    fn from(explanation: Explanation) -> Self {
        let failure = match explanation {
            Explanation::Failed => Failure::WrongKey,
            Explanation::IncorrectPayload | Explanation::IncorrectMessage => Failure::InvalidMessage,
            Explanation::ProtocolUnusable
            | Explanation::ConcatenationMismatch
            | Explanation::HashUnusable
            | Explanation::GroupUnusable => Failure::Unsupported,
        };
        Self(failure, explanation)
    }
}

impl From<ExchangeError> for Refusal {
    fn from(error: ExchangeError) -> Self {
        match error {
            ExchangeError::InvalidValue => Explanation::IncorrectPayload.into(),
            ExchangeError::Library => Self(Failure::Internal, Explanation::Failed),
        }
    }
}

impl From<ErrorStack> for Refusal {
    fn from(error: ErrorStack) -> Self {
        ExchangeError::from(error).into()
    }
}
