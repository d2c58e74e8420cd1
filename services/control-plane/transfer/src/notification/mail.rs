//! Submits a message to a mail server.

use std::error::Error;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use ashlar_backup::{Lookup, Lookups};
use lettre::message::Mailbox;
use lettre::message::header::{ContentType, HeaderName, HeaderValue};
use lettre::transport::smtp::authentication::{Credentials, DEFAULT_MECHANISMS};
use lettre::transport::smtp::client::{Certificate, SmtpConnection, TlsParameters};
use lettre::transport::smtp::extension::ClientId;
use lettre::transport::smtp::{SMTP_PORT, SUBMISSIONS_PORT};
use lettre::{Address, Message};
use openssl::x509::X509;
use url::Url;
use uuid::Uuid;

use super::message::MailRoute;

/// Time for each connection attempt and each reply. Servers delay their greeting by up to 10 s, to deter spam.
const TIMEOUT: Duration = Duration::from_secs(12);

/// How a connection is protected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Security {
    /// The server is on this host. It usually offers STARTTLS with a self-signed certificate, to no purpose.
    Plain,
    /// STARTTLS if it is offered, with any certificate. An attacker could also remove the offer (RFC 7435).
    Opportunistic,
    /// STARTTLS with a valid certificate, or nothing is sent.
    StartTls,
    /// TLS from the start, with a valid certificate.
    Implicit,
}

/// A mail server, from its URL.
#[derive(Debug, PartialEq, Eq)]
struct Server {
    /// A name, or an IP address without brackets.
    host: String,
    port: u16,
    security: Security,
}

impl Server {
    fn new(route: &MailRoute, ca_certificates: Option<&str>) -> Result<Self, Box<dyn Error>> {
        let url = Url::parse(&route.server)?;
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']).to_ascii_lowercase();
        let is_local =
            host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
        let security = if url.scheme() == "smtps" {
            Security::Implicit
        } else if ca_certificates.is_some() || (route.credentials.is_some() && !is_local) {
            Security::StartTls
        } else if is_local {
            Security::Plain
        } else {
            Security::Opportunistic
        };
        let default_port = if security == Security::Implicit { SUBMISSIONS_PORT } else { SMTP_PORT };
        Ok(Self { host, port: url.port().unwrap_or(default_port), security })
    }

    async fn resolve(&self, lookups: &dyn Lookups) -> Result<Vec<SocketAddr>, String> {
        // A password may be sent to this name without TLS, so DNS has no say.
        let addresses = if self.host == "localhost" {
            vec![Ipv6Addr::LOCALHOST.into(), Ipv4Addr::LOCALHOST.into()]
        } else {
            let text = lookups.look_up(Lookup::Addresses(self.host.clone())).await?;
            Vec::from_iter(text.split(' ').filter_map(|word| word.parse::<IpAddr>().ok()))
        };
        Ok(addresses.into_iter().map(|address| SocketAddr::new(address, self.port)).collect())
    }
}

pub(crate) struct Mail {
    server: Server,
    tls: TlsParameters,
    client_name: ClientId,
    credentials: Option<Credentials>,
    message: Message,
    lookups: Arc<dyn Lookups>,
}

fn parse_address(text: &str) -> Result<Address, String> {
    text.parse().map_err(|error| format!("invalid mail address {text:?}: {error}"))
}

/// Returns the name of this host, if a mail address can have it as its domain.
fn host_name() -> String {
    let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    if Address::new("ashlar", &name).is_ok() { name } else { "localhost".to_owned() }
}

