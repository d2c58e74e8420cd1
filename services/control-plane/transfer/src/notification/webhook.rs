//! Posts JSON to a URL, whose path and query are secret.

use std::error::Error;
use std::iter::successors;
use std::sync::Arc;
use std::time::Duration;

use ashlar_backup::{Lookups, Resolver};
use reqwest::header::CONTENT_TYPE;
use reqwest::redirect::Policy;
use reqwest::{Certificate, Client, RequestBuilder};

/// Time for the whole request. Shorter than the parent's limit, so that the error is more specific.
const TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) struct Webhook(RequestBuilder);

impl Webhook {
    pub(super) fn new(
        url: &str,
        json: String,
        ca_certificates: Option<&str>,
        lookups: Arc<dyn Lookups>,
    ) -> Result<Self, Box<dyn Error>> {
        let client = Client::builder()
            .user_agent(concat!("ashlar/", env!("CARGO_PKG_VERSION")))
            .tls_certs_merge(Certificate::from_pem_bundle(ca_certificates.unwrap_or("").as_bytes())?)
            .dns_resolver(Resolver(lookups))
            // A redirect can turn the request into a GET, which succeeds without delivering anything.
            .redirect(Policy::none())
            .http1_only()
            .timeout(TIMEOUT)
            .build()?;
        Ok(Self(client.post(url).header(CONTENT_TYPE, "application/json").body(json)))
    }

    pub(super) async fn send(self) -> Result<(), String> {
        let response = self.0.send().await.map_err(|error| {
            let error = error.without_url();
            let cause = successors(Some(&error as &dyn Error), |error| (*error).source()).last();
            format!("failed to reach the webhook: {}", cause.unwrap_or(&error))
        })?;
        // The body is not shown, because many servers repeat the path in it.
        match response.status() {
            status if status.is_success() => Ok(()),
            status if status.is_redirection() => {
                Err(format!("the webhook responded with {status}; use the URL to which it redirects"))
            }
            status => Err(format!("the webhook responded with {status}")),
        }
    }
}
