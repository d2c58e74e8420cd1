//! One test for each of the rules SNAPSHOTS H1-H9.

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::World;
use ashlar_replication::ShardError;
use ashlar_replication::snapshots::HOLD_TIMEOUT;
use ashlar_sim::fault_matrix::Zone;
use ashlar_sim::tiny_layout::zone;
use ashlar_store::ExtentIndex;
use ashlar_store::lane::Head;
use futures_util::future::{Either, join, select};

use crate::snapshots::cluster::{AMPLE, Cluster, Setup, WINDOW, run};
use crate::snapshots::node::{Node, blocks};
use crate::snapshots::{Outcome, ensure};

/// Starts a node whose volume 0 has a snapshot in layer 0, with ones in the window of extent 0.
pub(crate) async fn with_snapshot(cluster: &Rc<Cluster>) -> Outcome<Rc<Node>> {
    let node = Node::start(cluster).await?;
    node.write(0, 0, blocks(0, WINDOW), 1).await?;
    node.snapshot(0).await?;
    Ok(node)
}

#[test]
fn write_during_a_hold_goes_to_the_next_layer() {
    run(Setup::DURABLE, async |cluster: Rc<Cluster>| {
        let node = Node::start(&cluster).await?;
        let layer = node.begin_snapshot(0);
        let volume = node.volume(0);
        volume.hold(layer)?;
        let switch = async {
            node.sleep_ms(50).await;
            volume.switch(layer)
        };
        let (written, switched) = join(node.write(0, 0, blocks(0, 1), 1), switch).await;
        written?;
        switched?;
        volume.seal(layer).await?;
        ensure!(node.stored(0, layer).await?[0][0] == [0; 2], "the snapshot has a write from after the hold");
        ensure!(node.read(0, 0).await?[0] == [1; 2], "the write is lost");
        Ok(())
    });
}

#[test]
fn expired_hold_resumes_writes_and_refuses_the_cut() {
    run(Setup::DURABLE, async |cluster: Rc<Cluster>| {
        let node = Node::start(&cluster).await?;
        let layer = node.begin_snapshot(0);
        let volume = node.volume(0);
        let started = cluster.simulation.now_ns();
        volume.hold(layer)?;
        node.write(0, 0, blocks(0, 1), 1).await?;
        ensure!(
            u128::from(cluster.simulation.now_ns() - started) >= HOLD_TIMEOUT.as_nanos(),
            "the write was not held"
        );
        ensure!(volume.hold(layer).is_err(), "held again");
        ensure!(
            volume.switch(layer).is_err() && volume.seal(layer).await.is_err(),
            "switched after the timeout"
        );
        node.delete(0, layer);
        let retry = node.snapshot(0).await?;
        ensure!(node.stored(0, retry).await?[0][0] == [1; 2], "the aborted snapshot's data is lost");
        Ok(())
    });
}

#[test]
fn sealed_snapshot_survives_power_loss() {
    let setup = Setup { is_volatile: true, ..Setup::DURABLE };
    run(setup, async |cluster: Rc<Cluster>| {
        let node = with_snapshot(&cluster).await?;
        for block in 0..WINDOW {
            node.write(0, 0, blocks(block, 1), 2).await?;
        }
        let layer = node.snapshot(0).await?;
        node.lose_power();
        let found = Node::start(&cluster).await?.stored(0, layer).await?;
        ensure!(found[0] == [[2; 2]; WINDOW], "layer {layer} has {found:?}");
        Ok(())
    });
}

/// The source has not been opened since it lost its extent table, so nothing lists the extent. It may yet be repaired.
#[test]
fn clone_discards_extent_that_its_damaged_source_cannot_list() {
    run(Setup::DURABLE, async |cluster: Rc<Cluster>| {
        let node = with_snapshot(&cluster).await?;
        for device in 0..2 {
            node.lane(device).ok_or("device is not open")?.close().await?;
        }
        node.lose_power();
        let node = Node::new(&cluster, 0, 2);
        for (index, (device, layout)) in cluster.devices.iter().enumerate() {
            let pages = (0..layout.device_blocks()).filter(|block| zone(layout, *block) == Zone::TablePage);
            for block in pages {
                device.corrupt(block);
            }
            node.open_device(index).await?;
        }
        let clone = node.add_clone(0, ashlar_store::Layer::BASE);
        node.open_volume(clone).await?;
        ensure!(node.read(clone, 0).await.is_err(), "the source is not damaged");
        node.shard(clone, 0).clear(ExtentIndex(0), blocks(0, WINDOW)).await?;
        ensure!(node.read(clone, 0).await?[0] == [0; 2], "the discard was dropped");
        Ok(())
    });
}

