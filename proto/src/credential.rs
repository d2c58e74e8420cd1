//! Client connections to the API, over a node's Unix socket or over TLS with a credential.

use std::fmt;
use std::fs;
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::time::Duration;

use ashlar_text_file::Kind;
use serde::{Deserialize, Serialize};
use tokio::time::error::Elapsed;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity};
use tonic::{Request, Status};

use crate::login::Login;
use crate::names::Name;
use crate::project::PROJECT_HEADER;
use crate::trace;

/// Where a host keeps its attachments, and in `credentials` the files with which it has made them.
pub const HOST_STATE_DIRECTORY: &str = "/var/lib/ashlar-attach";

/// A connection to the API.
pub type Channel = InterceptedService<tonic::transport::Channel, RequestHeaders>;

/// Adds the trace context, the selected project and any login to every request.
#[derive(Debug, Clone, Default)]
pub struct RequestHeaders {
    project: Option<Name>,
    login: Option<Login>,
}

impl Interceptor for RequestHeaders {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        trace::inject(request.metadata_mut());
        if let Some(project) = &self.project {
            let value = project.as_str().parse().expect("a name is a valid header value");
            request.metadata_mut().insert(PROJECT_HEADER, value);
        }
        if let Some(login) = &self.login {
            let (key, value) = login.header();
            request.metadata_mut().insert(key, value);
        }
        Ok(request)
    }
}

/// TLS server name in every member's certificate, regardless of its address.
pub const SERVER_NAME: &str = "ashlar.internal";

/// Maximum time to spend connecting to one member before trying the next.
const MEMBER_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Contents of a JSON credential file. The file contains a private key and must be kept secret.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Credential {
    /// Member addresses (`HOST:PORT`). The first reachable one is used.
    pub addresses: Vec<String>,
    /// The cluster's CA certificates in PEM format. Later CAs are accepted through their cross-certificates.
    pub ca_certificate: String,
    /// Client certificate in PEM format.
    pub certificate: String,
    /// Client private key, PKCS #8 in PEM format.
    pub key: String,
}

impl Credential {
    /// Reads a credential file.
    ///
    /// # Errors
    /// Fails if the file cannot be read or is not a credential.
    pub fn read(path: &Path) -> Result<Self, ConnectError> {
        let text = ashlar_text_file::read(path, Kind::CREDENTIAL).map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData | io::ErrorKind::IsADirectory => {
                ConnectError::InvalidCredential(error.to_string())
            }
            _ => ConnectError::File(error),
        })?;
        if text.trim().is_empty() {
            return Err(ConnectError::InvalidCredential("the file is empty".to_owned()));
        }
        serde_json::from_str(&text).map_err(|error| ConnectError::InvalidCredential(error.to_string()))
    }
}

impl fmt::Debug for Credential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credential").field("addresses", &self.addresses).finish_non_exhaustive()
    }
}

/// A connection to one node.
#[derive(Debug, Clone)]
pub struct Connection {
    transport: tonic::transport::Channel,
    project: Option<Name>,
    /// The member's `HOST:PORT` or the path of the socket, for error messages.
    pub address: String,
}

impl Connection {
    /// Returns a channel whose calls are made for the user of `login`, or else as the connection's own client.
    pub fn channel(&self, login: Option<&Login>) -> Channel {
        let headers = RequestHeaders { project: self.project.clone(), login: login.cloned() };
        InterceptedService::new(self.transport.clone(), headers)
    }
}

/// Failure to connect to the API.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// The socket or credential file cannot be accessed.
    #[error(transparent)]
    File(#[from] io::Error),
    /// The file is not a valid credential.
    #[error("invalid credential file: {0}")]
    InvalidCredential(String),
    /// The credential lists no addresses.
    #[error("credential file contains no node addresses")]
    NoAddress,
    /// The connection or TLS handshake failed for every address.
    #[error("{0}")]
    Unreachable(String),
}

impl From<ConnectError> for io::Error {
    fn from(error: ConnectError) -> Self {
        match error {
            ConnectError::File(error) => error,
            ConnectError::Unreachable(reason) => Self::other(reason),
            invalid => Self::new(io::ErrorKind::InvalidData, invalid),
        }
    }
}

