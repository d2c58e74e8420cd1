//! DH-HMAC-CHAP, the in-band authentication protocol of NVMe over Fabrics (NVMe Base 2.0 §8.13.5; NVME N19).
//!
//! The host sends its messages with Authentication Send and fetches the controller's with Authentication Receive:
//!
//! ```text
//! host                                          controller
//! Negotiate: hash functions, DH groups     ->
//!                                          <-   Challenge: C1, g^x
//! Reply: R1, g^y, optionally C2            ->
//!                                          <-   Success1: R2 if the host sent C2
//! Success2, if it verified R2              ->
//! ```
//!
//! Either side may send a failure message in place of its next one.
//!
//! | module | contents |
//! |---|---|
//! | `message` | encoding and decoding |
//! | `group` | Diffie-Hellman groups and key pairs |
//! | `response` | key transforms and the computation of R1 and R2 |
//! | `controller` | the controller's state machine |
//! | `host` | the host's state machine |
//! | `failure` | the reasons for which a controller refuses a host |

mod controller;
mod failure;
mod group;
mod host;
mod message;
mod response;
#[cfg(test)]
mod tests;

pub use controller::{Algorithms, Authenticated, Authenticator, Event};
pub use failure::Failure;
pub use group::DhGroup;
pub use host::{AwaitingSuccess, HostFailure, HostSuccess, HostTransaction};
pub use message::{Explanation, MESSAGE_BYTES_MAX};
pub use response::Parties;
