//! How clients reach the API: over the socket of a node, or over the network with a credential.

use std::fs;
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity};

use crate::trace::TraceInterceptor;

/// A connection to the API.
pub type Channel = InterceptedService<tonic::transport::Channel, TraceInterceptor>;

/// The name that members have in their certificates, wherever they are.
pub const SERVER_NAME: &str = "ashlar.internal";

/// How long one of several members may take to answer before the next is tried.
const MEMBER_MAX: Duration = Duration::from_secs(3);

/// What the holder of a credential has, as a JSON file. Whoever can read it may do what the credential allows.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Credential {
    /// Where members of the cluster are reached: `HOST:PORT`. The first that answers is asked.
    pub addresses: Vec<String>,
    /// The cluster's certificate authority, PEM.
    pub authority: String,
    /// The holder's certificate, PEM.
    pub certificate: String,
    /// Its key, PKCS #8 in PEM.
    pub key: String,
}

/// The API is not reached.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NotReached {
    /// There is neither a socket nor a credential.
    #[error(transparent)]
    File(#[from] io::Error),
    /// The file is something else.
    #[error("it is no credential: {0}")]
    NoCredential(#[from] serde_json::Error),
    /// It names nobody.
    #[error("it names no address of a member")]
    NoAddress,
    /// Nobody answers, or not the one that should.
    #[error("{0}")]
    Silent(String),
}

/// The innermost cause: what is around it only says that something failed.
pub fn cause(error: &dyn std::error::Error) -> String {
    let mut innermost = error;
    while let Some(source) = innermost.source() {
        innermost = source;
    }
    innermost.to_string()
}

async fn reach(
    endpoint: Result<Endpoint, tonic::transport::Error>,
    limit: Duration,
) -> Result<Channel, String> {
    let endpoint = endpoint.map_err(|error| cause(&error))?.connect_timeout(limit);
    match tokio::time::timeout(limit, endpoint.connect()).await {
        Ok(connected) => connected
            .map(|channel| InterceptedService::new(channel, TraceInterceptor))
            .map_err(|error| cause(&error)),
        Err(_) => Err(format!("no answer within {limit:?}")),
    }
}

/// Connects to what a path names: the socket of a node, or a credential.
///
/// # Errors
/// Nobody is reached, or the path names neither.
pub async fn connect(path: &Path, limit: Duration) -> Result<Channel, NotReached> {
    connect_from(path, limit, 0).await
}

/// The same, but `first` says which address of a credential is tried first. It counts on from the last to the first:
/// who connects again after a failure, and counts, comes to every member. One that is cut off from the others accepts,
/// too.
///
/// # Errors
/// As [`connect`].
pub async fn connect_from(path: &Path, limit: Duration, first: usize) -> Result<Channel, NotReached> {
    if fs::metadata(path)?.file_type().is_socket() {
        let endpoint = Endpoint::from_shared(format!("unix:{}", path.display()));
        return reach(endpoint, limit).await.map_err(NotReached::Silent);
    }
    let credential: Credential = serde_json::from_slice(&fs::read(path)?)?;
    let tls = ClientTlsConfig::new()
        .domain_name(SERVER_NAME)
        .ca_certificate(Certificate::from_pem(&credential.authority))
        .identity(Identity::from_pem(&credential.certificate, &credential.key));
    let mut why = Vec::new();
    let first = first.checked_rem(credential.addresses.len()).unwrap_or_default();
    let (later, sooner) = credential.addresses.split_at(first);
    for address in sooner.iter().chain(later) {
        let endpoint = Endpoint::from_shared(format!("https://{address}"));
        let endpoint = endpoint.and_then(|endpoint| endpoint.tls_config(tls.clone()));
        match reach(endpoint, limit.min(MEMBER_MAX)).await {
            Ok(channel) => return Ok(channel),
            Err(error) => why.push(format!("{address}: {error}")),
        }
    }
    Err(if why.is_empty() { NotReached::NoAddress } else { NotReached::Silent(why.join("; ")) })
}
