//! Per-core background task of an open volume. Verifies suspect extents after a crash (PROTOCOL S2) and starts resyncs
//! for standalone volumes. The reconciler starts resyncs for cluster volumes.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::{Rc, Weak};
use std::time::Duration;

use ashlar_replication::ReplicaId;
use ashlar_replication::status::ReplicaState;

use super::core_state::{self, CloseSignal, CoreVolume, Peer, Peers, ReplicatedVolume};

/// Interval for checking for replicas to resync.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A failed resync is retried after this many polls even without a device change, since space may have been freed.
const RETRY_AFTER_POLLS: u32 = 60;

/// Runs the background task until the volume is closed.
pub(super) async fn run(opened: Weak<CoreVolume>, close_signal: Rc<CloseSignal>) {
    let Some((volume, peers)) = opened.upgrade().map(|opened| (Rc::clone(&opened.volume), opened.peers()))
    else {
        return;
    };
    if close_signal.run_until_closed(verify_suspects(volume, peers.into_iter().collect())).await.is_none() {
        return;
    }
    let in_progress: Rc<RefCell<BTreeSet<(u32, ReplicaId)>>> = Rc::default();
    while close_signal.run_until_closed(ashlar_reactor::sleep(POLL_INTERVAL)).await.is_some() {
        let Some(opened) = opened.upgrade().filter(|opened| !opened.is_clustered) else { return };
        for candidate in resync_candidates(&opened) {
            let key = (candidate.segment, candidate.replica);
            if !in_progress.borrow_mut().insert(key) {
                continue;
            }
            let (volume, in_progress) = (Rc::clone(&opened.volume), Rc::clone(&in_progress));
            let (changes, close_signal) =
                (Rc::clone(&opened.device_changes), Rc::clone(&opened.close_signal));
            ashlar_reactor::spawn(async move {
                let ResyncCandidate { segment, replica, peers } = candidate;
                let before = changes.get();
                // The resync retries transient errors internally.
                let outcome = close_signal.run_until_closed(volume.resync(segment, replica, peers)).await;
                drop(volume);
                if let Some(Err(error)) = outcome {
                    tracing::error!(segment, %replica, %error, "failed to resync replica");
                    let mut polls = 0;
                    while changes.get() == before && polls < RETRY_AFTER_POLLS {
                        polls += 1;
                        if close_signal.run_until_closed(ashlar_reactor::sleep(POLL_INTERVAL)).await.is_none()
                        {
                            return;
                        }
                    }
                }
                in_progress.borrow_mut().remove(&key);
            });
        }
    }
}

/// A replica that is not in sync.
struct ResyncCandidate {
    segment: u32,
    replica: ReplicaId,
    /// The replica's peer for each shard.
    peers: Vec<(u32, Rc<Peer>)>,
}

/// Returns the out-of-sync replicas that have a healthy lane for each of this core's shards.
fn resync_candidates(opened: &CoreVolume) -> Vec<ResyncCandidate> {
    let mut candidates = Vec::new();
    let peers = opened.peers();
    for segment in opened.volume.status().segments {
        let Some(peers) = peers.get(&segment.index) else { continue };
        let shards: BTreeSet<u32> = peers.keys().map(|(shard, _)| *shard).collect();
        let replicas: BTreeSet<ReplicaId> = peers.keys().map(|(_, replica)| *replica).collect();
        for replica in replicas {
            let state = segment.replicas.get(&replica);
            if matches!(state, Some(ReplicaState::InSync | ReplicaState::RemovalPending(_))) {
                continue;
            }
            let replica_peers = peers.iter().filter(|((_, id), _)| *id == replica);
            let available: Vec<_> =
                replica_peers.map(|((shard, _), peer)| (*shard, Rc::clone(peer))).collect();
            let is_healthy = available.iter().all(|(_, peer)| core_state::is_healthy(peer));
            if available.len() == shards.len() && is_healthy {
                candidates.push(ResyncCandidate { segment: segment.index, replica, peers: available });
            }
        }
    }
    candidates
}

/// Verifies every extent that was open at a crash.
async fn verify_suspects(volume: Rc<ReplicatedVolume>, peers: Vec<(u32, Peers)>) {
    for (segment, peers) in peers {
        let mut suspects: BTreeSet<(u32, u32)> = BTreeSet::new();
        for ((shard, _), peer) in peers {
            let found = peer.local().map(|peer| peer.suspects()).unwrap_or_default();
            suspects.extend(found.into_iter().map(|extent| (shard, extent)));
        }
        for (shard, extent) in suspects {
            let Some(shard) = volume.shard(segment, shard) else { continue };
            if let Err(error) = shard.verify(extent).await {
                tracing::debug!(shard = %shard.id(), extent, %error, "failed to verify suspect extent");
            }
            ashlar_reactor::next_iteration().await;
        }
    }
}
