//! Reads that fall back to the local state when there is no quorum.

use std::time::Duration;

use ashlar_control::State;
use ashlar_proto::reason::Reason;
use tonic::{Code, Status};

use super::Api;

/// How long a read waits for a quorum at most.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(3);

/// How long the member must have been without a leader for a read to fall back at once.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Patience {
    /// Longer than an election, for callers that act on the result.
    Election,
    /// For callers that only display it.
    Brief,
}

impl Patience {
    fn duration(self) -> Duration {
        match self {
            Self::Election => QUORUM_TIMEOUT,
            Self::Brief => Duration::from_millis(500),
        }
    }
}

/// The state for a request that has an `allow_stale` field.
pub(crate) struct StateRead {
    pub(crate) state: State,
    /// Why the state could not be confirmed, if it is stale.
    quorum_error: Option<Status>,
}

impl StateRead {
    pub(crate) fn is_stale(&self) -> bool {
        self.quorum_error.is_some()
    }

    /// Returns the error to report for a failed lookup. Stale state cannot show that an object does not exist.
    pub(crate) fn lookup_error(&self, error: Status) -> Status {
        match &self.quorum_error {
            Some(quorum_error) if error.code() == Code::NotFound => quorum_error.clone(),
            _ => error,
        }
    }
}

impl Api {
    /// Returns the result of `read`. If that finds no quorum in time, calls `stale` with the error instead.
    pub(crate) async fn read_or_stale<T, F: Future<Output = Result<T, Status>>>(
        &self,
        patience: Patience,
        read: impl Future<Output = Result<T, Status>>,
        stale: impl FnOnce(Status) -> F,
    ) -> Result<T, Status> {
        let read = self.plane.unless_leaderless(patience.duration(), read);
        let result = tokio::time::timeout(QUORUM_TIMEOUT, read).await.ok().flatten();
        let timed_out = || Err(Reason::NoLeader.status("timed out waiting for control plane quorum"));
        match result.unwrap_or_else(timed_out) {
            Err(error) if Reason::from_status(&error) == Some(Reason::NoLeader) => stale(error).await,
            result => result,
        }
    }

    /// Reads the state for a listing. Without `allow_stale`, the read is linearizable or fails.
    pub(crate) async fn read_state(&self, allow_stale: bool) -> Result<StateRead, Status> {
        let confirmed = async {
            let state = self.plane.read(State::clone).await?;
            Ok::<_, Status>(StateRead { state, quorum_error: None })
        };
        if !allow_stale {
            return confirmed.await;
        }
        let stale = |error: Status| async move {
            let state = self.plane.read_local(State::clone).await?;
            Ok(StateRead { state, quorum_error: Some(error) })
        };
        self.read_or_stale(Patience::Brief, confirmed, stale).await
    }
}
