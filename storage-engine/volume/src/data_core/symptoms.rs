//! What one core observes to be wrong with an open volume. Successful requests only hold a token for this.

use std::collections::BTreeMap;
use std::time::Duration;

use ashlar_io::{SegmentIndex, VolumeId, World};
use ashlar_replication::status::ReplicaSymptoms;
use ashlar_replication::{PeerError, ShardError, VolumeError};

use super::open_volume::{FailedRequest, OpenVolume};
use super::request::IoError;
use super::request_ages::RequestAges;
use super::server_node::ServerCalls;
use super::state::{CoreCalls, DataCore};

/// The wait after which I/O counts as stalled. Longer than the replica timeout, which ends ordinary waits.
const STALLED_AFTER: Duration = Duration::from_secs(5);

/// How long a failed request is reported. Covers the time for which the gate holds it for a retry.
const ERROR_RETENTION: Duration = Duration::from_secs(15);

/// See the [module documentation](self).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Symptoms {
    /// The volume has been fenced or has lost its last in-sync replica.
    pub needs_takeover: bool,
    /// Problems of individual replicas.
    pub replicas: ReplicaSymptoms,
    /// A host request that entered on this core has waited for 5 s. Another core may own its shard.
    pub has_slow_request: bool,
    /// The segment and the cause of a recently failed request.
    pub error: Option<(SegmentIndex, String)>,
    /// Some blocks are known to have no valid replica.
    pub has_lost_blocks: bool,
}

const READ_ONLY: &str = "writes wait because the devices of all in-sync replicas are read-only";

impl<C: ServerCalls> OpenVolume<C> {
    /// Records a failed host request, if the storage is at fault.
    #[cold]
    pub(super) fn record_error(&self, error: &VolumeError) {
        let VolumeError::Shard(error) = error else { return };
        let (shard, cause) = match error {
            ShardError::Failed { cause: PeerError::Fenced { .. }, .. } => return,
            ShardError::Failed { shard, cause } => (shard, cause.to_string()),
            ShardError::NoSpace { shard, is_temporary: false, .. } => (shard, "no space left".to_owned()),
            ShardError::ReadOnly { shard } => (shard, READ_ONLY.to_owned()),
            _ => return,
        };
        self.last_error.replace(Some(FailedRequest {
            at: self.world.now(),
            segment: shard.segment.index,
            cause,
        }));
    }

    /// Records that a write has been waiting for space to be freed, unless the wait is still brief.
    pub(super) fn record_space_wait(&self, segment: SegmentIndex, waited: Duration) {
        let is_read_only =
            |last: &FailedRequest| last.cause == READ_ONLY && self.world.now().since(last.at) < STALLED_AFTER;
        if waited >= STALLED_AFTER && !self.last_error.borrow().as_ref().is_some_and(is_read_only) {
            let cause = IoError::AwaitingSpace.to_string();
            self.last_error.replace(Some(FailedRequest { at: self.world.now(), segment, cause }));
        }
    }

    /// Returns the volume's symptoms on this core, if it has any.
    fn symptoms(&self, ages: &RequestAges) -> Option<Box<Symptoms>> {
        let now = self.world.now();
        self.last_error.borrow_mut().take_if(|failed| now.since(failed.at) >= ERROR_RETENTION);
        let failed = self.last_error.borrow().as_ref().map(|failed| (failed.segment, failed.cause.clone()));
        let unopened = match self.first_writes.oldest_request() {
            Some((since, segment)) if now.since(since) >= STALLED_AFTER => {
                Some((segment, format!("segment {segment} cannot be opened for its first write")))
            }
            _ => None,
        };
        let symptoms = Symptoms {
            needs_takeover: self.needs_takeover(),
            replicas: self.shards.symptoms(STALLED_AFTER),
            has_slow_request: ages.sample(now) >= STALLED_AFTER,
            error: failed.or(unopened),
            has_lost_blocks: self.shards.has_lost_blocks(),
        };
        (symptoms != Symptoms::default()).then(|| Box::new(symptoms))
    }
}

impl<C: CoreCalls> DataCore<C> {
    /// Returns the open volumes, with their symptoms if they have any. Must be called periodically.
    pub async fn symptoms(&self) -> BTreeMap<VolumeId, Option<Box<Symptoms>>> {
        self.map_open_gates(|gate, volume| volume.symptoms(&gate.ages)).await
    }
}
