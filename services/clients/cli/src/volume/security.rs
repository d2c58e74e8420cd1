//! The security mechanisms that a volume requires, as options and as text.

use ashlar_client::exit::{Failure, Outcome};
use ashlar_proto::v1::RequiredSecurity;
use clap::ValueEnum;

/// A value of `--require`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Mechanism {
    /// DH-HMAC-CHAP
    Authentication,
    /// TLS 1.3, with a TLS key or by secure concatenation
    Tls,
    /// Only hosts that have keys must use them
    None,
}

/// The update mask for `--require`, which replaces all requirements.
pub(super) const FIELDS: &[&str] = &["required_security.authentication", "required_security.tls"];

/// Converts the values of `--require`. As in the API's responses, no requirement is `None`.
pub(super) fn required(mechanisms: &[Mechanism]) -> Outcome<Option<RequiredSecurity>> {
    let required = RequiredSecurity {
        authentication: mechanisms.contains(&Mechanism::Authentication),
        tls: mechanisms.contains(&Mechanism::Tls),
    };
    if required == RequiredSecurity::default() {
        return Ok(None);
    }
    if mechanisms.contains(&Mechanism::None) {
        return Err(Failure::usage("parsing --require", "`none` cannot be combined with a mechanism")
            .hint("specify either `none`, or one or both of `authentication` and `tls`"));
    }
    Ok(Some(required))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn none_excludes_the_mechanisms() {
        assert!(matches!(required(&[Mechanism::None]), Ok(None)));
        for mechanism in [Mechanism::Authentication, Mechanism::Tls] {
            assert!(matches!(required(&[mechanism]), Ok(Some(_))));
            assert!(required(&[Mechanism::None, mechanism]).is_err());
        }
    }
}
