//! Tracks a volume's unflushed writes and their loss (PROTOCOL R36, R37).

use std::collections::{BTreeMap, BTreeSet};

use ashlar_io::{HostIdentity, PrimaryEpoch};

use crate::ids::VolumeId;
use crate::replicas::{LOSS_HOSTS_MAX, LeftInCache, Unflushed, UnflushedChange, WriteLoss};
use crate::snapshots::{self, Proposer};
use crate::state::{Rejection, State, VolumeChange};
use crate::volumes;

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
        UnflushedChange::SetBoots { proposer, boots } => set_boots(state, *proposer, boots)?,
        UnflushedChange::Inform { volume, loss, host } => {
            if let Some(latest) = &mut volumes::find_mut(state, *volume)?.unflushed.loss
                && latest.epoch == *loss
                && latest.informed.len() < LOSS_HOSTS_MAX
            {
                latest.informed.insert(*host);
            }
        }
    }
    Ok(())
}

/// The primary has derived `boots` from an earlier state. It may therefore omit a host that has access again, and that
/// can already have unflushed writes. Such a host stays on record.
fn set_boots(
    state: &mut State,
    proposer: Proposer,
    boots: &BTreeMap<String, HostIdentity>,
) -> Result<(), Rejection> {
    if boots.len() > LOSS_HOSTS_MAX {
        return Err(Rejection::Invalid(format!("at most {LOSS_HOSTS_MAX} boots are recorded")));
    }
    snapshots::served_by(state, proposer)?;
    let volume = volumes::find_mut(state, proposer.volume)?;
    let earlier = std::mem::replace(&mut volume.unflushed.boots, boots.clone());
    for (nqn, boot) in earlier {
        if volume.grants.allows(&nqn) && volume.unflushed.boots.len() < LOSS_HOSTS_MAX {
            volume.unflushed.boots.entry(nqn).or_insert(boot);
        }
    }
    Ok(())
}

fn record_of(state: &mut State, proposer: Proposer) -> Result<&mut Unflushed, Rejection> {
    snapshots::served_by(state, proposer)?;
    Ok(&mut volumes::find_mut(state, proposer.volume)?.unflushed)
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Command;
    use crate::fixture::{apply_ok, cluster, id};
    use crate::ids::{Instance, NodeId};
    use crate::replicas::ReplicaCommand;
    use crate::volumes::{self, Primary};

    #[test]
    fn boot_stays_on_record_for_as_long_as_its_host_has_access() {
        let mut state = cluster(1);
        let volume = VolumeId(id(1));
        let primary = Primary { node: NodeId(id(1)), instance: Instance(id(1)) };
        let record = volumes::find_mut(&mut state, volume).expect("find volume");
        record.primary = Some(primary);
        record.grants.add("allowed");
        let proposer = Proposer { volume, primary, epoch: record.primary_epoch };
        let boot = |nqn: &str| (nqn.to_owned(), HostIdentity(id(7)));
        for boots in [BTreeMap::from([boot("allowed"), boot("revoked")]), BTreeMap::new()] {
            let change = UnflushedChange::SetBoots { proposer, boots };
            apply_ok(&mut state, Command::Replica(ReplicaCommand::ChangeUnflushed { change }));
        }
        assert_eq!(state.volumes[&volume].unflushed.boots, BTreeMap::from([boot("allowed")]));
    }
}
