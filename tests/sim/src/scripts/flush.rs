//! The host's Flush command (PROTOCOL R20), the last flush of a stopping primary (R13), and write-through volumes,
//! which need neither (NVME N16).

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::volumes::Volume;
use ashlar_io::World;
use ashlar_sim::value::Value;
use ashlar_store::EXTENT_BLOCKS;
use futures_util::future::{join, join3, select_all};

use super::moves::on_agent;
use crate::faults::shut_down;
use crate::harness::Harness;
use crate::history::BLOCKS;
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

/// Both replicas of a write-through volume lose power after updates that the host has not flushed.
pub(super) async fn power_loss_with_write_through(h: &Harness) {
    h.enable_write_through().await;
    for _ in 0..4 {
        let [primary, other] = h.roles().await;
        for block in 0..BLOCKS {
            h.write(primary, block).await;
        }
        let zeroed = h.path(primary).write(0..1, Value::Zero).await;
        h.ensure(zeroed.is_ok(), &format!("failed to zero a block: {zeroed:?}")).await;
        h.cut_power(primary);
        h.cut_power(other);
        restart_and_read(h).await;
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

async fn stop(h: &Harness, node: usize) {
    shut_down(&h.cluster, &h.cluster.machine(node)).await;
    h.kill(node);
}

async fn restart_and_read(h: &Harness) {
    h.settle().await;
    for block in 0..BLOCKS {
        h.read(h.primary().await, block).await;
    }
}

/// The other replica loses power at a random point of a shutdown, so the primary may hold the only copy of a write.
pub(super) async fn power_loss_before_shutdown(h: &Harness) {
    for _ in 0..3 {
        let [primary, other] = h.roles().await;
        for block in 0..BLOCKS {
            h.write(primary, block).await;
        }
        let power_loss = async {
            h.cluster.simulation.after_steps(h.random().below(400)).await;
            h.cut_power(other);
        };
        join(stop(h, primary), power_loss).await;
        restart_and_read(h).await;
    }
}

/// A host keeps writing during a shutdown, and the other replica loses power as soon as it is the last one in sync.
pub(super) async fn power_loss_during_shutdown(h: &Harness) {
    let [primary, other] = h.roles().await;
    let path = h.path(primary);
    // The in-sync set cannot tell, because the primary may resync its replica while a write waits for the other one.
    let has_lost_power = Cell::new(false);
    let writes = async {
        for block in (0..BLOCKS).cycle() {
            if has_lost_power.get() {
                break;
            }
            // The last write may fail.
            let _ = path.write(block..block + 1, h.value()).await;
            h.cluster.world.sleep(Duration::from_micros(100)).await;
        }
    };
    let power_loss = async {
        h.wait("the replica's removal", || !h.is_in_sync(primary)).await;
        // All acknowledged writes must survive, although no host has flushed them.
        let flush = h.cluster.history(h.volume_id()).model.flush();
        h.cluster.history(h.volume_id()).model.flushed(flush);
        h.cut_power(other);
        has_lost_power.set(true);
    };
    join3(stop(h, primary), writes, power_loss).await;
    restart_and_read(h).await;
}

/// A node that stops must record that its replica is out of sync, even if its agent lags behind the control plane. A
/// salvage has no other way to tell.
pub(super) async fn shutdown_records_the_withdrawal(h: &Harness) {
    let [_, other] = h.roles().await;
    let machine = h.cluster.machine(other);
    let engine = on_agent(h, other, async |agent| Rc::clone(agent.engine())).await;
    h.cluster.frozen_machine.set(Some(other));
    let catch_up = async {
        // Longer than the node waits for the withdrawal.
        h.sleep_ms(1_500).await;
        h.cluster.frozen_machine.set(None);
    };
    let stop_and_read = async {
        shut_down(&h.cluster, &machine).await;
        let state = engine.state().expect("read node state");
        serde_json::from_str::<Volume>(&state.volume_records[&h.volume_id()].spec).expect("decode record")
    };
    let (record, ()) = join(stop_and_read, catch_up).await;
    h.kill(other);
    h.ensure(!h.is_in_sync(other), "the replica was not withdrawn").await;
    h.ensure(record.segments[0].in_sync().count() == 1, "the node's record has its replica in sync").await;
}