#[test]
fn clone_discards_inherited_extent() {
    run(Setup::DURABLE, async |cluster: Rc<Cluster>| {
        let node = with_snapshot(&cluster).await?;
        let clone = node.add_clone(0, ashlar_store::Layer::BASE);
        node.open_volume(clone).await?;
        node.shard(clone, 0).clear(ExtentIndex(0), blocks(0, 1)).await?;
        ensure!(node.read(clone, 0).await?[..2] == [[0; 2], [1; 2]], "the discard was dropped");
        node.check_snapshots().await
    });
}

#[test]
fn recovery_equalizes_a_write_that_reached_one_replica() {
    run(Setup::DURABLE, async |cluster: Rc<Cluster>| {
        let node = with_snapshot(&cluster).await?;
        node.network.partition(0, 1);
        let writer = Rc::clone(&node);
        node.world.spawn(async move { drop(writer.write(0, 0, blocks(0, 1), 2).await) });
        node.sleep_ms(300).await;
        node.lose_power();
        let node = Node::start(&cluster).await?;
        ensure!(node.stored_head(0).await?[0][..2] == [[2; 2], [1; 2]], "the newest version did not win");
        node.check_snapshots().await
    });
}

#[test]
fn refused_write_leaves_inherited_data_visible() {
    let setup = Setup { extents: [AMPLE, 1], ..Setup::DURABLE };
    run(setup, async |cluster: Rc<Cluster>| {
        let node = with_snapshot(&cluster).await?;
        // Zeroing needs a cell too, and would be retried forever.
        let written = pin!(node.write(0, 0, blocks(0, 2), 2));
        let timeout = pin!(node.sleep_ms(5_000));
        if let Either::Left((result, _)) = select(written, timeout).await {
            ensure!(matches!(result, Err(ShardError::NoSpace { .. })), "the write returned {result:?}");
        }
        ensure!(node.stored_head(0).await?[0] == [[1; 2]; WINDOW], "the blocks have changed");
        ensure!(cluster.is_in_sync(0, 0) && cluster.is_in_sync(0, 1), "a replica was removed");
        Ok(())
    });
}

#[test]
fn resync_copies_each_block_of_missed_snapshots_once() {
    run(Setup::DURABLE, async |cluster: Rc<Cluster>| {
        let node = Node::start(&cluster).await?;
        node.suspend(0, 1).await?;
        node.write(0, 0, blocks(0, WINDOW), 1).await?;
        for block in 0..3 {
            node.snapshot(0).await?;
            node.write(0, 0, blocks(block, 1), 2).await?;
        }
        node.resync(0, 1).await?;
        node.check_snapshots().await?;
        node.stored_head(0).await?;
        let copied = node.volume(0).counts().copied;
        ensure!(copied == WINDOW as u64 + 3, "copied {copied} blocks");
        Ok(())
    });
}

#[test]
fn reclamation_waits_for_a_read_of_the_deleted_head() {
    run(Setup::DURABLE, async |cluster: Rc<Cluster>| {
        let node = with_snapshot(&cluster).await?;
        node.write(0, 0, blocks(0, 1), 2).await?;
        let slow = Duration::from_secs(2);
        for (device, _) in &cluster.devices {
            device.set_slowdown(slow, Duration::ZERO);
        }
        let delete = async {
            node.sleep_ms(300).await;
            node.change_history(0, |history| history.head = Head::Deleted);
            node.volume(0).reclaim().await
        };
        let (found, reclaimed) = join(node.read(0, 0), delete).await;
        ensure!(found?[0] == [2; 2], "read stale data");
        ensure!(reclaimed?.released_cells == 2, "the head's cell was not released on both replicas");
        let refused = node.write(0, 0, blocks(0, 1), 3).await;
        ensure!(
            matches!(refused, Err(ShardError::NoHead { .. })),
            "a write without a head returned {refused:?}"
        );
        Ok(())
    });
}

#[test]
fn corrupt_snapshot_block_is_lost_even_after_a_crash() {
    run(Setup::DURABLE, async |cluster: Rc<Cluster>| {
        let node = Node::start(&cluster).await?;
        for value in [1, 2] {
            node.write(0, 0, blocks(0, 1), value).await?;
        }
        node.snapshot(0).await?;
        node.lose_power();
        let node = Node::start(&cluster).await?;
        ensure!(cluster.corrupt_identically(2) == 2, "the block was not found");
        let read = node.shard(0, 0).read(ExtentIndex(0), blocks(0, 1)).await.map(drop);
        ensure!(matches!(read, Err(ShardError::Unrecovered { .. })), "the read returned {read:?}");
        Ok(())
    });
}
