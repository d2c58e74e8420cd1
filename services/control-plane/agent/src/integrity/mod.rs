//! The primary's work on the lost blocks and the requested scrubs of a volume (CONTROL C43–C46).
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

use self::lost_blocks::Unverified;
use crate::environment::Environment;
use crate::failures::Task;
use crate::history::Session;

impl<E: Environment> Session<'_, E> {
    /// Runs both activities until the volume is closed.
    pub(crate) async fn maintain_integrity(&self) {
        let is_needed = self.history.wait_until(|history| {
            lost_blocks::is_due(history) || history.committed().integrity.running_scrub().is_some()
        });
        if self.history.closed.run(is_needed).await.is_none() {
            return;
        }
        let activities = async {
            let unverified = Unverified::new(&self.history.committed());
            let lost_blocks = self.repeat(
                Task::LostBlocks(self.id),
                async |session| session.history.wait_until(lost_blocks::is_due).await,
                async |session, ()| session.track_lost_blocks(&unverified).await,
            );
            let scrubs = self.repeat(
                Task::Scrub(self.id),
                async |session| {
                    session.history.wait_for(|history| history.committed().integrity.running_scrub()).await
                },
                async |session, request| session.scrub(request.id, &unverified).await,
            );
            join(lost_blocks, scrubs).await
        };
        Box::pin(activities).await;
    }
}
