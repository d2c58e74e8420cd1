//! Lost blocks, their acceptance by an operator, and requested and overdue scrubs (CONTROL C43).

mod apply;
mod command;
mod health;
mod overdue_scrubs;
mod queries;
mod state;

pub(crate) use apply::alterations::record_alteration;
pub(crate) use apply::apply;
pub use command::IntegrityCommand;
pub(crate) use health::check_health;
pub(crate) use overdue_scrubs::check_scrubs;
pub use queries::{LostData, data_holders, describe_deletion, lost_data, repair_sources};
pub(crate) use queries::{describe_wait, stranded_volumes};
pub use state::{
    Acceptance, Alteration, Integrity, IntegrityEvent, LOST_RANGES_MAX, LostRange, RestoredSegment, Scrub,
    ScrubCounts, ScrubStage, merge_lost_ranges,
};
