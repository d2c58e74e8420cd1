//! The writes that wait for their segments to open (PROTOCOL R21).

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use ashlar_io::{Instant, SegmentIndex};
use tokio::sync::mpsc;

use super::membership::InSyncSets;

/// One core's record of which segments are open, and which it has asked the agent to open.
pub(super) struct FirstWrites {
    /// The segments that are open on any core.
    pub(super) open: RefCell<BTreeSet<SegmentIndex>>,
    /// When each segment was requested. It is sent only once, which bounds the channel.
    pub(super) requested: RefCell<BTreeMap<SegmentIndex, Instant>>,
    pub(super) requests: mpsc::UnboundedSender<SegmentIndex>,
}

impl FirstWrites {
    pub(super) fn new(open: &InSyncSets, requests: mpsc::UnboundedSender<SegmentIndex>) -> Self {
        Self { open: RefCell::new(open.keys().copied().collect()), requested: RefCell::default(), requests }
    }

    /// Returns the time and the segment of the oldest request that has not been fulfilled.
    pub(super) fn oldest_request(&self) -> Option<(Instant, SegmentIndex)> {
        let mut requested = self.requested.borrow_mut();
        requested.retain(|segment, _| !self.open.borrow().contains(segment));
        requested.iter().map(|(segment, since)| (*since, *segment)).min()
    }
}
