//! Storage for members that are never restarted.

use super::storage::{LogWrite, Storage, StorageContents, StorageFailure};
use crate::state::{Changes, Row};

/// Stores only what the first start reads.
#[derive(Default)]
pub(crate) struct FakeStorage(StorageContents);

impl Storage for FakeStorage {
    fn load(&mut self) -> Result<StorageContents, StorageFailure> {
        Ok(self.0.clone())
    }

    fn write_log(&mut self, write: &LogWrite) -> Result<(), StorageFailure> {
        self.0.header = Some(write.header.clone());
        Ok(())
    }

    fn write_state(&mut self, _: &Changes) -> Result<(), StorageFailure> {
        Ok(())
    }

    fn sync_state(&mut self) -> Result<(), StorageFailure> {
        Ok(())
    }

    fn replace_state(&mut self, rows: &[Row]) -> Result<(), StorageFailure> {
        self.0.rows = rows.to_vec();
        Ok(())
    }
}
