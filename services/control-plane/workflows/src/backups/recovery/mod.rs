//! Recovers the volumes of a lost cluster from a target (BACKUP B5, B20).
//!
//! A plan has one entry for each volume, with everything that will be applied to it. The client shows the plan and
//! sends the entries back, so nothing that a target says takes effect unseen. Each entry is one atomic command, and an
//! interrupted recovery is simply planned again.
//!
//! | module | contents |
//! |---|---|
//! | `sources` | what a target has about each series |
//! | `selection` | the series to recover, one for each volume and name |
//! | `choice` | the backup to restore: the newest intact one, common to a group |
//! | `entry` | the settings in an entry, and the commands that apply them |
//! | `policies` | the policies in an entry |
//! | `plan` | trying the entries on a copy of the cluster state |
//! | `apply` | applying an entry, and adopting its series |
//! | `continuation` | what the jobs of a series do for later recoveries, and after one |

mod apply;
mod choice;
pub(super) mod continuation;
mod entry;
mod plan;
mod policies;
mod selection;
mod sources;

use std::collections::{BTreeMap, BTreeSet};

use ashlar_proto::v1::RecoveryNote;

pub(super) use self::apply::adopted_backup;
pub use self::apply::apply_recovery;
pub use self::plan::plan_recovery;

/// Number of series or manifests that are read at a time.
const READS_MAX: usize = 32;

/// Remarks on a plan. One that applies to many volumes appears once.
#[derive(Default)]
struct NoteList(BTreeMap<String, BTreeSet<String>>);

impl NoteList {
    fn add(&mut self, volume: &str, message: impl Into<String>) {
        self.0.entry(message.into()).or_default().insert(volume.to_owned());
    }

    fn into_proto(self) -> Vec<RecoveryNote> {
        let notes = self.0.into_iter();
        notes
            .map(|(message, volumes)| RecoveryNote { message, volumes: volumes.into_iter().collect() })
            .collect()
    }
}

#[derive(Default)]
struct Notes {
    /// What a recovery leaves to the operator by design.
    warnings: NoteList,
    /// What it should have recovered, and cannot.
    problems: NoteList,
}

#[cfg(test)]
mod settings_tests;
