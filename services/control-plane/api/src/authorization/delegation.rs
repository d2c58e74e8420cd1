//! Calls that a web console makes in the name of a user (decision 85).
//!
//! The console connects with its own credential and sends the user's [`Delegation`] with each call. The node keeps no
//! sessions: it verifies the signature and looks up both credentials every time, in its local state.

use std::time::{Duration, SystemTime};

use ashlar_control::credentials::{Credential, CredentialRole};
use ashlar_proto::delegation::{DELEGATION_HEADER, Delegation};
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::CreateVolumeRequest;
use axum::http::HeaderMap;
use ring::signature::{ECDSA_P256_SHA256_ASN1, ECDSA_P384_SHA384_ASN1, UnparsedPublicKey};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::server::ParsedCertificate;
use tonic::{Request, Status};

/// How far the user's clock may be ahead. Without a limit, a delegation could be dated to last for years.
const CLOCK_SKEW_MAX: Duration = Duration::from_mins(5);

/// The DER encoding of a P-256 SubjectPublicKeyInfo, up to the uncompressed point (RFC 5480).
const P256_KEY_PREFIX: &[u8] =
    b"\x30\x59\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07\x03\x42\x00";

/// The same for P-384.
const P384_KEY_PREFIX: &[u8] =
    b"\x30\x76\x30\x10\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x05\x2b\x81\x04\x00\x22\x03\x62\x00";

/// A request has this extension if, and only if, its delegation has been verified.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Delegated;

pub(crate) fn invalid(cause: impl std::fmt::Display) -> Status {
    Reason::BadCredential.status(format!("invalid login: {cause}"))
}

/// Returns the delegation of a request, unverified.
pub(crate) fn from_headers(headers: &HeaderMap) -> Result<Option<Delegation>, Status> {
    let token = headers.get(DELEGATION_HEADER);
    token.map(|token| Delegation::parse(token.as_bytes()).map_err(invalid)).transpose()
}

/// The refusal of a delegation from a caller that is not a console.
pub(crate) fn not_a_console() -> Status {
    Reason::NotAllowed.status(
        "only a credential with the role console can act for users; create one with \
         `ashlar credential create NAME FILE --role console`, and start the console with `--api FILE`",
    )
}

/// Checks that a delegation is valid at `now`, and signed with the key of its certificate.
pub(crate) fn verify(delegation: &Delegation, now: SystemTime) -> Result<(), Status> {
    let terms = delegation.terms();
    if now >= terms.expires_at {
        return Err(invalid("it has expired"));
    }
    if terms.issued_at > now + CLOCK_SKEW_MAX {
        return Err(invalid("it is dated in the future; check the clock of the machine that created it"));
    }
    let certificate = CertificateDer::from(&*terms.certificate);
    let certificate = ParsedCertificate::try_from(&certificate).map_err(invalid)?;
    let key = certificate.subject_public_key_info();
    let key = if let Some(point) = key.strip_prefix(P256_KEY_PREFIX) {
        UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, point)
    } else if let Some(point) = key.strip_prefix(P384_KEY_PREFIX) {
        UnparsedPublicKey::new(&ECDSA_P384_SHA384_ASN1, point)
    } else {
        return Err(invalid(
            "the key is neither P-256 nor P-384; use a credential from `ashlar credential create`",
        ));
    };
    key.verify(&delegation.signed_message(), delegation.signature())
        .map_err(|_| invalid("the signature is wrong"))
}

/// Returns the user's credential, limited to the project of the console if that has one.
pub(crate) fn restrict(user: Credential, console: &Credential) -> Result<Credential, Status> {
    // The other roles belong to programs, and depend on restrictions that the console does not know.
    if !matches!(user.role, CredentialRole::Admin | CredentialRole::Viewer) {
        let text =
            format!("role {} cannot log in to a console; use an admin or viewer credential", user.role);
        return Err(Reason::NotAllowed.status(text));
    }
    if let (Some(own), Some(served)) = (&user.project, &console.project)
        && own != served
    {
        return Err(Reason::NotAllowed.status(format!("this console does not serve project {own}")));
    }
    let project = user.project.clone().or_else(|| console.project.clone());
    Ok(Credential { project, ..user })
}

