//! Starts and stops the console.

use std::future::pending;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::SystemTime;

use ashlar_http::TlsSource;
use ashlar_proto::v1::CredentialRole;
use tokio::net::TcpListener;

use super::checks::Site;
use super::limits::LIMITS;
use super::origin::{PublicUrl, UrlError};
use super::routes;
use super::tls::{Certificate, TlsError, TlsFiles};
use crate::cluster::{CallerError, Cluster, Identity, Mode};
use crate::login::{self, Logins};

pub const PORT_DEFAULT: u16 = 4480;

#[derive(Debug, Clone)]
pub struct Config {
    /// An API socket or a credential file.
    pub api: PathBuf,
    pub access: Access,
    /// Where browsers reach the console, if not at the listener's address. Local login links use the first.
    pub urls: Vec<PublicUrl>,
}

/// Who can connect, and with whose identity the console calls the API.
#[derive(Debug, Clone)]
pub enum Access {
    /// Listens on 127.0.0.1 and calls the API as [`Config::api`]. Without a port, it takes [`PORT_DEFAULT`] or, if
    /// that is in use, a free one.
    Local { port: Option<u16> },
    /// Calls the API on behalf of each user. [`Config::api`] must have the role `console`.
    Network { listen: SocketAddr, tls: Tls },
}

#[derive(Debug, Clone)]
pub enum Tls {
    Files(TlsFiles),
    SelfSigned,
    /// A reverse proxy on the same machine terminates TLS. Requires a loopback address.
    Disabled,
}

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("failed to listen on {address}: {source}")]
    Listen { address: SocketAddr, source: io::Error },
    #[error("{0} is not a loopback address, so it requires TLS")]
    TlsRequired(SocketAddr),
    #[error("{0} is not an address that a browser can open")]
    UrlRequired(SocketAddr),
    #[error(transparent)]
    Url(#[from] UrlError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("{0}")]
    Unavailable(String),
    #[error("the cluster refused the credential: {0}")]
    Rejected(String),
    #[error("serving other users requires a credential with the role `console`")]
    ConsoleRoleRequired,
    #[error("a credential with the role `console` can act only for the users who log in")]
    UserRoleRequired,
}

/// A console that is listening. It answers requests while [`Console::serve`] runs.
pub struct Console {
    listener: TcpListener,
    certificate: Option<Certificate>,
    access: Access,
    /// Never empty.
    urls: Vec<PublicUrl>,
    cluster: Cluster,
    logins: Logins,
}

impl Access {
    fn scheme(&self) -> &'static str {
        match self {
            Self::Local { .. } | Self::Network { tls: Tls::Disabled, .. } => "http",
            Self::Network { .. } => "https",
        }
    }

    fn mode(&self) -> Mode {
        match self {
            Self::Local { .. } => Mode::Local,
            Self::Network { .. } => Mode::Network,
        }
    }

    async fn listen(&self) -> Result<(TcpListener, SocketAddr), StartError> {
        let loopback = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        match *self {
            Self::Local { port: Some(port) } => bind(loopback(port)).await,
            Self::Local { port: None } => match bind(loopback(PORT_DEFAULT)).await {
                Ok(bound) => Ok(bound),
                Err(_) => bind(loopback(0)).await,
            },
            Self::Network { listen, tls: Tls::Disabled } if !listen.ip().is_loopback() => {
                Err(StartError::TlsRequired(listen))
            }
            Self::Network { listen, .. } => bind(listen).await,
        }
    }
}

async fn bind(address: SocketAddr) -> Result<(TcpListener, SocketAddr), StartError> {
    let failed = |source| StartError::Listen { address, source };
    let listener = TcpListener::bind(address).await.map_err(failed)?;
    let bound = listener.local_addr().map_err(failed)?;
    Ok((listener, bound))
}

/// Fails now for a credential with which every login would fail.
async fn check_credential(cluster: &Cluster, mode: Mode) -> Result<(), StartError> {
    let role = cluster.client(Identity::Local).caller().await.map(|caller| caller.role());
    match (mode, role) {
        (_, Err(error @ (CallerError::Rejected(_) | CallerError::NotRevoked { .. }))) => {
            Err(StartError::Rejected(error.to_string()))
        }
        (Mode::Local, Err(CallerError::Unavailable(reason))) => Err(StartError::Unavailable(reason)),
        (Mode::Local, Ok(CredentialRole::Console)) => Err(StartError::UserRoleRequired),
        (Mode::Local, Ok(_)) | (Mode::Network, Ok(CredentialRole::Console)) => Ok(()),
        (Mode::Network, Ok(_)) => Err(StartError::ConsoleRoleRequired),
        // A service may start before the cluster does.
        (Mode::Network, Err(CallerError::Unavailable(reason))) => {
            tracing::warn!(reason, "failed to reach the cluster; users can log in once it responds");
            Ok(())
        }
    }
}

impl Console {
    pub async fn bind(config: Config) -> Result<Self, StartError> {
        let Config { api, access, mut urls } = config;
        let (listener, address) = access.listen().await?;
        if urls.is_empty() {
            if address.ip().is_unspecified() {
                return Err(StartError::UrlRequired(address));
            }
            urls.push(PublicUrl::of_listener(access.scheme(), address)?);
        }
        let certificate = match &access {
            Access::Local { .. } | Access::Network { tls: Tls::Disabled, .. } => None,
            Access::Network { tls: Tls::Files(files), .. } => Some(Certificate::from_files(files)?),
            Access::Network { tls: Tls::SelfSigned, .. } => {
                Some(Certificate::self_signed(urls.iter().map(PublicUrl::host).collect())?)
            }
        };
        let cluster = Cluster::new(api, access.mode());
        check_credential(&cluster, access.mode()).await?;
        let login_config = login::Config {
            cluster: cluster.clone(),
            mode: access.mode(),
            origins: urls.iter().map(PublicUrl::origin).collect(),
        };
        let logins = Logins::new(login_config);
        Ok(Self { listener, certificate, access, urls, cluster, logins })
    }

    pub fn url(&self) -> &PublicUrl {
        &self.urls[0]
    }

    /// Returns the SHA-256 fingerprint of the certificate, if the console uses TLS.
    pub fn fingerprint(&self) -> Option<String> {
        self.certificate.as_ref().map(Certificate::fingerprint)
    }

    /// Returns a new one-time link. With [`Access::Network`] there is none, because users create their own.
    pub fn login_link(&self) -> Option<String> {
        match self.access {
            Access::Local { .. } => Some(self.logins.local_link(SystemTime::now())),
            Access::Network { .. } => None,
        }
    }

    pub(super) fn router(&self) -> axum::Router {
        routes::router(Site { scheme: self.access.scheme(), urls: self.urls.clone() }, self.logins.clone())
    }

    /// Serves until `stop` completes, then deletes the credential that the console may have created for itself.
    pub async fn serve(&self, stop: impl Future<Output = ()>) {
        let renewals = async {
            match (&self.certificate, &self.access) {
                (Some(certificate), Access::Network { tls: Tls::Files(files), .. }) => {
                    certificate.follow(files).await
                }
                _ => pending().await,
            }
        };
        let tls = self.certificate.as_ref().map(|certificate| certificate as &dyn TlsSource);
        tokio::select! {
            _ = ashlar_http::serve(&self.listener, tls, self.router(), LIMITS) => {}
            _ = self.cluster.maintain() => {}
            _ = renewals => {}
            () = stop => {}
        }
        self.cluster.close().await;
    }
}
