//! Failures of a backend operation. Each frontend maps them to the status codes of its protocol.

/// Error returned by a backend operation.
#[derive(Debug, thiserror::Error)]
pub enum BackendError {
    /// The data is lost or fails its checksum, and no intact replica exists.
    #[error("unrecovered read error at byte {offset}")]
    Unrecovered {
        /// Offset of the first affected byte.
        offset: u64,
    },
    /// The device failed a write.
    #[error("write failed: {0}")]
    WriteFault(#[source] std::io::Error),
    /// The device failed a read.
    #[error("read failed: {0}")]
    ReadFault(#[source] std::io::Error),
    /// No space is left for new data.
    #[error("no space left")]
    CapacityExceeded,
    /// The write cannot be stored yet. The host must keep it, and submit it again for as long as that takes. A backend
    /// returns this only after it has held the write, because hosts do not pause.
    #[error("write is deferred")]
    Deferred,
    /// This node no longer serves the volume; the host must use another path.
    #[error("this path no longer serves the volume")]
    PathLost,
    /// The backend is starting, moving or overloaded; the host should retry.
    #[error("backend is not ready")]
    NotReady,
    /// The command's queue closed or its controller ended before the operation started.
    #[error("command was canceled")]
    Canceled,
}
