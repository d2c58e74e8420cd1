//! Keys and cryptographic protocols with which NVMe hosts and controllers authenticate each other; no network I/O.
//!
//! - [`keys`]: the text formats of DH-HMAC-CHAP secrets and TLS pre-shared keys
//! - [`dhchap`]: the DH-HMAC-CHAP state machines of host and controller
//! - [`policy`]: the keys that a subsystem accepts, and what it requires of hosts
//! - [`tls`]: the TLS 1.3 handshake with a pre-shared key
//! - [`workers`]: threads that keep public-key operations off the data cores

pub mod dhchap;
pub mod keys;
pub mod policy;
pub mod tls;
pub mod workers;

pub use keys::{DhchapKey, Hash, KeyError, TlsKey};
pub use policy::{Credentials, DhchapKeys, HostKeys, Requirement, SecurityPolicy, TlsCredential, Violation};
pub use workers::{Overloaded, WorkerPool};