/// The refusal of something that a user can only do directly. `action` is a verb phrase.
pub(crate) fn refusal(action: &str) -> Status {
    Reason::NotAllowed.status(format!("a console cannot {action}; use the `ashlar` command"))
}

pub(crate) fn is_delegated<T>(request: &Request<T>) -> bool {
    request.extensions().get::<Delegated>().is_some()
}

/// Keeps a console from giving hosts access to existing data by way of a clone or a restore.
pub(crate) fn check_copy<T>(request: &Request<T>, copy: Option<&CreateVolumeRequest>) -> Result<(), Status> {
    let admits_hosts = copy.is_some_and(|copy| copy.allow_any_host || !copy.host_nqns.is_empty());
    if admits_hosts && is_delegated(request) {
        return Err(refusal("give hosts access to a copy"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use ashlar_proto::delegation::Terms;
    use rcgen::{CertificateParams, KeyPair, SigningKey as _};
    use uuid::Uuid;

    use super::*;

    const LIFETIME: Duration = Duration::from_hours(1);

    fn issued_at() -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000)
    }

    /// Returns a delegation with the certificate of `owner`.
    fn delegation(owner: &KeyPair, sign: impl FnOnce(&[u8]) -> Result<Vec<u8>, rcgen::Error>) -> Delegation {
        let certificate = CertificateParams::default().self_signed(owner).expect("sign certificate");
        let terms = Terms {
            certificate: certificate.der().to_vec(),
            audience: "https://console".to_owned(),
            nonce: Uuid::nil(),
            issued_at: issued_at(),
            expires_at: issued_at() + LIFETIME,
        };
        Delegation::parse(terms.sign(sign).expect("sign terms").as_bytes()).expect("parse token")
    }

    #[test]
    fn delegation_is_valid_only_during_its_lifetime() {
        let key = KeyPair::generate().expect("generate key");
        let delegation = delegation(&key, |message| key.sign(message));
        let is_valid = |now| verify(&delegation, now).is_ok();
        let second = Duration::from_secs(1);
        assert!(!is_valid(issued_at() - CLOCK_SKEW_MAX - second));
        assert!(is_valid(issued_at() - CLOCK_SKEW_MAX));
        assert!(is_valid(issued_at() + LIFETIME - second));
        assert!(!is_valid(issued_at() + LIFETIME));
    }

    #[test]
    fn both_curves_are_accepted() {
        for algorithm in [&rcgen::PKCS_ECDSA_P256_SHA256, &rcgen::PKCS_ECDSA_P384_SHA384] {
            let key = KeyPair::generate_for(algorithm).expect("generate key");
            verify(&delegation(&key, |message| key.sign(message)), issued_at()).expect("verify delegation");
        }
    }

    #[test]
    fn signature_must_be_by_the_owner_and_cover_the_context() {
        let owner = KeyPair::generate().expect("generate key");
        let other = KeyPair::generate().expect("generate key");
        let without_context = |message: &[u8]| {
            let terms = message.splitn(2, |byte| *byte == 0).nth(1).expect("context ends with a zero byte");
            owner.sign(terms)
        };
        for forged in [delegation(&owner, |message| other.sign(message)), delegation(&owner, without_context)]
        {
            let refusal = verify(&forged, issued_at()).expect_err("the signature is forged");
            assert_eq!(refusal.message(), "invalid login: the signature is wrong");
        }
    }

    #[test]
    fn projects_of_the_user_and_of_the_console_both_apply() {
        let credential = |role, project: Option<&str>| Credential {
            certificate: String::new(),
            role,
            expires_at_ms: 0,
            ttl_s: 0,
            host: None,
            project: project.map(str::to_owned),
        };
        let limit = |user, console| {
            let user = credential(CredentialRole::Admin, user);
            restrict(user, &credential(CredentialRole::Console, console)).ok().map(|both| both.project)
        };
        let red = Some(Some("red".to_owned()));
        assert_eq!(limit(None, None), Some(None));
        assert_eq!(limit(Some("red"), None), red);
        assert_eq!(limit(None, Some("red")), red);
        assert_eq!(limit(Some("red"), Some("red")), red);
        assert_eq!(limit(Some("red"), Some("green")), None);
    }
}
