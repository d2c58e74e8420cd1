//! The text formats of DH-HMAC-CHAP secrets (NVMe Base 2.0 §8.13.5.8) and TLS pre-shared keys (NVMe-TCP 1.0 §3.6.1.5).
//!
//! Both are `PREFIX:HH:BASE64:`, where `HH` selects a hash function and the payload is the secret followed by its
//! CRC-32. Neither `Debug` output nor an error contains any part of a secret.

use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use zeroize::Zeroizing;

/// A hash function. The discriminant is its identifier in keys and in DH-HMAC-CHAP messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Hash {
    Sha256 = 1,
    Sha384 = 2,
    Sha512 = 3,
}

impl Hash {
    /// All hash functions, weakest first.
    pub const ALL: [Self; 3] = [Self::Sha256, Self::Sha384, Self::Sha512];

    /// Returns the name used in configuration files.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Sha256 => "sha256",
            Self::Sha384 => "sha384",
            Self::Sha512 => "sha512",
        }
    }

    /// Returns the length of a digest in bytes.
    pub const fn length(self) -> usize {
        match self {
            Self::Sha256 => 32,
            Self::Sha384 => 48,
            Self::Sha512 => 64,
        }
    }
}

/// A key could not be parsed or generated.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// The text is not in the expected format.
    #[error("invalid key: {cause}; expected {prefix}:HH:BASE64: as printed by `nvme {generator}`")]
    Invalid {
        /// What is wrong with the text.
        cause: &'static str,
        /// The first field of the expected format.
        prefix: &'static str,
        /// The nvme-cli command that generates such keys.
        generator: &'static str,
    },
    /// OpenSSL's random number generator failed.
    #[error("failed to generate a key: {0}")]
    Random(String),
}

/// One of the two text formats.
struct Format {
    prefix: &'static str,
    generator: &'static str,
    hashes: &'static [Hash],
}

const DHCHAP: Format = Format { prefix: "DHHC-1", generator: "gen-dhchap-key", hashes: &Hash::ALL };
const TLS: Format =
    Format { prefix: "NVMeTLSkey-1", generator: "gen-tls-key", hashes: &[Hash::Sha256, Hash::Sha384] };

#[derive(Clone)]
struct Secret {
    hash: Option<Hash>,
    bytes: Zeroizing<Vec<u8>>,
}

impl Secret {
    fn generate(hash: Hash) -> Result<Self, KeyError> {
        let mut bytes = Zeroizing::new(vec![0; hash.length()]);
        openssl::rand::rand_priv_bytes(&mut bytes).map_err(|error| KeyError::Random(error.to_string()))?;
        Ok(Self { hash: Some(hash), bytes })
    }

    fn parse(format: &Format, text: &str) -> Result<Self, KeyError> {
        let invalid = |cause| KeyError::Invalid { cause, prefix: format.prefix, generator: format.generator };
        let fields: Vec<&str> = text.trim().split(':').collect();
        let [prefix, hash, payload, ""] = fields[..] else { return Err(invalid("wrong number of fields")) };
        if prefix != format.prefix {
            return Err(invalid("wrong prefix"));
        }
        let known = format.hashes.iter().copied().find(|&known| hash == format!("{:02}", known as u8));
        if known.is_none() && hash != "00" {
            return Err(invalid("unsupported hash function"));
        }
        let payload = Zeroizing::new(STANDARD.decode(payload).map_err(|_| invalid("invalid base64"))?);
        let (bytes, crc) = payload.split_last_chunk().ok_or(invalid("wrong length"))?;
        if !format.hashes.iter().any(|hash| hash.length() == bytes.len()) {
            return Err(invalid("wrong length"));
        }
        if crc32fast::hash(bytes) != u32::from_le_bytes(*crc) {
            return Err(invalid("checksum mismatch"));
        }
        Ok(Self { hash: known, bytes: Zeroizing::new(bytes.to_vec()) })
    }

    fn to_text(&self, format: &Format) -> String {
        let payload = Zeroizing::new([&self.bytes[..], &crc32fast::hash(&self.bytes).to_le_bytes()].concat());
        let hash = self.hash.map_or(0, |hash| hash as u8);
        format!("{}:{hash:02}:{}:", format.prefix, STANDARD.encode(&payload[..]))
    }
}

