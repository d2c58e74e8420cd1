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

use super::message::{INSECURE_SCHEME, Letter, MailRoute};

/// Time for each connection attempt and each reply. Servers delay their greeting by up to 10 s, to deter spam.
const TIMEOUT: Duration = Duration::from_secs(12);

/// How a connection is protected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Security {
    /// The server is on this host. It usually offers STARTTLS with a self-signed certificate, to no purpose.
    Plain,
    /// STARTTLS if it is offered, with any certificate (RFC 7435). Only if the URL asks for it.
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
        } else if url.scheme() == INSECURE_SCHEME && route.credentials.is_none() {
            Security::Opportunistic
        } else if is_local && ca_certificates.is_none() {
            Security::Plain
        } else {
            Security::StartTls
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
    client_name: ClientId,
    credentials: Option<Credentials>,
    submission: Submission,
    /// Replaces the submission if the server cannot be verified.
    substitute: Option<Submission>,
    lookups: Arc<dyn Lookups>,
}

/// A message, and how the connection for it is protected.
struct Submission {
    security: Security,
    tls: TlsParameters,
    message: Message,
}

enum Failure {
    NoTls,
    /// The server has no valid certificate. It has got nothing.
    Unverified(String),
    Other(String),
}

fn parse_address(text: &str) -> Result<Address, String> {
    text.parse().map_err(|error| format!("invalid mail address {text:?}: {error}"))
}

/// Returns the name of this host, if a mail address can have it as its domain.
fn host_name() -> String {
    let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    if Address::new("ashlar", &name).is_ok() { name } else { "localhost".to_owned() }
}

fn compose(route: &MailRoute, letter: Letter) -> Result<Message, Box<dyn Error>> {
    let from = parse_address(&route.from.clone().unwrap_or_else(|| format!("ashlar@{}", host_name())))?;
    // Prevents out-of-office replies (RFC 3834).
    let automatic = HeaderName::new_from_ascii_str("Auto-Submitted");
    let message = Message::builder()
        .message_id(Some(format!("<{}@{}>", Uuid::new_v4(), from.domain())))
        .from(Mailbox::new(Some("Ashlar".to_owned()), from))
        .to(parse_address(&route.to)?.into())
        .subject(letter.subject)
        .raw_header(HeaderValue::new(automatic, "auto-generated".to_owned()))
        .header(ContentType::TEXT_PLAIN);
    Ok(message.body(letter.body)?)
}

fn tls_parameters(
    host: &str,
    security: Security,
    ca_certificates: Option<&str>,
) -> Result<TlsParameters, Box<dyn Error>> {
    let mut tls = TlsParameters::builder(host.to_owned())
        .dangerous_accept_invalid_certs(security == Security::Opportunistic);
    for certificate in X509::stack_from_pem(ca_certificates.unwrap_or("").as_bytes())? {
        tls = tls.add_root_certificate(Certificate::from_der(certificate.to_der()?)?);
    }
    Ok(tls.build()?)
}

impl Mail {
    pub(super) fn new(
        route: MailRoute,
        letter: Letter,
        substitute: Option<Letter>,
        ca_certificates: Option<&str>,
        lookups: Arc<dyn Lookups>,
    ) -> Result<Self, Box<dyn Error>> {
        let server = Server::new(&route, ca_certificates)?;
        let prepare = |security, letter| -> Result<Submission, Box<dyn Error>> {
            let tls = tls_parameters(&server.host, security, ca_certificates)?;
            Ok(Submission { security, tls, message: compose(&route, letter)? })
        };
        let submission = prepare(server.security, letter)?;
        // A password or a CA has always required a verified server.
        let is_anonymous = route.credentials.is_none() && ca_certificates.is_none();
        let substitute =
            if server.security == Security::StartTls && is_anonymous { substitute } else { None };
        let substitute = substitute.map(|letter| prepare(Security::Opportunistic, letter)).transpose()?;
        // Servers refuse a greeting with a name that is not fully qualified more often than one with an address.
        let host_name = host_name();
        let client_name =
            if host_name.contains('.') { ClientId::Domain(host_name) } else { ClientId::default() };
        let credentials = route.credentials.map(|(user, password)| Credentials::new(user, password));
        Ok(Self { server, client_name, credentials, submission, substitute, lookups })
    }

    pub(super) async fn send(self) -> Result<(), String> {
        let server = format!("mail server {} port {}", self.server.host, self.server.port);
        let submit = async {
            let addresses = self.server.resolve(&*self.lookups).await?;
            tokio::task::spawn_blocking(move || self.deliver(&addresses))
                .await
                .map_err(|error| error.to_string())?
        };
        submit.await.map_err(|cause| format!("{server}: {cause}"))
    }

