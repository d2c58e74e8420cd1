//! Repair, scrub, listings and rejected requests.

use std::collections::BTreeSet;
use std::rc::Rc;

use ashlar_io::{BLOCK_BYTES, SegmentIndex, World};
use ashlar_replication::history::CorruptAncestor;
use ashlar_replication::snapshots::ChangedRange;
use ashlar_replication::{ByteRange, Peer as _, PeerError, ResyncError, Scope, SnapshotError};
use ashlar_store::lane::{Footprint, Head, ViewUsage};
use ashlar_store::{ExtentIndex, Layer};

use crate::snapshots::cluster::{AMPLE, Setup, WINDOW, replica, run, volume_id};
use crate::snapshots::node::{Node, blocks};
use crate::snapshots::rules::with_snapshot;

#[test]
fn read_repairs_each_block_within_its_delta() {
    run(Setup::DURABLE, async |cluster| {
        let node = with_snapshot(&cluster).await?;
        node.write(0, 0, blocks(0, 1), 2).await?;
        let expected = node.read(0, 0).await?;
        assert_eq!(cluster.corrupt(0, 1), WINDOW);
        assert_eq!(cluster.corrupt(0, 2), 1);
        assert_eq!(node.read(0, 0).await?, expected);
        assert_eq!(node.volume(0).counts().repaired, WINDOW as u64 + 1);
        assert_eq!(node.stored_head(0).await?[0], expected);
        node.check_snapshots().await
    });
}

#[test]
fn blocks_inherit_again_when_a_map_that_was_lost_after_the_takeover_is_accepted() {
    run(Setup::DURABLE, async |cluster| {
        let node = with_snapshot(&cluster).await?;
        node.write(0, 0, blocks(0, 1), 2).await?;
        node.snapshot(0).await?;
        for device in 0..2 {
            node.lane(device).ok_or("device is not open")?.close().await?;
        }
        node.lose_power();
        let node = Node::start(&cluster).await?;
        cluster.lose_maps(0);
        cluster.lose_maps(1);
        assert!(node.read(0, 0).await.is_err(), "the takeover has read the map");
        node.volume(0).scrub(Default::default(), 1_u64 << 40).await;
        for range in node.volume(0).lost_ranges() {
            node.volume(0).accept(range, &[0, 1].map(replica), None).await?;
        }
        assert_eq!(node.read(0, 0).await?, [[1; 2]; WINDOW]);
        Ok(())
    });
}

#[test]
fn partial_and_conditional_writes_of_a_clone_start_from_inherited_data() {
    run(Setup::DURABLE, async |cluster| {
        let node = with_snapshot(&cluster).await?;
        let clone = node.add_clone(0, Layer::BASE);
        let half = BLOCK_BYTES / 2;
        node.open_volume(clone).await?;
        for volume in [0, clone] {
            let shard = node.shard(volume, 0);
            let range = ByteRange { blocks: blocks(0, 1), skip: half, len: half };
            shard.write_unaligned(ExtentIndex(0), range, &vec![2; half]).await?;
            shard
                .compare_and_write(
                    ExtentIndex(0),
                    blocks(1, 1),
                    &[1; BLOCK_BYTES],
                    node.filled(blocks(1, 1), 3),
                )
                .await?;
            assert_eq!(node.read(volume, 0).await?[..3], [[1, 2], [3; 2], [1; 2]]);
        }
        node.check_snapshots().await
    });
}

#[test]
fn scrub_repairs_a_volume_without_a_head() {
    run(Setup::DURABLE, async |cluster| {
        let node = with_snapshot(&cluster).await?;
        node.write(0, 1, blocks(3, 1), 2).await?;
        node.snapshot(0).await?;
        cluster.record_mut(0).history.head = Head::Deleted;
        node.open_volume(0).await?;
        assert_eq!(cluster.corrupt(0, 1), WINDOW);
        assert_eq!(cluster.corrupt(1, 2), 1);
        node.volume(0).scrub(Default::default(), 1_u64 << 40).await;
        assert_eq!(node.volume(0).status().scrub.bad_blocks, WINDOW as u64 + 1);
        node.check_snapshots().await
    });
}

#[test]
fn clone_reads_around_a_corrupt_ancestor_and_leaves_the_repair_to_it() {
    run(Setup::DURABLE, async |cluster| {
        let node = with_snapshot(&cluster).await?;
        node.write(0, 0, blocks(0, 1), 2).await?;
        let clone = node.add_clone(0, node.snapshot(0).await?);
        node.open_volume(clone).await?;
        let expected = node.read(clone, 0).await?;
        assert_eq!(cluster.corrupt(0, 2), 1);
        assert_eq!(cluster.corrupt(1, 1), WINDOW);
        assert_eq!(node.read(clone, 0).await?, expected);
        assert!(node.check_snapshots().await.is_err());
        let corrupt =
            CorruptAncestor { volume: volume_id(0), segment: SegmentIndex::FIRST, extent: ExtentIndex(0) };
        assert_eq!(node.volume(clone).take_corrupt_ancestors(), BTreeSet::from([corrupt]));
        node.shard(0, 0).verify(ExtentIndex(0)).await?;
        node.check_snapshots().await
    });
}

