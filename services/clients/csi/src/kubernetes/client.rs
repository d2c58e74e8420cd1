//! A client for the few Kubernetes API calls that the chart's containers make, using the pod's service account.

use std::error::Error;
use std::fs;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use ashlar_client::exit::{Exit, Failure, Outcome};
use http_body_util::{BodyExt as _, Limited};
use hyper::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HOST};
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use super::node::{Node, text};

/// Directory in which the kubelet mounts the token and the CA certificate. Both can be rotated at any time.
const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Number of objects per response to a list request.
const PAGE_OBJECTS_MAX: usize = 250;

/// Enough for a page of large objects.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

const JSON: &str = "application/json";

/// The longest message that Kubernetes accepts in an event.
const EVENT_MESSAGE_BYTES_MAX: usize = 1024;

/// A type of namespaced object.
#[derive(Debug, Clone, Copy)]
pub(super) enum Kind {
    ConfigMap,
    Pod,
    PodDisruptionBudget,
    PodTemplate,
    Secret,
}

/// The type of a Kubernetes event, with its reason in upper camel case.
#[derive(Debug, Clone, Copy)]
pub(super) enum EventKind {
    Normal(&'static str),
    Warning(&'static str),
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
    /// Namespace of the Helm release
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
        let (group, plural) = match kind {
            Kind::ConfigMap => ("api", "configmaps"),
            Kind::Pod => ("api", "pods"),
            Kind::PodDisruptionBudget => ("apis/policy", "poddisruptionbudgets"),
            Kind::PodTemplate => ("api", "podtemplates"),
            Kind::Secret => ("api", "secrets"),
        };
        format!("/{group}/v1/namespaces/{}/{plural}", self.args.namespace)
    }

    /// Reads the latest version of an object, if it exists.
    pub(super) fn get(&self, kind: Kind, name: &str) -> Outcome<Option<Value>> {
        let action = format!("reading {kind:?} {name}");
        let path = format!("{}/{name}", self.collection(kind));
        match self.call(&action, Method::GET, &path, String::new()) {
            Err(failure) if failure.exit() == Exit::NotFound => Ok(None),
            outcome => outcome.map(Some),
        }
    }

    /// Creates an object, or replaces it if `object` came from [`Self::get`]. Fails if there was a concurrent write.
    pub(super) fn save(&self, kind: Kind, name: &str, mut object: Value) -> Outcome {
        object["metadata"]["name"] = name.into();
        object["metadata"]["labels"]["app.kubernetes.io/name"] = "ashlar".into();
        let exists = object["metadata"]["resourceVersion"].is_string();
        let (method, path) = if exists {
            (Method::PUT, format!("{}/{name}", self.collection(kind)))
        } else {
            (Method::POST, self.collection(kind))
        };
        self.call(&format!("writing {kind:?} {name}"), method, &path, object.to_string()).map(drop)
    }

    /// Deletes an object, if it exists.
    pub(super) fn delete(&self, kind: Kind, name: &str) -> Outcome {
        let path = format!("{}/{name}", self.collection(kind));
        match self.call(&format!("deleting {kind:?} {name}"), Method::DELETE, &path, String::new()) {
            Err(failure) if failure.exit() != Exit::NotFound => Err(failure),
            _ => Ok(()),
        }
    }

    /// Lists the objects that have a `KEY=VALUE` label.
    pub(super) fn list(&self, kind: Kind, label: &str) -> Outcome<Vec<Value>> {
        self.list_all(&format!("listing {kind:?}s"), &self.collection(kind), label, |object| object)
    }

    /// Lists the nodes that have all of the given `KEY=VALUE` labels.
    pub(super) fn nodes(&self, labels: &[String]) -> Outcome<Vec<Node>> {
        self.list_all("listing Kubernetes nodes", "/api/v1/nodes", &labels.join(","), Node::from_object)
    }

    fn list_all<T>(
        &self,
        action: &str,
        path: &str,
        labels: &str,
        convert: fn(Value) -> T,
    ) -> Outcome<Vec<T>> {
        let mut all = Vec::new();
        let mut token = String::new();
        loop {
            // Neither labels nor tokens contain characters that a query would have to escape.
            let path = format!("{path}?labelSelector={labels}&limit={PAGE_OBJECTS_MAX}&continue={token}");
            let mut page = self.call(action, Method::GET, &path, String::new())?;
            if let Value::Array(items) = page["items"].take() {
                all.extend(items.into_iter().map(convert));
            }
            token = text(&page["metadata"]["continue"]).to_owned();
            if token.is_empty() {
                return Ok(all);
            }
        }
    }

    /// Applies a JSON merge patch (RFC 7386) to a node, and returns the result. Fails if the node has changed since it
    /// was read.
    pub(super) fn patch_node(&self, node: &Node, mut patch: Value) -> Outcome<Node> {
        patch["metadata"]["resourceVersion"] = node.version.as_str().into();
        let action = format!("updating node {}", node.name);
        let path = format!("/api/v1/nodes/{}", node.name);
        self.call(&action, Method::PATCH, &path, patch.to_string()).map(Node::from_object)
    }

    /// Records an event that `kubectl describe node` shows.
    pub(super) fn record_event(&self, node: &str, kind: EventKind, message: &str) -> Outcome {
        let (kind, reason) = match kind {
            EventKind::Normal(reason) => ("Normal", reason),
            EventKind::Warning(reason) => ("Warning", reason),
        };
        let now = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
        // Like the kubelet, this uses the node's name as its UID.
        let event = json!({
            "metadata": { "generateName": "ashlar." },
            "involvedObject": { "apiVersion": "v1", "kind": "Node", "name": node, "uid": node },
            "type": kind,
            "reason": reason,
            "message": message[..message.floor_char_boundary(EVENT_MESSAGE_BYTES_MAX)],
            "source": { "component": "ashlar" },
            "count": 1,
            "firstTimestamp": now,
            "lastTimestamp": now,
        });
        let path = "/api/v1/namespaces/default/events";
        self.call(&format!("recording an event of node {node}"), Method::POST, path, event.to_string())
            .map(drop)
    }

    fn call(&self, action: &str, method: Method, path: &str, body: String) -> Outcome<Value> {
        let response = self
            .runtime
            .block_on(async { tokio::time::timeout(REQUEST_TIMEOUT, self.send(method, path, body)).await? });
        let (status, object) = response.map_err(|error| {
            let address = format!("{}:{}", self.args.host, self.args.port);
            Failure::new(Exit::Unavailable, action, error)
                .hint(format!("check that the Kubernetes API server is reachable at {address}"))
        })?;
        if status.is_success() {
            return Ok(object);
        }
        let exit = if status == StatusCode::NOT_FOUND { Exit::NotFound } else { Exit::Failed };
        let message = object["message"].as_str().unwrap_or_default();
        Err(Failure::new(exit, action, format!("{status}: {message}")))
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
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
        let content_type = if method == Method::PATCH { "application/merge-patch+json" } else { JSON };
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(HOST, host)
            .header(AUTHORIZATION, format!("Bearer {}", read("token")?.trim()))
            .header(ACCEPT, JSON)
            .header(CONTENT_TYPE, content_type)
            .body(body)?;
        let (head, body) = sender.send_request(request).await?.into_parts();
        let bytes = Limited::new(body, RESPONSE_BYTES_MAX).collect().await?.to_bytes();
        // A response that is not a Kubernetes object comes from a proxy, so even its 404 proves nothing.
        let object: serde_json::Map<_, _> = serde_json::from_slice(&bytes)
            .map_err(|error| format!("invalid response with status {}: {error}", head.status))?;
        Ok((head.status, object.into()))
    }
}
