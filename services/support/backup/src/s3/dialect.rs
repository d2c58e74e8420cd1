//! What S3 providers disagree about. A client starts with the most common choices, and follows what a refusal asks for.

use std::error::Error;
use std::fmt::Write as _;

use bytes::Bytes;
use openssl::hash::{MessageDigest, hash};
use reqwest::{StatusCode, Url};

use super::reply::Refusal;
use crate::object_bucket::{Addressing, Location};

/// The header with which a server checks an upload. A bucket with Object Lock requires one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Checksum {
    /// Accepted by nearly all providers, unlike the newer `x-amz-checksum` headers.
    Md5,
    Sha256,
}

impl Checksum {
    /// Returns the name and the value of the header. Uses SHA-256 if the system's policy forbids MD5.
    pub(super) fn header(self, body: &Bytes) -> (&'static str, String) {
        if self == Self::Md5
            && let Ok(digest) = hash(MessageDigest::md5(), body)
        {
            return ("content-md5", openssl::base64::encode_block(&digest));
        }
        let digest = ring::digest::digest(&ring::digest::SHA256, body);
        ("x-amz-checksum-sha256", openssl::base64::encode_block(digest.as_ref()))
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Dialect {
    addressing: Addressing,
    pub(super) region: String,
    pub(super) checksum: Checksum,
}

/// Percent-encodes all but the unreserved characters and slashes, as signatures require.
pub(super) fn encode(text: &str) -> String {
    let mut encoded = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-_.~/".contains(&byte) {
            encoded.push(char::from(byte));
        } else {
            write!(encoded, "%{byte:02X}").expect("writing to a string cannot fail");
        }
    }
    encoded
}

/// Formats the parameters of a URL or form.
pub(super) fn encode_query(parameters: &[(&str, &str)]) -> String {
    let pairs =
        parameters.iter().map(|(name, value)| format!("{name}={}", encode(value).replace('/', "%2F")));
    Vec::from_iter(pairs).join("&")
}

/// A region becomes part of a header and of Amazon's host names.
fn is_region(text: &str) -> bool {
    (1..=63).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

/// Returns the URL of one of Amazon's services.
pub(super) fn amazon_endpoint(service: &str, region: &str) -> String {
    let suffix = if region.starts_with("cn-") { ".cn" } else { "" };
    format!("https://{service}.{region}.amazonaws.com{suffix}")
}

/// A bucket and its server.
#[derive(Debug)]
pub(super) struct Address {
    /// `None` for Amazon.
    endpoint: Option<Url>,
    bucket: String,
    /// Whether the server may ask for the bucket in the host name.
    may_change_addressing: bool,
}

impl Address {
    /// Returns the address, and the dialect to try first.
    pub(super) fn parse(location: &Location, bucket: &str) -> Result<(Self, Dialect), Box<dyn Error>> {
        if !bucket.starts_with(|first: char| first.is_ascii_alphanumeric())
            || !bucket.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
        {
            return Err("expected s3://BUCKET or s3://BUCKET/PREFIX".into());
        }
        let endpoint = match location.endpoint.as_deref().map(Url::parse) {
            None => None,
            Some(Ok(url)) if ["http", "https"].contains(&url.scheme()) && !url.authority().contains('@') => {
                Some(url)
            }
            Some(_) => return Err("expected an endpoint such as https://HOST:PORT".into()),
        };
        let region = location.region.clone().unwrap_or_else(|| "us-east-1".to_owned());
        if !is_region(&region) {
            return Err("the region has an invalid character".into());
        }
        let fits_host = !bucket.bytes().any(|byte| byte.is_ascii_uppercase() || byte == b'_')
            && endpoint.as_ref().is_none_or(|url| url.domain().is_some());
        let addressing = match location.addressing {
            Some(Addressing::VirtualHosted) if !fits_host => {
                return Err(
                    "virtual-hosted addressing needs a host name in the endpoint, and a bucket name without \
                    capitals and underscores"
                        .into(),
                );
            }
            Some(addressing) => addressing,
            // Amazon's certificates do not cover a bucket name with dots.
            None if endpoint.is_none() && fits_host && !bucket.contains('.') => Addressing::VirtualHosted,
            None => Addressing::Path,
        };
        let may_change_addressing = location.addressing.is_none() && fits_host;
        let address = Self { endpoint, bucket: bucket.to_owned(), may_change_addressing };
        Ok((address, Dialect { addressing, region, checksum: Checksum::Md5 }))
    }

    /// Returns the bucket's host name if it is below `localhost`, which not every resolver knows.
    pub(super) fn local_host(&self) -> Option<String> {
        let host = format!("{}.{}", self.bucket, self.endpoint.as_ref()?.domain()?);
        host.ends_with(".localhost").then_some(host)
    }

    /// Returns the URL of an object, or that of the bucket if `key` is empty.
    pub(super) fn url(&self, dialect: &Dialect, key: &str) -> String {
        let endpoint = match &self.endpoint {
            Some(endpoint) => endpoint.as_str().trim_end_matches('/').to_owned(),
            None => amazon_endpoint("s3", &dialect.region),
        };
        let bucket = &self.bucket;
        match dialect.addressing {
            Addressing::Path if key.is_empty() => format!("{endpoint}/{bucket}"),
            Addressing::Path => format!("{endpoint}/{bucket}/{}", encode(key)),
            Addressing::VirtualHosted => {
                format!("{}/{}", endpoint.replacen("://", &format!("://{bucket}."), 1), encode(key))
            }
        }
    }

    /// Returns the dialect that a refusal asks for, if that is another one. A server can never name another host.
    pub(super) fn correct(&self, dialect: &Dialect, refusal: &Refusal) -> Option<Dialect> {
        let mut next = dialect.clone();
        let is_about_header = matches!(refusal.status, StatusCode::BAD_REQUEST | StatusCode::NOT_IMPLEMENTED)
            && refusal.code != "BadDigest";
        let is_about_region = refusal.status.is_redirection() || refusal.status == StatusCode::BAD_REQUEST;
        if self.may_change_addressing
            && dialect.addressing == Addressing::Path
            && refusal.asks_for_virtual_host()
        {
            next.addressing = Addressing::VirtualHosted;
        } else if is_about_region
            && let Some(region) = &refusal.region
            && *region != dialect.region
            && is_region(region)
        {
            next.region.clone_from(region);
        } else if is_about_header && refusal.mentions(&["md5", "checksum"]) {
            next.checksum = match dialect.checksum {
                Checksum::Md5 => Checksum::Sha256,
                Checksum::Sha256 => Checksum::Md5,
            };
        } else {
            return None;
        }
        Some(next)
    }
}
