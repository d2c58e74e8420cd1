//! The metadata store: a thread that applies state updates in batches and acknowledges them once they are durable.

use std::sync::{Arc, mpsc};
use std::thread;

use tokio::sync::{oneshot, watch};

use super::{State, StateDirectory, StateError};

/// Maximum number of updates per write.
const BATCH_MAX: usize = 256;

/// Callback that reports whether an update was persisted.
type Completion = Box<dyn FnOnce(Option<&StateError>) + Send>;

/// An update to the state. Returns its completion callback.
type Change = Box<dyn FnOnce(&mut State) -> Completion + Send>;

/// Handle for reading and updating the node state from any thread or executor. Dropping the last clone stops the thread
/// and unlocks the directory.
#[derive(Debug, Clone)]
pub struct MetadataStore {
    changes: mpsc::Sender<Change>,
    durable: watch::Receiver<Arc<State>>,
}

impl MetadataStore {
    /// Loads the state from `directory`, or initializes it with `new`, and starts the writer thread.
    ///
    /// # Errors
    /// Fails if the state cannot be loaded or initialized.
    pub fn start(
        directory: StateDirectory,
        new: impl FnOnce() -> State,
    ) -> Result<MetadataStore, StateError> {
        let state = match directory.load()? {
            Some(state) => state,
            None => {
                let state = new();
                directory.save(&state)?;
                state
            }
        };
        let (changes, requests) = mpsc::channel();
        let (publisher, durable) = watch::channel(Arc::new(state));
        let builder = thread::Builder::new().name("state".to_owned());
        builder.spawn(move || run(&directory, &requests, &publisher)).map_err(|source| {
            StateError::System { operation: "spawn the thread for", path: PLACEHOLDER_PATH.into(), source }
        })?;
        Ok(MetadataStore { changes, durable })
    }

    /// Subscribes to changes of the durable state.
    pub fn subscribe(&self) -> watch::Receiver<Arc<State>> {
        self.durable.clone()
    }

    /// Applies `change` and returns its result once the new state is durable. Nothing is written if the state is
    /// unchanged.
    ///
    /// # Errors
    /// Fails if the update cannot be persisted. This process then discards the update, but it may be visible after a
    /// restart.
    pub async fn update<T: Send + 'static>(
        &self,
        change: impl FnOnce(&mut State) -> T + Send + 'static,
    ) -> Result<T, StateError> {
        let (reply, response) = oneshot::channel();
        let boxed: Change = Box::new(move |state| {
            let value = change(state);
            Box::new(move |failure| {
                // The caller may have been canceled.
                let _ = reply.send(failure.map_or(Ok(value), |error| Err(clone_error(error))));
            })
        });
        self.changes.send(boxed).map_err(|_| StateError::Stopped)?;
        response.await.map_err(|_| StateError::Stopped)?
    }

    /// Returns the last durable state, even while writes are failing.
    ///
    /// # Errors
    /// Fails if the writer thread has exited.
    pub fn state(&self) -> Result<Arc<State>, StateError> {
        match self.durable.has_changed() {
            Ok(_) => Ok(Arc::clone(&self.durable.borrow())),
            Err(_) => Err(StateError::Stopped),
        }
    }
}

/// Used in error messages where the directory path is unavailable.
const PLACEHOLDER_PATH: &str = "the metadata store";

/// Duplicates a write error for each caller in a batch.
fn clone_error(error: &StateError) -> StateError {
    match error {
        StateError::System { operation, path, source } => {
            let source = std::io::Error::new(source.kind(), source.to_string());
            StateError::System { operation, path: path.clone(), source }
        }
        // Writes produce no other variants.
        _ => StateError::Stopped,
    }
}

/// Logs write errors, suppressing repeats.
#[derive(Debug, Default)]
struct WriteErrorLog {
    /// The last logged error and the number of times it has occurred.
    last_error: Option<(String, u64)>,
}

impl WriteErrorLog {
    fn record(&mut self, saved: &Result<(), StateError>) {
        match (saved, &mut self.last_error) {
            (Ok(()), last_error) => {
                if let Some((_, failed)) = last_error.take() {
                    tracing::info!(failed, "node state is writable again");
                }
            }
            (Err(error), Some((text, failed))) if *text == error.to_string() => *failed += 1,
            (Err(error), last_error) => {
                tracing::error!(
                    %error,
                    "failed to write node state; host I/O continues, but will stall if a replica fails"
                );
                *last_error = Some((error.to_string(), 1));
            }
        }
    }
}

/// The change log is compacted when it exceeds both this size and the snapshot size.
const LOG_BYTES_MIN: usize = 64 << 10;

/// Chooses between appending to the change log and writing a snapshot.
struct StateWriter<'a> {
    directory: &'a StateDirectory,
    /// Bytes that can be appended before the next snapshot. `None` forces a snapshot, because the log may have a torn
    /// tail.
    log_budget: Option<usize>,
}

