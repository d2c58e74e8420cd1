//! In-memory replacements for a node's RocksDB databases.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::raft::storage::{LogEntry, LogWrite, StorageContents, Write};
use ashlar_control::raft::{Storage, StorageFailure, write_batch};
use ashlar_control::state::{Changes, Row};
use ashlar_io::World;
use ashlar_io::sync::Notify;
use ashlar_sim::{Random, SimWorld};
use ashlar_volume::state::{KeyValueStore, StateError};

use crate::rpc::wait_until;

type Log = BTreeMap<u64, Vec<u8>>;
pub(crate) type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

/// The duration of a sync on a [`StateDisk::Slow`], which is longer than every election timeout.
pub(crate) const SLOW_SYNC: Duration = Duration::from_secs(2);

/// The condition of a machine's state directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) enum StateDisk {
    #[default]
    Healthy,
    /// Every sync takes [`SLOW_SYNC`].
    Slow,
    /// Metadata writes wait, as on a stalled file system.
    Stalled,
    /// Only the space of the ballast file is left.
    Low,
    /// Metadata writes fail, but the Raft log still has preallocated space.
    Full,
    /// Writes to the Raft log fail too.
    Exhausted,
}

/// Node metadata, as opened by one process.
pub(crate) struct MetadataDatabase {
    pub(crate) world: SimWorld,
    pub(crate) rows: Rc<RefCell<Rows>>,
    pub(crate) disk: Rc<Cell<StateDisk>>,
}

impl MetadataDatabase {
    async fn delay(&self) {
        let max_us = if self.world.random().is_multiple_of(50) { 100_000 } else { 500 };
        self.world.sleep(Duration::from_micros(self.world.random() % max_us)).await;
    }
}

impl KeyValueStore for MetadataDatabase {
    fn load(&self) -> Result<Vec<(Vec<u8>, Vec<u8>)>, StateError> {
        Ok(self.rows.borrow().clone().into_iter().collect())
    }

    async fn write(&self, batch: Vec<(Vec<u8>, Option<Vec<u8>>)>) -> Result<(), StateError> {
        // A crash can strike before or after the batch becomes durable.
        self.delay().await;
        if self.disk.get() == StateDisk::Slow {
            self.world.sleep(SLOW_SYNC).await;
        }
        wait_until(&self.world, || self.disk.get() != StateDisk::Stalled).await;
        if self.disk.get() >= StateDisk::Full {
            return Err(StateError::Storage("no space left".to_owned()));
        }
        for (key, value) in batch {
            match value {
                Some(value) => self.rows.borrow_mut().insert(key, value),
                None => self.rows.borrow_mut().remove(&key),
            };
        }
        self.delay().await;
        Ok(())
    }
}

/// The log and state of a Raft member, which survive its process.
#[derive(Clone, Default)]
pub struct RaftDatabase(Rc<RefCell<RaftContents>>);

#[derive(Default)]
struct RaftContents {
    header: Option<Vec<u8>>,
    log: Log,
    rows: Rows,
    unsynced: Vec<Changes>,
    power_failure: Option<PowerFailure>,
    /// With `Bug::LogIsNotSynced`, the header and log that a power loss leaves.
    synced: Option<(Option<Vec<u8>>, Log)>,
    disk: Rc<Cell<StateDisk>>,
    /// Added to the duration of each sync.
    extra_sync_time: Duration,
    /// `None` unless [`RaftDatabase::write_in_background`] has been called.
    queue: Option<WriteQueue>,
}

/// The submitted writes of one run of a member.
#[derive(Default)]
struct WriteQueue {
    writes: Vec<Write>,
    pending_log_writes: usize,
    failure: Option<StorageFailure>,
    submitted: Rc<Notify>,
}

/// A scheduled power failure.
struct PowerFailure {
    writes_left: usize,
    /// Whether the write that it interrupts takes effect.
    last_write_lands: bool,
}

impl RaftDatabase {
    /// Makes log writes depend on the free space of `disk`.
    pub(crate) fn mount(&self, disk: &Rc<Cell<StateDisk>>) {
        self.0.borrow_mut().disk = Rc::clone(disk);
    }

    pub(crate) fn set_extra_sync_time(&self, time: Duration) {
        self.0.borrow_mut().extra_sync_time = time;
    }

    /// Returns an independent copy of what has been written.
    pub(crate) fn copy(&self) -> Self {
        let RaftContents { header, log, rows, unsynced, .. } = &*self.0.borrow();
        Self(Rc::new(RefCell::new(RaftContents {
            header: header.clone(),
            log: log.clone(),
            rows: rows.clone(),
            unsynced: unsynced.clone(),
            ..RaftContents::default()
        })))
    }

    /// Loses the log, the vote and the state.
    pub(crate) fn wipe(&self) {
        self.0.take();
    }

    /// Makes submitted writes wait in a queue, and returns the task that performs them, like the writer thread of
    /// `ashlard`. The task calls `on_progress` after each batch, and never ends.
    pub(crate) fn write_in_background(
        &self,
        world: &SimWorld,
        on_progress: impl Fn(),
    ) -> impl Future<Output = ()> {
        let submitted = Rc::<Notify>::default();
        self.0.borrow_mut().queue =
            Some(WriteQueue { submitted: Rc::clone(&submitted), ..Default::default() });
        async move {
            loop {
                submitted.notified().await;
                let batch = self.with_queue(|queue| std::mem::take(&mut queue.writes));
                let log_writes = batch.iter().filter(|write| matches!(write, Write::Log(_))).count();
                if log_writes > 0 {
                    world.sleep(self.sync_time(world)).await;
                }
                let result = write_batch(&mut self.clone(), batch);
                on_progress();
                if let Err(failure) = result {
                    self.with_queue(|queue| queue.failure = Some(failure));
                    return std::future::pending().await;
                }
                self.with_queue(|queue| queue.pending_log_writes -= log_writes);
            }
        }
    }

