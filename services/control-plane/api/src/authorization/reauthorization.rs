//! Ends the open calls of a credential that was deleted or has expired (CONTROL C80).
//!
//! A call is authorized by its headers, but its client chooses when to send the request, and a stream can last for
//! hours. So a body passes a frame on only if its caller is authorized at the current revision of the state.

use std::sync::Arc;
use std::time::Duration;

use ashlar_control::revision::StateRevision;
use ashlar_control_server::ControlPlane;
use axum::body::{Body, Bytes};
use axum::http::HeaderMap;
use futures_util::{Stream, TryStreamExt as _, stream};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::RemoteCaller;

/// How often a caller is checked without a new revision or frame. This notices an expiry, and ends idle calls.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The last successful authorization of a call.
#[derive(Clone)]
pub(super) struct Authorization {
    pub(super) plane: Arc<ControlPlane>,
    pub(super) caller: RemoteCaller,
    /// Read before the credential, so that no later change is missed.
    pub(super) revision: StateRevision,
    pub(super) checked_at: Instant,
}

impl Authorization {
    /// Returns the next frame of `body`, or `None` at its end. The end is checked too, because it starts a handler.
    async fn next_frame(&mut self, body: &mut Body) -> Result<Option<Frame<Bytes>>, Status> {
        loop {
            let frame = timeout_at(self.checked_at + CHECK_INTERVAL, body.frame()).await;
            let revision = *self.plane.revisions()?.borrow();
            if revision != self.revision || self.checked_at.elapsed() >= CHECK_INTERVAL {
                self.caller.reauthorize(&self.plane).await?;
                self.revision = revision;
                self.checked_at = Instant::now();
            }
            if let Ok(frame) = frame {
                return frame.transpose().map_err(|error| Status::from_error(error.into_inner()));
            }
        }
    }

    /// Returns the frames of `body`, up to the first error.
    fn frames(self, body: Body) -> impl Stream<Item = Result<Frame<Bytes>, Status>> {
        stream::try_unfold((self, body), async |(mut authorization, mut body)| {
            let frame = authorization.next_frame(&mut body).await?;
            Ok(frame.map(|frame| (frame, (authorization, body))))
        })
    }

    /// Returns a request body that fails once the caller is no longer authorized.
    pub(super) fn guard_request(self, body: Body) -> Body {
        Body::new(StreamBody::new(self.frames(body)))
    }

    /// Like [`Self::guard_request`], for a response. It reports the failure as the status of the call.
    pub(super) fn guard_response(self, body: Body) -> Body {
        // The headers already have the status, and must end the stream.
        if http_body::Body::is_end_stream(&body) {
            return body;
        }
        let frames = self.frames(body).or_else(async |status| {
            let mut trailers = HeaderMap::new();
            status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))
        });
        Body::new(StreamBody::new(frames))
    }
}
