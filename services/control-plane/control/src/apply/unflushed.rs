//! Tracks a volume's unflushed writes and their loss (PROTOCOL R36, R37).

use std::collections::BTreeSet;

use ashlar_io::PrimaryEpoch;

use super::{Rejection, records, snapshots};
use crate::command::{Proposer, UnflushedChange};
use crate::ids::VolumeId;
use crate::state::{LOSS_HOSTS_MAX, LeftInCache, State, Unflushed, VolumeChange, WriteLoss};

pub(super) fn change(state: &mut State, change: &UnflushedChange) -> Result<(), Rejection> {
    match change {
        UnflushedChange::Close { proposer, is_flushed } => {
            let left = if *is_flushed { LeftInCache::Nothing } else { LeftInCache::Writes(proposer.epoch) };
            record_of(state, *proposer)?.left = left;
        }
        UnflushedChange::Lose { proposer } => {
            snapshots::served_by(state, *proposer)?;
            record_loss(state, proposer.volume);
        }
        UnflushedChange::Resume { proposer } => resume(record_of(state, *proposer)?, proposer.epoch),
        UnflushedChange::SetBoots { proposer, boots } => {
            if boots.len() > LOSS_HOSTS_MAX {
                return Err(Rejection::Invalid(format!("at most {LOSS_HOSTS_MAX} boots are recorded")));
            }
            record_of(state, *proposer)?.boots.clone_from(boots);
        }
        UnflushedChange::Inform { volume, loss, host } => {
            if let Some(latest) = &mut records::find(state, *volume)?.unflushed.loss
                && latest.epoch == *loss
                && latest.informed.len() < LOSS_HOSTS_MAX
            {
                latest.informed.insert(*host);
            }
        }
    }
    Ok(())
}

fn record_of(state: &mut State, proposer: Proposer) -> Result<&mut Unflushed, Rejection> {
    snapshots::served_by(state, proposer)?;
    Ok(&mut records::find(state, proposer.volume)?.unflushed)
}

/// Records that a volume continues without replicas that are known to have its unflushed writes. There is one event for
/// each outage, however many takeovers it needs.
pub(super) fn record_loss(state: &mut State, id: VolumeId) {
    if let Some(volume) = state.volumes.get_mut(&id)
        && !volume.unflushed.may_be_lost
    {
        volume.unflushed.may_be_lost = true;
        state.record_volume_event(id, VolumeChange::PossibleWriteLoss);
    }
}

fn resume(record: &mut Unflushed, epoch: PrimaryEpoch) {
    let left = std::mem::take(&mut record.left);
    if !std::mem::take(&mut record.may_be_lost) {
        return;
    }
    // The primary of a known epoch may have failed Flushes already, which then need not fail again.
    let epoch = match left {
        LeftInCache::Writes(closed) => closed,
        LeftInCache::Unknown | LeftInCache::Nothing => PrimaryEpoch(epoch.0.saturating_sub(1)),
    };
    let boots = record.boots.values().copied().collect();
    record.loss = Some(WriteLoss { epoch, boots, informed: BTreeSet::new() });
}
