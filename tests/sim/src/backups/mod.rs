//! Backups, restores, imports and exports (`docs/design/backup.md`).
//!
//! | module | contents |
//! |---|---|
//! | `store`, `bucket` | an object store with faults, and the requests to it |
//! | `client` | a node's access to the workflows that move data |
//! | `model`, `checker` | every complete backup equals its snapshot, and keeps its objects |
//! | `policies` | policies and their groups |
//! | `operations` | random requests, and the final check for leaked objects |
//! | `remedies` | forced recoveries, and the check that backups equal their volumes after all remedies |
//! | `damage` | lost and altered objects, which must be found, and never be reported falsely |
//! | `in_place` | restores into existing volumes |
//! | `recovery` | adopting the series of an earlier control plane |
//! | `steps` | backups in scripts |

mod bucket;
mod checker;
mod client;
mod damage;
mod in_place;
mod model;
mod operations;
mod policies;
mod recovery;
mod remedies;
mod steps;
mod store;

use std::cell::{Cell, RefCell};

use ashlar_backup::Key;
use ashlar_workflows::backups::BackupLimits;

pub(crate) use self::client::run_jobs;
pub(crate) use self::damage::Harm;

/// The name of the only target.
const TARGET: &str = "bucket";

/// The target of a run, and what is known about its backups.
#[derive(Default)]
pub(crate) struct Backups {
    /// `None` in runs without backups.
    limits: Cell<Option<BackupLimits>>,
    /// The encryption key, or empty.
    key: RefCell<String>,
    store: store::Store,
    model: RefCell<model::BackupModel>,
}

impl Backups {
    fn key(&self) -> Option<Key> {
        Key::parse(&self.key.borrow()).ok()
    }
}
