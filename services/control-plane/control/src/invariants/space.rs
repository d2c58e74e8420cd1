//! A pool's provisioned bytes are the sum of its replicas and tombstones (CONTROL C11).

use std::collections::BTreeMap;

use super::violation::{Violation, ensure};
use crate::ids::{PoolId, ReplicaId};
use crate::nodes::{self, Pool};
use crate::state::State;
use crate::volumes::{Tombstone, Volume};

type Tombstones = BTreeMap<ReplicaId, Tombstone>;

/// Compares what a pool records with the sum over all volumes.
pub(super) fn check_pool(state: &State, id: PoolId) -> Result<(), Violation> {
    let Some(recorded) = state.pools.get(&id).map(|pool| pool.provisioned_bytes) else { return Ok(()) };
    let expected = nodes::provisioned(state, id);
    ensure!(
        recorded == expected,
        "pool {id} records {recorded} provisioned bytes, expected {expected} (C11)"
    );
    Ok(())
}

/// For each pool, the bytes that an entry has added to its replicas and tombstones, minus those that it has added to
/// the pool's provisioned bytes. A pool in which they cancel out needs no scan.
#[derive(Debug, Default)]
pub(super) struct SpaceChanges(BTreeMap<PoolId, i128>);

impl SpaceChanges {
    pub(super) fn add_volume(&mut self, old: Option<&Volume>, new: Option<&Volume>) {
        for (pool, bytes) in old.into_iter().flat_map(Volume::space_by_pool) {
            self.add(pool, -i128::from(bytes));
        }
        for (pool, bytes) in new.into_iter().flat_map(Volume::space_by_pool) {
            self.add(pool, i128::from(bytes));
        }
    }

    pub(super) fn add_tombstones(
        &mut self,
        pool: PoolId,
        old: Option<&Tombstones>,
        new: Option<&Tombstones>,
    ) {
        self.add(pool, tombstone_bytes(new) - tombstone_bytes(old));
    }

    pub(super) fn add_pool(&mut self, pool: PoolId, old: Option<&Pool>, new: Option<&Pool>) {
        self.add(pool, provisioned_bytes(old) - provisioned_bytes(new));
    }

    fn add(&mut self, pool: PoolId, bytes: i128) {
        *self.0.entry(pool).or_default() += bytes;
    }

    /// Returns whether nothing was added, not even changes that cancel out.
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the pools that need [`check_pool`]. They can still be correct: a pool may be registered after its
    /// replicas have been reported.
    pub(super) fn unbalanced_pools(&self) -> impl Iterator<Item = PoolId> {
        self.0.iter().filter(|(_, bytes)| **bytes != 0).map(|(pool, _)| *pool)
    }
}

fn provisioned_bytes(pool: Option<&Pool>) -> i128 {
    pool.map_or(0, |pool| i128::from(pool.provisioned_bytes))
}

fn tombstone_bytes(tombstones: Option<&Tombstones>) -> i128 {
    tombstones.into_iter().flat_map(BTreeMap::values).map(|item| i128::from(item.bytes)).sum()
}
