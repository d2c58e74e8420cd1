//! The metadata store: applies state updates in batches, and publishes and acknowledges them once they are durable.

use std::sync::Arc;

use parking_lot::RwLock;
use tokio::sync::{mpsc, oneshot};

use super::key_value::{KeyValueStore, StateError};
use super::rows::ChangedRows;
use super::schema::State;

/// Maximum number of queued updates, and of updates per write. Further callers wait.
const BATCH_MAX: usize = 256;

/// Callback that reports whether an update was persisted.
type Completion = Box<dyn FnOnce(Result<(), StateError>) + Send>;

/// An update to the state. Returns its completion callback.
type Change = Box<dyn FnOnce(&mut State) -> Completion + Send>;

/// The last state that is known to be durable.
type DurableState = RwLock<Arc<State>>;

/// Handle for reading and updating the node state from any thread or executor. Dropping the last clone ends the writer.
#[derive(Debug, Clone)]
pub struct MetadataStore {
    changes: mpsc::Sender<Change>,
    durable: Arc<DurableState>,
    errors: Arc<RwLock<WriteErrorLog>>,
}

impl MetadataStore {
    /// Returns the handle and its writer, which the caller must spawn. `state` must be the current contents of `store`,
    /// as returned by [`super::load`] or written by [`super::save`].
    pub fn new(store: impl KeyValueStore, state: State) -> (MetadataStore, impl Future<Output = ()>) {
        let (changes, requests) = mpsc::channel(BATCH_MAX);
        let durable = Arc::new(RwLock::new(Arc::new(state)));
        let errors = Arc::default();
        let writer = run(store, requests, Arc::clone(&durable), Arc::clone(&errors));
        (MetadataStore { changes, durable, errors }, writer)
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
            // The caller may have been canceled.
            Box::new(move |saved| {
                let _ = reply.send(saved.map(|()| value));
            })
        });
        self.changes.send(boxed).await.map_err(|_| StateError::Stopped)?;
        response.await.map_err(|_| StateError::Stopped)?
    }

    /// Returns the error of the latest write, if it failed.
    pub fn write_error(&self) -> Option<String> {
        self.errors.read().last_error.as_ref().map(|(error, _)| error.clone())
    }

    /// Returns the last durable state, even while writes are failing.
    ///
    /// # Errors
    /// Fails if the writer has ended.
    pub fn state(&self) -> Result<Arc<State>, StateError> {
        if self.changes.is_closed() {
            return Err(StateError::Stopped);
        }
        Ok(Arc::clone(&self.durable.read()))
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

/// Writes the difference between two states. A failed write may still take effect, so `undo` holds the previous values
/// of its rows until a later write has restored them.
async fn persist(
    store: &impl KeyValueStore,
    undo: &mut ChangedRows,
    old: &State,
    new: &State,
) -> Result<(), StateError> {
    let mut rows = undo.clone();
    rows.add(old, new)?;
    let written = rows.write(store).await;
    match written {
        Ok(()) => *undo = ChangedRows::default(),
        Err(_) => undo.add(new, old)?,
    }
    written
}

async fn run(
    store: impl KeyValueStore,
    mut requests: mpsc::Receiver<Change>,
    durable: Arc<DurableState>,
    errors: Arc<RwLock<WriteErrorLog>>,
) {
    let mut undo = ChangedRows::default();
    let mut batch = Vec::new();
    while requests.recv_many(&mut batch, BATCH_MAX).await > 0 {
        let state = Arc::clone(&durable.read());
        let mut next = State::clone(&state);
        let replies: Vec<Completion> = batch.drain(..).map(|change| change(&mut next)).collect();
        // The superblocks name the node, and a restore picks the backup with the highest revision.
        assert_eq!(next.node, state.node, "an update never changes the node ID");
        assert_eq!(next.revision, state.revision, "only the writer advances the revision");
        let mut saved = Ok(());
        if next != *state {
            next.revision += 1;
            saved = persist(&store, &mut undo, &state, &next).await;
            errors.write().record(&saved);
            if saved.is_ok() {
                *durable.write() = Arc::new(next);
            }
        }
        for reply in replies {
            reply(saved.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use ashlar_io::{NodeId, VolumeId};
    use std::cell::{Cell, RefCell};
    use std::collections::BTreeMap;
    use std::pin::pin;
    use std::rc::Rc;

    use futures_util::FutureExt;
    use futures_util::future::join;
    use uuid::Uuid;

    use super::super::key_value::{Batch, Row};
    use super::super::rows;
    use super::*;

    /// An in-memory store whose writes take effect even if they fail.
    #[derive(Default)]
    struct FakeStore {
        rows: RefCell<BTreeMap<Vec<u8>, Vec<u8>>>,
        failing: Cell<bool>,
        last_batch_rows: Cell<usize>,
    }

    impl KeyValueStore for Rc<FakeStore> {
        fn load(&self) -> Result<Vec<Row>, StateError> {
            Ok(self.rows.borrow().clone().into_iter().collect())
        }

        async fn write(&self, batch: Batch) -> Result<(), StateError> {
            self.last_batch_rows.set(batch.len());
            for (key, value) in batch {
                match value {
                    Some(value) => self.rows.borrow_mut().insert(key, value),
                    None => self.rows.borrow_mut().remove(&key),
                };
            }
            if self.failing.get() { Err(StateError::Storage("disk full".to_owned())) } else { Ok(()) }
        }
    }

    fn id(number: u128) -> Uuid {
        Uuid::from_u128(number)
    }

    /// Runs `test` and the writer until both have ended.
    fn with_metadata(store: &Rc<FakeStore>, node: NodeId, test: impl AsyncFnOnce(MetadataStore)) {
        let mut run = pin!(async {
            assert_eq!(rows::load(store), Ok(None));
            rows::save(store, &State::new(node)).await.expect("save initial state");
            let (metadata, writer) = MetadataStore::new(Rc::clone(store), State::new(node));
            join(test(metadata), writer).await;
        });
        assert!((0..100).any(|_| run.as_mut().now_or_never().is_some()), "test is stuck");
    }

    fn assert_durable(store: &Rc<FakeStore>, metadata: &MetadataStore) {
        assert_eq!(rows::load(store).expect("load").map(Arc::new), metadata.state().ok());
    }

    #[test]
    fn update_is_durable_on_return_and_writes_only_changed_rows() {
        let store = Rc::default();
        with_metadata(&store, NodeId(id(1)), async |metadata| {
            let fill = |state: &mut State| {
                state.added_devices.insert("/dev/disk/by-id/a".into(), "pool".to_owned());
                state.foreign_volumes.extend((0..100).map(|volume| (VolumeId(id(volume)), id(7))));
            };
            metadata.update(fill).await.expect("update");
            assert_durable(&store, &metadata);
            assert_eq!(
                metadata.update(|state| state.foreign_volumes.remove(&VolumeId(id(5)))).await,
                Ok(Some(id(7)))
            );
            assert_durable(&store, &metadata);
            assert!(store.last_batch_rows.get() < 10);
        });
    }

    #[test]
    fn failed_update_is_not_published_and_is_undone_by_the_next() {
        let store = Rc::<FakeStore>::default();
        with_metadata(&store, NodeId(id(1)), async |metadata| {
            let add = |volume| {
                metadata.update(move |state| state.foreign_volumes.insert(VolumeId(id(volume)), id(7)))
            };
            store.failing.set(true);
            assert!(add(1).await.is_err() && add(2).await.is_err());
            assert_eq!(metadata.state(), Ok(Arc::new(State::new(NodeId(id(1))))));
            store.failing.set(false);
            add(3).await.expect("update");
            assert_durable(&store, &metadata);
        });
    }

    #[test]
    fn unknown_rows_are_rejected_and_save_replaces_all_rows() {
        let store = Rc::<FakeStore>::default();
        let state = State::new(NodeId(id(1)));
        with_metadata(&store, NodeId(id(2)), async |_| ());
        store.rows.borrow_mut().insert(b"future/key".to_vec(), b"1".to_vec());
        assert!(matches!(rows::load(&store), Err(StateError::Schema(_))));
        assert_eq!(rows::save(&store, &state).now_or_never(), Some(Ok(())));
        assert_eq!(rows::load(&store), Ok(Some(state)));
    }

    #[test]
    fn rows_of_another_schema_version_are_rejected() {
        let store = Rc::<FakeStore>::default();
        with_metadata(&store, NodeId(id(1)), async |_| ());
        store.rows.borrow_mut().remove(&b"version"[..]);
        assert_eq!(rows::load(&store), Err(StateError::Obsolete));
        store.rows.borrow_mut().insert(b"version".to_vec(), b"2".to_vec());
        assert!(matches!(rows::load(&store), Err(StateError::Schema(_))));
    }

    #[test]
    fn repeated_error_is_logged_once() {
        let full = |operation| Err(StateError::Storage(format!("failed to {operation}")));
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
}
