//! Separates a loss of writes that precedes a command from one of its own writes (PROTOCOL R37).
//!
//! To a target, all runs on a machine are one host that has kept running, and is owed a failed Flush after an outage.

use ashlar_client::output;
use ashlar_initiator::HostError;
use ashlar_nvme::Status;
use ashlar_nvme::opcode::NvmOpcode;

pub(crate) fn reports_lost_writes(error: &HostError) -> bool {
    matches!(error, HostError::Command(error)
        if error.opcode == NvmOpcode::Flush.code() && error.status() == Status::UNRECOVERED_WRITE)
}

/// Collects the report of an earlier loss, before the first write to the namespace `name`.
pub(crate) async fn collect(
    name: &str,
    flush: impl AsyncFn() -> Result<(), HostError>,
) -> Result<(), HostError> {
    match flush().await {
        Err(error) if reports_lost_writes(&error) => {
            // The kernel may be using the same host NQN, and will not be told again.
            output::note(&format!(
                "warning: {name} may have lost unflushed writes of this host before this command started; run \
                 `ashlar events` for the cause"
            ));
            // The target counts a report as delivered when the same controller flushes again.
            flush().await
        }
        // The first write gives the better message for a refusal, such as that of a reservation.
        Err(HostError::Command(_)) => Ok(()),
        other => other,
    }
}
