//! The trash, in which a deleted volume stays until its retention ends, or until it is old enough and its space is
//! needed (CONTROL C62, C64).

mod apply;
mod command;
mod queries;
mod reconcile;
mod relief;
mod state;

pub(crate) use apply::{add, apply};
pub use command::TrashCommand;
pub use queries::{TrashedVolume, has_deleted_data, purgeable, trashed, trashed_volume};
pub(crate) use queries::{bytes_in_pool, monitored_volumes};
pub(crate) use reconcile::Trash;
pub(crate) use relief::relief;
pub use relief::{Relief, relief_for_request, without, without_purgeable};
pub use state::{PurgeCause, TRASH_AGE_STEP_S, TRASH_VOLUMES_MAX, TrashEntry, TrashRef, TrashSettings};
