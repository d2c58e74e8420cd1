//! In-flight device operations and their completions.

use std::cell::RefCell;
use std::future::Future;
use std::ops::Range;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use ashlar_io::{DiskError, DiskOperation};

use super::contents::Content;
use crate::process::ProcessId;

/// A submitted device request.
#[derive(Debug)]
pub(crate) enum Request {
    /// A read. `early` holds blocks sampled at submission; the rest are read at completion.
    Read {
        blocks: Range<u64>,
        early: Vec<Option<Content>>,
    },
    /// A write. `pieces` holds the blocks still to be stored, at addresses that a fault may have changed.
    Write {
        blocks: Range<u64>,
        pieces: Vec<(u64, Content)>,
        is_fua: bool,
    },
    /// A flush of all writes up to sequence number `through`.
    Flush {
        through: u64,
    },
    Discard {
        blocks: Range<u64>,
    },
}

impl Request {
    pub(crate) fn operation(&self) -> DiskOperation {
        match self {
            Request::Read { .. } => DiskOperation::Read,
            Request::Write { .. } => DiskOperation::Write,
            Request::Flush { .. } => DiskOperation::Flush,
            Request::Discard { .. } => DiskOperation::Discard,
        }
    }

    pub(crate) fn blocks(&self) -> Range<u64> {
        match self {
            Request::Read { blocks, .. } | Request::Write { blocks, .. } | Request::Discard { blocks } => {
                blocks.clone()
            }
            Request::Flush { .. } => 0..0,
        }
    }
}

/// What a request was submitted as. That decides with which others the kernel can merge it.
#[derive(Debug, Clone)]
pub(crate) struct Span {
    pub(crate) operation: DiskOperation,
    pub(crate) blocks: Range<u64>,
    /// Whether it fails because of a bad block, in its own range or in that of a request that it was merged with.
    pub(crate) has_bad_block: bool,
}

impl Span {
    pub(crate) fn adjoins(&self, other: &Self) -> bool {
        self.operation == other.operation
            && (self.blocks.end == other.blocks.start || other.blocks.end == self.blocks.start)
    }
}

/// An operation in flight.
#[derive(Debug)]
pub(crate) struct Operation {
    pub(crate) process: ProcessId,
    pub(crate) request: Request,
    pub(crate) span: Span,
    /// Completion time. Timers for other times are stale and ignored.
    pub(crate) due_ns: u64,
    pub(crate) error: Option<String>,
    pub(crate) completion: Rc<Completion>,
}

/// Result of an operation: the blocks read, or an empty list for other operations.
pub(crate) type IoResult = Result<Vec<Content>, DiskError>;

/// One-shot channel for an operation's result.
#[derive(Debug, Default)]
pub(crate) struct Completion(RefCell<State>);

#[derive(Debug, Default)]
struct State {
    result: Option<IoResult>,
    waker: Option<Waker>,
}

impl Completion {
    pub(crate) fn complete(&self, result: IoResult) {
        let mut state = self.0.borrow_mut();
        state.result = Some(result);
        let waker = state.waker.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

/// Future that resolves to an operation's result.
pub(crate) struct CompletionFuture(pub(crate) Rc<Completion>);

impl Future for CompletionFuture {
    type Output = IoResult;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<IoResult> {
        let mut state = self.0.0.borrow_mut();
        match state.result.take() {
            Some(result) => Poll::Ready(result),
            None => {
                state.waker = Some(context.waker().clone());
                Poll::Pending
            }
        }
    }
}
