//! Directories and S3 buckets, through the `object_store` crate. Needs a tokio runtime.

use std::error::Error;
use std::io::{self, ErrorKind};
use std::num::NonZeroU64;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, fs};

use futures_util::{StreamExt as _, TryStreamExt as _};
use object_store::aws::AmazonS3Builder;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{Certificate, ClientOptions, ObjectStore, ObjectStoreExt as _, RetryConfig};
// Selects the system's OpenSSL for HTTPS.
use reqwest as _;
use serde::{Deserialize, Serialize};

use crate::bucket::{Bucket, StoredObject};
use crate::chunk::CHUNK_BYTES_MAX;
use crate::error::BackupError;
use crate::names::MARKER;
use crate::pacer::Pacer;

/// Maximum size of an object: a chunk and the tag of its encryption.
const OBJECT_BYTES_MAX: u64 = CHUNK_BYTES_MAX as u64 + 16;

/// Time allowed for one request. Four concurrent chunks need a link of about 1 Mbit/s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);

/// Time allowed until a server starts its response to a read. Every job begins with one.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// A request is repeated only briefly, so that an outage is reported. Jobs then resume from their last run.
const RETRIES_MAX: usize = 3;
const RETRY_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum length of a server's error message, which can be a whole document.
const MESSAGE_BYTES_MAX: usize = 500;

/// Where a target is, and how to reach it.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Location {
    /// An absolute path of a directory, or `s3://BUCKET[/PREFIX]`.
    pub url: String,
    /// The URL of an S3 server other than Amazon's.
    pub endpoint: Option<String>,
    /// The S3 region. The default is `us-east-1`.
    pub region: Option<String>,
    /// PEM certificates that are trusted in addition to the system's.
    pub ca_certificates: Option<String>,
    /// The S3 access key ID and secret access key. Without them, those of the cloud instance are used.
    pub credentials: Option<(String, String)>,
}

impl fmt::Debug for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Location").field("url", &self.url).finish_non_exhaustive()
    }
}

/// Returns the text of the first element named `tag` in an S3 error response.
fn xml_element<'a>(document: &'a str, tag: &str) -> Option<&'a str> {
    let (_, rest) = document.split_once(&format!("<{tag}>"))?;
    let (text, _) = rest.split_once('<')?;
    Some(text)
}

