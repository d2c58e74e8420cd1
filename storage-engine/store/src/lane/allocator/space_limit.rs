//! Keeps volumes with thin snapshots from using the space that is guaranteed to others (SNAPSHOTS F9).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;

use ashlar_io::VolumeId;

/// The extents that some volumes may still allocate, in all lanes of a pool together.
#[derive(Debug, Clone, Default)]
pub struct SpaceLimit {
    pub volumes: Arc<BTreeSet<VolumeId>>,
    /// Lanes only take from this. Its owner adds what they have freed.
    pub remaining_extents: Arc<AtomicI64>,
    /// Whether the pool is about to get space back if it runs out. Any lack of space is then temporary (BACKUP B16).
    pub expects_space: bool,
}
