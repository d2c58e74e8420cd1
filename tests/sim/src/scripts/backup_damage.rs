//! Backups whose objects are lost or altered (BACKUP B18).

use ashlar_control::backups::Series;
use futures_util::future::join;

use crate::backups::Harm;
use crate::harness::Harness;

fn series(h: &Harness) -> Series {
    h.cluster.state().backups.series.values().next().expect("the volume has a backup").clone()
}

async fn change_and_back_up(h: &Harness) -> String {
    h.overwrite().await;
    h.back_up(h.volume_id()).await
}

async fn finish(h: &Harness) {
    if let Err(error) = h.finish_damage().await {
        h.ensure(false, &error).await;
    }
}

/// The next backup notices a lost or truncated chunk, and marks only the backups that need it.
pub(super) async fn lost_object_starts_a_new_chain(h: &Harness) {
    h.start_backups().await;
    let first = change_and_back_up(h).await;
    h.harm_backup(&first, Harm::Lose);
    let second = change_and_back_up(h).await;
    h.ensure(series(h).damaged == [1].into(), "the first backup is not marked (B18)").await;
    h.harm_backup(&second, Harm::Truncate);
    change_and_back_up(h).await;
    h.ensure(series(h).damaged == [1, 2].into(), "the second backup is not marked (B18)").await;
    finish(h).await;
}

/// A former primary checks the run of its fenced attempt after that was collected. The next attempt has stored a run
/// with the same position, which is intact.
pub(super) async fn fenced_attempt_reports_no_damage(h: &Harness) {
    h.start_backups().await;
    change_and_back_up(h).await;
    h.overwrite().await;
    let old = h.primary().await;
    let fail_over = async {
        // Otherwise the node would cancel its job.
        h.cluster.frozen_machine.set(Some(old));
        h.isolate(old);
        h.wait("the next attempt and a collection", || {
            let series = series(h);
            series.pending.is_empty() && series.collected_revision == series.garbage_revision
        })
        .await;
        h.heal();
    };
    join(h.delay_last_check(fail_over), h.back_up(h.volume_id())).await;
    h.sleep_ms(5_000).await;
    h.cluster.frozen_machine.take();
    h.ensure(series(h).damaged.is_empty(), "the intact backup is marked (B18)").await;
    finish(h).await;
}

/// The target loses a run before it is committed. The next attempt repeats that run, and keeps the rest of the chain.
pub(super) async fn lost_uncommitted_run_is_repeated(h: &Harness) {
    h.start_backups().await;
    h.allow_long_chains();
    change_and_back_up(h).await;
    h.overwrite().await;
    let kept_head = || series(h).parent.expect("the backup has kept its snapshot").chain.head;
    let first = kept_head();
    let lose = async {
        let committed = series(h).pending[0].backup.head().cloned().unwrap_or_else(kept_head);
        h.lose_index(committed.chain, committed.position + 1);
    };
    join(h.delay_last_check(lose), h.back_up(h.volume_id())).await;
    h.ensure(kept_head().chain == first.chain, "the backup has started a new chain (B18)").await;
    h.ensure(series(h).damaged.is_empty(), "an intact backup is marked (B18)").await;
    finish(h).await;
}

/// A verification also reaches a chain that no new backup depends on.
pub(super) async fn verification_finds_an_altered_object(h: &Harness) {
    h.start_backups().await;
    let first = change_and_back_up(h).await;
    h.delete_snapshot(series(h).parent.expect("the backup has kept its snapshot").snapshot).await;
    change_and_back_up(h).await;
    h.harm_backup(&first, Harm::FlipBit);
    finish(h).await;
}

/// The range of a damaged chunk is zero, although an earlier pass has written it. The restore marks the backup.
pub(super) async fn restore_skips_a_damaged_chunk(h: &Harness) {
    h.start_backups().await;
    h.disable_merging();
    change_and_back_up(h).await;
    let second = change_and_back_up(h).await;
    h.harm_backup(&second, Harm::FlipBit);
    h.select(h.retry("start the restore", async || h.operator.salvage(&second).await).await);
    h.wait("the list of the restore (B18)", || {
        h.cluster
            .state()
            .volumes
            .get(&h.volume_id())
            .is_some_and(|volume| volume.integrity.unrestored.is_some())
    })
    .await;
    h.ensure(series(h).damaged == [2].into(), "the restore has not marked its backup (B18)").await;
    h.settle().await;
    h.verify().await;
    finish(h).await;
}
