//! Keeps an open volume in line with the control plane, and repairs its redundancy.
//!
//! An open volume's segments and shards are fixed. After a resize, the primary therefore reopens it in a new epoch and
//! only then announces the new size to hosts. Other nodes announce it immediately, because their paths are
//! inaccessible.

use std::rc::Rc;

use ashlar_control::rebalance;
use ashlar_control::state::State;
use ashlar_control::volumes::Volume;
use ashlar_io::{Bug, PrimaryEpoch};
use ashlar_replication::ReadPolicy;

use crate::environment::Environment;
use crate::error::AgentError;
use crate::node::local_node::LocalNode;
use crate::node::report::Reporter;
use crate::primary::missing_devices::{MissingDevices, MissingStorage};
use crate::primary::open_volume::{Convergence, OpenVolume};
use crate::primary::resync::{start_resyncs, suspend_unwanted};
use crate::primary::slow_replicas::{SlowReplicas, drop_replicas};
use crate::primary::unwritten::UnwrittenSegments;
use crate::primary::write_loss::ClosedVolume;
use crate::replicas::locator::ReplicaLocator;
use crate::state::slow_pools::{LatencyLimits, SlowPools};

/// A volume that this node has taken over.
pub(crate) struct PrimaryVolume<E: Environment> {
    node: Rc<LocalNode<E>>,
    locator: Rc<ReplicaLocator<E>>,
    open: OpenVolume<E>,
    unwritten: UnwrittenSegments<E>,
    missing_devices: MissingDevices,
    slow_replicas: SlowReplicas,
    /// The policy that the data cores have.
    read_policy: ReadPolicy,
}

impl<E: Environment> PrimaryVolume<E> {
    pub(super) fn new(
        node: &Rc<LocalNode<E>>,
        locator: &Rc<ReplicaLocator<E>>,
        open: OpenVolume<E>,
        unwritten: UnwrittenSegments<E>,
    ) -> Self {
        Self {
            node: Rc::clone(node),
            locator: Rc::clone(locator),
            open,
            unwritten,
            missing_devices: MissingDevices::default(),
            slow_replicas: SlowReplicas::default(),
            read_policy: ReadPolicy::default(),
        }
    }

    pub(crate) fn epoch(&self) -> PrimaryEpoch {
        self.open.epoch()
    }

    /// Returns the size with which the volume was opened.
    pub(crate) fn bytes(&self) -> u64 {
        self.open.record().bytes
    }

    /// See [`OpenVolume::is_active`].
    pub(crate) async fn is_active(&self) -> Result<bool, AgentError> {
        self.open.is_active().await
    }

    /// Applies the record `volume`, which is from this epoch, and takes the next steps in repairing the redundancy.
    pub(crate) async fn maintain(
        &mut self,
        volume: &Rc<Volume>,
        state: &State,
        slow: &SlowPools,
        limits: LatencyLimits,
        reporter: &Reporter<E>,
    ) -> Result<Convergence, AgentError> {
        self.update_read_policy(volume, state).await?;
        let Self { node, locator, open, unwritten, missing_devices, slow_replicas, read_policy: _ } = self;
        if open.record().bytes != volume.bytes {
            if !node.bug(Bug::AgentIgnoresResize) {
                open.request_reopen().await?;
            }
            return Ok(Convergence::Pending);
        }
        open.apply(volume).await?;
        unwritten.refresh(volume);
        reporter
            .update(|report| report.update_volume(open.id(), |volume| volume.unwritten = unwritten.ranges()));
        // A failure here must not hold up the written segments.
        let unwritten_sets = unwritten.reconcile(open, state).await;
        let missing = MissingStorage::from_state(state, node.id());
        let evictions = missing_devices.evict_incomplete(locator, open, unwritten, state, &missing).await?;
        slow_replicas.measure(node, open, slow, limits).await?;
        let delaying = slow_replicas.delaying_pools(volume);
        reporter.update(|report| report.update_volume(open.id(), |volume| volume.delaying_pools = delaying));
        let mut avoided = slow_replicas.avoided(state, volume, slow);
        drop_replicas(node, locator, open, unwritten, state, slow, &avoided).await?;
        avoided.extend(suspend_unwanted(node, open).await?);
        let can_resync = missing.can_resync(volume, &avoided);
        if can_resync {
            start_resyncs(node, locator, open, unwritten, state, &avoided).await?;
        }
        if unwritten_sets? == Convergence::Converged
            && evictions == Convergence::Converged
            && !can_resync
            && slow_replicas.is_empty()
        {
            Ok(Convergence::Converged)
        } else {
            Ok(Convergence::Pending)
        }
    }

    /// Keeps reads on this node while the volume's host runs here (CONTROL C72).
    async fn update_read_policy(&mut self, volume: &Volume, state: &State) -> Result<(), AgentError> {
        let id = self.open.id();
        let is_home = rebalance::followed_node(state, id, volume) == Some(self.node.id());
        let policy = if is_home { ReadPolicy::Local } else { ReadPolicy::Balanced };
        if policy != self.read_policy {
            let update = self.node.engine().on_all_cores(move |core| async move {
                if let Some(volume) = core.volume(id) {
                    volume.set_read_policy(policy);
                }
            });
            update.await?;
            self.read_policy = policy;
        }
        Ok(())
    }

    /// Returns whether a write or a resync is waiting for a segment to open.
    pub(crate) fn has_wanted_segments(&self) -> bool {
        self.unwritten.has_waiters()
    }

    /// Waits until a data core reports the first write to a segment. Cancel safe.
    pub(crate) async fn wait_for_first_write(&mut self) {
        self.unwritten.wait_for_write().await;
    }

    /// See [`UnwrittenSegments::open_wanted`].
    pub(crate) async fn open_wanted_segments(&mut self, state: &State) -> Result<(), AgentError> {
        self.unwritten.open_wanted(&mut self.open, state).await
    }

    /// See [`OpenVolume::close`].
    pub(crate) async fn close(self) -> Result<ClosedVolume, AgentError> {
        let proposer = self.open.proposer();
        let route = self.open.route().clone();
        self.open.close().await?;
        let is_flushed = route.is_flushed() || self.node.bug(Bug::ClaimFlushedAtClose);
        Ok(ClosedVolume { proposer, is_flushed })
    }
}
