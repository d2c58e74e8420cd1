//! Parses DH-HMAC-CHAP secrets and TLS pre-shared keys. Whatever parses must print as a string with the same meaning.
//!
//! The input is the text, in which a `*` and the string after it stand for that string in Base64, with a valid CRC.

use std::fmt::Debug;
use std::str::FromStr;

use ashlar_auth::{DhchapKey, TlsKey};
use base64::prelude::{BASE64_STANDARD, Engine as _};

use crate::input::{Input, string};
use crate::outcome::Outcome;

fn parses<K: FromStr + PartialEq + Debug>(text: &str, print: fn(&K) -> String) -> bool {
    let Ok(key) = text.parse() else { return false };
    assert_eq!(print(&key).parse::<K>().ok(), Some(key));
    true
}

pub(crate) fn run(input: &[u8]) -> Outcome {
    let mut input = Input(input);
    let mut text = String::new();
    while !input.is_empty() {
        match input.u8() {
            b'*' => {
                let secret = input.string();
                BASE64_STANDARD
                    .encode_string([secret, &crc32fast::hash(secret).to_le_bytes()].concat(), &mut text);
            }
            byte => text.push(byte.into()),
        }
    }
    let is_dhchap_key = parses(&text, DhchapKey::expose_text);
    let is_tls_key = parses(&text, TlsKey::expose_text);
    Outcome::accepted_if(is_dhchap_key || is_tls_key)
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let keys =
        [("DHHC-1:00:*", 32), ("DHHC-1:03:*", 64), ("NVMeTLSkey-1:01:*", 32), ("NVMeTLSkey-1:02:*", 48)];
    keys.map(|(prefix, len)| [prefix.as_bytes(), &string(&vec![7; len]), b":"].concat()).into()
}
