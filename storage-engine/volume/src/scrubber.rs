//! The limits that the scrubs of a node share.

use std::rc::Rc;

use ashlar_store::qos::TokenBucket;
use tokio::sync::Semaphore;

use crate::settings::ScrubSettings;

/// Maximum number of requested passes that run concurrently, so that a large volume does not hold up a small one. More
/// would only slow each other down.
pub(crate) const REQUESTED_PASSES_MAX: u32 = 4;

/// The resources that a node's passes share.
#[derive(Debug)]
pub(crate) struct Scrubber {
    pub(crate) limit: TokenBucket,
    /// A requested pass takes one permit, and a periodic pass takes all.
    pub(crate) permits: Semaphore,
    /// Every requested pass holds a clone while it waits for its permit.
    pub(crate) waiters: Rc<()>,
}

impl Scrubber {
    pub(crate) fn new(settings: ScrubSettings) -> Self {
        let permits = Semaphore::new(REQUESTED_PASSES_MAX as usize);
        Self { limit: settings.bytes_per_s.into(), permits, waiters: Rc::default() }
    }
}
