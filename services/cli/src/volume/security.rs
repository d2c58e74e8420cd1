//! The security mechanisms that a volume requires, as options and as text.

use ashlar_proto::v1::RequiredSecurity;
use clap::ValueEnum;

/// A value of `--require`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Mechanism {
    /// DH-HMAC-CHAP
    Authentication,
    /// Only hosts that have keys must use them
    None,
}

/// The update mask for `--require`, which replaces all requirements.
pub(super) const FIELDS: &[&str] = &["required_security.authentication"];

/// Converts the values of `--require`. As in the API's responses, no requirement is `None`.
pub(super) fn required(mechanisms: &[Mechanism]) -> Option<RequiredSecurity> {
    let required = RequiredSecurity { authentication: mechanisms.contains(&Mechanism::Authentication) };
    (required != RequiredSecurity::default()).then_some(required)
}

/// Names the required mechanisms, if there are any.
pub(super) fn describe(required: Option<RequiredSecurity>) -> Option<&'static str> {
    required?.authentication.then_some("authentication")
}
