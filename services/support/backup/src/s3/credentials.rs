//! Access keys, and the roles of pods, containers and cloud instances.
//!
//! A role is selected by the variables that Amazon's tools read. Its credentials last at least five minutes, and are
//! renewed before that, so the clock need not be right.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use object_store::aws::AwsCredential;
use reqwest::redirect::Policy;
use reqwest::{Client, ClientBuilder, RequestBuilder};
use serde::Deserialize;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use super::dialect::{amazon_endpoint, encode, encode_query};
use super::reply::{Failure, Refusal, receive, xml_element};
use crate::error::BackupError;
use crate::lookup::{Lookup, Lookups, Resolver};
use crate::object_bucket::Location;

const RENEWAL_INTERVAL: Duration = Duration::from_secs(240);

/// Delay after a failed renewal. Requests meanwhile use the old credentials, or fail without waiting.
const RENEWAL_BACKOFF: Duration = Duration::from_secs(5);

/// Shorter than the timeout for the marker, so that the error names the role.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);

/// Outside a cloud, the address of the metadata service often does not answer at all.
const METADATA_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

const REPLY_BYTES_MAX: usize = 64 << 10;

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// A token that proves who the caller is.
enum Token {
    /// Read at each renewal, because it is rotated.
    File(Lookup),
    Text(String),
}

impl Token {
    async fn read(&self, lookups: &dyn Lookups) -> Result<String, Failure> {
        match self {
            Self::File(lookup) => {
                let token = lookups.look_up(lookup.clone()).await;
                token.map_err(|cause| Failure::Local(BackupError::Denied(cause)))
            }
            Self::Text(text) => Ok(text.clone()),
        }
    }
}

enum Role {
    WebIdentity { endpoint: String, arn: String, session: String, token: Token },
    Container { url: String, token: Option<Token> },
    Instance { endpoint: String },
}

/// The reply for a container or an instance.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Issued {
    access_key_id: String,
    secret_access_key: String,
    token: Option<String>,
}

async fn fetch_text(request: RequestBuilder) -> Result<String, Failure> {
    let response = request.send().await?;
    if !response.status().is_success() {
        return Err(Failure::Refused(Refusal::read(response, FETCH_TIMEOUT).await));
    }
    let mut body = Vec::new();
    receive(response, &mut body, REPLY_BYTES_MAX, FETCH_TIMEOUT, None).await?;
    Ok(String::from_utf8_lossy(&body).trim().to_owned())
}

fn parse_json(text: &str) -> Option<AwsCredential> {
    let Issued { access_key_id, secret_access_key, token } = serde_json::from_str(text).ok()?;
    Some(AwsCredential { key_id: access_key_id, secret_key: secret_access_key, token })
}

fn parse_xml(text: &str) -> Option<AwsCredential> {
    Some(AwsCredential {
        key_id: xml_element(text, "AccessKeyId")?.to_owned(),
        secret_key: xml_element(text, "SecretAccessKey")?.to_owned(),
        token: Some(xml_element(text, "SessionToken")?.to_owned()),
    })
}

/// The ID and the token become parts of headers.
fn is_usable(credential: &AwsCredential) -> bool {
    let token = credential.token.as_deref().unwrap_or_default();
    credential.key_id.bytes().chain(token.bytes()).all(|byte| byte.is_ascii_graphic())
}

impl Role {
    fn from_environment(region: &str) -> Self {
        if variable("AWS_WEB_IDENTITY_TOKEN_FILE").is_some()
            && let Some(arn) = variable("AWS_ROLE_ARN")
        {
            let region = variable("AWS_REGION").unwrap_or_else(|| region.to_owned());
            return Self::WebIdentity {
                endpoint: variable("AWS_ENDPOINT_URL_STS").unwrap_or_else(|| amazon_endpoint("sts", &region)),
                arn,
                session: variable("AWS_ROLE_SESSION_NAME").unwrap_or_else(|| "ashlar".to_owned()),
                token: Token::File(Lookup::WebIdentityToken),
            };
        }
        let relative = variable("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI");
        let url = relative.map(|path| format!("http://169.254.170.2{path}"));
        if let Some(url) = url.or_else(|| variable("AWS_CONTAINER_CREDENTIALS_FULL_URI")) {
            let file = variable("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE")
                .map(|_| Token::File(Lookup::ContainerToken));
            let token = file.or_else(|| variable("AWS_CONTAINER_AUTHORIZATION_TOKEN").map(Token::Text));
            return Self::Container { url, token };
        }
        let endpoint = variable("AWS_EC2_METADATA_SERVICE_ENDPOINT");
        let endpoint = endpoint.as_deref().unwrap_or("http://169.254.169.254");
        Self::Instance { endpoint: endpoint.trim_end_matches('/').to_owned() }
    }

