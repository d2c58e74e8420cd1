//! The TLS 1.3 record layer (RFC 8446 §5), for connections whose handshake is complete; no I/O.
//!
//! A TLS library performs the handshake and yields a [`Session`]. From then on, an [`Encryptor`] and a [`Decryptor`]
//! work in place on the caller's buffers, without allocating. They handle the messages that may follow a handshake:
//! KeyUpdate, alerts, and session tickets, which a client ignores (decision 43).
//!
//! | module | contents |
//! |---|---|
//! | `session`, `parameters` | the result of a handshake |
//! | `key` | traffic keys, nonces and key updates |
//! | `encryptor`, `decryptor`, `feedback` | the two directions, and what they share |
//! | `error` | failures and their alerts |

mod decryptor;
mod encryptor;
mod error;
mod feedback;
mod key;
mod parameters;
mod session;

pub use decryptor::{Decrypted, Decryptor, record_bytes};
pub use encryptor::Encryptor;
pub use error::TlsError;
pub use parameters::{CipherSuite, KeyLimit, Role, TrafficSecret};
pub use session::Session;

/// Size of a record's header.
pub const HEADER_BYTES: usize = 5;
/// Bytes that follow the content of an unpadded record: the content type and the authentication tag.
pub const TRAILER_BYTES: usize = 1 + TAG_BYTES;
/// Maximum content of a record (RFC 8446 §5.1).
pub const CONTENT_BYTES_MAX: usize = 1 << 14;
/// Maximum size of a received record, including its header (RFC 8446 §5.2).
pub const RECORD_BYTES_MAX: usize = HEADER_BYTES + CONTENT_BYTES_MAX + 256;
/// Size of the record that [`Encryptor::key_update`] returns.
pub const KEY_UPDATE_BYTES: usize = HEADER_BYTES + 5 + TRAILER_BYTES;

const TAG_BYTES: usize = 16;

/// Content types (RFC 8446 §5.1).
const ALERT: u8 = 21;
const HANDSHAKE: u8 = 22;
const APPLICATION_DATA: u8 = 23;

/// Handshake message types (RFC 8446 §4).
const NEW_SESSION_TICKET: u8 = 4;
const KEY_UPDATE: u8 = 24;
