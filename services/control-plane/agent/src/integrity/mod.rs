//! The primary's work on the lost blocks of a volume, and on the requests to verify it (CONTROL C43, PROTOCOL R41).
//!
//! | module | activity |
//! |---|---|
//! | `lost_blocks` | keeps the volume's record of lost blocks current, and accepts them on request |
//! | `removals` | verifies the replicas that remain before one is given up |
//! | `scrub` | runs the scrub that an operator has requested |
//!
//! Like the activities in `history`, they belong to one primary epoch. They start when the volume first needs one, so a
//! healthy volume costs neither memory nor timers.

mod lost_blocks;
mod removals;
mod scrub;

use futures_util::future::join3;

use crate::environment::Environment;
use crate::integrity::lost_blocks::LostBlocks;
pub(crate) use crate::integrity::removals::RemovalVerifier;
use crate::integrity::removals::Removals;
use crate::integrity::scrub::RequestedScrub;
use crate::node::failures::{FailureLog, Task};
use crate::session::Session;

/// Runs the activities until the volume is closed.
pub(crate) async fn run<E: Environment>(
    session: &Session<'_, E>,
    verifier: &RemovalVerifier<E>,
    failures: &FailureLog,
) {
    let history = session.history();
    let is_needed = history.wait_until(|history| {
        let volume = history.committed();
        lost_blocks::is_due(history)
            || volume.integrity.running_scrub().is_some()
            || volume.unverified_removals(session.id()).next().is_some()
    });
    if history.until_closed(is_needed).await.is_none() {
        return;
    }
    let activities = async {
        let lost_blocks = LostBlocks::new(session);
        let scrub = RequestedScrub::new(session, &lost_blocks);
        join3(
            session.repeat(failures, Task::LostBlocks(session.id()), &lost_blocks),
            session.repeat(failures, Task::Scrub(session.id()), &scrub),
            session.repeat(failures, Task::Removal(session.id()), &Removals::new(session, verifier)),
        )
        .await;
    };
    Box::pin(activities).await;
}
