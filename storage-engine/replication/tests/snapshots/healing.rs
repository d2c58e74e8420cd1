//! Lost metadata is repaired from every replica that is provably current, and from no other (PROTOCOL S23, R27).

use std::rc::Rc;

use ashlar_store::Layer;

use crate::snapshots::Outcome;
use crate::snapshots::cluster::{Cluster, Setup, WINDOW, replica, run};
use crate::snapshots::node::{Node, blocks};
use crate::snapshots::rules::with_snapshot;

/// Stops a node cleanly, so that its lanes load their maps only when they need them.
async fn stop(node: &Node) -> Outcome {
    // The remote replica gets the last commit watermark only after a delay.
    node.sleep_ms(2_000).await;
    for lane in (0..2).filter_map(|device| node.lane(device)) {
        lane.close().await?;
    }
    node.lose_power();
    Ok(())
}

/// Starts a node whose first replica has lost its tables, and resyncs the second, which has `snapshots`.
async fn resync_damaged(cluster: &Rc<Cluster>, snapshots: Option<Layer>) -> Outcome<Rc<Node>> {
    cluster.lose_tables(0);
    let node = Node::start(cluster).await?;
    node.volume(0).set_snapshots_of(replica(1), snapshots);
    node.resync(0, 1).await?;
    Ok(node)
}

#[test]
fn snapshot_is_healed_from_a_replica_that_left_after_it() {
    run(Setup::DURABLE, async |cluster| {
        let node = with_snapshot(&cluster).await?;
        node.suspend(0, 1).await?;
        node.write(0, 0, blocks(0, 1), 2).await?;
        stop(&node).await?;
        let node = resync_damaged(&cluster, Some(Layer::BASE)).await?;
        assert!(node.read(0, 0).await.is_err(), "the head has lost the write");
        assert!(node.volume(0).lost_ranges().iter().all(|range| range.layer > Layer::BASE));
        node.check_snapshots().await
    });
}

#[test]
fn snapshot_is_not_healed_from_a_replica_that_left_before_it() {
    run(Setup::DURABLE, async |cluster| {
        let node = with_snapshot(&cluster).await?;
        node.suspend(0, 1).await?;
        node.write(0, 0, blocks(0, 1), 2).await?;
        let missed = node.snapshot(0).await?;
        stop(&node).await?;
        let node = resync_damaged(&cluster, Some(Layer::BASE)).await?;
        assert!(node.stored(0, missed).await.is_err());
        assert_eq!(node.stored(0, Layer::BASE).await?[0], [[1; 2]; WINDOW]);
        Ok(())
    });
}

#[test]
fn map_that_is_lost_after_the_takeover_is_repaired_and_only_its_data_is_counted() {
    run(Setup::DURABLE, async |cluster| {
        let node = with_snapshot(&cluster).await?;
        node.write(0, 0, blocks(0, 1), 2).await?;
        node.write(0, 2, blocks(3, 2), 3).await?;
        stop(&node).await?;
        let node = Node::start(&cluster).await?;
        cluster.lose_maps(0);
        // Loads the map, and succeeds.
        node.write(0, 0, blocks(1, 1), 4).await?;
        let lane = node.lane(0).ok_or("device is not open")?;
        assert_eq!(lane.damage().shards.len(), 1);
        let volume = node.volume(0);
        volume.find_damage().await;
        volume.repair_damage().await.expect("repair damage");
        assert_eq!(lane.damage().shards, []);
        assert_eq!(volume.counts().corrupted, 3);
        assert_eq!(volume.counts().repaired, 3);
        assert_eq!(node.stored_head(0).await?[0][..3], [[2; 2], [4; 2], [1; 2]]);
        Ok(())
    });
}
