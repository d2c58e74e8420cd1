//! The control thread's side of the lanes, which run on the data cores.
//!
//! | module | contents |
//! |---|---|
//! | `lifecycle` | opening and closing the lanes of a device |
//! | `budgets` | dividing cache memory among lanes |
//! | `journal_positions` | detection of devices that return with older contents |
//! | `cache_failures` | recording that a device may have lost its cache |
//! | `broadcast` | operations on all lanes of a device |

mod broadcast;
mod budgets;
mod cache_failures;
mod journal_positions;
mod lifecycle;

pub(crate) use broadcast::{free_on_device, stop_lanes};
pub(crate) use cache_failures::CacheFailures;
pub use journal_positions::JournalPositions;
pub(crate) use journal_positions::PositionRecorder;
pub use lifecycle::Lanes;
pub(crate) use lifecycle::OpenedLanes;
