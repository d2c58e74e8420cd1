//! What the S3 client needs from the files of the system once it is open. A sandbox has another process provide that.

use std::fmt::Debug;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use serde::{Deserialize, Serialize};

/// Maximum length of a name in DNS.
const HOST_BYTES_MAX: usize = 255;

/// A request whose result is a text. It names no path, so that the caller cannot choose the file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Lookup {
    /// The IP addresses of a host, separated by spaces.
    Addresses(String),
    /// The contents of `AWS_WEB_IDENTITY_TOKEN_FILE`.
    WebIdentityToken,
    /// The contents of `AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE`.
    ContainerToken,
}

/// Performs lookups. An error is the cause of the failure.
pub trait Lookups: Debug + Send + Sync {
    fn look_up(&self, lookup: Lookup) -> BoxFuture<'static, Result<String, String>>;
}

/// Performs lookups in this process.
#[derive(Debug)]
pub struct LocalLookups;

fn resolve(host: &str) -> Result<String, String> {
    if host.len() > HOST_BYTES_MAX {
        return Err("the host name is too long".to_owned());
    }
    let addresses = (host, 0).to_socket_addrs().map_err(|error| error.to_string())?;
    Ok(Vec::from_iter(addresses.map(|address| address.ip().to_string())).join(" "))
}

fn read_token(variable: &str) -> Result<String, String> {
    let path = std::env::var(variable).map_err(|error| format!("failed to read {variable}: {error}"))?;
    let text = std::fs::read_to_string(&path).map_err(|error| format!("failed to read {path}: {error}"))?;
    Ok(text.trim().to_owned())
}

impl Lookups for LocalLookups {
    fn look_up(&self, lookup: Lookup) -> BoxFuture<'static, Result<String, String>> {
        let work = move || match lookup {
            Lookup::Addresses(host) => resolve(&host),
            Lookup::WebIdentityToken => read_token("AWS_WEB_IDENTITY_TOKEN_FILE"),
            Lookup::ContainerToken => read_token("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"),
        };
        Box::pin(async move { tokio::task::spawn_blocking(work).await.map_err(|error| error.to_string())? })
    }
}

/// Resolves the names of an HTTP client.
pub struct Resolver(pub Arc<dyn Lookups>);

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        let result = self.0.look_up(Lookup::Addresses(name.as_str().to_owned()));
        Box::pin(async move {
            let text = result.await?;
            let addresses = text.split(' ').filter_map(|word| word.parse::<IpAddr>().ok());
            // The client fills in the port.
            let addresses = Vec::from_iter(addresses.map(|address| SocketAddr::new(address, 0)));
            Ok(Box::new(addresses.into_iter()) as Addrs)
        })
    }
}
