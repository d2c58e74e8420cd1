//! Authorization of network requests. Clients are limited by their credential's role; cluster members can call all
//! member services.

use std::sync::Arc;

use ashlar_control_server::auth::{RemoteCaller, TlsConnection};
use ashlar_control_server::{ControlPlane, MEMBER_HEADER};
use ashlar_proto::reason::Reason;
use ashlar_telemetry::grpc::trace;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::Response;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::{TcpConnectInfo, TlsConnectInfo};

use super::{CONCURRENT_REQUESTS_MAX, REQUEST_TIMEOUT};

/// Idle time before an HTTP/2 keepalive ping, and the timeout for its acknowledgment.
const KEEPALIVE_INTERVAL: std::time::Duration = std::time::Duration::from_secs(20);

async fn authorize_client(
    State(plane): State<Arc<ControlPlane>>,
    mut request: Request,
    next: Next,
) -> Response {
    let tls_info = request.extensions().get::<TlsConnectInfo<TcpConnectInfo>>();
    let certificates = tls_info.and_then(TlsConnectInfo::peer_certs);
    let method = request.uri().path().to_owned();
    let certificate = certificates.as_ref().and_then(|all| all.first());
    let permitted = match certificate {
        Some(certificate) => plane.authorize(certificate, &method).await,
        None => Err(Reason::BadCredential.status("client certificate required")),
    };
    match permitted {
        Ok(role) => {
            // Some handlers apply further role-specific restrictions.
            request.extensions_mut().insert(role);
            if let Some(certificate) = certificate {
                let certificate = certificate.as_ref().into();
                request.extensions_mut().insert(RemoteCaller { certificate, path: method.into() });
            }
            next.run(request).await
        }
        Err(status) => status.into_http::<Body>(),
    }
}

/// The only method allowed without a certificate: a joining node authenticates with a token.
const JOIN_METHOD: &str = "/ashlar.v1.ClusterService/AddMember";

async fn authorize_member(mut request: Request, next: Next) -> Response {
    let tls_info = request.extensions().get::<TlsConnectInfo<TcpConnectInfo>>();
    if tls_info.and_then(TlsConnectInfo::peer_certs).is_none() {
        if request.uri().path() != JOIN_METHOD {
            let status = Reason::OtherCluster.status("this method requires a cluster member certificate");
            return status.into_http::<Body>();
        }
        // An unauthenticated caller must not claim to be forwarding a request as a member.
        request.headers_mut().remove(MEMBER_HEADER);
    }
    next.run(request).await
}

/// Adds tracing and member authorization to `routes`. Certificates were verified during the TLS handshake.
pub(crate) fn with_member_auth(routes: Routes) -> Routes {
    Routes::from(routes.into_axum_router().layer(from_fn(trace)).layer(from_fn(authorize_member)))
}

/// Serves network clients until the runtime shuts down.
pub(crate) async fn serve(
    plane: Arc<ControlPlane>,
    connections: mpsc::Receiver<TlsConnection>,
    routes: Routes,
) {
    let router = routes.into_axum_router().layer(from_fn_with_state(plane, authorize_client));
    let server = Server::builder()
        .concurrency_limit_per_connection(CONCURRENT_REQUESTS_MAX)
        .timeout(REQUEST_TIMEOUT)
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_INTERVAL))
        .add_routes(Routes::from(router))
        .serve_with_incoming(ReceiverStream::new(connections));
    if let Err(error) = server.await {
        tracing::error!(%error, "network management API server failed");
    }
}
