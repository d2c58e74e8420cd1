//! PSK identities, and the derivation of a TLS PSK from a configured key (NVMe-TCP 1.0 §3.6.1.3, §3.6.1.4; TP 8018).
//!
//! The configured key is bound to the host NQN, which yields the retained PSK. That is bound to the identity, which
//! yields the TLS PSK. An identity is `NVMe0RHH HOST SUBSYSTEM` or, in version 1, `NVMe1RHH HOST SUBSYSTEM DIGEST`,
//! where `HH` is the hash function and the digest identifies the retained PSK. A generated PSK takes the place of the
//! retained PSK, with `G` instead of `R`.

use ashlar_nvme::Nqn;
use ashlar_tls::CipherSuite;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use openssl::error::ErrorStack;
use openssl::md::{Md, MdRef};
use openssl::md_ctx::MdCtx;
use openssl::pkey::{Id, PKey};
use openssl::pkey_ctx::PkeyCtx;
use zeroize::Zeroizing;

use crate::dhchap::Parties;
use crate::keys::Hash;
use crate::policy::TlsCredential;

/// The format of an identity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Version {
    WithoutDigest = 0,
    WithDigest = 1,
}

/// Extracts the fields that select a key. The others are checked by comparing with [`Psk::identity`].
pub(super) fn parse_identity(identity: &[u8]) -> Option<(Parties, Version)> {
    let mut fields = std::str::from_utf8(identity).ok()?.split(' ');
    let version = match fields.next()?.strip_prefix("NVMe")?.as_bytes().first()? {
        b'0' => Version::WithoutDigest,
        b'1' => Version::WithDigest,
        _ => return None,
    };
    let host = Nqn::parse(fields.next()?).ok()?;
    let subsystem = Nqn::parse(fields.next()?).ok()?;
    Some((Parties { host, subsystem }, version))
}

/// How the input of HKDF-Expand-Label is encoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LabelEncoding {
    /// As in RFC 8446 §7.1. Used by nvme-cli 2.16.
    Standard,
    /// With a little-endian length and no length prefixes. Used by nvme-cli 2.13, and by later versions with
    /// `--compat`.
    Compat,
}

/// A key for the handshake.
#[derive(Clone)]
pub(super) struct Psk {
    pub(super) identity: String,
    pub(super) suite: CipherSuite,
    pub(super) key: Zeroizing<Vec<u8>>,
}

impl Psk {
    /// Derives the TLS PSK. Returns `None` for an identity of version 0 that is too long to be an HKDF context.
    pub(super) fn derive(
        credential: &TlsCredential,
        parties: &Parties,
        version: Version,
        encoding: LabelEncoding,
    ) -> Result<Option<Self>, ErrorStack> {
        let Parties { host, subsystem } = parties;
        let (input, kind) = match credential {
            TlsCredential::Configured(key) => (key, 'R'),
            TlsCredential::Generated { key, .. } => (key, 'G'),
        };
        let secret = input.expose_bytes();
        let by_length = if secret.len() == Hash::Sha384.length() { Hash::Sha384 } else { Hash::Sha256 };
        let hash = input.transform().unwrap_or(by_length);
        let (digest, suite) = match hash {
            Hash::Sha256 => (Md::sha256(), CipherSuite::Aes128GcmSha256),
            Hash::Sha384 | Hash::Sha512 => (Md::sha384(), CipherSuite::Aes256GcmSha384),
        };
        let retained = match input.transform() {
            Some(_) => hkdf(digest, secret, "HostNQN", host.as_str(), encoding)?,
            None => Zeroizing::new(secret.to_vec()),
        };
        let mut identity = format!("NVMe{}{kind}{:02} {host} {subsystem}", version as u8, hash as u8);
        let context = match version {
            Version::WithoutDigest if identity.len() > usize::from(u8::MAX) => return Ok(None),
            Version::WithoutDigest => identity.clone(),
            Version::WithDigest => {
                let digest = hmac(digest, &retained, &format!("{host} {subsystem} NVMe-over-Fabrics"))?;
                let digest = STANDARD.encode(digest);
                identity = format!("{identity} {digest}");
                format!("{:02} {digest}", hash as u8)
            }
        };
        let key = hkdf(digest, &retained, "nvme-tls-psk", &context, encoding)?;
        Ok(Some(Self { identity, suite, key }))
    }
}

fn hmac(digest: &MdRef, key: &[u8], message: &str) -> Result<Vec<u8>, ErrorStack> {
    let mut context = MdCtx::new()?;
    let key = PKey::hmac(key)?;
    let mut mac = Vec::new();
    context.digest_sign_init(Some(digest), &key)?;
    context.digest_sign_to_vec(message.as_bytes(), &mut mac)?;
    Ok(mac)
}

/// HKDF-Extract without a salt, then HKDF-Expand-Label to the length of `key`. `context` has at most 255 bytes.
fn hkdf(
    digest: &MdRef,
    key: &[u8],
    label: &str,
    context: &str,
    encoding: LabelEncoding,
) -> Result<Zeroizing<Vec<u8>>, ErrorStack> {
    let len = key.len() as u16;
    let label = format!("tls13 {label}").into_bytes();
    let context = context.as_bytes();
    let info = match encoding {
        LabelEncoding::Standard => {
            [&len.to_be_bytes()[..], &[label.len() as u8], &label, &[context.len() as u8], context].concat()
        }
        LabelEncoding::Compat => [&len.to_le_bytes()[..], &label, context].concat(),
    };
    let mut derivation = PkeyCtx::new_id(Id::HKDF)?;
    derivation.derive_init()?;
    derivation.set_hkdf_md(digest)?;
    derivation.set_hkdf_key(key)?;
    derivation.add_hkdf_info(&info)?;
    let mut derived = Zeroizing::new(vec![0; key.len()]);
    derivation.derive(Some(&mut derived))?;
    Ok(derived)
}