    fn deliver(&self, addresses: &[SocketAddr]) -> Result<(), String> {
        let result = match (self.submit(addresses, &self.submission), &self.substitute) {
            (Err(Failure::NoTls | Failure::Unverified(_)), Some(substitute)) => {
                self.submit(addresses, substitute)
            }
            (result, _) => result,
        };
        let (cause, remedy) = match result {
            Ok(()) => return Ok(()),
            Err(Failure::Other(cause)) => return Err(cause),
            Err(Failure::NoTls) => ("the server does not offer it".to_owned(), "enable STARTTLS there"),
            Err(Failure::Unverified(cause)) => (cause, "give the certificate of its CA with --ca-file"),
        };
        let alternative = match self.credentials {
            None => format!(", or accept that others can read the mail with {INSECURE_SCHEME}://"),
            Some(_) => String::new(),
        };
        Err(format!("failed to start TLS: {cause}; {remedy}{alternative}"))
    }

    fn submit(&self, addresses: &[SocketAddr], submission: &Submission) -> Result<(), Failure> {
        let Submission { security, tls, message } = submission;
        let failed = |step: &str, error| Failure::Other(format!("failed to {step}: {}", describe(&error)));
        let implicit_tls = (*security == Security::Implicit).then_some(tls);
        let mut connection =
            SmtpConnection::connect(addresses, Some(TIMEOUT), &self.client_name, implicit_tls, None)
                .map_err(|error| failed("connect", error))?;
        match security {
            Security::StartTls if !connection.can_starttls() => return Err(Failure::NoTls),
            Security::StartTls => {
                connection
                    .starttls(tls, &self.client_name)
                    .map_err(|error| Failure::Unverified(describe(&error)))?;
            }
            Security::Opportunistic if connection.can_starttls() => {
                connection.starttls(tls, &self.client_name).map_err(|error| failed("start TLS", error))?;
            }
            Security::Opportunistic | Security::Plain | Security::Implicit => {}
        }
        if let Some(credentials) = &self.credentials {
            connection.auth(DEFAULT_MECHANISMS, credentials).map_err(|error| failed("log in", error))?;
        }
        connection
            .send(message.envelope(), &message.formatted())
            .map_err(|error| failed("submit the message", error))?;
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
    use std::io::{BufRead as _, BufReader, Write as _};
    use std::net::TcpListener;

    use ashlar_backup::LocalLookups;

    use super::*;

    /// Serves sessions without TLS until one has submitted a message, and returns that.
    fn receive(listener: &TcpListener) -> String {
        loop {
            let (mut stream, _) = listener.accept().expect("accept connection");
            let mut lines =
                BufReader::new(stream.try_clone().expect("clone stream")).lines().map_while(Result::ok);
            let mut reply = |text: &str| drop(write!(stream, "{text}\r\n"));
            reply("220 test");
            while let Some(line) = lines.next() {
                if line == "DATA" {
                    reply("354 go on");
                    let message = lines.take_while(|line| line != ".").collect();
                    reply("250 ok");
                    return message;
                }
                reply("250 ok");
            }
        }
    }

    #[test]
    fn unverified_server_gets_at_most_the_substitute() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("listen");
        let address = listener.local_addr().expect("get address");
        let server = std::thread::spawn(move || receive(&listener));
        let letter = |text: &str| Letter { subject: text.to_owned(), body: text.to_owned() };
        let deliver = |substitute| {
            let server = "smtp://relay.invalid".to_owned();
            let route = MailRoute { to: "a@b.invalid".to_owned(), from: None, server, credentials: None };
            let mail = Mail::new(route, letter("volume db"), substitute, None, Arc::new(LocalLookups));
            mail.expect("prepare mail").deliver(&[address])
        };
        assert!(deliver(None).is_err_and(|error| error.contains("smtp+insecure://")));
        assert_eq!(deliver(Some(letter("what to do"))), Ok(()));
        let message = server.join().expect("serve mail");
        assert!(message.contains("what to do") && !message.contains("volume db"), "{message}");
    }

    #[test]
    fn password_leaves_the_host_only_over_verified_tls() {
        let login = Some(("user".to_owned(), "password".to_owned()));
        for (url, credentials, ca_certificates, port, security) in [
            ("smtp://localhost", None, None, 25, Security::Plain),
            ("smtp://[::1]:2525", login.clone(), None, 2525, Security::Plain),
            ("smtp://localhost", None, Some("PEM"), 25, Security::StartTls),
            ("smtp://relay", None, None, 25, Security::StartTls),
            ("smtp+insecure://relay", None, None, 25, Security::Opportunistic),
            ("smtp+insecure://relay", login.clone(), None, 25, Security::StartTls),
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
