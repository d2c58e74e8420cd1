//! The trash, in which a deleted volume stays until its retention ends or its space is needed (CONTROL C62, C64).

mod apply;
mod command;
mod forecast;
mod queries;
mod reconcile;
mod state;

pub(crate) use apply::{add, apply, configure};
pub use command::TrashCommand;
pub use forecast::{Forecast, Relief};
pub use queries::TrashedVolume;
pub(crate) use reconcile::Trash;
pub use state::{PurgeCause, TRASH_AGE_STEP_S, TRASH_VOLUMES_MAX, TrashEntry, TrashRef, TrashSettings};
