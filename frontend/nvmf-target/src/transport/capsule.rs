//! The data that arrives in a command capsule, and the pointer that selects it.

use ashlar_nvme::command::Psdt;
use ashlar_nvme::opcode::DataDirection;
use ashlar_nvme::sgl::DataPointer;
use ashlar_nvme::{Sqe, Status};
use ashlar_reactor::IoBuf;
use ashlar_reactor::net::ReceivedBuf;

use crate::transport::transfers::DigestCheck;

/// In-capsule data of a command.
#[derive(Debug)]
pub(crate) enum CapsuleBytes {
    None,
    /// Contiguous data, still in the receive buffer.
    Received(ReceivedBuf),
    /// Data copied or reassembled into a separate buffer.
    Buffer(IoBuf),
}

impl CapsuleBytes {
    pub(crate) fn len(&self) -> u32 {
        match self {
            CapsuleBytes::None => 0,
            CapsuleBytes::Received(received) => received.len() as u32,
            CapsuleBytes::Buffer(buffer) => buffer.len() as u32,
        }
    }

    /// Keeps only the data that `pointer` refers to, so that long-running commands do not pin scarce receive buffers.
    #[inline]
    pub(super) fn trim_to(&mut self, pointer: DataPointer) {
        let DataPointer::InCapsule { offset, len } = pointer else {
            *self = CapsuleBytes::None;
            return;
        };
        if let CapsuleBytes::Received(received) = self {
            received.truncate((offset + len) as usize);
        }
    }

    /// Copies the data out of the receive buffer, if it is still there.
    #[inline]
    pub(crate) fn make_owned(&mut self) {
        if let CapsuleBytes::Received(received) = self {
            let mut buffer = IoBuf::heap(received.len());
            buffer.copy_from_slice(received);
            *self = CapsuleBytes::Buffer(buffer);
        }
    }
}

/// In-capsule data with the outcome of its digest.
#[derive(Debug)]
pub(crate) struct CapsuleData {
    pub(crate) bytes: CapsuleBytes,
    pub(crate) digest: DigestCheck,
}

impl CapsuleData {
    pub(crate) const NONE: CapsuleData =
        CapsuleData { bytes: CapsuleBytes::None, digest: DigestCheck::Passed };
}

/// Parses a command's data pointer. A command without data may leave its descriptor empty.
#[inline]
pub(crate) fn data_pointer(sqe: &Sqe, capsule_bytes: u32) -> Result<DataPointer, Status> {
    let without_data = DataDirection::of(sqe.opcode) == DataDirection::None;
    if without_data && sqe.dptr.length.get() == 0 && sqe.psdt()? != Psdt::Prp {
        return Ok(DataPointer::None);
    }
    DataPointer::parse(sqe, capsule_bytes)
}