impl StateWriter<'_> {
    fn save(&mut self, old: &State, new: &State) -> Result<(), StateError> {
        // On failure, `take` leaves `None`, which forces a snapshot next time.
        self.log_budget = match self.log_budget.take() {
            Some(log_budget) if log_budget > 0 => {
                Some(log_budget.saturating_sub(self.directory.save_change(old, new)?))
            }
            _ => Some(self.directory.save(new)?.max(LOG_BYTES_MIN)),
        };
        Ok(())
    }
}

fn run(directory: &StateDirectory, requests: &mpsc::Receiver<Change>, durable: &watch::Sender<Arc<State>>) {
    let mut error_log = WriteErrorLog::default();
    let mut writer = StateWriter { directory, log_budget: None };
    while let Ok(first) = requests.recv() {
        let state = Arc::clone(&durable.borrow());
        let mut next = State::clone(&state);
        let mut replies = vec![first(&mut next)];
        while replies.len() < BATCH_MAX
            && let Ok(change) = requests.try_recv()
        {
            replies.push(change(&mut next));
        }
        let changed = next != *state;
        next.revision += u64::from(changed);
        let saved = if changed { writer.save(&state, &next) } else { Ok(()) };
        if changed {
            error_log.record(&saved);
        }
        if changed && saved.is_ok() {
            durable.send_replace(Arc::new(next));
        }
        for reply in replies {
            reply(saved.as_ref().err());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use uuid::Uuid;

    use super::*;

    fn start(directory: &Path, node: Uuid) -> Result<MetadataStore, StateError> {
        MetadataStore::start(StateDirectory::lock(directory)?, || State::new(node))
    }

    fn runtime() -> tokio::runtime::Runtime {
        tokio::runtime::Builder::new_current_thread().build().expect("build runtime")
    }

    #[test]
    fn update_is_durable_on_return() {
        let temp = tempfile::tempdir().expect("create temp directory");
        let node = Uuid::from_u128(1);
        runtime().block_on(async {
            let store = start(temp.path(), node).expect("start");
            let other = Uuid::from_u128(2);
            let before =
                store.update(move |state| std::mem::replace(&mut state.node, other)).await.expect("change");
            assert_eq!(before, node);
            let written = StateDirectory::lock(&temp.path().join("copy")).expect("lock directory");
            for name in ["state", "state.changes"] {
                std::fs::copy(temp.path().join(name), temp.path().join("copy").join(name)).expect("copy");
            }
            assert_eq!(written.load().expect("load").map(|state| state.node), Some(other));
            assert_eq!(store.state().expect("state").node, other);
        });
    }

    #[test]
    fn node_id_survives_restart() {
        let temp = tempfile::tempdir().expect("create temp directory");
        for (initial_id, expected) in [(1, 1), (2, 1)] {
            let store = loop {
                // The previous store's thread releases the lock asynchronously.
                match start(temp.path(), Uuid::from_u128(initial_id)) {
                    Err(StateError::InUse { .. }) => std::thread::yield_now(),
                    other => break other.expect("start"),
                }
            };
            let node = store.state().expect("state").node;
            assert_eq!(node, Uuid::from_u128(expected));
        }
    }

    #[test]
    fn repeated_error_is_logged_once() {
        let full = |operation| {
            let source = std::io::Error::from(std::io::ErrorKind::StorageFull);
            Err(StateError::System { operation, path: PLACEHOLDER_PATH.into(), source })
        };
        let mut error_log = WriteErrorLog::default();
        let failure_count =
            |error_log: &WriteErrorLog| error_log.last_error.as_ref().map(|(_, failed)| *failed);
        for times in 1..4 {
            error_log.record(&full("write"));
            assert_eq!(failure_count(&error_log), Some(times));
        }
        error_log.record(&full("sync"));
        assert_eq!(failure_count(&error_log), Some(1), "a different error resets the count");
        error_log.record(&Ok(()));
        assert_eq!(failure_count(&error_log), None);
    }

    #[test]
    fn failed_update_is_not_applied() {
        let temp = tempfile::tempdir().expect("create temp directory");
        let directory = temp.path().join("state-directory");
        let store = start(&directory, Uuid::from_u128(1)).expect("start");
        // Make writes fail by replacing the change log with a directory.
        let changes = directory.join("state.changes");
        std::fs::remove_file(&changes).expect("remove the file");
        std::fs::create_dir(&changes).expect("create directory");
        runtime().block_on(async {
            let failure = store.update(|state| state.node = Uuid::from_u128(2)).await;
            assert!(matches!(failure, Err(StateError::System { .. })), "{failure:?}");
            assert_eq!(store.state().expect("state").node, Uuid::from_u128(1));
            std::fs::remove_dir(&changes).expect("remove directory");
            store.update(|state| state.node = Uuid::from_u128(3)).await.expect("change");
        });
    }
}
