//! In-memory replacements for a node's RocksDB databases.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::raft::storage::{LogEntry, LogWrite, StorageContents};
use ashlar_control::raft::{Storage, StorageFailure};
use ashlar_control::state::{Changes, Row};
use ashlar_io::World;
use ashlar_sim::{Random, SimWorld};
use ashlar_volume::state::{KeyValueStore, StateError};

pub(crate) type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

/// The free space in a machine's state directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) enum StateDisk {
    #[default]
    Healthy,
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

/// The log and state of a Raft member.
#[derive(Clone, Default)]
pub(crate) struct RaftDatabase(Rc<RefCell<RaftContents>>);

#[derive(Default)]
struct RaftContents {
    header: Option<Vec<u8>>,
    log: BTreeMap<u64, Vec<u8>>,
    rows: Rows,
    unsynced: Vec<Changes>,
    disk: Rc<Cell<StateDisk>>,
}

impl RaftDatabase {
    /// Makes log writes depend on the free space of `disk`.
    pub(crate) fn mount(&self, disk: &Rc<Cell<StateDisk>>) {
        self.0.borrow_mut().disk = Rc::clone(disk);
    }

    /// Discards a random suffix of the unsynced state updates.
    pub(crate) fn lose_power(&self, random: &mut Random) {
        let unsynced = &mut self.0.borrow_mut().unsynced;
        unsynced.truncate(random.index(unsynced.len() + 1));
    }
}

impl Storage for RaftDatabase {
    fn load(&mut self) -> Result<StorageContents, StorageFailure> {
        self.sync_state()?;
        let RaftContents { header, log, rows, .. } = &*self.0.borrow();
        Ok(StorageContents {
            header: header.clone(),
            entries: log.clone().into_iter().map(|(index, bytes)| LogEntry { index, bytes }).collect(),
            rows: rows.clone().into_iter().map(|(key, value)| Row { key, value }).collect(),
        })
    }

    fn write_log(&mut self, write: &LogWrite) -> Result<(), StorageFailure> {
        let RaftContents { header, log, disk, .. } = &mut *self.0.borrow_mut();
        if disk.get() == StateDisk::Exhausted {
            return Err(StorageFailure {
                operation: "write the log".to_owned(),
                source: "no space left".into(),
            });
        }
        *header = Some(write.header.clone());
        if let Some(before) = write.drop_before {
            *log = log.split_off(&before);
        }
        if let Some(from) = write.drop_from {
            log.split_off(&from);
        }
        log.extend(write.entries.iter().map(|entry| (entry.index, entry.bytes.clone())));
        Ok(())
    }

    fn write_state(&mut self, changes: &Changes) -> Result<(), StorageFailure> {
        self.0.borrow_mut().unsynced.push(changes.clone());
        Ok(())
    }

    fn sync_state(&mut self) -> Result<(), StorageFailure> {
        let RaftContents { rows, unsynced, .. } = &mut *self.0.borrow_mut();
        for Changes { delete_prefixes, delete, put } in unsynced.drain(..) {
            delete_prefixes.iter().for_each(|prefix| rows.retain(|key, _| !key.starts_with(prefix)));
            delete.iter().for_each(|key| drop(rows.remove(key)));
            rows.extend(put.into_iter().map(|row| (row.key, row.value)));
        }
        Ok(())
    }

    fn replace_state(&mut self, new: &[Row]) -> Result<(), StorageFailure> {
        let RaftContents { rows, unsynced, .. } = &mut *self.0.borrow_mut();
        unsynced.clear();
        *rows = new.iter().map(|row| (row.key.clone(), row.value.clone())).collect();
        Ok(())
    }
}
