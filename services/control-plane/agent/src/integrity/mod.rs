//! The primary's work on the lost blocks and the requested scrubs of a volume (CONTROL C43).
//!
//! | module | activity |
//! |---|---|
//! | `lost_blocks` | keeps the volume's record of lost blocks current, and accepts them on request |
//! | `scrub` | runs the scrub that an operator has requested |
//!
//! Like the activities in `history`, they belong to one primary epoch. They start when the volume first needs one, so a
//! healthy volume costs neither memory nor timers.

mod lost_blocks;
mod scrub;

use futures_util::future::join;

use crate::environment::Environment;
use crate::integrity::lost_blocks::LostBlocks;
use crate::integrity::scrub::RequestedScrub;
use crate::node::failures::{FailureLog, Task};
use crate::session::Session;

/// Runs both activities until the volume is closed.
pub(crate) async fn run<E: Environment>(session: &Session<'_, E>, failures: &FailureLog) {
    let history = session.history();
    let is_needed = history.wait_until(|history| {
        lost_blocks::is_due(history) || history.committed().integrity.running_scrub().is_some()
    });
    if history.until_closed(is_needed).await.is_none() {
        return;
    }
    let activities = async {
        let lost_blocks = LostBlocks::new(session);
        let scrub = RequestedScrub::new(session, &lost_blocks);
        join(
            session.repeat(failures, Task::LostBlocks(session.id()), &lost_blocks),
            session.repeat(failures, Task::Scrub(session.id()), &scrub),
        )
        .await;
    };
    Box::pin(activities).await;
}
