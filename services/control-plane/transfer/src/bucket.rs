//! The operations of a target, as calls to its transfer process.

use std::num::NonZeroU64;
use std::sync::Arc;

use ashlar_backup::{BackupError, Bucket, OBJECT_BYTES_MAX, StoredObject};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};

use crate::protocol::{CALLS_MAX, Operation, decode_listing};

/// Maximum length of a text from a transfer process. It may become part of the cluster state.
const TEXT_CHARACTERS_MAX: usize = 1000;

/// An operation on its way to the process.
pub(crate) struct Call {
    pub(crate) operation: Operation,
    pub(crate) payload: Vec<u8>,
    pub(crate) caller: Caller,
}

pub(crate) struct Caller {
    /// Closed if the call was canceled.
    pub(crate) reply: oneshot::Sender<Result<Vec<u8>, BackupError>>,
    _permit: OwnedSemaphorePermit,
}

impl Caller {
    pub(crate) fn finish(self, result: Result<Vec<u8>, BackupError>) {
        // The call may have been canceled.
        let _ = self.reply.send(result);
    }
}

/// The requests for the process of a target. They outlast a restart.
pub(crate) struct Inbox {
    pub(crate) calls: mpsc::Receiver<Call>,
    pub(crate) bytes_per_second: watch::Receiver<Option<NonZeroU64>>,
}

/// A target that is accessed through a transfer process. Dropping the future of an operation cancels it.
#[derive(Debug, Clone)]
pub struct ProcessBucket {
    calls: mpsc::Sender<Call>,
    permits: Arc<Semaphore>,
    bytes_per_second: watch::Sender<Option<NonZeroU64>>,
}

/// Makes a text from a transfer process safe for logs and terminals.
pub(crate) fn printable(text: &str) -> String {
    let characters = text.trim().chars().take(TEXT_CHARACTERS_MAX);
    characters.map(|character| if character.is_control() { ' ' } else { character }).collect()
}

/// Checks an error from a transfer process. Only the object that it was to `read` can be missing or altered.
pub(crate) fn checked_error(error: BackupError, read: Option<&str>) -> BackupError {
    match error {
        BackupError::Unreachable(text) => BackupError::Unreachable(printable(&text)),
        BackupError::Denied(text) => BackupError::Denied(printable(&text)),
        BackupError::Full(text) => BackupError::Full(printable(&text)),
        BackupError::Invalid(text) => BackupError::Invalid(printable(&text)),
        BackupError::Missing(name) if read == Some(name.as_str()) => BackupError::Missing(name),
        BackupError::Altered(name) if read == Some(name.as_str()) => BackupError::Altered(name),
        BackupError::Missing(_) | BackupError::Altered(_) | BackupError::WrongKey(_) => invalid_reply(),
    }
}

fn invalid_reply() -> BackupError {
    BackupError::Unreachable("the transfer process sent an invalid reply".to_owned())
}

fn shutting_down() -> BackupError {
    BackupError::Unreachable("the node is shutting down".to_owned())
}

impl ProcessBucket {
    pub(crate) fn with_inbox() -> (Self, Inbox) {
        let (calls, queued) = mpsc::channel(CALLS_MAX);
        let (bytes_per_second, limit) = watch::channel(None);
        let bucket = Self { calls, permits: Arc::new(Semaphore::new(CALLS_MAX)), bytes_per_second };
        (bucket, Inbox { calls: queued, bytes_per_second: limit })
    }

    pub(crate) fn has_clones(&self) -> bool {
        self.calls.strong_count() > 1
    }

    pub(crate) async fn call(&self, operation: Operation, payload: Vec<u8>) -> Result<Vec<u8>, BackupError> {
        let permit = Arc::clone(&self.permits).acquire_owned().await.map_err(|_| shutting_down())?;
        let (reply, response) = oneshot::channel();
        let call = Call { operation, payload, caller: Caller { reply, _permit: permit } };
        self.calls.send(call).await.map_err(|_| shutting_down())?;
        response.await.map_err(|_| shutting_down())?
    }

    async fn listing(&self, operation: Operation) -> Result<Vec<StoredObject>, BackupError> {
        decode_listing(&self.call(operation, Vec::new()).await?).ok_or_else(invalid_reply)
    }
}

impl Bucket for ProcessBucket {
    async fn put(&self, name: &str, bytes: Vec<u8>) -> Result<(), BackupError> {
        self.call(Operation::Put(name.to_owned()), bytes).await.map(drop)
    }

    async fn get(&self, name: &str) -> Result<Vec<u8>, BackupError> {
        let bytes = self.call(Operation::Get(name.to_owned()), Vec::new()).await?;
        if bytes.len() as u64 > OBJECT_BYTES_MAX { Err(invalid_reply()) } else { Ok(bytes) }
    }

    async fn list(&self, directory: &str) -> Result<Vec<String>, BackupError> {
        let entries = self.listing(Operation::List(directory.to_owned())).await?;
        Ok(entries.into_iter().map(|entry| entry.name).collect())
    }

    async fn list_objects(&self, directory: &str) -> Result<Vec<StoredObject>, BackupError> {
        self.listing(Operation::ListObjects(directory.to_owned())).await
    }

    async fn delete(&self, name: &str) -> Result<(), BackupError> {
        self.call(Operation::Delete(name.to_owned()), Vec::new()).await.map(drop)
    }

    async fn delete_directory(&self, directory: &str) -> Result<(), BackupError> {
        self.call(Operation::DeleteDirectory(directory.to_owned()), Vec::new()).await.map(drop)
    }

    fn limit_bandwidth(&self, bytes_per_second: Option<NonZeroU64>) {
        self.bytes_per_second.send_replace(bytes_per_second);
    }

    async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, BackupError> + Send + 'static,
    ) -> Result<T, BackupError> {
        tokio::task::spawn_blocking(work).await.map_err(|_| shutting_down())?
    }
}
