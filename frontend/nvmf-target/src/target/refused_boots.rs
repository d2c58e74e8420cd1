//! Passes the boots that were refused an exclusive attachment to the control thread, which may make one its holder
//! (CONTROL C89).

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::net::IpAddr;
use std::task::Poll;

use ashlar_nvme::Nqn;
use ashlar_nvme::holder::Boot;
use futures_util::task::AtomicWaker;
use parking_lot::Mutex;

/// Number of refusals that wait for the control thread. Further ones are dropped, and their hosts try again.
const REFUSALS_MAX: usize = 1024;

/// A Connect that had the NQN and the keys of an exclusive attachment, but did not come from its holder.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RefusedBoot {
    pub subsystem: Nqn,
    pub host: Nqn,
    pub boot: Boot,
    /// If two running systems have this boot, the address of the one that keeps its controllers.
    pub original: Option<IpAddr>,
}

#[derive(Default)]
pub(crate) struct RefusedBoots {
    waiting: Mutex<BTreeSet<RefusedBoot>>,
    receiver: AtomicWaker,
}

impl RefusedBoots {
    /// Never waits for the lock, so the refusal may be lost.
    pub(crate) fn record(&self, refusal: RefusedBoot) {
        if let Some(mut waiting) = self.waiting.try_lock()
            && waiting.len() < REFUSALS_MAX
        {
            waiting.insert(refusal);
        }
        self.receiver.wake();
    }

    /// Waits for at least one refusal, and takes all.
    pub(crate) async fn take(&self) -> BTreeSet<RefusedBoot> {
        poll_fn(|context| {
            self.receiver.register(context.waker());
            let refusals = std::mem::take(&mut *self.waiting.lock());
            if refusals.is_empty() { Poll::Pending } else { Poll::Ready(refusals) }
        })
        .await
    }
}
