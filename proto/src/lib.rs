//! The management API (`ashlar.v1`): messages, clients and servers, generated from `ashlar/v1/*.proto`, which document
//! everything; how errors say what is wrong, how clients connect, how large a volume could be, and of which
//! trace a request is.

pub mod credential;
mod json;
pub mod reason;
mod room;
pub mod size;
pub mod trace;

pub use credential::{SERVER_NAME, cause};
pub use json::json;
pub use room::{VOLUME_BYTES_MAX, room};

/// Version 1 of the API.
#[allow(missing_docs, unreachable_pub, clippy::all)]
pub mod v1 {
    tonic::include_proto!("ashlar.v1");
}

/// What members of the control plane say to each other.
pub mod control {
    /// Version 1.
    #[allow(missing_docs, unreachable_pub, clippy::all)]
    pub mod v1 {
        tonic::include_proto!("ashlar.control.v1");
    }
}

/// All of the above for gRPC reflection: a serialised `FileDescriptorSet`.
pub const DESCRIPTORS: &[u8] = tonic::include_file_descriptor_set!("ashlar");

/// Largest backup of the control plane that is taken: a hundred times that of 10,000 volumes.
pub const BACKUP_BYTES_MAX: usize = 1 << 30;

/// Where a node serves the API, in the folder of its state.
pub const SOCKET: &str = "api.sock";
