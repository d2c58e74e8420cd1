//! Cross-core cancellation of commands whose queue has closed or whose controller has ended (PROTOCOL R9).
//!
//! A host that loses its controller reconnects, resends its outstanding writes and then issues newer ones. An original
//! that is still waiting inside a backend, for another core or a suspended volume, must not run afterwards and
//! overwrite the newer data. Dropping its future is not enough: the request may already be on another core, and
//! teardown has to wait for I/O that has reached a device. Instead, backends check a token after their last wait.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::error::BackendError;

/// A one-way cancellation flag that any core can read without locking. Clones share the flag.
#[derive(Debug, Clone, Default)]
pub struct CancelToken(Arc<Flag>);

/// Aligned so that reading the flag does not contend with updates to the reference count.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Flag {
    id: u64,
    canceled: AtomicBool,
    parent: Option<CancelToken>,
}

impl CancelToken {
    /// Creates a token that is canceled together with this one, and can also be canceled on its own.
    pub fn child(&self) -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(1);
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        Self(Arc::new(Flag { id, canceled: AtomicBool::new(false), parent: Some(self.clone()) }))
    }

    /// Identifies the queue that the token belongs to, uniquely within the process.
    #[inline]
    pub fn queue_id(&self) -> u64 {
        self.0.id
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

    /// Fails with [`BackendError::Canceled`] if the token has been canceled.
    #[inline]
    pub fn check(&self) -> Result<(), BackendError> {
        if self.is_canceled() { Err(BackendError::Canceled) } else { Ok(()) }
    }
}
