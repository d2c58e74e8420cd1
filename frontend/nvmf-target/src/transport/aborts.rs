//! Abort support for commands that are waiting for buffers or for a fused pair (NVMe Base 2.0 §5.1). Commands waiting
//! for host data are aborted through `transfers`. Commands executing in a backend cannot be aborted.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Poll, Waker};

use ashlar_nvme::{CommandId, Status};
use ashlar_reactor::Notify;
use slab::Slab;

/// Tracks the abortable waits of one queue.
#[derive(Default)]
pub(crate) struct Aborts {
    waiting: RefCell<Slab<WaitingCommand>>,
    /// Commands whose completion an Abort is waiting for.
    watched: RefCell<Vec<Rc<WatchedCommand>>>,
    ended: Notify,
}

struct WaitingCommand {
    cid: CommandId,
    aborted: bool,
    waker: Waker,
}

struct WatchedCommand {
    cid: CommandId,
    ended: Cell<bool>,
}

impl Aborts {
    /// Awaits `future` on behalf of a command, failing if the command is aborted first.
    pub(crate) async fn wait<T>(&self, cid: CommandId, future: impl Future<Output = T>) -> Result<T, Status> {
        let mut future = pin!(future);
        // The future is usually ready immediately, so the command is registered only once it has to wait.
        let mut registration: Option<WaitGuard<'_>> = None;
        poll_fn(|context| {
            if let Some(guard) = &registration {
                let waiting = &mut self.waiting.borrow_mut()[guard.key];
                // An abort takes precedence even if the future has also become ready.
                if waiting.aborted {
                    return Poll::Ready(Err(Status::ABORT_REQUESTED));
                }
                waiting.waker.clone_from(context.waker());
            }
            let output = future.as_mut().poll(context);
            if output.is_pending() && registration.is_none() {
                let waiting = WaitingCommand { cid, aborted: false, waker: context.waker().clone() };
                registration =
                    Some(WaitGuard { aborts: self, key: self.waiting.borrow_mut().insert(waiting) });
            }
            output.map(Ok)
        })
        .await
    }

    /// Aborts a waiting command. Returns false if no command with this ID is waiting.
    pub(crate) fn abort(&self, cid: CommandId) -> bool {
        let mut stopped = false;
        for (_, waiting) in self.waiting.borrow_mut().iter_mut() {
            if waiting.cid == cid {
                waiting.aborted = true;
                waiting.waker.wake_by_ref();
                stopped = true;
            }
        }
        stopped
    }

    /// Registers interest in a command's completion.
    pub(crate) fn watch(&self, cid: CommandId) -> CompletionWatch<'_> {
        let watched = Rc::new(WatchedCommand { cid, ended: Cell::new(false) });
        self.watched.borrow_mut().push(Rc::clone(&watched));
        CompletionWatch { aborts: self, watched }
    }

    /// Notifies watchers that a command has completed or been dropped.
    #[inline]
    pub(crate) fn notify_completed(&self, cid: CommandId) {
        let watched = self.watched.borrow();
        if watched.is_empty() {
            return;
        }
        for watched in watched.iter().filter(|watched| watched.cid == cid) {
            watched.ended.set(true);
        }
        self.ended.notify_all();
    }
}

struct WaitGuard<'a> {
    aborts: &'a Aborts,
    key: usize,
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        self.aborts.waiting.borrow_mut().remove(self.key);
    }
}

/// A registration for a command's completion.
pub(crate) struct CompletionWatch<'a> {
    aborts: &'a Aborts,
    watched: Rc<WatchedCommand>,
}

impl CompletionWatch<'_> {
    /// Waits until the command has completed or been dropped.
    pub(crate) async fn ended(&self) {
        while !self.watched.ended.get() {
            self.aborts.ended.notified().await;
        }
    }
}

impl Drop for CompletionWatch<'_> {
    fn drop(&mut self) {
        self.aborts.watched.borrow_mut().retain(|existing| !Rc::ptr_eq(existing, &self.watched));
    }
}
