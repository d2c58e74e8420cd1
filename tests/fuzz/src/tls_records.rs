//! Sends correctly encrypted TLS records with arbitrary contents, and forged ones, to the record layer.
//!
//! The input is a byte for the role and the size of each read, and a list of records: flags and a string, which is the
//! inner plaintext. The receiver must deliver only a prefix of the application data that precedes any forgery.

use ashlar_tls::{CipherSuite, KeyLimit, Role, Session, TrafficSecret};
use ring::aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::hmac;

use crate::input::{Input, string};
use crate::outcome::Outcome;

/// The string is sent as it is.
const FORGED: u8 = 1;
/// The sender changes its key after the record.
const UPDATE_KEY: u8 = 2;
/// The record is close to the maximum size.
const LARGE: u8 = 4;

const APPLICATION_DATA: u8 = 23;
const SECRET: [u8; 32] = [7; 32];

/// The sending side of `TLS_AES_128_GCM_SHA256`, written independently of the record layer (RFC 8446 §5.2, §7.3).
struct Sender {
    secret: Vec<u8>,
    sequence: u64,
}

impl Sender {
    /// HKDF-Expand-Label without a context, for at most one hash of output.
    fn expand(&self, label: &str, len: u8) -> Vec<u8> {
        let info = [&[0, len], &string(format!("tls13 {label}").as_bytes())[..], &[0, 1]].concat();
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.secret), &info).as_ref()[..len.into()].to_vec()
    }

    fn encrypt(&mut self, mut inner: Vec<u8>) -> Vec<u8> {
        let key =
            LessSafeKey::new(UnboundKey::new(&AES_128_GCM, &self.expand("key", 16)).expect("create key"));
        let mut nonce: [u8; 12] = Input(&self.expand("iv", 12)).array();
        for (byte, mask) in nonce[4..].iter_mut().zip(self.sequence.to_be_bytes()) {
            *byte ^= mask;
        }
        self.sequence += 1;
        let [high, low] = ((inner.len() + AES_128_GCM.tag_len()) as u16).to_be_bytes();
        let header = [APPLICATION_DATA, 3, 3, high, low];
        key.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(header), &mut inner)
            .expect("encrypt");
        [&header[..], &inner].concat()
    }
}

pub(crate) fn run(input: &[u8]) -> Outcome {
    let mut input = Input(input);
    let options = input.u8();
    let mut sender = Sender { secret: SECRET.into(), sequence: 0 };
    let mut stream = Vec::new();
    let mut expected = Vec::new();
    let mut is_forged = false;
    while !input.is_empty() {
        let flags = input.u8();
        let bytes = input.string();
        if flags & FORGED != 0 {
            is_forged |= !bytes.is_empty();
            stream.extend(bytes);
            continue;
        }
        let inner = [&vec![1; if flags & LARGE != 0 { 16_380 } else { 0 }], bytes].concat();
        // The content type is the last byte before the padding of zeroes.
        if !is_forged
            && let Some(type_at) = inner.iter().rposition(|byte| *byte != 0)
            && inner[type_at] == APPLICATION_DATA
        {
            expected.extend(&inner[..type_at]);
        }
        stream.extend(sender.encrypt(inner));
        if flags & UPDATE_KEY != 0 {
            sender = Sender { secret: sender.expand("traffic upd", 32), sequence: 0 };
        }
    }

    let role = if options & 1 == 0 { Role::Server } else { Role::Client };
    let client = TrafficSecret::new(&SECRET, 0);
    let server = TrafficSecret::new(&SECRET, 0);
    let session =
        Session { role, suite: CipherSuite::Aes128GcmSha256, client, server, key_limit: KeyLimit::STANDARD };
    let (mut encryptor, mut decryptor) = session.into_halves().expect("derive keys");
    let mut buffer = Vec::new();
    let mut received = Vec::<u8>::new();
    for piece in stream.chunks(usize::from(options >> 1).pow(2) + 1) {
        buffer.extend(piece);
        let decrypted = decryptor.decrypt_all(&mut buffer);
        received.extend(buffer.drain(..decrypted.record_bytes).take(decrypted.content_bytes));
    }
    assert!(expected.starts_with(&received), "received data that was not sent");
    let has_failed = decryptor.failure().is_some();
    assert!(has_failed || received == expected, "data was lost without an error");
    let _replies = (encryptor.key_update(), encryptor.close());
    Outcome::accepted_if(!has_failed)
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let record = |flags: u8, inner: &[u8]| [&[flags], &string(inner)[..]].concat();
    let data = record(0, b"data\x17\0");
    let ticket = record(0, &[4, 0, 0, 1, 9, 22]);
    let key_update = [record(0, &[24, 0, 22]), record(UPDATE_KEY, &[0, 1, 1, 22])].concat();
    vec![
        [&[4], &data[..], &key_update, &data].concat(),
        [&[255], &ticket[..], &record(LARGE, b"data\x17"), &record(0, &[1, 90, 21])].concat(),
    ]
}
