//! Directories and S3 buckets behind one type. Needs a tokio runtime.

use std::error::Error;
use std::fmt;
use std::num::NonZeroU64;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::bucket::{Bucket, StoredObject};
use crate::chunk::CHUNK_BYTES_MAX;
use crate::directory::Directory;
use crate::error::BackupError;
use crate::lookup::{LocalLookups, Lookups};
use crate::names::MARKER;
use crate::pacer::Pacer;
use crate::s3::S3;

/// Maximum size of an object: a chunk and the tag of its encryption.
pub const OBJECT_BYTES_MAX: u64 = CHUNK_BYTES_MAX as u64 + 16;

/// Time for which a request may make no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum length of an error message from elsewhere, which can be a whole document.
const MESSAGE_BYTES_MAX: usize = 500;

/// Where a request names its S3 bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Addressing {
    /// `https://HOST/BUCKET/KEY`
    Path,
    /// `https://BUCKET.HOST/KEY`
    VirtualHosted,
}

/// Where a target is, and how to reach it.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Location {
    /// An absolute path of a directory, or `s3://BUCKET[/PREFIX]`.
    pub url: String,
    /// The URL of an S3 server other than Amazon's.
    pub endpoint: Option<String>,
    /// The S3 region to try first. The default is `us-east-1`.
    pub region: Option<String>,
    /// `None` follows what the server asks for.
    pub addressing: Option<Addressing>,
    /// PEM certificates that are trusted in addition to the system's.
    pub ca_certificates: Option<String>,
    /// The S3 access key ID and secret access key. Without them, the role in the environment is used.
    pub credentials: Option<(String, String)>,
    /// Set if the credentials are temporary.
    pub session_token: Option<String>,
}

impl Location {
    /// Returns the path of the target, if that is a directory.
    pub fn directory(&self) -> Option<&Path> {
        self.url.starts_with('/').then(|| Path::new(&self.url))
    }
}

impl fmt::Debug for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Location").field("url", &self.url).finish_non_exhaustive()
    }
}

/// Makes text from a target safe for logs and terminals.
pub(crate) fn sanitize(text: &str) -> String {
    text[..text.floor_char_boundary(MESSAGE_BYTES_MAX)].replace(char::is_control, " ")
}

/// Returns the message of an error and that of its root cause.
pub(crate) fn describe(error: &(dyn Error + 'static)) -> String {
    let mut text = error.to_string();
    let root = std::iter::successors(Some(error), |error| (*error).source()).last();
    if let Some(root) = root.map(ToString::to_string)
        && !text.contains(&root)
    {
        text = format!("{text}: {root}");
    }
    sanitize(&text)
}

pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, BackupError> + Send + 'static,
) -> Result<T, BackupError> {
    let result = tokio::task::spawn_blocking(work).await;
    result.map_err(|error| BackupError::Unreachable(format!("failed to run a task: {}", describe(&error))))?
}

#[derive(Clone)]
enum Store {
    Directory(Arc<Directory>),
    S3(Arc<S3>),
}

/// A directory or an S3 bucket. Clones share their connections, their limit, and what they learn about the server.
#[derive(Clone)]
pub struct ObjectBucket {
    store: Store,
    pacer: Arc<Pacer>,
    stall_timeout: Duration,
}

impl fmt::Debug for ObjectBucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ObjectBucket").finish_non_exhaustive()
    }
}

impl ObjectBucket {
    /// Prepares the access to a target. Sends no request.
    ///
    /// # Errors
    /// Fails if the location is malformed, or is a directory that does not exist.
    pub async fn open(location: Location) -> Result<Self, BackupError> {
        Self::open_with_timeout(location, STALL_TIMEOUT).await
    }

    /// Like [`Self::open`], with another time for which a request may make no progress. All timeouts scale with it.
    pub async fn open_with_timeout(location: Location, stall_timeout: Duration) -> Result<Self, BackupError> {
        Self::new(location, stall_timeout, Arc::new(LocalLookups)).await
    }

    /// Like [`Self::open`]. Afterwards, the access to S3 opens no file.
    pub async fn open_with_lookups(
        location: Location,
        lookups: Arc<dyn Lookups>,
    ) -> Result<Self, BackupError> {
        Self::new(location, STALL_TIMEOUT, lookups).await
    }

    async fn new(
        location: Location,
        stall_timeout: Duration,
        lookups: Arc<dyn Lookups>,
    ) -> Result<Self, BackupError> {
        blocking(move || {
            let url = &location.url;
            let invalid = |cause: Box<dyn Error>| BackupError::Invalid(format!("cannot use {url}: {cause}"));
            let pacer = Arc::new(Pacer::new());
            let store = if let Some(path) = url.strip_prefix("s3://") {
                let s3 = S3::open(&location, path, Arc::clone(&pacer), stall_timeout, lookups);
                Store::S3(Arc::new(s3.map_err(invalid)?))
            } else if location.directory().is_some() {
                Store::Directory(Arc::new(Directory::open(url, Arc::clone(&pacer)).map_err(invalid)?))
            } else {
                return Err(invalid(
                    "expected the absolute path of a directory, or s3://BUCKET/PREFIX".into(),
                ));
            };
            Ok(Self { store, pacer, stall_timeout })
        })
        .await
    }
}

impl Bucket for ObjectBucket {
    async fn put(&self, name: &str, bytes: Vec<u8>) -> Result<(), BackupError> {
        match &self.store {
            Store::Directory(store) => store.put(name, bytes).await,
            Store::S3(store) => store.put(name, bytes).await,
        }
    }

    async fn get(&self, name: &str) -> Result<Vec<u8>, BackupError> {
        let get = async {
            match &self.store {
                Store::Directory(store) => store.get(name).await,
                Store::S3(store) => store.get(name).await,
            }
        };
        if name != MARKER {
            return get.await;
        }
        // Every job and API call begins with the marker, so this is how soon an outage is reported.
        let limit = self.stall_timeout / 2;
        let late = || BackupError::Unreachable(format!("failed to read {name}: no response in {limit:?}"));
        tokio::time::timeout(limit, get).await.map_err(|_| late())?
    }

    async fn list(&self, directory: &str) -> Result<Vec<String>, BackupError> {
        match &self.store {
            Store::Directory(store) => store.list(directory).await,
            Store::S3(store) => store.list(directory).await,
        }
    }

    async fn list_objects(&self, directory: &str) -> Result<Vec<StoredObject>, BackupError> {
        match &self.store {
            Store::Directory(store) => store.list_objects(directory).await,
            Store::S3(store) => store.list_objects(directory).await,
        }
    }

    async fn delete(&self, name: &str) -> Result<(), BackupError> {
        match &self.store {
            Store::Directory(store) => store.delete(name).await,
            Store::S3(store) => store.delete(name).await,
        }
    }

    async fn delete_directory(&self, directory: &str) -> Result<(), BackupError> {
        match &self.store {
            Store::Directory(store) => store.delete_directory(directory).await,
            Store::S3(store) => store.delete_directory(directory).await,
        }
    }

    fn limit_bandwidth(&self, bytes_per_second: Option<NonZeroU64>) {
        self.pacer.set_limit(bytes_per_second);
    }

    async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, BackupError> + Send + 'static,
    ) -> Result<T, BackupError> {
        blocking(work).await
    }
}
