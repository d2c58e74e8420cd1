//! The primary's side of the lease that one session holds (PROTOCOL R12, R13), and the connection that renews it while
//! the session's own is congested (R35).
//!
//! The two connections need no order between them. The replica keeps one lease per process, lists all excluded volumes
//! in every renewal, and makes a takeover wait for the last lease that it has granted on any connection.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use ashlar_io::sync::Notify;
use ashlar_io::{Bug, Instance, Instant, Link, PrimaryEpoch, VolumeId, World};
use futures_util::future::{Either, select};

use super::fencing::{LEASE, PRIMARY_LEASE};
use super::message::{
    CallId, CallSequence, Envelope, Request, Response, Watermark, decode_header, encode_header,
};

/// Lease renewal interval, short enough that one missed renewal does not let the lease expire.
pub(super) const RENEW_INTERVAL: Duration = LEASE.checked_div(4).expect("divisor is nonzero");
/// A connection is replaced if nothing arrives on it for this long while a renewal is outstanding.
pub(super) const RENEW_TIMEOUT: Duration = LEASE.saturating_mul(2);

const _: () =
    assert!(2 * RENEW_INTERVAL.as_nanos() < PRIMARY_LEASE.as_nanos(), "a lease survives one missed renewal");

/// The lease that the remote process of a session has granted.
#[derive(Debug, Default)]
pub(super) struct Lease {
    /// The remote process instance, as of the last handshake of the session's own connection.
    grantor: Cell<Option<Instance>>,
    expiry: Cell<Instant>,
    /// Volumes excluded from the lease, with the epochs that fenced them.
    fenced: RefCell<BTreeMap<VolumeId, PrimaryEpoch>>,
    /// When the latest renewal arrived.
    renewed_at: Cell<Instant>,
    /// Notified by each renewal that arrives through [`Self::renew_on`].
    renewed_separately: Notify,
}

impl Lease {
    #[inline]
    pub(super) fn grantor(&self) -> Option<Instance> {
        self.grantor.get()
    }

    /// Ends the lease if another process has granted it.
    pub(super) fn set_grantor(&self, instance: Option<Instance>) {
        if self.grantor.replace(instance) != instance {
            self.expiry.set(Instant::default());
        }
    }

    #[inline]
    pub(super) fn is_valid(&self, now: Instant) -> bool {
        now < self.expiry.get()
    }

    pub(super) fn renewed_at(&self) -> Instant {
        self.renewed_at.get()
    }

    /// Returns the newer epoch that fenced `epoch` of `volume`, if one is known.
    #[inline]
    pub(super) fn fenced_by(&self, volume: VolumeId, epoch: PrimaryEpoch) -> Option<PrimaryEpoch> {
        self.fenced.borrow().get(&volume).copied().filter(|newer| *newer > epoch)
    }

    pub(super) fn forget(&self, volume: VolumeId) {
        self.fenced.borrow_mut().remove(&volume);
    }

    /// Applies a renewal, measured from when the request was sent rather than when the response arrived (PROTOCOL R12).
    pub(super) fn extend(&self, world: &impl World, sent_at: Instant, fenced: Vec<(VolumeId, PrimaryEpoch)>) {
        // Record exclusions first, so that the extended lease never appears to cover a fenced volume.
        for (volume, epoch) in fenced {
            // An older renewal may arrive later, on the other connection.
            let mut known = self.fenced.borrow_mut();
            let newest = known.entry(volume).or_insert(epoch);
            *newest = epoch.max(*newest);
        }
        let from = if world.bug(Bug::CountLeaseFromResponse) { world.now() } else { sent_at };
        self.expiry.set(self.expiry.get().max(from + PRIMARY_LEASE));
        self.renewed_at.set(world.now());
        debug_assert!(
            self.expiry.get() <= world.now() + PRIMARY_LEASE,
            "renewals do not add up to a longer lease"
        );
    }

    /// Waits for the next renewal through [`Self::renew_on`].
    pub(super) async fn separate_renewal(&self) {
        let previous = self.renewed_at.get();
        while self.renewed_at.get() == previous {
            self.renewed_separately.notified().await;
        }
    }

    /// Keeps renewing on a connection to `instance` that carries nothing else. Returns when `is_needed` is false, the
    /// connection fails, or `instance` is not the grantor.
    pub(super) async fn renew_on(
        &self,
        world: &impl World,
        link: &impl Link,
        instance: Instance,
        is_needed: impl Fn() -> bool,
    ) {
        while is_needed() {
            let sent_at = world.now();
            let Either::Left((Some(fenced), _)) =
                select(pin!(request_renewal(link)), pin!(world.sleep(RENEW_TIMEOUT))).await
            else {
                return;
            };
            // A process that has restarted knows nothing of the volumes that its predecessor has excluded.
            if self.grantor() != Some(instance) && !world.bug(Bug::AcceptLeaseOfOtherProcess) {
                return;
            }
            self.extend(world, sent_at, fenced);
            self.renewed_separately.notify_all();
            world.sleep((sent_at + RENEW_INTERVAL).since(world.now())).await;
        }
    }
}

/// Returns the volumes that the renewal excludes, or `None` if the connection has failed.
async fn request_renewal(link: &impl Link) -> Option<Vec<(VolumeId, PrimaryEpoch)>> {
    // Only one call is outstanding at a time, so its ID does not matter.
    let request = Envelope { id: CallId { sequence: CallSequence(0), slot: 0 }, body: Request::Renew };
    let mut header = Vec::new();
    encode_header(std::iter::empty::<Watermark>(), Some(&request), &mut header);
    link.send(&header, None).await.ok()?;
    link.receive(&mut header).await.ok()?;
    match decode_header::<CallId, Response>(&header, |_| {}) {
        Ok(Some(Envelope { body: Response::Renewed { fenced }, .. })) => Some(fenced),
        _ => None,
    }
}
