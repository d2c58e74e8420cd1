//! Discards ranges of a block device. io_uring cannot before Linux 6.12, and `fallocate` would send Write Zeroes, which
//! some drives lack and others do not treat as a deallocation.
//!
//! Each device has a thread that issues one discard at a time, so that discards take few of the drive's resources.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::sync::mpsc::{self, SyncSender};
use std::thread;

use futures_channel::oneshot;

use crate::sys;

/// Maximum number of waiting discards, which is more than the lanes of a device submit.
const QUEUE_MAX: usize = 4096;

struct Request {
    /// Keeps the device claimed until the discard has completed (PROTOCOL S18).
    file: Arc<File>,
    bytes: Range<u64>,
    reply: oneshot::Sender<io::Result<()>>,
}

/// A handle to the thread of one device. Dropping it ends the thread.
#[derive(Debug)]
pub(super) struct Discarder(SyncSender<Request>);

impl Discarder {
    pub(super) fn start() -> io::Result<Self> {
        let (requests, queue) = mpsc::sync_channel::<Request>(QUEUE_MAX);
        thread::Builder::new().name("discard".to_owned()).spawn(move || {
            for Request { file, bytes, reply } in queue {
                let result = sys::discard(file.as_fd(), bytes);
                drop(file);
                // The caller may have been canceled.
                let _ = reply.send(result);
            }
        })?;
        Ok(Self(requests))
    }

    pub(super) async fn discard(&self, file: &Arc<File>, bytes: Range<u64>) -> io::Result<()> {
        let (reply, response) = oneshot::channel();
        self.0
            .try_send(Request { file: Arc::clone(file), bytes, reply })
            .map_err(|_| io::ErrorKind::WouldBlock)?;
        response.await.map_err(io::Error::other)?
    }
}