impl PartialEq for Secret {
    fn eq(&self, other: &Self) -> bool {
        self.hash == other.hash
            && self.bytes.len() == other.bytes.len()
            && openssl::memcmp::eq(&self.bytes, &other.bytes)
    }
}

impl Eq for Secret {}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[redacted]")
    }
}

/// A DH-HMAC-CHAP secret of 32, 48 or 64 bytes, written `DHHC-1:HH:BASE64:`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DhchapKey(Secret);

impl DhchapKey {
    /// Generates a random 32-byte secret with the SHA-256 transform.
    ///
    /// # Errors
    /// Fails if the system provides no randomness.
    pub fn generate() -> Result<Self, KeyError> {
        Secret::generate(Hash::Sha256).map(Self)
    }

    /// Returns the hash function that binds the secret to an NQN, or `None` if the secret is used as it is.
    pub fn transform(&self) -> Option<Hash> {
        self.0.hash
    }

    pub fn expose_bytes(&self) -> &[u8] {
        &self.0.bytes
    }

    /// Returns the text format, which contains the secret.
    pub fn expose_text(&self) -> String {
        self.0.to_text(&DHCHAP)
    }
}

impl FromStr for DhchapKey {
    type Err = KeyError;

    fn from_str(text: &str) -> Result<Self, KeyError> {
        Secret::parse(&DHCHAP, text).map(Self)
    }
}

/// A configured TLS pre-shared key of 32 or 48 bytes, written `NVMeTLSkey-1:HH:BASE64:`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsKey(Secret);

impl TlsKey {
    /// Generates a random 32-byte key for SHA-256.
    ///
    /// # Errors
    /// Fails if the system provides no randomness.
    pub fn generate() -> Result<Self, KeyError> {
        Secret::generate(Hash::Sha256).map(Self)
    }

    /// Returns a key without a transform.
    pub(crate) fn from_bytes(bytes: Vec<u8>) -> Self {
        Self(Secret { hash: None, bytes: Zeroizing::new(bytes) })
    }

    /// Returns the hash function that derives the retained PSK, or `None` if the key is the retained PSK.
    pub fn transform(&self) -> Option<Hash> {
        self.0.hash
    }

    pub fn expose_bytes(&self) -> &[u8] {
        &self.0.bytes
    }

    /// Returns the text format, which contains the secret.
    pub fn expose_text(&self) -> String {
        self.0.to_text(&TLS)
    }
}

impl FromStr for TlsKey {
    type Err = KeyError;

    fn from_str(text: &str) -> Result<Self, KeyError> {
        Secret::parse(&TLS, text).map(Self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Printed by `nvme gen-dhchap-key` for the bytes 0 to 31.
    const COUNTING: &str = "DHHC-1:00:AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh+KfiaR:";

    #[test]
    fn key_of_nvme_cli_round_trips() {
        let key: DhchapKey = format!("{COUNTING}\n").parse().expect("parse key");
        assert_eq!(key.expose_bytes(), (0..32).collect::<Vec<u8>>());
        assert_eq!(key.transform(), None);
        assert_eq!(key.expose_text(), COUNTING);
        assert_eq!(format!("{key:?}"), "DhchapKey([redacted])");
    }

    #[test]
    fn generated_keys_differ_and_round_trip() {
        let key = TlsKey::generate().expect("generate key");
        assert_ne!(TlsKey::generate().expect("generate key"), key);
        assert_eq!(key.expose_text().parse(), Ok(key));
    }

    #[test]
    fn malformed_keys_are_rejected_without_quoting_them() {
        for (text, cause) in [
            (COUNTING.trim_end_matches(':').to_owned(), "number of fields"),
            (COUNTING.replace("DHHC-1", "NVMeTLSkey-1"), "prefix"),
            (COUNTING.replace(":00:", ":04:"), "hash function"),
            (COUNTING.replace("AAEC", "AA*C"), "base64"),
            (COUNTING.replace("AAEC", ""), "length"),
            (COUNTING.replace("AAEC", "AAED"), "checksum"),
        ] {
            let error = text.parse::<DhchapKey>().expect_err(cause).to_string();
            assert!(error.contains(cause) && !error.contains("AwQF"), "{error}");
        }
    }
}
