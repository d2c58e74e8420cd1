//! Sends a request until it succeeds, and gives up on lack of progress rather than on its total time (BACKUP B14).

use std::convert::Infallible;
use std::pin::pin;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use object_store::aws::{AwsAuthorizer, AwsCredential};
use object_store::client::{HttpRequest, HttpRequestBody};
use reqwest::header::HeaderValue;
use reqwest::{Body, Method, Response, StatusCode, Url};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::S3;
use super::dialect::Dialect;
use super::link::Link;
use super::reply::{Failure, Refusal, header, receive};
use crate::error::BackupError;
use crate::names::{MARKER, is_chunk};
use crate::object_bucket::{OBJECT_BYTES_MAX, blocking, describe};

/// A request is repeated only briefly, so that an outage is reported. Jobs then resume from their last run.
const RETRY_DELAYS: [Duration; 3] =
    [Duration::from_millis(100), Duration::from_millis(400), Duration::from_millis(1600)];

/// Number of times that a request follows a refusal: for its addressing, region, checksum and credentials.
const CORRECTIONS_MAX: usize = 4;

/// A download that breaks off after this many new bytes continues without counting as a retry.
const RESUME_BYTES_MIN: usize = 64 << 10;

/// The longest time without a sign of progress, in stall timeouts.
const PATIENCE_FACTOR_MAX: u32 = 10;

/// The unit in which an upload's progress is seen.
const SLICE_BYTES_MAX: usize = 64 << 10;

/// A page of 1,000 keys of the maximum length has less than half of this.
const PAGE_BYTES_MAX: usize = 4 << 20;

