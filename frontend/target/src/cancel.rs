//! Cross-core cancellation of commands whose queue has closed or whose controller has ended (PROTOCOL R9).
//!
//! A host that loses its controller reconnects, resends its outstanding writes and then issues newer ones. An original
//! that is still waiting inside a backend, for a buffer or for a suspended volume, must not run afterwards and
//! overwrite the newer data. Dropping its future is not enough: the request may already be on another core, and
//! teardown has to wait for I/O that has reached a device. Instead, backends check a token after their last wait.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// A one-way cancellation flag that any core can read without locking. Clones share the flag.
#[derive(Debug, Clone, Default)]
pub struct CancelToken(Arc<Flag>);

/// Aligned so that reading the flag does not contend with updates to the reference count.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Flag {
    canceled: AtomicBool,
    parent: Option<CancelToken>,
}

impl CancelToken {
    /// Creates a token that is canceled together with this one, and can also be canceled on its own.
    pub(crate) fn child(&self) -> Self {
        Self(Arc::new(Flag { canceled: AtomicBool::new(false), parent: Some(self.clone()) }))
    }

    /// Cancels this token and its children.
    pub fn cancel(&self) {
        self.0.canceled.store(true, Ordering::Release);
    }

    /// Returns whether this token or its parent has been canceled.
    #[inline]
    pub fn is_canceled(&self) -> bool {
        self.0.canceled.load(Ordering::Acquire) || self.0.parent.as_ref().is_some_and(Self::is_canceled)
    }
}
