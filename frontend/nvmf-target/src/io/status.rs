//! The NVMe statuses of backend errors.

use ashlar_backend::BackendError;
use ashlar_nvme::Status;

/// Returns the status that reports a backend's error to the host (NVME N12).
pub(crate) fn error_status(error: BackendError) -> Status {
    match error {
        BackendError::Unrecovered { .. } | BackendError::ReadFault(_) => Status::UNRECOVERED_READ,
        BackendError::WriteFault(_) => Status::UNRECOVERED_WRITE,
        BackendError::CapacityExceeded => Status::CAPACITY_EXCEEDED,
        // Linux counts its retries after any status but a path error. This one leaves the path in use for reads.
        BackendError::PathLost | BackendError::Deferred => Status::INTERNAL_PATH_ERROR,
        BackendError::NotReady => Status::NAMESPACE_NOT_READY,
        BackendError::Canceled => Status::ABORTED_SQ_DELETION,
    }
}