/// All of them can be repeated.
pub(super) enum Request<'a> {
    Put { name: &'a str, body: Bytes },
    Get { name: &'a str },
    Delete { name: &'a str },
    List { query: String },
}

fn unsendable(error: impl std::error::Error + 'static) -> Failure {
    Failure::Local(BackupError::Invalid(format!("failed to prepare a request: {}", describe(&error))))
}

fn sign(request: &mut reqwest::Request, credential: &AwsCredential, region: &str) -> Result<(), Failure> {
    let mut signed = HttpRequest::new(HttpRequestBody::empty());
    *signed.method_mut() = request.method().clone();
    *signed.uri_mut() = request.url().as_str().try_into().map_err(unsendable)?;
    std::mem::swap(signed.headers_mut(), request.headers_mut());
    // The signature covers the checksum of a body, which saves hashing that twice.
    let authorizer = AwsAuthorizer::new(credential, "s3", region).with_sign_payload(request.body().is_none());
    authorizer.try_authorize(&mut signed, None).map_err(unsendable)?;
    std::mem::swap(signed.headers_mut(), request.headers_mut());
    Ok(())
}

/// Returns whether the `length` bytes of a partial reply reach from `offset` to the end of the object.
fn has_rest_of_object(response: &Response, offset: usize, length: u64) -> bool {
    let size = length.saturating_add(offset as u64);
    let expected = format!("bytes {offset}-{}/{size}", size.saturating_sub(1));
    header(response, "content-range") == Some(expected.as_str())
}

impl S3 {
    /// Returns the link on which a request takes its turn. Only chunks do, so that nothing else waits behind them.
    fn link(&self, request: &Request<'_>) -> Option<&Link> {
        match request {
            Request::Put { name, .. } if is_chunk(name) => Some(&self.uplink),
            Request::Get { name } if is_chunk(name) => Some(&self.downlink),
            _ => None,
        }
    }

    /// Returns the body of the reply.
    pub(super) async fn execute(&self, request: &Request<'_>) -> Result<Vec<u8>, Failure> {
        // Retries keep the turn. Otherwise every waiting chunk would time out before an outage is reported.
        let _turn = match self.link(request) {
            Some(link) => Some(link.enter().await),
            None => None,
        };
        let mut dialect = self.dialect.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let mut delays = RETRY_DELAYS.into_iter();
        let mut corrections = 0;
        let mut has_stalled = false;
        let mut received = Vec::new();
        let mut furthest = 0;
        loop {
            let result = self.timed_attempt(request, &dialect, has_stalled, &mut received).await;
            if corrections > 0 && result.as_ref().err().is_none_or(Failure::is_missing) {
                *self.dialect.lock().unwrap_or_else(PoisonError::into_inner) = dialect.clone();
            }
            let Err(failure) = result else { return Ok(received) };
            if let Failure::Refused(refusal) = &failure
                && corrections < CORRECTIONS_MAX
            {
                let corrected = self.address.correct(&dialect, refusal);
                if corrected.is_some() || self.credentials.discard_if_rejected(refusal).await {
                    dialect = corrected.unwrap_or(dialect);
                    corrections += 1;
                    continue;
                }
            }
            if !failure.is_transient() {
                return Err(failure);
            }
            // Other objects than chunks can be replaced between two requests.
            if self.link(request).is_none() {
                received.clear();
            }
            if received.len() >= furthest + RESUME_BYTES_MIN {
                furthest = received.len();
                continue;
            }
            let is_stalled = matches!(failure, Failure::Stalled(_));
            match delays.next() {
                Some(delay) if !(is_stalled && has_stalled) => sleep(delay).await,
                _ => return Err(failure),
            }
            has_stalled |= is_stalled;
        }
    }

    /// Chooses the timeout of an attempt, and tells the link how that went.
    async fn timed_attempt(
        &self,
        request: &Request<'_>,
        dialect: &Dialect,
        has_stalled: bool,
        received: &mut Vec<u8>,
    ) -> Result<(), Failure> {
        let link = self.link(request);
        let mut patience = match request {
            Request::Put { body, .. } => self.stall_timeout + self.uplink.drain_time(body.len()),
            // A server may have to skip many deleted versions.
            Request::List { .. } => self.stall_timeout * 2,
            Request::Get { .. } | Request::Delete { .. } => self.stall_timeout,
        };
        if has_stalled {
            patience *= 2;
        }
        patience = patience.min(self.stall_timeout * PATIENCE_FACTOR_MAX);
        let start = Instant::now();
        let offset = received.len();
        let result = self.attempt(request, dialect, patience, received).await;
        let bytes = match request {
            Request::Put { body, .. } => body.len(),
            _ => received.len().saturating_sub(offset),
        };
        match (link, &result) {
            (Some(link), Ok(())) => link.record_success(bytes, start.elapsed()),
            (Some(link), Err(failure)) if failure.is_transient() => link.record_failure(),
            _ => {}
        }
        result
    }

    /// Sends a request once. A download continues after what has been `received`.
    async fn attempt(
        &self,
        request: &Request<'_>,
        dialect: &Dialect,
        patience: Duration,
        received: &mut Vec<u8>,
    ) -> Result<(), Failure> {
        let response = self.send(request, dialect, patience, received.len()).await?;
        if !response.status().is_success() {
            let mut refusal = Refusal::read(response, self.stall_timeout).await;
            refusal.has_session_token = self.credentials.has_session_token();
            return Err(Failure::Refused(refusal));
        }
        match request {
            // The login page of a proxy must not pass for a stored object.
            Request::Put { .. } if header(&response, "etag").is_none() => {
                Err(Failure::Unexpected("the reply has no ETag"))
            }
            Request::Put { .. } | Request::Delete { .. } => Ok(()),
            Request::List { .. } => receive(response, received, PAGE_BYTES_MAX, patience, None).await,
            Request::Get { .. } => {
                // Without it, a broken connection would look like a damaged object.
                let length = response.content_length();
                let length = length.ok_or(Failure::Unexpected("the reply has no Content-Length"))?;
                if response.status() == StatusCode::OK {
                    received.clear();
                } else if !has_rest_of_object(&response, received.len(), length) {
                    return Err(Failure::Unexpected("the reply has another part of the object"));
                }
                let bytes_max = OBJECT_BYTES_MAX as usize;
                if length > (bytes_max - received.len()) as u64 {
                    return Err(Failure::TooLarge(bytes_max));
                }
                received.reserve_exact(length as usize);
                receive(response, received, bytes_max, patience, Some(&*self.pacer)).await
            }
        }
    }

    /// Returns once the reply has begun. `offset` is where a download starts.
    async fn send(
        &self,
        request: &Request<'_>,
        dialect: &Dialect,
        patience: Duration,
        offset: usize,
    ) -> Result<Response, Failure> {
        let object_url = |name: &str| self.address.url(dialect, &self.key(name));
        let (method, url) = match request {
            Request::Put { name, .. } => (Method::PUT, object_url(name)),
            Request::Get { name } => (Method::GET, object_url(name)),
            Request::Delete { name } => (Method::DELETE, object_url(name)),
            Request::List { query } => (Method::GET, format!("{}?{query}", self.address.url(dialect, ""))),
        };
        let mut outgoing = reqwest::Request::new(method, Url::parse(&url).map_err(unsendable)?);
        let progress = Arc::new(Notify::new());
        if let Request::Put { body, .. } = request {
            let checksum = dialect.checksum;
            let bytes = body.clone();
            let (name, value) =
                blocking(move || Ok(checksum.header(&bytes))).await.map_err(Failure::Local)?;
            outgoing.headers_mut().insert(name, HeaderValue::try_from(value).map_err(unsendable)?);
            outgoing.headers_mut().insert("content-length", HeaderValue::from(body.len()));
            *outgoing.body_mut() = Some(self.paced_body(body.clone(), Arc::clone(&progress)));
        }
        let credential = self.credentials.get().await.map_err(Failure::Local)?;
        sign(&mut outgoing, &credential, &dialect.region)?;
        if offset > 0 {
            let range = HeaderValue::try_from(format!("bytes={offset}-")).map_err(unsendable)?;
            outgoing.headers_mut().insert("range", range);
        }
        let mut response = pin!(self.client.execute(outgoing));
        loop {
            tokio::select! {
                biased;
                response = &mut response => return Ok(response?),
                () = progress.notified() => {}
                failure = self.wait_for_stall(dialect, patience) => return Err(failure),
            }
        }
    }

    /// Waits for `patience`, but only while the server responds to other requests. An upload shows no progress while
    /// buffers drain, so only that tells a slow link from a server that hangs.
    async fn wait_for_stall(&self, dialect: &Dialect, patience: Duration) -> Failure {
        let start = Instant::now();
        let probe_until_silent = async {
            loop {
                sleep(self.stall_timeout).await;
                // Not signed, because a refusal is a response too.
                let probe = self.client.head(self.address.url(dialect, &self.key(MARKER)));
                if probe.timeout(self.stall_timeout).send().await.is_err() {
                    return;
                }
            }
        };
        let _ = timeout(patience, probe_until_silent).await;
        Failure::Stalled(start.elapsed())
    }

    /// Returns a body that keeps to the bandwidth limit, and reports each slice that the connection takes.
    fn paced_body(&self, bytes: Bytes, progress: Arc<Notify>) -> Body {
        let pacer = Arc::clone(&self.pacer);
        Body::wrap_stream(stream::unfold(bytes, move |mut rest: Bytes| {
            let pacer = Arc::clone(&pacer);
            let progress = Arc::clone(&progress);
            async move {
                if rest.is_empty() {
                    return None;
                }
                let admitted = pacer.admit_slice(rest.len().min(SLICE_BYTES_MAX)).await;
                let slice = rest.split_to(admitted);
                progress.notify_one();
                Some((Ok::<_, Infallible>(slice), rest))
            }
        }))
    }
}
