//! The durable key-value store behind the node metadata. `ashlard` implements it with RocksDB.

/// A key and its value.
pub type Row = (Vec<u8>, Vec<u8>);

/// Keys with their new values. `None` deletes a key.
pub type Batch = Vec<(Vec<u8>, Option<Vec<u8>>)>;

/// Error reading or writing the node metadata.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StateError {
    /// The key-value store failed. The message names the operation and the location.
    #[error("{0}")]
    Storage(String),
    /// The rows have no schema version, or a lower one.
    #[error(
        "node metadata was written by Ashlar 0.5 or earlier and was left unchanged; back up the volumes with that \
         version, and restore them in a new cluster with `ashlar backup recover`"
    )]
    Obsolete,
    /// The rows are intact, but have a higher schema version or do not match the schema.
    #[error("node metadata does not match this version of Ashlar; upgrade this node: {0}")]
    Schema(String),
    /// The writer task has ended.
    #[error("metadata store has stopped")]
    Stopped,
}

impl From<serde_json::Error> for StateError {
    fn from(error: serde_json::Error) -> Self {
        Self::Schema(error.to_string())
    }
}

/// A durable key-value store with atomic batches.
pub trait KeyValueStore: 'static {
    /// Returns all rows. Called only at startup, so it may block.
    ///
    /// # Errors
    /// Fails if the store is corrupt or unreadable.
    fn load(&self) -> Result<Vec<Row>, StateError>;

    /// Writes `batch` atomically and durably. After an error, either all or none of it has taken effect, and later
    /// writes may succeed.
    fn write(&self, batch: Batch) -> impl Future<Output = Result<(), StateError>>;
}
