//! Keys and cryptographic protocols with which NVMe hosts and controllers authenticate each other; no I/O.
//!
//! - [`keys`]: the text formats of DH-HMAC-CHAP secrets and TLS pre-shared keys
//! - [`policy`]: the keys that a subsystem accepts, and what it requires of hosts

pub mod keys;
pub mod policy;

pub use keys::{DhchapKey, Hash, KeyError, TlsKey};
pub use policy::{DhchapKeys, HostKeys, Requirement, SecurityPolicy};
