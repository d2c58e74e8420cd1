//! Reads the replies of a server that is not trusted, and tells why a request has failed.

use std::error::Error as _;
use std::time::Duration;

use reqwest::{Response, StatusCode};
use tokio::time::{Instant, timeout_at};

use crate::error::BackupError;
use crate::object_bucket::{describe, sanitize};
use crate::pacer::Pacer;

/// What must arrive within each timeout. A server that sends less has stalled.
const PROGRESS_BYTES: usize = 16 << 10;

/// The part of an error document that is read.
const ERROR_BYTES_MAX: usize = 16 << 10;

/// Why one attempt at a request has failed.
#[derive(Debug)]
pub(super) enum Failure {
    /// There was no progress for this long.
    Stalled(Duration),
    /// The connection failed.
    Transport(String),
    /// The reply has more than this number of bytes.
    TooLarge(usize),
    /// The server reports a success, but not in the way that S3 does.
    Unexpected(&'static str),
    Refused(Refusal),
    /// The request could not be sent, and a retry would not help.
    Local(BackupError),
}

impl From<reqwest::Error> for Failure {
    fn from(error: reqwest::Error) -> Self {
        let host = error.url().map(|url| format!("{}: ", url.authority())).unwrap_or_default();
        // OpenSSL puts the reason last, after a long list of the places where it has looked for the issuer.
        let causes = std::iter::successors(error.source(), |cause| (*cause).source());
        let untrusted =
            causes.map(ToString::to_string).find(|text| text.contains("certificate verify failed"));
        if let Some(text) = untrusted {
            let reason = text.rsplit_once(" (").map_or("", |(_, reason)| reason.trim_end_matches(')'));
            return Self::Local(BackupError::Invalid(format!(
                "{host}its certificate is not trusted ({}); check --endpoint, or give its CA with --ca-file",
                sanitize(reason)
            )));
        }
        Self::Transport(format!("{host}{}", describe(&error.without_url())))
    }
}

impl Failure {
    /// Returns whether the same request may succeed right away.
    pub(super) fn is_transient(&self) -> bool {
        match self {
            Self::Stalled(_) | Self::Transport(_) => true,
            Self::Refused(refusal) => refusal.is_transient(),
            Self::TooLarge(_) | Self::Unexpected(_) | Self::Local(_) => false,
        }
    }

    pub(super) fn is_missing(&self) -> bool {
        matches!(self, Self::Refused(refusal) if refusal.is_missing())
    }

    /// Describes the failure of an `action` such as `read NAME`.
    pub(super) fn into_error(self, action: &str) -> BackupError {
        let cause = match self {
            Self::Stalled(time) => format!("no progress in {time:.0?}"),
            Self::Transport(text) => text,
            Self::TooLarge(bytes) => format!("the reply exceeds {bytes} bytes"),
            Self::Unexpected(text) => text.to_owned(),
            Self::Refused(refusal) => return refusal.into_error(action),
            Self::Local(error) => return error,
        };
        BackupError::Unreachable(format!("failed to {action}: {cause}"))
    }
}

/// Returns the text of the first element named `tag` in a document, which need not be complete.
pub(super) fn xml_element<'a>(document: &'a str, tag: &str) -> Option<&'a str> {
    let (_, rest) = document.split_once(&format!("<{tag}>"))?;
    let (text, _) = rest.split_once('<')?;
    Some(text.trim())
}

pub(super) fn header<'a>(response: &'a Response, name: &str) -> Option<&'a str> {
    response.headers().get(name)?.to_str().ok()
}

/// Appends the body of a response to `received`, which keeps what has arrived if that fails.
pub(super) async fn receive(
    mut response: Response,
    received: &mut Vec<u8>,
    bytes_max: usize,
    timeout: Duration,
    pacer: Option<&Pacer>,
) -> Result<(), Failure> {
    let mut deadline = Instant::now() + timeout;
    let mut goal = received.len() + PROGRESS_BYTES;
    loop {
        let next = timeout_at(deadline, response.chunk()).await;
        let Some(part) = next.map_err(|_| Failure::Stalled(timeout))?? else { return Ok(()) };
        let room = bytes_max.saturating_sub(received.len());
        received.extend_from_slice(&part[..part.len().min(room)]);
        if part.len() > room {
            return Err(Failure::TooLarge(bytes_max));
        }
        if let Some(pacer) = pacer {
            let paused = Instant::now();
            pacer.admit(part.len()).await;
            deadline += paused.elapsed();
        }
        if received.len() >= goal {
            deadline = Instant::now() + timeout;
            goal = received.len() + PROGRESS_BYTES;
        }
    }
}

