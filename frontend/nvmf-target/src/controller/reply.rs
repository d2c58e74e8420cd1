//! The result of an admin command, and the check of its transfer length.

use ashlar_nvme::{Sqe, Status};

/// The response to an admin command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdminReply {
    /// Completion status, which also determines the DNR bit (NVME N12).
    pub status: Status,
    pub dw0: u32,
    /// Data for the host. Never empty, exactly the length in the command's data pointer, and at most
    /// [`crate::limits::MAX_TRANSFER_BYTES`].
    pub data: Option<Vec<u8>>,
}

impl AdminReply {
    /// A status without data.
    pub fn status(status: Status) -> Self {
        AdminReply { status, dw0: 0, data: None }
    }
}

/// Output of a successful admin command.
#[derive(Debug, Default)]
pub(super) struct CommandOutput {
    pub(super) dw0: u32,
    pub(super) data: Option<Vec<u8>>,
}

impl CommandOutput {
    /// Success with DW0.
    pub(super) fn dw0(dw0: u32) -> Self {
        Self { dw0, data: None }
    }

    /// Success with data.
    pub(super) fn data(data: Vec<u8>) -> Self {
        Self { dw0: 0, data: Some(data) }
    }
}

/// Checks that the SGL length equals the transfer size. SGLS does not advertise support for longer SGLs (NVME N5).
pub(super) fn expect_length(sqe: &Sqe, bytes: u64) -> Result<(), Status> {
    if u64::from(sqe.dptr.length.get()) == bytes { Ok(()) } else { Err(Status::DATA_SGL_LENGTH_INVALID) }
}