#[test]
fn recovery_without_a_cell_keeps_both_replicas_unless_they_are_volatile() {
    for is_volatile in [false, true] {
        run(Setup { is_volatile, extents: [AMPLE, 1] }, async move |cluster| {
            let node = with_snapshot(&cluster).await?;
            node.network.partition(0, 1);
            let writer = Rc::clone(&node);
            node.world.spawn(async move { drop(writer.write(0, 0, blocks(0, 1), 2).await) });
            node.sleep_ms(300).await;
            cluster.simulation.kill(node.world.process());
            let found = Node::start(&cluster).await?.stored_head(0).await?[0][0];
            assert_eq!(found, if is_volatile { [2; 2] } else { [1; 2] });
            assert_eq!(cluster.is_in_sync(0, 1), !is_volatile);
            Ok(())
        });
    }
}

#[test]
fn changed_ranges_and_usage_follow_the_snapshots() {
    run(Setup::DURABLE, async |cluster| {
        let node = with_snapshot(&cluster).await?;
        node.write(0, 0, blocks(1, 2), 2).await?;
        node.snapshot(0).await?;
        node.shard(0, 0).clear(ExtentIndex(0), blocks(5, 1)).await?;
        let last = node.snapshot(0).await?;
        let shard = node.shard(0, 0);
        node.write(0, 0, blocks(7, 1), 3).await?;
        // Leaves only the remote replica to answer.
        node.suspend(0, 0).await?;
        let changed =
            [blocks(1, 2), blocks(5, 1)].map(|blocks| ChangedRange { extent: ExtentIndex(0), blocks });
        assert_eq!(
            shard.changed_ranges(Some(Layer(0)), last, ExtentIndex(0)..ExtentIndex(1)).await?,
            changed
        );
        assert_eq!(shard.changed_ranges(Some(Layer(0)), last, ExtentIndex(1)..ExtentIndex(2)).await?, []);
        assert_eq!(
            shard.changed_ranges(None, Layer(3), ExtentIndex(0)..ExtentIndex(1)).await,
            Err(SnapshotError::NotFound { layer: Layer(3) })
        );
        let views = [(0, 2, 1022), (1, 0, 1024), (2, 0, 1023), (3, 1, 1022)];
        let views =
            views.map(|(layer, exclusive, shared)| ViewUsage { layer: Layer(layer), exclusive, shared });
        assert_eq!(node.volume(0).usage().await?, views);
        // One home and one pack, in which the head has one cell.
        assert_eq!(
            node.volume(0).footprint().await?[&SegmentIndex::FIRST],
            Footprint { held_blocks: 2047, cells: 4, excess_extents: 1 }
        );
        Ok(())
    });
}

#[test]
fn flattened_clone_outlives_its_ancestor() {
    run(Setup::DURABLE, async |cluster| {
        let node = with_snapshot(&cluster).await?;
        let clone = node.add_clone(0, Layer::BASE);
        node.open_volume(clone).await?;
        node.shard(clone, 0).clear(ExtentIndex(0), blocks(0, 1)).await?;
        node.snapshot(clone).await?;
        node.write(clone, 0, blocks(1, 1), 2).await?;
        let expected = node.read(clone, 0).await?;
        node.suspend(clone, 1).await?;
        node.flatten(clone).await?;
        node.resync(clone, 1).await?;
        assert_eq!(node.read(clone, 0).await?, expected);
        assert_eq!(node.stored_head(clone).await?[0], expected);
        node.check_snapshots().await
    });
}

#[test]
fn replica_without_ancestors_is_removed() {
    run(Setup::DURABLE, async |cluster| {
        let node = Node::new(&cluster, 0, 1);
        node.open_all(&[0, 1]).await?;
        let layer = node.snapshot(0).await?;
        let clone = node.add_clone(0, layer);
        node.write(0, 0, blocks(0, 1), 1).await?;
        node.peers(0, 1).await?[0].delete().await?;
        node.open_volume(clone).await?;
        assert!(!cluster.is_in_sync(clone, 1));
        let refused = node.resync(clone, 1).await.expect_err("an ancestor is missing");
        let missing = PeerError::MissingAncestor { volume: volume_id(0) };
        assert_eq!(refused.downcast_ref(), Some(&ResyncError::Replica(missing)));
        Ok(())
    });
}

#[test]
fn remote_request_cannot_address_a_pack() {
    run(Setup::DURABLE, async |cluster| {
        let node = with_snapshot(&cluster).await?;
        node.write(0, 0, blocks(0, 1), 2).await?;
        let checksums = node.peers(0, 1).await?[0].checksums(Scope::Plain, ExtentIndex::FIRST_PACK).await;
        assert!(matches!(checksums, Err(PeerError::Stopped { .. })));
        Ok(())
    });
}
