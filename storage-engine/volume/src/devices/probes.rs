//! Measures a device or link with a short series of 4 KiB operations, one at a time (CONTROL C19).
//!
//! Every probe does the same work, so the results of an idle and a loaded device can be compared.

use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{Buffer as _, CoreId, DeviceId, Disk as _, World};
use ashlar_replication::remote::{LinkState, check_mtu};

use super::registry::{Device, Devices};
use crate::core_allocator::ConnectionKey;
use crate::data_core::CoreAddress;
use crate::data_core::CorePlatform;
use crate::platform::Platform;
use crate::task::until;

/// Time after which a probe starts no further operation.
const PROBE_TIME: Duration = Duration::from_millis(250);

/// Time after which a probe stops waiting for an operation, and hence the highest latency that it can measure.
pub const PROBE_OPERATION_TIMEOUT: Duration = Duration::from_secs(1);

/// Writes per flush, so that a slow flush is noticed but a normal one does not dominate.
const WRITES_PER_FLUSH: u32 = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProbeResult {
    /// Mean latency of the operation that is in flight at a random moment. Unlike the plain mean, it reflects rare long
    /// stalls, such as TCP retransmission timeouts.
    pub latency: Duration,
    /// Completed operations per second, rounded up.
    pub rate: u64,
}

/// Repeats `operation`. Returns `None` if it fails.
async fn measure<C: CorePlatform>(
    world: &C::World,
    operation: impl AsyncFn(u32) -> Option<()>,
) -> Option<ProbeResult> {
    let mut completed = 0;
    let mut total_ns = 0;
    let mut squares = 0;
    while completed < C::PROBE_OPERATIONS && total_ns < PROBE_TIME.as_nanos() {
        let start = world.now();
        if let Some(result) = until(world.sleep(PROBE_OPERATION_TIMEOUT), operation(completed)).await {
            result?;
            completed += 1;
        }
        let latency_ns = world.now().since(start).as_nanos().max(1);
        total_ns += latency_ns;
        squares += latency_ns * latency_ns;
    }
    let rate = Duration::from_secs(completed.into()).as_nanos().div_ceil(total_ns);
    Some(ProbeResult { latency: Duration::from_nanos((squares / total_ns) as u64), rate: rate as u64 })
}

/// Probes the devices of this node and its links to other nodes.
pub struct Prober<P: Platform> {
    platform: P,
    devices: Rc<Devices<P>>,
    /// Tells concurrent link checks apart.
    next_check: Cell<u8>,
}

impl<P: Platform> Prober<P> {
    pub(crate) fn new(platform: P, devices: Rc<Devices<P>>) -> Self {
        Self { platform, devices, next_check: Cell::new(0) }
    }

    /// Probes writes and reads of a device's scratch block, and returns the worse result. The I/O bypasses the device
    /// queue and the metrics. Returns `None` if the device is detached or fails.
    pub async fn probe_device(&self, id: DeviceId) -> Option<ProbeResult> {
        let Device { superblock, handle, uses_cache, .. } = self.devices.get(id)?;
        let block = superblock.layout.scratch_block();
        let core = CoreId((id.0.as_u128() % u128::from(self.platform.core_count())) as u16);
        let probe = self.platform.run_on(core, move |core| async move {
            let world = core.world();
            let disk = core.platform.open_disk(&handle).ok()?;
            let write = async |index: u32| {
                // Some devices elide writes of zeroes.
                let mut data = world.spare_buffer(1);
                data.fill(0xa5);
                disk.write(block, data.freeze()).await.ok()?;
                if uses_cache && (index + 1).is_multiple_of(WRITES_PER_FLUSH) {
                    disk.flush().await.ok()?;
                }
                Some(())
            };
            let read = async |_| {
                let (result, _) = disk.read(block, world.spare_buffer(1)).await;
                result.ok()
            };
            let writes = measure::<P::Core>(world, write).await?;
            let reads = measure::<P::Core>(world, read).await?;
            Some(if reads.rate < writes.rate { reads } else { writes })
        });
        probe.await.ok()?
    }

    /// Finds out which messages pass to the node at `address` and back, on a connection of its own. Takes a few round
    /// trips if all do, and up to 2.5 s otherwise.
    pub async fn check_link(&self, address: SocketAddr) -> LinkState {
        let number = self.next_check.replace(self.next_check.get().wrapping_add(1));
        let check = self.platform.run_on(CoreId::FIRST, move |core| async move {
            let Ok(identity) = core.identity() else { return LinkState::Silent };
            let key = ConnectionKey::new(identity.node, CoreId::FIRST, CoreId::FIRST);
            let dialer = core.platform.dialer(address, key);
            check_mtu(core.world(), dialer, identity, number).await
        });
        check.await.unwrap_or(LinkState::Silent)
    }

    /// Probes a replication connection to the node at `address`. Returns `None` if that node does not respond at all,
    /// which is not a gray failure. The rate is 0 if only small messages pass.
    pub async fn probe_link(&self, address: SocketAddr) -> Option<ProbeResult> {
        // Checked first, because on such a link the pings below would block a session that carries I/O.
        if self.check_link(address).await == LinkState::Blocked {
            return Some(ProbeResult { latency: PROBE_OPERATION_TIMEOUT, rate: 0 });
        }
        let probe = self.platform.run_on(CoreId::FIRST, move |core| async move {
            let session = core.session(core.identity().ok()?, CoreAddress { address, core: CoreId::FIRST });
            if !session.is_connected() {
                until(core.world().sleep(PROBE_OPERATION_TIMEOUT), session.ping()).await?.ok()?;
            }
            let result = measure::<P::Core>(core.world(), async |_| session.ping().await.ok()).await;
            result.filter(|result| result.rate > 0)
        });
        probe.await.ok()?
    }
}
