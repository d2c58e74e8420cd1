//! What may be called over the network: by clients as much as the credential allows whose certificate they have shown,
//! by members all that is for them.

use std::sync::Arc;

use ashlar_control_server::access::{Secured, Shown};
use ashlar_control_server::{ControlPlane, MEMBER};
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

use super::{REQUEST_MAX, REQUESTS_MAX};

/// How long a client may be silent before it is asked whether it is there, and then before its connection is closed.
const SILENCE_MAX: std::time::Duration = std::time::Duration::from_secs(20);

async fn guard(State(plane): State<Arc<ControlPlane>>, mut request: Request, next: Next) -> Response {
    let shown = request.extensions().get::<TlsConnectInfo<TcpConnectInfo>>();
    let certificates = shown.and_then(TlsConnectInfo::peer_certs);
    let method = request.uri().path().to_owned();
    let certificate = certificates.as_ref().and_then(|all| all.first());
    let permitted = match certificate {
        Some(certificate) => plane.permit(certificate, &method).await,
        None => Err(Reason::BadCredential.status("the client has shown no certificate")),
    };
    match permitted {
        Ok(role) => {
            // Some methods look at what else it may not.
            request.extensions_mut().insert(role);
            if let Some(certificate) = certificate {
                let certificate = certificate.as_ref().into();
                request.extensions_mut().insert(Shown { certificate, path: method.into() });
            }
            next.run(request).await
        }
        Err(status) => status.into_http::<Body>(),
    }
}

/// What a node calls that joins. It has a token, and no certificate yet.
const JOINING: &str = "/ashlar.v1.ClusterService/AddMember";

async fn admit(mut request: Request, next: Next) -> Response {
    let shown = request.extensions().get::<TlsConnectInfo<TcpConnectInfo>>();
    if shown.and_then(TlsConnectInfo::peer_certs).is_none() {
        if request.uri().path() != JOINING {
            let status = Reason::OtherCluster
                .status("only members of the cluster ask for this: they show a certificate");
            return status.into_http::<Body>();
        }
        // It passes on nothing.
        request.headers_mut().remove(MEMBER);
    }
    next.run(request).await
}

/// What members are served over TLS: their certificates were looked at when they connected.
pub(crate) fn for_members(routes: Routes) -> Routes {
    Routes::from(routes.into_axum_router().layer(from_fn(trace)).layer(from_fn(admit)))
}

/// Serves clients on the network until the runtime ends.
pub(crate) async fn serve(plane: Arc<ControlPlane>, guests: mpsc::Receiver<Secured>, routes: Routes) {
    let guarded = routes.into_axum_router().layer(from_fn_with_state(plane, guard));
    let served = Server::builder()
        .concurrency_limit_per_connection(REQUESTS_MAX)
        .timeout(REQUEST_MAX)
        .http2_keepalive_interval(Some(SILENCE_MAX))
        .http2_keepalive_timeout(Some(SILENCE_MAX))
        .add_routes(Routes::from(guarded))
        .serve_with_incoming(ReceiverStream::new(guests));
    if let Err(error) = served.await {
        tracing::error!(%error, "the management API is no longer served to the network");
    }
}
