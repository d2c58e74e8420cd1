//! A simulated disk that loses unsynced writes on power loss, which can strike during a write.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use ashlar_control::raft::storage::{LogEntry, LogWrite, StorageContents};
use ashlar_control::raft::{Storage, StorageFailure};
use ashlar_control::state::{Changes, Row};

use crate::member::rng::Rng;

/// Injected violations of CONTROL C3 and C4 that the simulation must detect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Bug {
    /// No bug.
    #[default]
    None,
    /// Log writes are not synced, so messages are sent before the state they depend on is durable.
    LogIsNotSynced,
    /// A bug in the member instead of the disk.
    Member(ashlar_io::Bug),
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Log {
    header: Option<Vec<u8>>,
    entries: BTreeMap<u64, Vec<u8>>,
}

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

/// Versions of a store: the first is durable, the last is what a process reads.
#[derive(Debug)]
struct Versions<T>(Vec<T>);

impl<T: Clone> Versions<T> {
    fn last(&self) -> &T {
        self.0.last().expect("at least one version exists")
    }

    fn push(&mut self, change: impl FnOnce(&mut T)) {
        let mut next = self.last().clone();
        change(&mut next);
        self.0.push(next);
    }

    fn sync(&mut self) {
        self.0.drain(..self.0.len() - 1);
    }

    /// Reverts to a random version since the last sync.
    fn crash(&mut self, rng: &mut Rng) {
        let survivor = self.0.swap_remove(rng.below(self.0.len()));
        self.0 = vec![survivor];
    }
}

#[derive(Debug)]
struct DiskState {
    log: Versions<Log>,
    rows: Versions<Rows>,
    bug: Bug,
    /// Number of writes until the power fails, and whether the interrupted write takes effect.
    power_failure: Option<(usize, bool)>,
}

/// A handle to a simulated disk. The contents survive member restarts.
#[derive(Debug, Clone)]
pub(crate) struct Disk(Rc<RefCell<DiskState>>);

impl Disk {
    pub(crate) fn new(bug: Bug) -> Self {
        let (log, rows) = (Versions(vec![Log::default()]), Versions(vec![Rows::new()]));
        Self(Rc::new(RefCell::new(DiskState { log, rows, bug, power_failure: None })))
    }

    /// Makes all writes durable.
    pub(crate) fn sync_all(&self) {
        let mut disk = self.0.borrow_mut();
        disk.log.sync();
        disk.rows.sync();
    }

    /// Corrupts the state by replacing `written` with `read` in every row.
    pub(crate) fn corrupt(&self, written: &str, read: &str) {
        let mut disk = self.0.borrow_mut();
        disk.rows.push(|rows| {
            for value in rows.values_mut() {
                *value = String::from_utf8_lossy(value).replace(written, read).into_bytes();
            }
        });
        disk.rows.sync();
    }

    /// Schedules a power failure after `writes` more writes.
    pub(crate) fn fail_power_after(&self, writes: usize, last_write_lands: bool) {
        self.0.borrow_mut().power_failure = Some((writes, last_write_lands));
    }

    /// Simulates a power loss, which may discard unsynced writes.
    pub(crate) fn crash(&self, rng: &mut Rng) {
        let mut disk = self.0.borrow_mut();
        disk.power_failure = None;
        disk.log.crash(rng);
        disk.rows.crash(rng);
    }

    fn write(&self, write: impl FnOnce(&mut DiskState)) -> Result<(), StorageFailure> {
        let mut disk = self.0.borrow_mut();
        let power_loss =
            || StorageFailure { operation: "write".to_owned(), source: "simulated power loss".into() };
        match &mut disk.power_failure {
            Some((0, is_done)) => {
                if std::mem::take(is_done) {
                    write(&mut disk);
                }
                return Err(power_loss());
            }
            Some((writes, _)) => *writes -= 1,
            None => {}
        }
        write(&mut disk);
        Ok(())
    }
}

impl Storage for Disk {
    fn load(&mut self) -> Result<StorageContents, StorageFailure> {
        let disk = self.0.borrow();
        let Log { header, entries } = disk.log.last().clone();
        let row = |(key, value): (&Vec<u8>, &Vec<u8>)| Row { key: key.clone(), value: value.clone() };
        Ok(StorageContents {
            header,
            entries: entries.into_iter().map(|(index, bytes)| LogEntry { index, bytes }).collect(),
            rows: disk.rows.last().iter().map(row).collect(),
        })
    }

    fn write_log(&mut self, write: &LogWrite) -> Result<(), StorageFailure> {
        self.write(|disk| {
            disk.log.push(|log| {
                log.header = Some(write.header.clone());
                log.entries.retain(|index, _| {
                    write.drop_before.is_none_or(|before| *index >= before)
                        && write.drop_from.is_none_or(|from| *index < from)
                });
                log.entries.extend(write.entries.iter().map(|entry| (entry.index, entry.bytes.clone())));
            });
            if disk.bug != Bug::LogIsNotSynced {
                disk.log.sync();
            }
        })
    }

    fn write_state(&mut self, changes: &Changes) -> Result<(), StorageFailure> {
        self.write(|disk| {
            disk.rows.push(|rows| {
                rows.retain(|key, _| !changes.delete_prefixes.iter().any(|prefix| key.starts_with(prefix)));
                changes.delete.iter().for_each(|key| drop(rows.remove(key)));
                rows.extend(changes.put.iter().map(|row| (row.key.clone(), row.value.clone())));
            });
        })
    }

    fn sync_state(&mut self) -> Result<(), StorageFailure> {
        self.write(|disk| disk.rows.sync())
    }

    fn replace_state(&mut self, rows: &[Row]) -> Result<(), StorageFailure> {
        self.write(|disk| {
            let rows = rows.iter().map(|row| (row.key.clone(), row.value.clone())).collect();
            disk.rows.push(|all| *all = rows);
            disk.rows.sync();
        })
    }
}