fn classify(action: &str, error: &(dyn Error + 'static)) -> BackupError {
    let causes = || std::iter::successors(Some(error), |error| (*error).source());
    let kind = causes().find_map(|cause| cause.downcast_ref::<io::Error>()).map(io::Error::kind);
    let mut text = error.to_string();
    if let Some(root) = causes().last().map(ToString::to_string)
        && !text.contains(&root)
    {
        text = format!("{text}: {root}");
    }
    // The status of a response is available only as text.
    let mentions = |words: &[&str]| words.iter().any(|word| text.contains(word));
    let variant: fn(String) -> BackupError = match kind {
        Some(ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => BackupError::Full,
        Some(ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem) => BackupError::Denied,
        _ if mentions(&["507 Insufficient Storage", "QuotaExceeded"]) => BackupError::Full,
        _ if mentions(&["401 Unauthorized", "403 Forbidden"]) => BackupError::Denied,
        _ if mentions(&["NoSuchBucket"]) => {
            return BackupError::Invalid(
                "the bucket does not exist; create it, or check its name".to_owned(),
            );
        }
        _ => BackupError::Unreachable,
    };
    let mut cause = if mentions(&["169.254.169.254"]) {
        "AWS_ACCESS_KEY_ID was not set, and the cloud instance provides no credentials".to_owned()
    } else if let Some(code) = xml_element(&text, "Code")
        && let Some(message) = xml_element(&text, "Message")
    {
        format!("{} ({code})", message.trim_end_matches('.'))
    } else {
        text.clone()
    };
    cause.truncate(cause.floor_char_boundary(MESSAGE_BYTES_MAX));
    variant(format!("failed to {action}: {}", cause.replace(char::is_control, " ")))
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, BackupError> + Send + 'static,
) -> Result<T, BackupError> {
    tokio::task::spawn_blocking(work).await.map_err(|error| classify("run a task", &error))?
}

/// Accepts an HTTP or HTTPS URL without credentials.
fn parse_endpoint(text: &str) -> Result<reqwest::Url, &'static str> {
    match reqwest::Url::parse(text) {
        Ok(url) if ["http", "https"].contains(&url.scheme()) && !url.authority().contains('@') => Ok(url),
        _ => Err("expected an endpoint such as https://HOST:PORT"),
    }
}

fn open_s3(location: &Location, path: &str) -> Result<Arc<dyn ObjectStore>, Box<dyn Error>> {
    let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
    if bucket.is_empty() || !bucket.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
    {
        return Err("expected s3://BUCKET or s3://BUCKET/PREFIX".into());
    }
    let endpoint = location.endpoint.as_deref().map(parse_endpoint).transpose()?;
    let is_plain = endpoint.as_ref().is_some_and(|url| url.scheme() == "http");
    let mut options = ClientOptions::new()
        .with_allow_http(is_plain)
        .with_timeout(REQUEST_TIMEOUT)
        .with_connect_timeout(CONNECT_TIMEOUT);
    let ca_certificates = location.ca_certificates.as_deref().unwrap_or("");
    for certificate in Certificate::from_pem_bundle(ca_certificates.as_bytes())? {
        options = options.with_root_certificate(certificate);
    }
    let region = location.region.as_deref().unwrap_or("us-east-1");
    let (id, _) = location.credentials.clone().unwrap_or_default();
    // Both become part of a header.
    if !region.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
        || !id.bytes().all(|byte| byte.is_ascii_graphic())
    {
        return Err("the region or the access key ID has an invalid character".into());
    }
    let mut builder = AmazonS3Builder::new()
        .with_bucket_name(bucket)
        .with_region(region)
        .with_client_options(options)
        .with_retry(RetryConfig {
            max_retries: RETRIES_MAX,
            retry_timeout: RETRY_TIMEOUT,
            ..Default::default()
        })
        // TLS already protects an upload, at a fraction of the cost of SHA-256.
        .with_unsigned_payload(!is_plain);
    if let Some(endpoint) = endpoint {
        builder = builder.with_endpoint(endpoint.as_str().trim_end_matches('/'));
    }
    if let Some((id, secret)) = &location.credentials {
        builder = builder.with_access_key_id(id).with_secret_access_key(secret);
    }
    Ok(Arc::new(PrefixStore::new(builder.build()?, Path::parse(prefix)?)))
}

/// Fails if a change would land in an empty mount point, or follow a link out of the directory.
fn check_writable(root: &std::path::Path, name: &str) -> Result<(), BackupError> {
    if name != MARKER
        && fs::metadata(root.join(MARKER)).is_err_and(|error| error.kind() == ErrorKind::NotFound)
    {
        return Err(BackupError::Invalid(format!(
            "{} has no {MARKER}; mount it, or run `ashlar backup target add --replace`",
            root.display()
        )));
    }
    let path = root.join(name);
    match path.ancestors().take_while(|path| *path != root).find(|path| path.is_symlink()) {
        Some(link) => Err(BackupError::Invalid(format!("{} is a symbolic link; remove it", link.display()))),
        None => Ok(()),
    }
}

/// Fails for a special file such as a FIFO, whose read could block forever.
fn check_readable(root: &std::path::Path, name: &str) -> Result<(), BackupError> {
    match fs::metadata(root.join(name)) {
        Ok(metadata) if !metadata.is_file() => Err(BackupError::Altered(name.to_owned())),
        _ => Ok(()),
    }
}

/// A directory or an S3 bucket.
#[derive(Debug, Clone)]
pub struct ObjectBucket {
    store: Arc<dyn ObjectStore>,
    /// Set for a directory.
    root: Option<PathBuf>,
    pacer: Arc<Pacer>,
}

impl ObjectBucket {
    /// Prepares the access to a target. Sends no request.
    ///
    /// # Errors
    /// Fails if the location is malformed, or is a directory that does not exist.
    pub async fn open(location: Location) -> Result<Self, BackupError> {
        blocking(move || {
            let url = &location.url;
            let invalid =
                |cause: &dyn fmt::Display| BackupError::Invalid(format!("cannot use {url}: {cause}"));
            if let Some(path) = url.strip_prefix("s3://") {
                return Ok(Self {
                    store: open_s3(&location, path).map_err(|error| invalid(&error))?,
                    root: None,
                    pacer: Arc::new(Pacer::new()),
                });
            }
            if !url.starts_with('/') {
                return Err(invalid(&"expected the absolute path of a directory, or s3://BUCKET/PREFIX"));
            }
            fs::read_dir(url).map_err(|error| invalid(&error))?;
            let store = LocalFileSystem::new_with_prefix(url).map_err(|error| invalid(&error))?;
            Ok(Self {
                store: Arc::new(store.with_fsync(true).with_automatic_cleanup(true)),
                root: Some(url.into()),
                pacer: Arc::new(Pacer::new()),
            })
        })
        .await
    }

    /// Runs a check on the root and the path of an object, if the target is a directory.
    async fn check_path(
        &self,
        name: &str,
        check: fn(&std::path::Path, &str) -> Result<(), BackupError>,
    ) -> Result<(), BackupError> {
        let Some(root) = self.root.clone() else { return Ok(()) };
        let name = name.to_owned();
        blocking(move || check(&root, &name)).await
    }
}

impl Bucket for ObjectBucket {
    async fn put(&self, name: &str, bytes: Vec<u8>) -> Result<(), BackupError> {
        self.check_path(name, check_writable).await?;
        self.pacer.admit(bytes.len()).await;
        let stored = self.store.put(&name.into(), bytes.into()).await;
        stored.map_err(|error| classify(&format!("write {name}"), &error))?;
        // The directory may have been unmounted in between.
        self.check_path(name, check_writable).await
    }

    async fn get(&self, name: &str) -> Result<Vec<u8>, BackupError> {
        let failed = |error: object_store::Error| match (classify(&format!("read {name}"), &error), error) {
            (BackupError::Unreachable(_), object_store::Error::NotFound { .. }) => {
                BackupError::Missing(name.to_owned())
            }
            (error, _) => error,
        };
        self.check_path(name, check_readable).await?;
        // A read of a directory cannot be canceled, so each timeout would leave another thread blocked.
        let limit = if self.root.is_some() { Duration::MAX } else { RESPONSE_TIMEOUT };
        let response = tokio::time::timeout(limit, self.store.get(&name.into())).await;
        let object = response.map_err(|error| classify(&format!("read {name}"), &error))?.map_err(failed)?;
        if object.meta.size > OBJECT_BYTES_MAX {
            return Err(BackupError::Altered(name.to_owned()));
        }
        self.pacer.admit(object.meta.size as usize).await;
        object.bytes().await.map(Vec::from).map_err(failed)
    }

    async fn list(&self, directory: &str) -> Result<Vec<String>, BackupError> {
        let listing = self.store.list_with_delimiter(Some(&directory.into())).await;
        let listing = listing.map_err(|error| classify(&format!("list {directory}"), &error))?;
        let paths = listing.objects.iter().map(|object| &object.location).chain(&listing.common_prefixes);
        Ok(paths.filter_map(|path| path.filename().map(str::to_owned)).collect())
    }

    async fn list_objects(&self, directory: &str) -> Result<Vec<StoredObject>, BackupError> {
        let prefix = format!("{directory}/");
        let objects = self.store.list(Some(&directory.into())).map_ok(|object| {
            let path = object.location.as_ref();
            StoredObject { name: path.strip_prefix(&prefix).unwrap_or(path).to_owned(), bytes: object.size }
        });
        objects.try_collect().await.map_err(|error| classify(&format!("list {directory}"), &error))
    }

    async fn delete(&self, name: &str) -> Result<(), BackupError> {
        self.check_path(name, check_writable).await?;
        match self.store.delete(&name.into()).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(classify(&format!("delete {name}"), &error)),
        }
    }

    async fn delete_directory(&self, directory: &str) -> Result<(), BackupError> {
        let action = format!("delete {directory}");
        self.check_path(directory, check_writable).await?;
        // The store would leave the temporary files of interrupted writes behind.
        if let Some(root) = self.root.clone() {
            let path = root.join(directory);
            return blocking(move || match fs::remove_dir_all(&path) {
                Err(error) if error.kind() != ErrorKind::NotFound => Err(classify(&action, &error)),
                _ => {
                    // Only empty directories can be removed.
                    for ancestor in path.ancestors().take_while(|path| *path != root) {
                        let _ = fs::remove_dir(ancestor);
                    }
                    Ok(())
                }
            })
            .await;
        }
        let objects = self.store.list(Some(&directory.into())).map_ok(|object| object.location).boxed();
        let deleted = self.store.delete_stream(objects).map_ok(drop).try_collect().await;
        deleted.map_err(|error| classify(&action, &error))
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
