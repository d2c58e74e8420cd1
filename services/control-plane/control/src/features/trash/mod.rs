//! The trash, in which a deleted volume stays until its retention ends or its space is needed (CONTROL C62, C64).

mod apply;
mod command;
mod forecast;
mod queries;
mod reconcile;
mod state;

pub(crate) use apply::{add, apply, configure};
pub use command::TrashCommand;
pub(crate) use forecast::relief;
pub use forecast::{Forecast, Relief, relief_for_project, relief_for_request, without_trash};
pub(crate) use queries::monitored_volumes;
pub use queries::{TrashedVolume, has_deleted_data, trashed, trashed_volume};
pub(crate) use reconcile::Trash;
pub use state::{PurgeCause, TRASH_AGE_STEP_S, TRASH_VOLUMES_MAX, TrashEntry, TrashRef, TrashSettings};
