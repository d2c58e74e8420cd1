//! Commands that request, cancel and confirm the removal of replicas (PROTOCOL R41).

use std::mem::discriminant;

use super::membership::{self, segment_at_epoch};
use crate::apply::apply_batch;
use crate::replicas::{Removal, RemovalRef, RemovedPart};
use crate::snapshots::{self, Proposer};
use crate::state::{Outcome, Rejection, State};

fn not_found(item: &RemovalRef) -> Rejection {
    Rejection::NotFound(format!("request to remove replica {} of segment {}", item.replica, item.segment))
}

/// A request replaces the segment's earlier one for a whole replica, or the same replica's earlier one for shards.
pub(super) fn request(state: &mut State, items: &[RemovalRef]) -> Result<Outcome, Rejection> {
    apply_batch(items, |item| {
        let segment = segment_at_epoch(state, item.segment, item.epoch)?;
        if !segment.replicas.contains_key(&item.replica) {
            return Err(Rejection::NotFound(format!("replica {}", item.replica)));
        }
        if segment.removal(item.replica, &item.part).is_none() {
            segment.removals.retain(|other| {
                discriminant(&other.part) != discriminant(&item.part)
                    || (other.part != RemovedPart::Replica && other.replica != item.replica)
            });
            segment.removals.push(Removal {
                replica: item.replica,
                part: item.part.clone(),
                verified_at: None,
            });
        }
        Ok(0)
    })
}

pub(super) fn cancel(state: &mut State, items: &[RemovalRef]) -> Result<Outcome, Rejection> {
    apply_batch(items, |item| {
        let segment = segment_at_epoch(state, item.segment, item.epoch)?;
        segment.removals.retain(|other| other.replica != item.replica || other.part != item.part);
        Ok(0)
    })
}

/// Removes a whole replica at once, so that no time passes between the proof and its use.
pub(super) fn confirm(
    state: &mut State,
    proposer: Proposer,
    items: &[RemovalRef],
) -> Result<Outcome, Rejection> {
    // Checked only once, because a removal can end the proposer's epoch.
    snapshots::served_by(state, proposer)?;
    apply_batch(items, |item| {
        if item.segment.volume != proposer.volume {
            return Err(Rejection::NotPrimary(item.segment.volume));
        }
        set_verified(state, item, true)?;
        if item.part == RemovedPart::Replica
            && let Err(rejection) = membership::remove(state, item.segment, item.epoch, item.replica)
        {
            set_verified(state, item, false)?;
            return Err(rejection);
        }
        Ok(0)
    })
}

fn set_verified(state: &mut State, item: &RemovalRef, is_verified: bool) -> Result<(), Rejection> {
    let mut removals = segment_at_epoch(state, item.segment, item.epoch)?.removals.iter_mut();
    let removal = removals.find(|removal| removal.replica == item.replica && removal.part == item.part);
    removal.ok_or_else(|| not_found(item))?.verified_at = is_verified.then_some(item.epoch);
    Ok(())
}
