//! Evicts remote replicas whose lease has expired, or whose node refuses connections. Host I/O stalls until that
//! happens (design D7, PROTOCOL R12).
//!
//! A node that still answers other requests is not evicted: its renewals are only late, because the link is full (R35).
//!
//! A refusal only starts the removal sooner. It proves nothing, because a firewall can cause it, so writes still wait
//! for the commit (R2) and no lease ends early.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use ashlar_io::{Bug, CoreId, Instance, World};
use ashlar_replication::remote::NodePeer;
use ashlar_replication::{Peer as _, PeerError, RemovalReason};
use ashlar_store::ShardIndex;
use futures_util::future::join_all;

use super::open_volume::{Eviction, OpenVolume, Peer};
use super::state::{CoreCalls, DataCore};
use crate::task::until;

/// Maximum interval for checking for expired leases.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Maximum interval on a core without sessions, whose timer only measures the scheduling delay (CONTROL C19). The first
/// core does not use it, so that every node has enough samples to notice a shortage of CPU time in each round.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout of a last renewal attempt before eviction. The lease may have expired only because this process stalled.
const RENEW_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a node must have been silent when that attempt times out. For one that has failed, this has passed by then:
/// it is less than the lease and [`RENEW_TIMEOUT`], minus the interval between renewals.
const SILENCE_MIN: Duration = Duration::from_millis(1_200);

impl<C: CoreCalls> DataCore<C> {
    /// Closes the broken sessions of instances that are not `registered`, which fails their requests. A session cannot
    /// learn of a restart by reconnecting if the node now has another address.
    pub fn close_stale_sessions(&self, registered: &BTreeSet<Instance>) {
        self.sessions.borrow_mut().retain(|_, session| {
            let is_broken = !session.is_connected() && session.is_unreachable(self.world().now());
            let is_stale =
                is_broken && session.instance().is_some_and(|instance| !registered.contains(&instance));
            if is_stale {
                session.close_after_restart();
            }
            !is_stale
        });
    }

    pub(super) async fn monitor_leases(&self) {
        let mut instances = Vec::new();
        let mut probed_instances = Vec::new();
        let mut is_probe_due = false;
        loop {
            // Once the last session has been closed, the volumes that used it still need a probe.
            let is_idle = self.sessions.borrow().is_empty() && probed_instances.is_empty() && !is_probe_due;
            if self.id != CoreId::FIRST && is_idle {
                until(self.session_added.notified(), self.sleep_and_measure(IDLE_INTERVAL)).await;
                continue;
            }
            let refusal = poll_fn(|context| {
                let is_refused =
                    self.sessions.borrow().values().any(|session| session.poll_refusal(context).is_ready());
                if is_refused { Poll::Ready(()) } else { Poll::Pending }
            });
            until(refusal, self.sleep_and_measure(CHECK_INTERVAL)).await;
            let now = self.world().now();
            // A node can restart so quickly that its session never becomes unreachable.
            instances.clear();
            instances.extend(self.sessions.borrow().values().map(|session| session.instance()));
            is_probe_due |= instances != probed_instances;
            is_probe_due |= self.sessions.borrow().values().any(|session| session.is_unreachable(now));
            if instances.is_empty() && self.world().bug(Bug::SkipProbeAfterLastSession) {
                is_probe_due = false;
            }
            probed_instances.clone_from(&instances);
            if !std::mem::take(&mut is_probe_due) {
                continue;
            }
            for volume in self.gates.borrow().values().filter_map(|gate| gate.volume()) {
                if volume.is_probing.replace(true) {
                    // The running probe may predate the restart.
                    is_probe_due = true;
                } else {
                    volume.spawn(async |volume| {
                        evict_expired(volume).await;
                        volume.is_probing.set(false);
                    });
                }
            }
        }
    }
}

fn is_refused<C: CoreCalls>(peer: &Peer<C>) -> bool {
    matches!(peer, NodePeer::Remote(remote) if remote.is_refused())
}

fn is_responding<C: CoreCalls>(peer: &Peer<C>) -> bool {
    matches!(peer, NodePeer::Remote(remote) if remote.silent_for() < SILENCE_MIN)
}

async fn evict_expired<C: CoreCalls>(volume: &OpenVolume<C>) {
    let now = volume.world.now();
    // One shard represents each replica.
    let mut expired = BTreeMap::new();
    volume.peers.borrow_mut().retain(|key, peers| {
        let mut in_use = peers.iter().filter_map(|(_, peer)| peer.upgrade()).peekable();
        let Some(first) = in_use.peek() else { return false };
        if first.local().is_none()
            && let Some(peer) = in_use.find(|peer| is_refused::<C>(peer) || !peer.has_lease(now))
        {
            expired.insert(*key, peer);
        }
        true
    });
    let probes = expired.into_iter().map(|((segment, replica), peer)| async move {
        let shards = ShardIndex::all(volume.shards.layout().shards()).collect();
        if is_refused::<C>(&peer) {
            let reason = RemovalReason::Refused;
            return Some((Eviction { segment, replica, shards, reason }, PeerError::TimedOut));
        }
        let renewed = until(volume.world.sleep(RENEW_TIMEOUT), peer.renew_lease()).await;
        // Fencing is not a replica failure. The agent notices the demotion.
        match renewed.unwrap_or(Err(PeerError::TimedOut)) {
            Ok(_) | Err(PeerError::Fenced { .. }) => None,
            Err(PeerError::TimedOut) if is_responding::<C>(&peer) => None,
            Err(error) => {
                let reason = RemovalReason::Failed(error.to_string());
                Some((Eviction { segment, replica, shards, reason }, error))
            }
        }
    });
    let mut unreachable = Vec::new();
    let mut restarted = Vec::new();
    for (eviction, error) in join_all(probes).await.into_iter().flatten() {
        if matches!(error, PeerError::TimedOut) {
            unreachable.push(eviction)
        } else {
            restarted.push(eviction)
        }
    }
    volume.evict_stopped(restarted).await;
    // The last in-sync replica cannot be evicted. It is probed again on the next check.
    let _ = volume.evict(unreachable).await;
}
