//! Fetches an image over HTTP or HTTPS. The client takes its proxies from the usual environment variables.

use std::io::{Error, ErrorKind, Read, Result};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use reqwest::header::{ACCEPT_ENCODING, CONTENT_TYPE};
use reqwest::redirect::{Action, Attempt, Policy};
use reqwest::{Client, Response, StatusCode, Url};
use tokio::runtime::Runtime;

use super::invalid;

/// Time without any data after which a download fails. Its total time has no limit.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_mins(1);

const REDIRECTS_MAX: usize = 10;

/// The body of a successful response. Reading fails if it is shorter than the server announced.
pub(super) struct Download {
    response: Response,
    unread: Bytes,
    runtime: Runtime,
}

/// Returns a URL without the parts that can hold secrets.
pub(super) fn redact(mut url: Url) -> String {
    // These fail only for URLs that cannot have credentials.
    let _ = url.set_username("");
    let _ = url.set_password(None);
    url.set_query(None);
    url.into()
}

fn follow_redirect(attempt: Attempt<'_>) -> Action {
    let was_secure = attempt.previous().iter().any(|url| url.scheme() == "https");
    if was_secure && attempt.url().scheme() != "https" {
        attempt.error("the server redirects from HTTPS to HTTP")
    } else if attempt.previous().len() > REDIRECTS_MAX {
        attempt.error("too many redirects")
    } else {
        attempt.follow()
    }
}

/// Reports the innermost cause, because the outer ones are generic and can contain the whole URL.
fn explain(what: &str, error: reqwest::Error) -> Error {
    if error.is_timeout() {
        return Error::new(ErrorKind::TimedOut, format!("{what}: the server stalled; try again"));
    }
    let error = error.without_url();
    let mut cause: &dyn std::error::Error = &error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    let remedy = if cause.to_string().contains("certificate") {
        "check the host name, and set SSL_CERT_FILE for a private certificate authority"
    } else {
        "check the URL and the proxy settings, and try again"
    };
    Error::other(format!("{what}: {cause}; {remedy}"))
}

impl Download {
    /// Requests `url`, and waits for the header of the response.
    pub(super) fn start(url: Url, stall_timeout: Duration) -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let request = async {
            let client = Client::builder()
                .user_agent(concat!("ashlar/", env!("CARGO_PKG_VERSION")))
                .redirect(Policy::custom(follow_redirect))
                .referer(false)
                .connect_timeout(stall_timeout)
                .read_timeout(stall_timeout)
                .build()?;
            client.get(url).header(ACCEPT_ENCODING, "identity").send().await
        };
        let response = runtime.block_on(request).map_err(|error| explain("the download failed", error))?;
        let kind = match response.status() {
            StatusCode::OK => return Ok(Self { response, unread: Bytes::new(), runtime }),
            StatusCode::NOT_FOUND | StatusCode::GONE => ErrorKind::NotFound,
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => ErrorKind::PermissionDenied,
            _ => ErrorKind::Other,
        };
        let status = response.status();
        Err(Error::new(kind, format!("the server replied {status}; check the URL and the proxy settings")))
    }

    /// Returns the size that the server announced.
    pub(super) fn content_length(&self) -> Option<u64> {
        self.response.content_length()
    }

    /// Refuses a login or error page. Some servers label every file as HTML, so its `head` must be text too.
    pub(super) fn check_not_a_page(&self, head: &[u8]) -> Result<()> {
        let content_type = self.response.headers().get(CONTENT_TYPE);
        if content_type.is_some_and(|value| value.as_bytes().starts_with(b"text/html")) && !head.contains(&0)
        {
            return Err(invalid("the server sent a web page; use the direct link to the image"));
        }
        Ok(())
    }
}

impl Read for Download {
    fn read(&mut self, buffer: &mut [u8]) -> Result<usize> {
        while self.unread.is_empty() {
            let chunk = self.runtime.block_on(self.response.chunk());
            match chunk.map_err(|error| explain("the download is incomplete", error))? {
                Some(chunk) => self.unread = chunk,
                None => return Ok(0),
            }
        }
        let count = buffer.len().min(self.unread.len());
        self.unread.copy_to_slice(&mut buffer[..count]);
        Ok(count)
    }
}
