//! The controllers through which one host does I/O on one subsystem.
//!
//! Those of an attachment all come from one system. A copy that includes the RAM has the same identifiers, so only its
//! connections can reveal it (CONTROL C89).

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use ashlar_nvme::CommandId;
use ashlar_reactor::Instant;

use crate::controller::ControllerShared;
use crate::limits::NEW_ADDRESS_DELAY;

/// Number of addresses beyond which those without a controller are forgotten. A host has one for each network.
const SOURCES_MAX: usize = 16;

/// The ends of a connection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Endpoints {
    pub(crate) portal: SocketAddr,
    /// In canonical form.
    pub(crate) source: IpAddr,
}

struct Path {
    controller: Arc<ControllerShared>,
    endpoints: Endpoints,
    /// Whether a task is finding out if the host still uses this controller.
    is_contested: bool,
}

#[derive(Default)]
pub(crate) struct HostPaths {
    /// Oldest first.
    paths: Vec<Path>,
    /// From when each address of an attachment may do I/O.
    sources: BTreeMap<IpAddr, Instant>,
}

impl HostPaths {
    fn open(&self) -> impl Iterator<Item = &Path> {
        self.paths.iter().filter(|path| path.controller.is_open())
    }

    /// Records an I/O Connect, and ends the controllers whose writes a new one may be about to retry (PROTOCOL R9).
    pub(crate) fn add(
        &mut self,
        controller: &Arc<ControllerShared>,
        endpoints: Endpoints,
        connect: CommandId,
    ) {
        controller.origin.record_connect(connect, self.open().next().map(|path| &path.controller.origin));
        if controller.path.join(self.paths.first().map(|sibling| &sibling.controller.path)) {
            for sibling in self.paths.iter().filter(|sibling| sibling.controller.path.must_yield()) {
                sibling.controller.abandon();
            }
            self.paths.push(Path { controller: Arc::clone(controller), endpoints, is_contested: false });
        }
    }

    pub(super) fn remove(&mut self, controller: &Arc<ControllerShared>) {
        self.paths.retain(|path| !Arc::ptr_eq(&path.controller, controller));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.paths.is_empty()
    }

    /// Returns the oldest open controller at a portal.
    pub(crate) fn occupant(&self, portal: SocketAddr) -> Option<Arc<ControllerShared>> {
        self.open().find(|path| path.endpoints.portal == portal).map(|path| Arc::clone(&path.controller))
    }

    /// Returns from when `source` may do I/O. Beside an open controller, it may be the copy's end of another network.
    pub(crate) fn admit_source(&mut self, source: IpAddr, now: Instant) -> Instant {
        if self.sources.len() >= SOURCES_MAX {
            self.sources.retain(|known, _| self.paths.iter().any(|path| path.endpoints.source == *known));
        }
        let start = if self.open().next().is_some() { now + NEW_ADDRESS_DELAY } else { now };
        *self.sources.entry(source).or_insert(start)
    }

    /// Sets whether a controller is contested, and returns whether it was.
    pub(crate) fn set_contested(&mut self, controller: &Arc<ControllerShared>, is_contested: bool) -> bool {
        let path = self.paths.iter_mut().find(|path| Arc::ptr_eq(&path.controller, controller));
        path.is_some_and(|path| std::mem::replace(&mut path.is_contested, is_contested))
    }

    /// Ends all controllers except those from the address of the oldest, which it returns. Nothing tells which other
    /// addresses belong to the same system.
    pub(crate) fn keep_oldest_source(&mut self) -> Option<IpAddr> {
        let kept = self.open().next()?.endpoints.source;
        for path in self.open().filter(|path| path.endpoints.source != kept) {
            path.controller.abandon();
        }
        self.sources.retain(|source, _| *source == kept);
        Some(kept)
    }
}
