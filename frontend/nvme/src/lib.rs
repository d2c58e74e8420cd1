//! NVMe, NVMe over Fabrics and NVMe/TCP structures and constants; no I/O.
//!
//! - [`wire`]: checked access to bytes, shared by all structures
//! - [`ids`]: namespace, controller, queue and command IDs, LBAs, NQNs
//! - [`status`]: status codes, Do Not Retry, the completion's status field
//! - [`command`], [`opcode`], [`sgl`]: queue entries, opcodes, data pointers
//! - [`nvm`]: the NVM command set
//! - [`admin`]: the Identify, Get Log Page, Features, Abort and Keep Alive commands
//! - [`fabrics`], [`registers`]: Connect, properties, Disconnect
//! - [`identify`], [`log`], [`feature`], [`event`]: data structures of the admin commands
//! - [`reservation`]: persistent reservations and their state machine
//! - [`holder`]: the boot that may use an exclusive attachment
//! - [`pdu`], [`digest`]: NVMe/TCP
//!
//! Decoding never panics, whatever the input.

pub mod admin;
pub mod command;
mod connect_options;
pub mod digest;
pub mod event;
pub mod fabrics;
pub mod feature;
pub mod holder;
pub mod identify;
pub mod ids;
pub mod log;
pub mod nvm;
pub mod opcode;
pub mod pdu;
pub mod registers;
pub mod reservation;
pub mod sgl;
pub mod status;
pub mod wire;

pub use command::{Cqe, Sqe};
pub use connect_options::{NVME_CONNECT_OPTIONS, connect_command};
pub use ids::{Cntlid, CommandId, HostId, Lba, Nqn, Nsid, Qid, has_uuid_without_hyphens, redact_host_nqn};
pub use status::Status;
pub use wire::{DecodeError, Wire};
