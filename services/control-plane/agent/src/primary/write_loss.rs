//! A primary's steps in finding and reporting a loss of unflushed writes (PROTOCOL R36, R37).

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::Command;
use ashlar_control::ids::VolumeId;
use ashlar_control::replicas::{self, ReachedReplicas, ReplicaCommand, Retained, UnflushedChange, WriteLoss};
use ashlar_control::snapshots::Proposer;
use ashlar_control::volumes::Volume;
use ashlar_io::{ControllerSerial, HostIdentity};
use ashlar_volume::Platform as _;
use ashlar_volume::data_core::LossNotice;
use tokio::sync::mpsc;

use crate::environment::{Environment, VersionedState};
use crate::error::AgentError;
use crate::node::local_node::LocalNode;
use crate::primary::open_volume::OpenVolume;
use crate::state::volume_table::VolumeSlot;

/// How long a takeover waits for a restarted node's cache report, which follows its registration within milliseconds.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// Delay before an informed host is proposed again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub(crate) async fn commit<E: Environment>(
    node: &LocalNode<E>,
    change: UnflushedChange,
) -> Result<(), AgentError> {
    node.commit(Command::Replica(ReplicaCommand::ChangeUnflushed { change })).await
}

/// Records a possible loss, unless each segment has a reached replica with all its writes. This must precede any change
/// of an in-sync set, which erases the evidence.
pub(super) async fn record_if_lost<E: Environment>(
    node: &LocalNode<E>,
    primary: &OpenVolume<E>,
    mut versioned: VersionedState,
    reached: &ReachedReplicas,
) -> Result<(), AgentError> {
    let reported = async {
        loop {
            match replicas::retained_writes(&versioned.state, primary.record_in(&versioned.state)?, reached) {
                Retained::Unreported => {
                    versioned = node.env().wait_for_change(Some(versioned.revision)).await
                }
                retained => return Ok::<_, AgentError>(retained),
            }
        }
    };
    if node.timeout(REPORT_TIMEOUT, reported).await.transpose()? == Some(Retained::All) {
        return Ok(());
    }
    commit(node, UnflushedChange::Lose { proposer: primary.proposer() }).await
}

/// Tells the gates of a volume that is about to be served which Flushes must fail.
pub(super) async fn post_notice<E: Environment>(
    node: &Rc<LocalNode<E>>,
    id: VolumeId,
    slot: &VolumeSlot,
    volume: &Volume,
) -> Result<(), AgentError> {
    slot.record_survivors(volume.unflushed.loss_epoch(), ControllerSerial::default());
    let notice = volume.unflushed.loss.clone().map(|WriteLoss { epoch, boots, informed }| {
        // Each host that the loss concerns is sent once. The task ends when the gates drop the notice.
        let (on_informed, mut hosts) = mpsc::unbounded_channel();
        let committer = Rc::clone(node);
        node.spawn(async move {
            while let Some(host) = hosts.recv().await {
                // Until this succeeds, a primary on another node would fail one more Flush of the host.
                let inform = UnflushedChange::Inform { volume: id, loss: epoch, host };
                while commit(&committer, inform.clone()).await.is_err() && !hosts.is_closed() {
                    committer.platform().sleep(RETRY_DELAY).await;
                }
            }
        });
        LossNotice {
            epoch,
            hosts: boots,
            last_survivor: slot.survivors().before_loss(),
            informed,
            on_informed,
        }
    });
    let posted = node.engine().on_all_cores(move |core| async move {
        if let Some(gate) = core.gate(id) {
            gate.set_loss_notice(notice);
        }
    });
    posted.await?;
    post_recorded_hosts(node, id, slot, volume.unflushed.boots.values().copied().collect()).await
}

/// Tells the gates of a volume whose writes they may leave in caches.
pub(crate) async fn post_recorded_hosts<E: Environment>(
    node: &LocalNode<E>,
    id: VolumeId,
    slot: &VolumeSlot,
    hosts: BTreeSet<HostIdentity>,
) -> Result<(), AgentError> {
    slot.set_recorded_hosts(hosts.clone());
    let posted = node.engine().on_all_cores(move |core| async move {
        if let Some(gate) = core.gate(id) {
            gate.set_recorded_hosts(&hosts);
        }
    });
    posted.await?;
    Ok(())
}

/// What a primary knows when it has closed a volume.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClosedVolume {
    pub(super) proposer: Proposer,
    pub(super) is_flushed: bool,
}

impl ClosedVolume {
    /// Tells the next primary whether there are unflushed writes, unless the epoch of `volume` is already another.
    pub(crate) async fn report<E: Environment>(
        self,
        node: &LocalNode<E>,
        volume: &Volume,
    ) -> Result<(), AgentError> {
        let Self { proposer, is_flushed } = self;
        if proposer.epoch != volume.primary_epoch || !volume.may_have_unflushed_writes() {
            return Ok(());
        }
        commit(node, UnflushedChange::Close { proposer, is_flushed }).await
    }
}
