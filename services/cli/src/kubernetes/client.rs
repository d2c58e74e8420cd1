//! A client for the few Kubernetes API calls that the bootstrap container makes, using the pod's service account.

use std::error::Error;
use std::fs;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt as _, Limited};
use hyper::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HOST};
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use crate::exit::{Exit, Failure, Outcome};

/// Directory in which the kubelet mounts the token and the CA certificate. Both can be rotated at any time.
const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Enough for the metadata of several thousand nodes.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

const JSON: &str = "application/json";

/// Requests a list without the specifications and statuses of its objects.
const METADATA_LIST: &str = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";

/// A type of namespaced object.
#[derive(Debug, Clone, Copy)]
pub(super) enum Kind {
    ConfigMap,
    Secret,
}

/// The location of the API server, and the namespace of all objects.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct KubernetesArgs {
    /// Host of the Kubernetes API server
    #[arg(long = "kubernetes-host", env = "KUBERNETES_SERVICE_HOST")]
    host: String,
    /// Port of the Kubernetes API server
    #[arg(long = "kubernetes-port", env = "KUBERNETES_SERVICE_PORT")]
    port: u16,
    /// Namespace of the ConfigMap and the Secrets
    #[arg(long)]
    namespace: String,
}

/// A blocking client that runs its requests on `runtime`.
#[derive(Debug)]
pub(super) struct Client<'a> {
    pub(super) args: &'a KubernetesArgs,
    pub(super) runtime: &'a Runtime,
}

impl Client<'_> {
    fn collection(&self, kind: Kind) -> String {
        let plural = match kind {
            Kind::ConfigMap => "configmaps",
            Kind::Secret => "secrets",
        };
        format!("/api/v1/namespaces/{}/{plural}", self.args.namespace)
    }

    /// Reads the latest version of an object, if it exists.
    pub(super) fn get(&self, kind: Kind, name: &str) -> Outcome<Option<Value>> {
        let (action, path) =
            (format!("reading {kind:?} {name}"), format!("{}/{name}", self.collection(kind)));
        match self.call(&action, (Method::GET, &path), JSON, String::new()) {
            Err(failure) if failure.exit() == Exit::NotFound => Ok(None),
            outcome => outcome.map(Some),
        }
    }

    /// Creates an object, or replaces it if `object` came from [`Self::get`]. Fails if there was a concurrent write.
    pub(super) fn save(&self, kind: Kind, name: &str, mut object: Value) -> Outcome {
        object["metadata"]["name"] = name.into();
        object["metadata"]["labels"]["app.kubernetes.io/name"] = "ashlar".into();
        let (method, path) = match object["metadata"]["resourceVersion"].is_string() {
            true => (Method::PUT, format!("{}/{name}", self.collection(kind))),
            false => (Method::POST, self.collection(kind)),
        };
        self.call(&format!("writing {kind:?} {name}"), (method, &path), JSON, object.to_string()).map(drop)
    }

    /// Returns the names of the nodes that have all of the given `KEY=VALUE` labels.
    pub(super) fn node_names(&self, labels: &[String]) -> Outcome<Vec<String>> {
        // Labels contain no characters that a query would have to escape.
        let path = format!("/api/v1/nodes?labelSelector={}", labels.join(","));
        let list =
            self.call("listing Kubernetes nodes", (Method::GET, &path), METADATA_LIST, String::new())?;
        let items = list["items"].as_array().into_iter().flatten();
        Ok(items.filter_map(|item| item["metadata"]["name"].as_str()).map(str::to_owned).collect())
    }

    fn call(&self, action: &str, target: (Method, &str), accept: &str, body: String) -> Outcome<Value> {
        let response = self.runtime.block_on(async {
            tokio::time::timeout(REQUEST_TIMEOUT, self.send(target, accept, body)).await?
        });
        let (status, object) = response.map_err(|error| {
            Failure::new(Exit::Unavailable, action, error)
                .hint(format!("check that the Kubernetes API server is reachable at {}", self.args.host))
        })?;
        let exit = match status {
            _ if status.is_success() => return Ok(object),
            StatusCode::NOT_FOUND => Exit::NotFound,
            _ => Exit::Failed,
        };
        let message = object["message"].as_str().unwrap_or_default();
        Err(Failure::new(exit, action, format!("{status}: {message}")))
    }

    async fn send(
        &self,
        (method, path): (Method, &str),
        accept: &str,
        body: String,
    ) -> Result<(StatusCode, Value), Box<dyn Error + Send + Sync>> {
        let read = |name| {
            let path = format!("{SERVICE_ACCOUNT}/{name}");
            fs::read_to_string(&path).map_err(|error| format!("{path}: {error}"))
        };
        let mut roots = RootCertStore::empty();
        for certificate in CertificateDer::pem_slice_iter(read("ca.crt")?.as_bytes()) {
            roots.add(certificate?)?;
        }
        #[expect(
            deprecated,
            reason = "the alternative provider builds a C library that dominates compile time"
        )]
        let provider = Arc::new(ring::default_provider());
        let tls = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        let stream = TcpStream::connect((self.args.host.as_str(), self.args.port)).await?;
        let host = stream.peer_addr()?.to_string();
        let name = ServerName::try_from(self.args.host.clone())?;
        let stream = TlsConnector::from(Arc::new(tls)).connect(name, stream).await?;
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        // Dropping the set closes the connection, also after a timeout.
        let mut tasks = JoinSet::new();
        tasks.spawn(connection);
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(HOST, host)
            .header(AUTHORIZATION, format!("Bearer {}", read("token")?.trim()))
            .header(ACCEPT, accept)
            .header(CONTENT_TYPE, JSON)
            .body(body)?;
        let (head, body) = sender.send_request(request).await?.into_parts();
        let bytes = Limited::new(body, RESPONSE_BYTES_MAX).collect().await?.to_bytes();
        // A response that is not a Kubernetes object comes from a proxy, so even its 404 proves nothing.
        let object: serde_json::Map<_, _> = serde_json::from_slice(&bytes)
            .map_err(|error| format!("invalid response with status {}: {error}", head.status))?;
        Ok((head.status, object.into()))
    }
}
