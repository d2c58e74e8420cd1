//! Decides which host names and origins belong to this console.

use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use axum::http::HeaderMap;
use axum::http::header::{HOST, ORIGIN};
use url::{Host, Url};

/// A URL at which browsers reach the console: a scheme, a host and a port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublicUrl(Url);

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum UrlError {
    #[error("expected a URL such as https://console.example:4480")]
    Syntax,
    #[error("only a loopback address may use http; use https")]
    Unencrypted,
    #[error("the console cannot be served below a path; give only a scheme, a host and a port")]
    NotAnOrigin,
}

impl FromStr for PublicUrl {
    type Err = UrlError;

    fn from_str(text: &str) -> Result<Self, UrlError> {
        let url = Url::parse(text).map_err(|_| UrlError::Syntax)?;
        match (url.scheme(), url.host()) {
            ("https", Some(_)) => {}
            ("http", Some(host)) if is_loopback(&host) => {}
            ("http", Some(_)) => return Err(UrlError::Unencrypted),
            _ => return Err(UrlError::Syntax),
        }
        if url.as_str() != format!("{}/", url.origin().ascii_serialization()) {
            return Err(UrlError::NotAnOrigin);
        }
        Ok(Self(url))
    }
}

impl PublicUrl {
    pub(super) fn of_listener(scheme: &str, address: SocketAddr) -> Result<Self, UrlError> {
        format!("{scheme}://{address}").parse()
    }

    /// Returns the URL as browsers send it in the `Origin` header: without a default port or a final slash.
    pub fn origin(&self) -> String {
        self.0.origin().ascii_serialization()
    }

    /// Returns the DNS name or the IP address, without brackets.
    pub(super) fn host(&self) -> String {
        self.0.host_str().unwrap_or_default().trim_matches(['[', ']']).to_owned()
    }
}

fn is_loopback(host: &Host<&str>) -> bool {
    match *host {
        Host::Domain(name) => name == "localhost",
        Host::Ipv4(address) => IpAddr::from(address).is_loopback(),
        Host::Ipv6(address) => IpAddr::from(address).is_loopback(),
    }
}

/// Returns the `Host` header as a URL with the given scheme.
fn requested_url(scheme: &str, headers: &HeaderMap) -> Option<Url> {
    let host = headers.get(HOST)?.to_str().ok()?;
    if host.contains(['@', '/', '\\', '?', '#']) {
        return None;
    }
    Url::parse(&format!("{scheme}://{host}")).ok()
}

/// Defends against DNS rebinding, in which another site points its own name at the console's address.
///
/// Such a site needs a name that it controls, so `localhost` and all IP addresses are accepted. The port is ignored,
/// because tunnels and proxies change it.
pub(super) fn is_known_host(urls: &[PublicUrl], headers: &HeaderMap) -> bool {
    let Some(requested) = requested_url("http", headers) else { return false };
    match requested.domain() {
        Some(name) => name == "localhost" || urls.iter().any(|url| url.0.domain() == Some(name)),
        None => true,
    }
}

/// Returns false if the browser says that another origin caused the request, even another port of the same host.
///
/// Browsers send at least one of the two headers with every POST. Other clients have no cookie to abuse.
pub(super) fn is_same_origin(urls: &[PublicUrl], scheme: &str, headers: &HeaderMap) -> bool {
    if headers.get("sec-fetch-site").is_some_and(|site| site != "same-origin" && site != "none") {
        return false;
    }
    let Some(origin) = headers.get(ORIGIN) else { return true };
    // A proxy may replace the `Host` header with the console's address, but leaves `Origin` as it is.
    urls.iter().any(|url| *origin == url.origin())
        || requested_url(scheme, headers).is_some_and(|url| *origin == url.origin().ascii_serialization())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn public_url_is_an_encrypted_or_local_origin() {
        let origin = |text: &str| text.parse::<PublicUrl>().map(|url| url.origin());
        assert_eq!(origin("https://Console.Example:443/"), Ok("https://console.example".to_owned()));
        assert_eq!(origin("http://[::1]:80"), Ok("http://[::1]".to_owned()));
        assert_eq!(origin("http://console.example"), Err(UrlError::Unencrypted));
        assert_eq!(origin("https://example.org/console"), Err(UrlError::NotAnOrigin));
        assert_eq!(origin("https://alice:secret@example.org"), Err(UrlError::NotAnOrigin));
        assert_eq!(origin("console.example:4480"), Err(UrlError::Syntax));
    }
}
