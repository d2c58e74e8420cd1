//! The host's Flush command (PROTOCOL R20).

use std::time::Duration;

use ashlar_store::EXTENT_BLOCKS;
use futures_util::future::select_all;

use crate::harness::Harness;
use crate::rpc::timeout;

/// Both replicas lose power as soon as the first of several concurrent Flushes completes.
pub(super) async fn power_loss_after_flush(h: &Harness) {
    let blocks = [0, 1, u64::from(EXTENT_BLOCKS), u64::from(EXTENT_BLOCKS) + 1];
    for flushes in [1, 3, 3, 3] {
        let [primary, other] = h.roles().await;
        for block in blocks {
            h.write(primary, block).await;
        }
        let path = h.path(primary);
        let (flushed, ..) = select_all((0..flushes).map(|_| Box::pin(path.flush()))).await;
        h.ensure(flushed.is_ok(), &format!("flush failed: {flushed:?}")).await;
        h.cut_power(primary);
        h.cut_power(other);
        h.settle().await;
        for block in blocks {
            h.read(h.primary().await, block).await;
        }
    }
}

/// A superseded primary has nothing to flush, but must not report that the new primary's writes are durable.
pub(super) async fn superseded_primary_flushes(h: &Harness) {
    let old = h.primary().await;
    let path = h.path(old);
    h.isolate(old);
    h.write(h.wait_for_failover(old).await, 0).await;
    timeout(&h.cluster.world, Duration::from_secs(12), path.flush()).await;
}
