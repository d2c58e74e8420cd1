//! The values that a handshake settles.

use std::fmt;

use zeroize::Zeroizing;

/// A TLS 1.3 cipher suite. The discriminant is its identifier (RFC 8446 §B.4).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CipherSuite {
    /// `TLS_AES_128_GCM_SHA256`, with secrets of 32 bytes.
    Aes128GcmSha256 = 0x1301,
    /// `TLS_AES_256_GCM_SHA384`, with secrets of 48 bytes.
    Aes256GcmSha384 = 0x1302,
}

impl CipherSuite {
    /// Returns the suite with this identifier, if it is supported.
    pub fn from_id(id: u16) -> Option<Self> {
        [Self::Aes128GcmSha256, Self::Aes256GcmSha384].into_iter().find(|suite| *suite as u16 == id)
    }
}

/// The local side of the handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Sent the ClientHello.
    Client,
    /// Received the ClientHello.
    Server,
}

/// How many AES blocks of 16 bytes are encrypted with one key before a KeyUpdate. After `n` blocks, an attacker can
/// distinguish the ciphertext from random data with an advantage of about n² / 2¹²⁹.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyLimit(pub u64);

impl KeyLimit {
    /// 256 GiB, within the 2^24.5 full records of RFC 8446 §5.5.
    pub const STANDARD: Self = Self(1 << 34);
    /// 4 PiB, for an advantage of 2⁻³³. For peers that drop the connection on a KeyUpdate, as Linux's NVMe/TCP does.
    pub const EXTENDED: Self = Self(1 << 48);
}

/// The application traffic secret of one direction (RFC 8446 §7.1).
pub struct TrafficSecret {
    pub(crate) bytes: Zeroizing<Vec<u8>>,
    pub(crate) sequence: u64,
}

impl TrafficSecret {
    /// `sequence` is the number of records that the TLS library has already protected with the secret.
    pub fn new(bytes: &[u8], sequence: u64) -> Self {
        Self { bytes: Zeroizing::new(bytes.to_vec()), sequence }
    }
}

impl fmt::Debug for TrafficSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TrafficSecret([redacted])")
    }
}