impl Mail {
    pub(super) fn new(
        route: MailRoute,
        subject: String,
        body: String,
        ca_certificates: Option<&str>,
        lookups: Arc<dyn Lookups>,
    ) -> Result<Self, Box<dyn Error>> {
        let server = Server::new(&route, ca_certificates)?;
        let mut tls = TlsParameters::builder(server.host.clone())
            .dangerous_accept_invalid_certs(server.security == Security::Opportunistic);
        for certificate in X509::stack_from_pem(ca_certificates.unwrap_or("").as_bytes())? {
            tls = tls.add_root_certificate(Certificate::from_der(certificate.to_der()?)?);
        }
        let host_name = host_name();
        let from = parse_address(&route.from.unwrap_or_else(|| format!("ashlar@{host_name}")))?;
        // Prevents out-of-office replies (RFC 3834).
        let automatic = HeaderName::new_from_ascii_str("Auto-Submitted");
        let message = Message::builder()
            .message_id(Some(format!("<{}@{}>", Uuid::new_v4(), from.domain())))
            .from(Mailbox::new(Some("Ashlar".to_owned()), from))
            .to(parse_address(&route.to)?.into())
            .subject(subject)
            .raw_header(HeaderValue::new(automatic, "auto-generated".to_owned()))
            .header(ContentType::TEXT_PLAIN)
            .body(body)?;
        // Servers refuse a greeting with a name that is not fully qualified more often than one with an address.
        let client_name =
            if host_name.contains('.') { ClientId::Domain(host_name) } else { ClientId::default() };
        let credentials = route.credentials.map(|(user, password)| Credentials::new(user, password));
        Ok(Self { server, tls: tls.build()?, client_name, credentials, message, lookups })
    }

    pub(super) async fn send(self) -> Result<(), String> {
        let server = format!("mail server {} port {}", self.server.host, self.server.port);
        let submit = async {
            let addresses = self.server.resolve(&*self.lookups).await?;
            tokio::task::spawn_blocking(move || self.submit(&addresses))
                .await
                .map_err(|error| error.to_string())?
        };
        submit.await.map_err(|cause| format!("{server}: {cause}"))
    }

    fn submit(&self, addresses: &[SocketAddr]) -> Result<(), String> {
        let Self { server, tls, client_name, credentials, message, .. } = self;
        let implicit_tls = (server.security == Security::Implicit).then_some(tls);
        let mut connection =
            SmtpConnection::connect(addresses, Some(TIMEOUT), client_name, implicit_tls, None)
                .map_err(|error| format!("failed to connect: {}", describe(&error)))?;
        if server.security == Security::StartTls
            || (server.security == Security::Opportunistic && connection.can_starttls())
        {
            connection
                .starttls(tls, client_name)
                .map_err(|error| format!("failed to start TLS: {}", describe(&error)))?;
        }
        if let Some(credentials) = credentials {
            connection
                .auth(DEFAULT_MECHANISMS, credentials)
                .map_err(|error| format!("failed to log in: {}", describe(&error)))?;
        }
        connection
            .send(message.envelope(), &message.formatted())
            .map_err(|error| format!("failed to submit the message: {}", describe(&error)))?;
        // The server has taken the message, whatever happens now.
        connection.abort();
        Ok(())
    }
}

/// Returns the reply of the server, or what else has happened.
fn describe(error: &lettre::transport::smtp::Error) -> String {
    let cause = error.source().map_or_else(|| error.to_string(), ToString::to_string);
    let io_error = error.source().and_then(|source| source.downcast_ref::<std::io::Error>());
    // That is how a blocking socket reports its timeout.
    if io_error.is_some_and(|error| error.kind() == std::io::ErrorKind::WouldBlock) {
        return format!("no reply for {TIMEOUT:?}");
    }
    match error.status() {
        Some(code) => format!("{code} {cause}"),
        None => cause,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_leaves_the_host_only_over_verified_tls() {
        let login = Some(("user".to_owned(), "password".to_owned()));
        for (url, credentials, ca_certificates, port, security) in [
            ("smtp://localhost", None, None, 25, Security::Plain),
            ("smtp://[::1]:2525", login.clone(), None, 2525, Security::Plain),
            ("smtp://localhost", None, Some("PEM"), 25, Security::StartTls),
            ("smtp://relay", None, None, 25, Security::Opportunistic),
            ("smtp://localhost.example.com:587", login.clone(), None, 587, Security::StartTls),
            ("smtp://10.0.0.1", login, None, 25, Security::StartTls),
            ("smtps://relay", None, None, 465, Security::Implicit),
        ] {
            let route = MailRoute { to: String::new(), from: None, server: url.to_owned(), credentials };
            let server = Server::new(&route, ca_certificates).expect("parse URL");
            assert_eq!((server.port, server.security), (port, security), "{url}");
        }
    }
}