/// Returns the message of the innermost source error. Outer transport errors carry no detail.
pub fn root_cause(error: &dyn std::error::Error) -> String {
    let Some(mut innermost) = error.source() else { return error.to_string() };
    while let Some(source) = innermost.source() {
        innermost = source;
    }
    // The text of this error is "deadline has elapsed".
    let payload = innermost.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
    if payload.is_some_and(|payload| payload.is::<Elapsed>()) {
        return "timed out".to_owned();
    }
    innermost.to_string()
}

async fn connect_endpoint(
    endpoint: Result<Endpoint, tonic::transport::Error>,
    timeout: Duration,
) -> Result<tonic::transport::Channel, ConnectError> {
    let unreachable = |error| ConnectError::Unreachable(root_cause(&error));
    let endpoint = endpoint.map_err(unreachable)?.connect_timeout(timeout);
    match tokio::time::timeout(timeout, endpoint.connect()).await {
        Ok(connected) => connected.map_err(unreachable),
        Err(_) => Err(ConnectError::Unreachable(format!("timed out after {timeout:?}"))),
    }
}

/// Connects to the API. `path` is a node's Unix socket or a credential file.
///
/// # Errors
/// Fails if `path` is neither, or if no member is reachable.
pub async fn connect(path: &Path, timeout: Duration) -> Result<Channel, ConnectError> {
    Ok(connect_from(path, timeout, 0, None).await?.channel(None))
}

/// Like [`connect`], but starts at the credential's address with index `first`, wrapping around. All calls select
/// `project`.
///
/// A partitioned member still accepts connections, so callers increment `first` on each reconnect to rotate through all
/// members.
///
/// # Errors
/// See [`connect`].
pub async fn connect_from(
    path: &Path,
    timeout: Duration,
    first: usize,
    project: Option<&Name>,
) -> Result<Connection, ConnectError> {
    if fs::metadata(path)?.file_type().is_socket() {
        let endpoint = Endpoint::from_shared(format!("unix:{}", path.display()));
        let transport = connect_endpoint(endpoint, timeout).await?;
        return Ok(Connection { transport, project: project.cloned(), address: path.display().to_string() });
    }
    connect_with(&Credential::read(path)?, timeout, first, project).await
}

/// Like [`connect_from`], for a credential in memory.
///
/// # Errors
/// Fails if no member is reachable.
pub async fn connect_with(
    credential: &Credential,
    timeout: Duration,
    first: usize,
    project: Option<&Name>,
) -> Result<Connection, ConnectError> {
    let tls = ClientTlsConfig::new()
        .domain_name(SERVER_NAME)
        .ca_certificate(Certificate::from_pem(&credential.ca_certificate))
        .identity(Identity::from_pem(&credential.certificate, &credential.key));
    let mut errors = Vec::new();
    let first = first.checked_rem(credential.addresses.len()).unwrap_or_default();
    let (head, tail) = credential.addresses.split_at(first);
    for address in tail.iter().chain(head) {
        let endpoint = Endpoint::from_shared(format!("https://{address}"));
        let endpoint = endpoint.and_then(|endpoint| endpoint.tls_config(tls.clone()));
        match connect_endpoint(endpoint, timeout.min(MEMBER_CONNECT_TIMEOUT)).await {
            Ok(transport) => {
                return Ok(Connection { transport, project: project.cloned(), address: address.clone() });
            }
            Err(error) => errors.push(format!("{address}: {error}")),
        }
    }
    Err(if errors.is_empty() {
        ConnectError::NoAddress
    } else {
        ConnectError::Unreachable(errors.join("; "))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("transport error")]
    struct TransportError(#[source] io::Error);

    #[tokio::test]
    async fn connection_timeout_is_reported_as_timed_out() {
        let result = tokio::time::timeout(Duration::ZERO, std::future::pending::<()>()).await;
        let timeout = io::Error::new(io::ErrorKind::TimedOut, result.expect_err("future never completes"));
        assert_eq!(root_cause(&TransportError(timeout)), "timed out");
        assert_eq!(root_cause(&TransportError(io::Error::other("refused"))), "refused");
    }
}
