//! Tests of the key derivation against nvme-cli, and of both sides of the handshake against each other.

use ashlar_nvme::Nqn;
use ashlar_tls::{HEADER_BYTES, Role, Session, TRAILER_BYTES, record_bytes};

use super::engine::Engine;
use super::psk::LabelEncoding::{Compat, Standard};
use super::psk::Psk;
use super::psk::Version::{WithDigest, WithoutDigest};
use super::{Accepted, ServerHandshake, TlsHandshakeError};
use crate::dhchap::Parties;
use crate::keys::TlsKey;
use crate::policy::TlsCredential;

/// The bytes 0, 1, 2 and so on: without a transform, with SHA-256 and with SHA-384.
const KEYS: [&str; 3] = [
    "NVMeTLSkey-1:00:AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh+KfiaR:",
    "NVMeTLSkey-1:01:AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh+KfiaR:",
    "NVMeTLSkey-1:02:AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8gISIjJCUmJygpKissLS4vcSEgBQ==:",
];

fn keys() -> [TlsCredential; 3] {
    KEYS.map(|key| TlsCredential::Configured(key.parse().expect("parse key")))
}

fn identity() -> Parties {
    let nqn = |name| Nqn::parse(&format!("nqn.2014-08.io.ashlar:{name}")).expect("parse NQN");
    Parties { host: nqn("host"), subsystem: nqn("db") }
}

fn derive(key: &TlsCredential, version: super::psk::Version, encoding: super::psk::LabelEncoding) -> Psk {
    Psk::derive(key, &identity(), version, encoding).expect("derive PSK").expect("identity is short")
}

/// The expected values are the start of what `nvme check-tls-key --insert` of versions 2.13 and 2.16 passes to the
/// kernel's keyring: the PSK for version 0, and the digest and the PSK for version 1.
#[test]
fn derivation_matches_nvme_cli() {
    let [plain, sha256, sha384] = keys();
    for (key, encoding, hash, psk_v0, digest, psk_v1) in [
        (&plain, Compat, 1, 0xa56f_7459_cb28_8bf0, "ZTqvJ4CFPICSa+zG", 0xc5a4_c2c0_95cd_4091),
        (&sha256, Compat, 1, 0xbe6e_e3eb_5fa0_894a, "yoAqo/cTullnEyKW", 0x64a4_3fa9_4867_8b96),
        (&sha384, Compat, 2, 0x0f13_bf80_dca0_2897, "u6EFzzi8asKpEuDA", 0x4095_71db_1eee_fe69),
        (&plain, Standard, 1, 0xa904_affe_efd8_4480, "ZTqvJ4CFPICSa+zG", 0x38f3_ffff_bdc5_1f7a),
        (&sha256, Standard, 1, 0x8d57_71af_e68c_94f3, "L3360qla7dLKzxuj", 0x8380_27af_2b11_87d2),
        (&sha384, Standard, 2, 0xcd16_87bc_0466_7de9, "ctkx2T2WW8KvdvYY", 0x0e72_3e3d_2aec_3061),
    ] {
        let v0 = derive(key, WithoutDigest, encoding);
        let v1 = derive(key, WithDigest, encoding);
        let names = "nqn.2014-08.io.ashlar:host nqn.2014-08.io.ashlar:db";
        assert_eq!(v0.identity, format!("NVMe0R0{hash} {names}"));
        assert!(v1.identity.starts_with(&format!("NVMe1R0{hash} {names} {digest}")), "{}", v1.identity);
        assert_eq!(v0.key[..8], u64::to_be_bytes(psk_v0));
        assert_eq!(v1.key[..8], u64::to_be_bytes(psk_v1));
        assert_eq!(v1.key.len(), 16 + 16 * hash);
    }
}

fn split(mut bytes: &[u8]) -> Vec<Vec<u8>> {
    let mut records = Vec::new();
    while let Some(len) = record_bytes(bytes).expect("parse header")
        && let Some(record) = bytes.split_off(..len)
    {
        records.push(record.to_vec());
    }
    records
}

/// Runs a handshake, with the ClientHello split into two records.
fn handshake(psk: Psk, server_keys: &[TlsCredential]) -> Result<(Session, Accepted), TlsHandshakeError> {
    let mut client = Engine::new(Role::Client, Some(psk))?;
    let mut server = ServerHandshake::default();
    let mut serve = |record: &[u8]| server.step(record, |_| server_keys.to_vec());
    let record = |content: &[u8]| [&[22, 3, 1][..], &(content.len() as u16).to_be_bytes(), content].concat();
    let client_hello = client.step(&[]).output;
    let (first, second) = client_hello[HEADER_BYTES..].split_at(50);
    assert!(serve(&record(first)).result?.is_none());
    let reply = serve(&record(second));
    let finished =
        split(&reply.output).iter().map(|record| client.step(record)).last().expect("server replies");
    assert_eq!(reply.result.is_err(), finished.result.is_err(), "the client learns of a failure");
    reply.result?;
    let accepted = split(&finished.output).iter().map(|record| serve(record)).last().expect("client replies");
    assert!(accepted.output.is_empty(), "no session tickets");
    Ok((finished.result?.expect("client is done"), accepted.result?.expect("server is done")))
}

