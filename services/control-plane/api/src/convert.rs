//! Conversions between internal values and their gRPC form.

use ashlar_agent::{AgentError, CallError, ControlError, ImportError, RebuildBlocker};
use ashlar_control::ids::VolumeId;
use ashlar_control::snapshots::AbortCause;
use ashlar_proto::reason::Reason;
use ashlar_volume::EngineError;
use prost_types::Timestamp;
use tonic::Status;

/// Converts an agent error to a gRPC status with an error reason.
pub(crate) fn to_status(error: &AgentError) -> Status {
    let reason = match error {
        AgentError::Engine(EngineError::DeviceInUse(_)) => Reason::DeviceInUse,
        AgentError::Engine(EngineError::UnknownDevice(_)) | AgentError::Rejected(_) => Reason::NoSuchResource,
        AgentError::Import(ImportError::InUse(_) | ImportError::NotFenced(_)) => Reason::NotReady,
        AgentError::Import(_) | AgentError::Engine(EngineError::Device(_)) => Reason::DeviceUnusable,
        AgentError::Rebuild(RebuildBlocker::LastReplica { .. } | RebuildBlocker::NewestReplica { .. }) => {
            Reason::LastCopy
        }
        AgentError::Rebuild(RebuildBlocker::NoCapacity) => Reason::NoSpace,
        AgentError::Plan(_) => {
            return Reason::NoSpace.status(format!(
                "{error}. Neither the rest of the pool nor other pools of its class can take the data: add \
                 capacity with `ashlar device add`, then run `ashlar device remove`"
            ));
        }
        AgentError::Control(ControlError::NotInCluster) => Reason::NotInCluster,
        AgentError::Control(ControlError::Unavailable(_)) => Reason::NoLeader,
        AgentError::Rebuild(RebuildBlocker::NotReported)
        | AgentError::Engine(EngineError::Stopped(_) | EngineError::Busy)
        | AgentError::Stopped => Reason::NotReady,
        other => return Status::internal(other.to_string()),
    };
    reason.status(error.to_string())
}

/// Parses the ID of a volume record in a request from another member.
pub(crate) fn volume_id(text: &str) -> Result<VolumeId, Status> {
    text.parse().map(VolumeId).map_err(|_| Reason::InvalidField.status("invalid volume: expected a UUID"))
}

pub(crate) fn timestamp(seconds: u64) -> Timestamp {
    Timestamp { seconds: i64::try_from(seconds).unwrap_or(i64::MAX), nanos: 0 }
}

/// The metadata key for [`CallError::cause`].
const ABORT_CAUSE_KEY: &str = "ashlar-abort-cause";

/// Converts the failure of another agent's request for its way back.
pub(crate) fn call_status(error: &AgentError) -> Status {
    let mut status = Reason::NotReady.status(error.to_string());
    if let Ok(text) = serde_json::to_string(&error.abort_cause())
        && let Ok(cause) = text.parse()
    {
        status.metadata_mut().insert(ABORT_CAUSE_KEY, cause);
    }
    status
}

/// Converts the status of a failed call to another agent. It has no cause if the call did not reach the agent.
pub fn call_error(status: &Status) -> CallError {
    let sent = status
        .metadata()
        .get(ABORT_CAUSE_KEY)
        .and_then(|cause| serde_json::from_slice(cause.as_bytes()).ok());
    let default =
        if Reason::from_status(status).is_some() { AbortCause::Failed } else { AbortCause::Unreachable };
    CallError { cause: sent.unwrap_or(default), message: status.message().to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Both crates define these names, because neither depends on the other.
    #[test]
    fn clients_and_state_machine_agree_on_reserved_names() {
        assert_eq!(ashlar_proto::project::DEFAULT_PROJECT, ashlar_control::projects::DEFAULT_PROJECT);
        assert_eq!(ashlar_proto::SPREAD_GROUP_LABEL, ashlar_control::placement::SPREAD_GROUP_LABEL);
    }

    #[test]
    fn abort_cause_survives_a_call_between_agents() {
        assert_eq!(call_error(&call_status(&AgentError::NotPrimary)).cause, AbortCause::PrimaryChanged);
        assert_eq!(call_error(&Reason::NotReady.status("stopping")).cause, AbortCause::Failed);
        assert_eq!(call_error(&Status::unavailable("refused")).cause, AbortCause::Unreachable);
    }
}