    fn with_queue<T>(&self, access: impl FnOnce(&mut WriteQueue) -> T) -> T {
        access(self.0.borrow_mut().queue.as_mut().expect("writes are queued"))
    }

    fn sync_time(&self, world: &SimWorld) -> Duration {
        let contents = self.0.borrow();
        match contents.disk.get() {
            StateDisk::Slow => SLOW_SYNC,
            _ => contents.extra_sync_time + Duration::from_micros(world.random() % 500),
        }
    }

    /// Fails all writes after the next `writes`, until [`Self::lose_power`].
    pub fn fail_power_after(&self, writes: usize, last_write_lands: bool) {
        self.0.borrow_mut().power_failure = Some(PowerFailure { writes_left: writes, last_write_lands });
    }

    /// Discards a random suffix of the unsynced state updates.
    pub fn lose_power(&self, random: &mut Random) {
        let contents = &mut *self.0.borrow_mut();
        contents.unsynced.truncate(random.index(contents.unsynced.len() + 1));
        contents.power_failure = None;
        if let Some((header, log)) = contents.synced.take() {
            contents.header = header;
            contents.log = log;
        }
    }

    /// Leaves the following writes to the log unsynced.
    pub(crate) fn stop_syncing_log(&self) {
        let contents = &mut *self.0.borrow_mut();
        contents.synced = Some((contents.header.clone(), contents.log.clone()));
    }

    /// Corrupts the state by replacing `written` with `read` in every row.
    pub fn corrupt(&self, written: &str, read: &str) {
        let contents = &mut *self.0.borrow_mut();
        contents.sync();
        for value in contents.rows.values_mut() {
            *value = String::from_utf8_lossy(value).replace(written, read).into_bytes();
        }
    }

    fn write(&self, write: impl FnOnce(&mut RaftContents)) -> Result<(), StorageFailure> {
        let contents = &mut *self.0.borrow_mut();
        match &mut contents.power_failure {
            Some(PowerFailure { writes_left: 0, last_write_lands }) => {
                if std::mem::take(last_write_lands) {
                    write(contents);
                }
                return Err(failure("the power has failed"));
            }
            Some(PowerFailure { writes_left, .. }) => *writes_left -= 1,
            None => {}
        }
        write(contents);
        Ok(())
    }
}

fn failure(cause: &str) -> StorageFailure {
    StorageFailure { operation: "write".to_owned(), source: cause.into(), is_damage: false }
}

impl RaftContents {
    fn sync(&mut self) {
        let Self { rows, unsynced, .. } = self;
        for Changes { delete_prefixes, delete, put } in unsynced.drain(..) {
            for prefix in &delete_prefixes {
                rows.retain(|key, _| !key.starts_with(prefix));
            }
            for key in &delete {
                rows.remove(key);
            }
            rows.extend(put.into_iter().map(|row| (row.key, row.value)));
        }
    }
}

impl Storage for RaftDatabase {
    fn load(&mut self) -> Result<StorageContents, StorageFailure> {
        self.0.borrow_mut().sync();
        let RaftContents { header, log, rows, .. } = &*self.0.borrow();
        Ok(StorageContents {
            header: header.clone(),
            entries: log.clone().into_iter().map(|(index, bytes)| LogEntry { index, bytes }).collect(),
            rows: rows.clone().into_iter().map(|(key, value)| Row { key, value }).collect(),
        })
    }

    fn write_log(&mut self, write: &LogWrite) -> Result<(), StorageFailure> {
        if self.0.borrow().disk.get() == StateDisk::Exhausted {
            return Err(failure("no space left"));
        }
        self.write(|RaftContents { header, log, .. }| {
            *header = Some(write.header.clone());
            if let Some(before) = write.drop_before {
                *log = log.split_off(&before);
            }
            if let Some(from) = write.drop_from {
                log.split_off(&from);
            }
            log.extend(write.entries.iter().map(|entry| (entry.index, entry.bytes.clone())));
        })
    }

    fn write_state(&mut self, changes: &Changes) -> Result<(), StorageFailure> {
        self.write(|contents| contents.unsynced.push(changes.clone()))
    }

    fn sync_state(&mut self) -> Result<(), StorageFailure> {
        self.write(RaftContents::sync)
    }

    fn replace_state(&mut self, new: &[Row]) -> Result<(), StorageFailure> {
        self.write(|RaftContents { rows, unsynced, .. }| {
            unsynced.clear();
            *rows = new.iter().map(|row| (row.key.clone(), row.value.clone())).collect();
        })
    }

    fn submit(&mut self, write: Write) -> Result<(), StorageFailure> {
        if self.0.borrow().queue.is_none() {
            return write_batch(self, vec![write]);
        }
        self.with_queue(|queue| {
            queue.pending_log_writes += usize::from(matches!(write, Write::Log(_)));
            queue.writes.push(write);
            queue.submitted.notify_one();
        });
        Ok(())
    }

    fn pending_log_writes(&mut self) -> Result<usize, StorageFailure> {
        let mut contents = self.0.borrow_mut();
        let Some(queue) = &mut contents.queue else { return Ok(0) };
        queue.failure.take().map_or(Ok(queue.pending_log_writes), Err)
    }
}