#[test]
fn every_variant_of_every_configured_key_is_accepted() {
    for key in keys() {
        for (version, encoding) in
            [(WithoutDigest, Standard), (WithoutDigest, Compat), (WithDigest, Standard), (WithDigest, Compat)]
        {
            let (client, accepted) = handshake(derive(&key, version, encoding), &keys()).expect("handshake");
            assert_eq!(accepted.identity, identity());
            assert_eq!(accepted.key, key);
            let (client_encryptor, client_decryptor) = client.into_halves().expect("derive keys");
            let (server_encryptor, server_decryptor) = accepted.session.into_halves().expect("derive keys");
            for (mut encryptor, mut decryptor) in
                [(client_encryptor, server_decryptor), (server_encryptor, client_decryptor)]
            {
                let mut record = [7; HEADER_BYTES + 3 + TRAILER_BYTES];
                encryptor.encrypt(&mut record).expect("encrypt record");
                assert_eq!(decryptor.decrypt_all(&mut record).content_bytes, 3);
            }
        }
    }
}

#[test]
fn wrong_and_missing_keys_are_rejected() {
    let other = [TlsCredential::Configured(TlsKey::generate().expect("generate key"))];
    let [_, key, _] = keys();
    let failure = |psk, keys| handshake(psk, keys).expect_err("handshake fails");
    let v0 = derive(&key, WithoutDigest, Standard);
    let v1 = derive(&key, WithDigest, Standard);
    assert_eq!(failure(v1.clone(), &[]), TlsHandshakeError::UnknownIdentity(identity()));
    assert_eq!(failure(v1.clone(), &other), TlsHandshakeError::UnknownIdentity(identity()));
    assert!(matches!(failure(v0, &other), TlsHandshakeError::Rejected(..)));
    let copied_identity = Psk { identity: derive(&other[0], WithDigest, Standard).identity, ..v1.clone() };
    assert!(matches!(failure(copied_identity, &other), TlsHandshakeError::Rejected(..)));
    assert_eq!(failure(Psk { identity: "client".to_owned(), ..v1 }, &other), TlsHandshakeError::NoIdentity);
}

#[test]
fn replayed_handshake_is_rejected() {
    let [_, key, _] = keys();
    let mut client =
        Engine::new(Role::Client, Some(derive(&key, WithDigest, Standard))).expect("start client");
    let client_hello = client.step(&[]).output;
    let mut original = ServerHandshake::default();
    let mut victim = ServerHandshake::default();
    let finished = client.step(&original.step(&client_hello, |_| vec![key.clone()]).output).output;
    assert!(matches!(victim.step(&client_hello, |_| vec![key.clone()]).result, Ok(None)));
    assert!(matches!(original.step(&finished, |_| Vec::new()).result, Ok(Some(_))));
    assert!(victim.step(&finished, |_| Vec::new()).result.is_err());
}

#[test]
fn tls_1_2_is_rejected() {
    /// The level `fatal`, and the alert `protocol_version`.
    const ALERT: [u8; 2] = [2, 70];
    // A ClientHello without extensions that offers TLS_PSK_WITH_AES_128_GCM_SHA256.
    let headers = [22, 3, 1, 0, 45, 1, 0, 0, 41, 3, 3];
    let client_hello = [&headers[..], &[7; 32], &[0, 0, 2, 0x00, 0xA8, 1, 0]].concat();
    let step = ServerHandshake::default().step(&client_hello, |_| keys().to_vec());
    assert!(step.result.is_err());
    assert!(step.output.ends_with(&ALERT), "{:?}", step.output);
}

/// Without one, whoever learns the PSK could decrypt recorded connections.
#[test]
fn handshake_has_a_key_exchange() {
    /// The start of the extension `key_share` in a ServerHello, for X25519 (RFC 8446 §4.2.8).
    const KEY_SHARE: [u8; 8] = [0, 51, 0, 36, 0, 29, 0, 32];
    let [_, key, _] = keys();
    let mut client =
        Engine::new(Role::Client, Some(derive(&key, WithDigest, Standard))).expect("start client");
    let reply = ServerHandshake::default().step(&client.step(&[]).output, |_| vec![key.clone()]);
    let server_hello = &split(&reply.output)[0];
    assert!(server_hello.windows(KEY_SHARE.len()).any(|bytes| bytes == KEY_SHARE), "{server_hello:?}");
}

#[test]
fn endless_client_hello_is_rejected() {
    let mut server = ServerHandshake::default();
    assert!(server.step(&[22, 3, 1, 0, 4, 1, 0, 1, 0], |_| Vec::new()).result.is_ok());
    assert!(
        (0..super::engine::RECORDS_MAX)
            .any(|_| server.step(&[22, 3, 1, 0, 1, 3], |_| Vec::new()).result.is_err())
    );
}
