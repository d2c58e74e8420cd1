//! Takes observations of the local member for the health model (CONTROL C16).

use std::time::{Duration, Instant};

use ashlar_control::health::{Condition, Observation, member_failed};
use tokio::time::timeout;

use crate::clock::now_ms;
use crate::plane::ControlPlane;

/// How long to wait for the Raft driver, and for a quorum. Longer than an election.
const TIMEOUT: Duration = Duration::from_secs(3);

/// How long a confirmation outlasts the leader. Longer than a transfer of leadership.
const LEADERLESS_MAX: Duration = Duration::from_millis(500);

impl ControlPlane {
    /// Returns for how long the Raft thread has neither begun an iteration nor waited for the disk: normally less than
    /// a tick, and zero without a running member.
    pub fn raft_stalled_for(&self) -> Duration {
        match self.raft() {
            Ok(_) => self.counters.progress.stalled_for(Instant::now()),
            Err(_) => Duration::ZERO,
        }
    }

    /// Returns what the local member knows.
    ///
    /// # Errors
    /// Returns the condition to report if the member is not running or does not respond.
    pub async fn observe(&self) -> Result<Observation, Condition> {
        let raft = self.raft().map_err(|error| member_failed(&error.to_string()))?;
        match timeout(TIMEOUT, raft.read_local(|member| Observation::new(member, now_ms()))).await {
            Ok(observation) => observation.map_err(|error| member_failed(&error.to_string())),
            Err(_) => Err(member_failed("this node's control plane does not respond")),
        }
    }

    /// Like [`Self::observe`], but first confirms with a quorum that the known leader still works.
    ///
    /// # Errors
    /// See [`Self::observe`].
    pub async fn observe_confirmed(&self) -> Result<Observation, Condition> {
        let confirmation = self.unless_leaderless(LEADERLESS_MAX, self.read(|_| ()));
        let is_confirmed = self.observe().await?.has_leader()
            && matches!(timeout(TIMEOUT, confirmation).await, Ok(Some(Ok(()))));
        let observation = self.observe().await?;
        Ok(if is_confirmed { observation } else { observation.without_leader() })
    }
}