    async fn fetch(&self, client: &Client, lookups: &dyn Lookups) -> Result<AwsCredential, Failure> {
        let credential = match self {
            Self::WebIdentity { endpoint, arn, session, token } => {
                let token = token.read(lookups).await?;
                let form = encode_query(&[
                    ("Action", "AssumeRoleWithWebIdentity"),
                    ("Version", "2011-06-15"),
                    ("RoleArn", arn),
                    ("RoleSessionName", session),
                    ("WebIdentityToken", &token),
                ]);
                let request =
                    client.post(endpoint).header("content-type", "application/x-www-form-urlencoded");
                parse_xml(&fetch_text(request.body(form)).await?)
            }
            Self::Container { url, token } => {
                let mut request = client.get(url);
                if let Some(token) = token {
                    request = request.header("authorization", token.read(lookups).await?);
                }
                parse_json(&fetch_text(request).await?)
            }
            Self::Instance { endpoint } => {
                let request =
                    client.put(format!("{endpoint}/latest/api/token")).header("content-length", "0");
                let token = fetch_text(request.header("x-aws-ec2-metadata-token-ttl-seconds", "60")).await?;
                let get = |name: &str| {
                    let url =
                        format!("{endpoint}/latest/meta-data/iam/security-credentials/{}", encode(name));
                    fetch_text(client.get(url).header("x-aws-ec2-metadata-token", &token))
                };
                let name = get("").await?;
                parse_json(&get(&name).await?)
            }
        };
        credential.filter(is_usable).ok_or(Failure::Unexpected("the reply has no valid credentials"))
    }

    fn explain(&self, failure: Failure) -> BackupError {
        let action = match self {
            Self::WebIdentity { arn, .. } => format!("assume role {arn}"),
            Self::Container { .. } => "get the credentials of the container".to_owned(),
            Self::Instance { .. } => {
                "get the credentials of the cloud instance (AWS_ACCESS_KEY_ID was not set)".to_owned()
            }
        };
        let is_refused = matches!(&failure, Failure::Refused(refusal) if refusal.status.is_client_error());
        match failure.into_error(&action) {
            BackupError::Unreachable(text) if is_refused => BackupError::Denied(text),
            error => error,
        }
    }
}

/// The outcome of the last renewal.
struct Renewal {
    result: Result<Arc<AwsCredential>, BackupError>,
    next_at: Instant,
}

pub(super) struct RoleCredentials {
    role: Role,
    client: Client,
    lookups: Arc<dyn Lookups>,
    last: Mutex<Option<Renewal>>,
}

impl RoleCredentials {
    async fn get(&self) -> Result<Arc<AwsCredential>, BackupError> {
        let mut last = self.last.lock().await;
        if let Some(renewal) = last.as_ref().filter(|renewal| Instant::now() < renewal.next_at) {
            return renewal.result.clone();
        }
        let fetched = timeout(FETCH_TIMEOUT, self.role.fetch(&self.client, &*self.lookups)).await;
        let (result, delay) = match fetched.unwrap_or(Err(Failure::Stalled(FETCH_TIMEOUT))) {
            Ok(credential) => (Ok(Arc::new(credential)), RENEWAL_INTERVAL),
            Err(failure) => {
                // The old ones usually last much longer.
                let old = last.take().and_then(|renewal| renewal.result.ok());
                (old.ok_or_else(|| self.role.explain(failure)), RENEWAL_BACKOFF)
            }
        };
        *last = Some(Renewal { result: result.clone(), next_at: Instant::now() + delay });
        result
    }
}

pub(super) enum Credentials {
    Given(Arc<AwsCredential>),
    Role(Box<RoleCredentials>),
}

impl Credentials {
    /// `client` is that of the bucket.
    pub(super) fn new(
        location: &Location,
        region: &str,
        client: &Client,
        lookups: Arc<dyn Lookups>,
    ) -> Result<Self, Box<dyn Error>> {
        if let Some((key_id, secret_key)) = location.credentials.clone() {
            let credential = AwsCredential { key_id, secret_key, token: location.session_token.clone() };
            if !is_usable(&credential) {
                return Err("the access key ID or the session token has an invalid character".into());
            }
            return Ok(Self::Given(Arc::new(credential)));
        }
        let role = Role::from_environment(region);
        let client = match role {
            Role::WebIdentity { .. } => client.clone(),
            // These services are local to the machine.
            Role::Container { .. } | Role::Instance { .. } => ClientBuilder::new()
                .no_proxy()
                .redirect(Policy::none())
                .dns_resolver(Resolver(Arc::clone(&lookups)))
                .connect_timeout(METADATA_CONNECT_TIMEOUT)
                .build()?,
        };
        Ok(Self::Role(Box::new(RoleCredentials { role, client, lookups, last: Mutex::new(None) })))
    }

    pub(super) async fn get(&self) -> Result<Arc<AwsCredential>, BackupError> {
        match self {
            Self::Given(credential) => Ok(Arc::clone(credential)),
            Self::Role(role) => role.get().await,
        }
    }

    /// Returns whether a user has given credentials that expire.
    pub(super) fn has_session_token(&self) -> bool {
        matches!(self, Self::Given(credential) if credential.token.is_some())
    }

    /// Forgets the credentials of a role if the server has rejected them, and then returns true.
    pub(super) async fn discard_if_rejected(&self, refusal: &Refusal) -> bool {
        match self {
            Self::Role(role) if refusal.mentions(&["token", "accesskey"]) => {
                role.last.lock().await.take_if(|renewal| renewal.result.is_ok());
                true
            }
            _ => false,
        }
    }
}
