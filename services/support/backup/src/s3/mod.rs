//! A client for the four S3 requests that backups need, and that every provider has.
//!
//! The client of `object_store` can neither see the progress of an upload, nor send `Content-MD5`, nor limit a reply.
//! Only its signatures are used.
//!
//! | module | contents |
//! |---|---|
//! | `request` | attempts, retries and timeouts |
//! | `reply` | bodies of bounded size, and errors |
//! | `listing` | pages |
//! | `link` | the number of concurrent transfers |
//! | `dialect` | addressing, regions and checksums |
//! | `credentials` | access keys and roles |

mod credentials;
mod dialect;
mod link;
mod listing;
mod reply;
mod request;

use std::error::Error;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::path::Path;
use reqwest::redirect::Policy;
use reqwest::{Certificate, Client};

use self::credentials::Credentials;
use self::dialect::{Address, Dialect};
use self::link::Link;
use self::listing::{Depth, Listing};
use self::reply::Failure;
use self::request::Request;
use crate::bucket::StoredObject;
use crate::error::BackupError;
use crate::lookup::{Lookups, Resolver};
use crate::object_bucket::Location;
use crate::pacer::Pacer;

/// Covers the TLS handshake on a link whose queue is full.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Amazon closes a connection that is idle for 20 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// Time after which the kernel gives up on data that the server does not take, also that of an abandoned upload.
const UNACKNOWLEDGED_TIMEOUT: Duration = Duration::from_secs(120);

/// Number of objects of a directory that are deleted at a time. Not every provider can delete several in one request.
const DELETIONS_MAX: usize = 16;

pub(crate) struct S3 {
    client: Client,
    address: Address,
    /// Empty, or ends in a slash.
    prefix: String,
    /// The last one with which a corrected request has succeeded.
    dialect: Mutex<Dialect>,
    credentials: Credentials,
    uplink: Link,
    downlink: Link,
    pacer: Arc<Pacer>,
    stall_timeout: Duration,
}

impl S3 {
    /// `path` is `BUCKET[/PREFIX]`. Blocks while it loads the system's certificates.
    pub(crate) fn open(
        location: &Location,
        path: &str,
        pacer: Arc<Pacer>,
        stall_timeout: Duration,
        lookups: Arc<dyn Lookups>,
    ) -> Result<Self, Box<dyn Error>> {
        let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
        let (address, dialect) = Address::parse(location, bucket)?;
        let mut prefix = Path::parse(prefix)?.to_string();
        if !prefix.is_empty() {
            prefix.push('/');
        }
        let ca_certificates = location.ca_certificates.as_deref().unwrap_or("");
        let mut builder = Client::builder()
            .user_agent(concat!("ashlar/", env!("CARGO_PKG_VERSION")))
            .tls_certs_merge(Certificate::from_pem_bundle(ca_certificates.as_bytes())?)
            .dns_resolver(Resolver(Arc::clone(&lookups)))
            .redirect(Policy::none())
            .http1_only()
            .no_gzip()
            .connect_timeout(CONNECT_TIMEOUT)
            .pool_idle_timeout(IDLE_TIMEOUT)
            .tcp_user_timeout(UNACKNOWLEDGED_TIMEOUT);
        if let Some(host) = address.local_host() {
            builder = builder.resolve(&host, SocketAddr::from((Ipv4Addr::LOCALHOST, 0)));
        }
        let client = builder.build()?;
        Ok(Self {
            credentials: Credentials::new(location, &dialect.region, &client, lookups)?,
            client,
            address,
            prefix,
            dialect: Mutex::new(dialect),
            uplink: Link::new(),
            downlink: Link::new(),
            pacer,
            stall_timeout,
        })
    }

    fn key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    pub(crate) async fn put(&self, name: &str, bytes: Vec<u8>) -> Result<(), BackupError> {
        let body = Bytes::from(bytes);
        let request = Request::Put { name, body: body.clone() };
        let Err(failure) = self.execute(&request).await else { return Ok(()) };
        // Some providers refuse to replace a locked object even with the same bytes, as a retry does.
        if matches!(&failure, Failure::Refused(refusal) if refusal.is_locked())
            && self.get(name).await.is_ok_and(|stored| body == stored)
        {
            return Ok(());
        }
        Err(failure.into_error(&format!("write {name}")))
    }

    pub(crate) async fn get(&self, name: &str) -> Result<Vec<u8>, BackupError> {
        self.execute(&Request::Get { name }).await.map_err(|failure| match failure {
            Failure::TooLarge(_) => BackupError::Altered(name.to_owned()),
            failure if failure.is_missing() => BackupError::Missing(name.to_owned()),
            failure => failure.into_error(&format!("read {name}")),
        })
    }

    pub(crate) async fn list(&self, directory: &str) -> Result<Vec<String>, BackupError> {
        let entries = Listing::new(self, directory, Depth::Children).collect().await?;
        Ok(entries.into_iter().map(|entry| entry.name).collect())
    }

    pub(crate) async fn list_objects(&self, directory: &str) -> Result<Vec<StoredObject>, BackupError> {
        Listing::new(self, directory, Depth::Recursive).collect().await
    }

    pub(crate) async fn delete(&self, name: &str) -> Result<(), BackupError> {
        match self.execute(&Request::Delete { name }).await {
            Err(failure) if !failure.is_missing() => Err(failure.into_error(&format!("delete {name}"))),
            _ => Ok(()),
        }
    }

    pub(crate) async fn delete_directory(&self, directory: &str) -> Result<(), BackupError> {
        let mut listing = Listing::new(self, directory, Depth::Recursive);
        while let Some(objects) = listing.next_page().await? {
            let deletions = stream::iter(objects)
                .map(|object| async move { self.delete(&format!("{directory}/{}", object.name)).await });
            deletions.buffer_unordered(DELETIONS_MAX).try_collect::<()>().await?;
        }
        Ok(())
    }
}