/// A reply whose status is not a success.
#[derive(Debug)]
pub(super) struct Refusal {
    pub(super) status: StatusCode,
    /// Such as `NoSuchKey`. Empty if the reply is not an S3 error document.
    pub(super) code: String,
    message: String,
    /// The region of the bucket, if the server names it.
    pub(super) region: Option<String>,
    /// Whether the request had temporary credentials that a user has given.
    pub(super) has_session_token: bool,
}

impl Refusal {
    pub(super) async fn read(response: Response, timeout: Duration) -> Self {
        let status = response.status();
        let region = header(&response, "x-amz-bucket-region").map(sanitize);
        let mut body = Vec::new();
        let is_complete = receive(response, &mut body, ERROR_BYTES_MAX, timeout, None).await.is_ok();
        let body = String::from_utf8_lossy(&body);
        let code = xml_element(&body, "Code");
        // The rest of an S3 error can repeat the session token.
        let message = match code {
            Some(_) => xml_element(&body, "Message").unwrap_or_default(),
            None if is_complete => body.trim(),
            None => "the reply is incomplete or too large",
        };
        Self {
            status,
            code: sanitize(code.unwrap_or_default()),
            message: sanitize(message.trim_end_matches('.')),
            region: region.or_else(|| xml_element(&body, "Region").map(sanitize)),
            has_session_token: false,
        }
    }

    /// Returns whether the code or message has one of these lowercase words. Providers agree on little more.
    pub(super) fn mentions(&self, words: &[&str]) -> bool {
        let text = format!("{} {}", self.code, self.message).to_lowercase();
        words.iter().any(|word| text.contains(word))
    }

    /// The error page of a proxy must not pass for a lost object.
    fn is_missing(&self) -> bool {
        let is_bare = self.code.is_empty() && self.message.is_empty();
        self.status == StatusCode::NOT_FOUND
            && (is_bare || ["NoSuchKey", "NoSuchObject", "NotFound"].contains(&self.code.as_str()))
    }

    fn is_full(&self) -> bool {
        self.status == StatusCode::INSUFFICIENT_STORAGE
            || self.mentions(&["quotaexceeded", "storage cap exceeded"])
    }

    /// Returns whether a retention period protects the object. Amazon's "not authorized" quotes arbitrary names.
    pub(super) fn is_locked(&self) -> bool {
        self.status.is_client_error()
            && self.mentions(&["retention", "objectlock", "object lock", "locked", "worm", "immutable"])
            && !self.mentions(&["blocked", "md5", "checksum", "not authorized"])
    }

    fn is_transient(&self) -> bool {
        let is_busy = matches!(self.status.as_u16(), 408 | 429 | 500 | 502..=504);
        let codes = ["RequestTimeout", "BadDigest", "IncompleteBody", "OperationAborted"];
        !self.is_full() && (is_busy || codes.contains(&self.code.as_str()))
    }

    fn into_error(self, action: &str) -> BackupError {
        let label = if self.code.is_empty() { self.status.to_string() } else { self.code.clone() };
        let text = if self.message.is_empty() {
            format!("failed to {action}: {label}")
        } else {
            format!("failed to {action}: {} ({label})", self.message)
        };
        if self.is_full() {
            BackupError::Full(text)
        } else if self.code == "NoSuchBucket" {
            BackupError::Invalid(
                "the bucket does not exist; create it, or check its name, --endpoint and --addressing"
                    .to_owned(),
            )
        } else if self.status.is_redirection() || self.code == "AuthorizationHeaderMalformed" {
            let region = self.region.map(|region| format!(", which is {region}")).unwrap_or_default();
            BackupError::Invalid(format!(
                "{text}; give --endpoint and --region for the bucket's region{region}"
            ))
        } else if self.asks_for_virtual_host() {
            BackupError::Invalid(format!("{text}; use a host name in --endpoint, and --addressing virtual"))
        } else if self.is_locked() {
            BackupError::Denied(format!("{text}; the object is locked until its retention period ends"))
        } else if self.has_session_token && self.mentions(&["token", "accesskey"]) {
            BackupError::Denied(format!(
                "{text}; the temporary credentials have probably expired, and `ashlar backup target set \
                 --credentials` replaces those of a target"
            ))
        } else if matches!(self.status.as_u16(), 401 | 403)
            || self.mentions(&["expiredtoken", "invalidtoken"])
        {
            BackupError::Denied(text)
        } else {
            BackupError::Unreachable(text)
        }
    }

    /// Returns whether the server wants the name of the bucket in that of the host.
    pub(super) fn asks_for_virtual_host(&self) -> bool {
        self.mentions(&[
            "domainforbidden",
            "invalidpathaccess",
            "path style",
            "path-style",
            "pathstyle",
            "virtual host",
            "virtual-host",
            "virtualhost",
        ])
    }
}
