//! The only state that the two directions of a connection share.

use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;

use crate::TlsError;

/// What the receiving direction reports to the sending direction.
#[derive(Debug, Default)]
pub(crate) struct Feedback {
    /// The peer sent a KeyUpdate with `update_requested`.
    pub(crate) is_update_requested: AtomicBool,
    /// Why receiving has ended.
    pub(crate) failure: OnceLock<TlsError>,
}
