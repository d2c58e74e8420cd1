//! What a recovery must not undo, although no volume record says so (CONTROL C13).
//!
//! A deletion leaves no record, and credentials and settings belong to no volume. Each node therefore keeps a small
//! *ledger* in its roster, and reports it before its volumes. The newest one counts.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::Revision;
use crate::cluster::FeatureLevel;
use crate::credentials::Credential;
use crate::encryption::EncryptionSettings;
use crate::ids::VolumeId;
use crate::state::{EventKind, SnapshotEvent, State};
use crate::trash;
use crate::volumes::Volume;

/// Maximum number of deletions of each kind, which keeps a ledger below 40 KB besides its credentials.
const DELETIONS_MAX: usize = 256;

/// Number of events in which deleted snapshots are looked for.
const EVENTS_MAX: usize = 1024;

/// The deletions that some node may not have stored, and the security settings, at one revision.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Ledger {
    pub as_of: Revision,
    /// The deleted volumes of which a replica has yet to be freed.
    pub deleted_volumes: BTreeSet<VolumeId>,
    /// The volumes in the trash that have no primary to record that.
    pub trashed_volumes: BTreeSet<VolumeId>,
    /// The names of the deleted snapshots of volumes that have no primary.
    pub deleted_snapshots: BTreeSet<(VolumeId, String)>,
    /// A hash of each credential. Listing those that exist covers a backup of any age.
    pub credentials: BTreeSet<u64>,
    /// Set if new volumes are encrypted by default.
    pub encryption: Option<EncryptionSettings>,
}

/// The newest ledger that a recovered control plane knows. That of a roster is the node's own.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KnownLedger {
    pub newest: Ledger,
    /// The hashes of the credentials that came with the recovered state.
    pub restored_credentials: BTreeSet<u64>,
    /// Whether no node has reported a ledger yet, and some node still may.
    pub is_awaited: bool,
}

/// Identifies a credential among those that have existed. A certificate can be registered again with another role.
pub(super) fn hash_of(credential: &Credential) -> u64 {
    // FNV-1a is enough, because a fingerprint cannot be chosen.
    let bytes = credential.certificate.bytes().chain(credential.expires_at_ms.to_le_bytes());
    bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
}

fn lacks_primary(state: &State, volume: &Volume) -> bool {
    volume.primary.is_none_or(|primary| state.is_down(primary.node))
}

fn deleted_snapshots(state: &State) -> BTreeSet<(VolumeId, String)> {
    let deleted = state.events.values().rev().take(EVENTS_MAX).filter_map(|event| match &event.kind {
        EventKind::Snapshot { volume, snapshot, change: SnapshotEvent::Deleted } => {
            Some((volume.id, snapshot))
        }
        _ => None,
    });
    let unrecorded = deleted.filter(|(id, name)| {
        state.volumes.get(id).is_some_and(|volume| {
            lacks_primary(state, volume) && volume.history.listed().all(|(_, listed)| listed.name != **name)
        })
    });
    unrecorded.take(DELETIONS_MAX).map(|(id, name)| (id, name.clone())).collect()
}

impl Ledger {
    /// Returns the ledger of a state, or `None` below the feature level that has one.
    pub fn of(state: &State, incarnation: u64) -> Option<Self> {
        if state.feature_level < FeatureLevel::V0_7 {
            return None;
        }
        let mut ledger = Self {
            as_of: Revision { incarnation, revision: state.revision },
            deleted_volumes: state.unfreed_volumes().into_iter().take(DELETIONS_MAX).collect(),
            credentials: state.credentials.values().map(hash_of).collect(),
            encryption: state.encryption.filter(|settings| settings.is_default),
            ..Self::default()
        };
        // While all nodes are up, each stores its own records before a deletion is acknowledged.
        if state.nodes.values().any(|node| node.is_down) {
            let trashed = trash::trashed(state).into_iter().rev();
            let unrecorded = trashed.filter(|trashed| lacks_primary(state, trashed.volume));
            ledger.trashed_volumes = unrecorded.take(DELETIONS_MAX).map(|trashed| trashed.id).collect();
            ledger.deleted_snapshots = deleted_snapshots(state);
        }
        Some(ledger)
    }

    /// Returns whether two ledgers differ only in their age.
    pub fn says_the_same(&self, other: &Self) -> bool {
        *self == Self { as_of: self.as_of, ..other.clone() }
    }
}

/// Returns whether a recovered control plane cannot tell yet if its credentials and settings are outdated.
pub fn awaits_ledger(state: &State) -> bool {
    state.ledger.get(&()).is_some_and(|known| known.is_awaited)
}

/// Returns whether a state from below the feature level that has a ledger was recovered, and may still get one.
pub fn lacks_ledger(state: &State) -> bool {
    state.ledger.is_empty() && !super::unreported_nodes(state).is_empty()
}

/// Returns whether a credential may have been deleted after the recovered state was taken.
pub(crate) fn is_suspended(state: &State, credential: &Credential) -> bool {
    let known = state.ledger.get(&());
    known.is_some_and(|known| known.is_awaited && known.restored_credentials.contains(&hash_of(credential)))
}
