//! Asynchronous events: outstanding requests, pending events and masking (NVMe Base 2.0 §5.2).
//!
//! A reported event is masked until its log is read with RAE 0. Masks are per log, not per event type: otherwise an
//! unread changed-namespace list would hold back ANA changes and delay the host's failover.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use ashlar_nvme::Status;
use ashlar_nvme::admin::RetainEvent;
use ashlar_nvme::event::AsyncEvent;
use ashlar_nvme::feature::AsyncEventConfig;
use ashlar_nvme::ids::CommandId;
use ashlar_nvme::log::LogId;
use ashlar_reactor::Notify;

use super::reply::CommandOutput;
use crate::limits;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EventState {
    /// To be reported.
    Pending,
    /// Reported; its log has not been read since.
    Masked,
    /// Reported; its log is being read in pieces (RAE 1).
    BeingRead,
    /// The event recurred while its log was being read, so the host's copy may be stale.
    RaisedDuringRead,
}

/// State of an outstanding Asynchronous Event Request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RequestState {
    Waiting,
    Aborted,
}

#[derive(Default)]
pub(super) struct Events {
    states: RefCell<BTreeMap<LogId, (AsyncEvent, EventState)>>,
    requests: RefCell<Vec<(CommandId, Rc<Cell<RequestState>>)>>,
    wake: Notify,
}

impl Events {
    /// Raises an event, which is reported unless it is masked.
    pub(super) fn raise(&self, event: AsyncEvent) {
        let mut states = self.states.borrow_mut();
        let next = match states.get(&event.log()) {
            None | Some((_, EventState::Pending)) => EventState::Pending,
            // The host will see the change when it reads the log.
            Some((_, EventState::Masked)) => EventState::Masked,
            Some((_, EventState::BeingRead | EventState::RaisedDuringRead)) => EventState::RaisedDuringRead,
        };
        states.insert(event.log(), (event, next));
        drop(states);
        self.wake.notify_all();
    }

    /// Updates the event mask after the host has read `log`.
    pub(super) fn log_read(&self, log: LogId, rae: RetainEvent) {
        let mut states = self.states.borrow_mut();
        let Some(&(event, state)) = states.get(&log) else { return };
        let next = match (rae, state) {
            (RetainEvent::Retain, EventState::Masked) => Some(EventState::BeingRead),
            (RetainEvent::Retain, _) => Some(state),
            (RetainEvent::Clear, EventState::RaisedDuringRead) => Some(EventState::Pending),
            (RetainEvent::Clear, _) => None,
        };
        match next {
            Some(next) => states.insert(log, (event, next)),
            None => states.remove(&log),
        };
        drop(states);
        self.wake.notify_all();
    }

    fn take(&self) -> Option<AsyncEvent> {
        let mut states = self.states.borrow_mut();
        let (event, state) = states.values_mut().find(|(_, state)| *state == EventState::Pending)?;
        *state = EventState::Masked;
        Some(*event)
    }

    /// Executes an Asynchronous Event Request, waiting for the next event.
    pub(super) async fn request(&self, command: CommandId) -> Result<CommandOutput, Status> {
        if self.requests.borrow().len() >= limits::ASYNC_EVENTS_MAX {
            return Err(Status::ASYNC_EVENT_LIMIT_EXCEEDED);
        }
        let state = Rc::new(Cell::new(RequestState::Waiting));
        self.requests.borrow_mut().push((command, Rc::clone(&state)));
        let _guard = RequestGuard { events: self, state: Rc::clone(&state) };
        loop {
            if state.get() == RequestState::Aborted {
                return Err(Status::ABORT_REQUESTED);
            }
            if let Some(event) = self.take() {
                return Ok(CommandOutput::dw0(event.dw0()));
            }
            self.wake.notified().await;
        }
    }

    /// Aborts a waiting request. Returns false if there is none with this identifier.
    pub(super) fn abort(&self, command: CommandId) -> bool {
        let requests = self.requests.borrow();
        let Some((_, state)) = requests.iter().find(|(id, _)| *id == command) else { return false };
        state.set(RequestState::Aborted);
        drop(requests);
        self.wake.notify_all();
        true
    }

    pub(super) fn abort_requests(&self) {
        for (_, state) in self.requests.borrow().iter() {
            state.set(RequestState::Aborted);
        }
        self.wake.notify_all();
    }

    /// Discards events that the host has disabled.
    pub(super) fn retain_enabled(&self, config: AsyncEventConfig) {
        self.states.borrow_mut().retain(|_, (event, _)| match event {
            AsyncEvent::NamespaceAttributeChanged => config.namespace_attribute(),
            AsyncEvent::AnaChange => config.ana_change(),
            AsyncEvent::DiscoveryLogChange => config.discovery_change(),
            _ => true,
        });
    }

    /// Discards all events and aborts all outstanding requests.
    pub(super) fn reset(&self) {
        self.states.borrow_mut().clear();
        self.abort_requests();
    }
}

/// Unregisters a request when its future completes or is dropped.
struct RequestGuard<'a> {
    events: &'a Events,
    state: Rc<Cell<RequestState>>,
}

impl Drop for RequestGuard<'_> {
    fn drop(&mut self) {
        self.events.requests.borrow_mut().retain(|(_, state)| !Rc::ptr_eq(state, &self.state));
    }
}
