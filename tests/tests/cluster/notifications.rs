//! Mail and webhooks, from real nodes to servers on loopback (CONTROL C85). Unit tests cover the retries and turns.

use std::fs;
use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use ashlar_tests::cluster::Cluster;
use ashlar_tests::command::{succeed, wait_until};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use openssl::pkey::PKey;
use openssl::ssl::{SslAcceptor, SslMethod};
use openssl::x509::X509;
use parking_lot::Mutex;
use serde_json::Value;

use super::images::{command_in, expect_error};

const SECRET: &str = "Zq7-hush-Lm2";

/// A mail server or a webhook.
#[derive(Clone)]
pub(crate) struct Server {
    pub(crate) address: SocketAddr,
    /// Each request or SMTP session that has been accepted.
    received: Arc<Mutex<Vec<String>>>,
    is_refusing: Arc<AtomicBool>,
}

impl Server {
    fn start(serve: impl Fn(&Self, TcpStream) -> io::Result<()> + Send + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("listen");
        let address = listener.local_addr().expect("read address");
        let server = Self { address, received: Arc::default(), is_refusing: Arc::default() };
        let shared = server.clone();
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // A client may reject the certificate, or be killed.
                let _ = serve(&shared, stream);
            }
        });
        server
    }

    pub(crate) fn webhook() -> Self {
        Self::start(Self::serve_http)
    }

    /// Offers STARTTLS, as the mail servers of Debian do.
    pub(crate) fn mail(tls: SslAcceptor) -> Self {
        Self::start(move |server, mut stream| {
            stream.write_all(b"220 test ESMTP\r\n")?;
            server.serve_smtp(&mut stream, "plain\n")?;
            server.serve_smtp(tls.accept(stream).map_err(io::Error::other)?, "encrypted\n")
        })
    }

    fn serve_http(&self, stream: impl Read + Write) -> io::Result<()> {
        let mut stream = BufReader::new(stream);
        let mut request = String::new();
        while stream.read_line(&mut request)? > "\r\n".len() {}
        let length = request.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        (&mut stream).take(length.unwrap_or(0)).read_to_string(&mut request)?;
        let response = if self.is_refusing.load(Ordering::SeqCst) {
            format!("HTTP/1.1 503 Service Unavailable\r\ncontent-length: {}\r\n\r\n{request}", request.len())
        } else {
            self.received.lock().push(request);
            "HTTP/1.1 204 No Content\r\n\r\n".to_owned()
        };
        stream.get_mut().write_all(response.as_bytes())
    }

    /// Returns once the client is to start TLS, and fails when it disconnects.
    fn serve_smtp(&self, stream: impl Read + Write, label: &str) -> io::Result<()> {
        let mut stream = BufReader::new(stream);
        let mut session = label.to_owned();
        loop {
            let start = session.len();
            stream.read_line(&mut session)?;
            let reply =
                match session[start..].split_whitespace().next().ok_or(io::ErrorKind::UnexpectedEof)? {
                    "EHLO" => "250-test\r\n250-STARTTLS\r\n250 AUTH PLAIN\r\n",
                    "STARTTLS" => return stream.get_mut().write_all(b"220 ready\r\n"),
                    "AUTH" => "235 welcome\r\n",
                    "RCPT" if self.is_refusing.load(Ordering::SeqCst) => "550 relay not permitted\r\n",
                    "DATA" => {
                        stream.get_mut().write_all(b"354 continue\r\n")?;
                        while !session.ends_with("\r\n.\r\n") && stream.read_line(&mut session)? > 0 {}
                        // Undoes the line breaks of quoted-printable.
                        self.received.lock().push(session.replace("=\r\n", ""));
                        "250 queued\r\n"
                    }
                    _ => "250 ok\r\n",
                };
            stream.get_mut().write_all(reply.as_bytes())?;
        }
    }

    /// Returns the first message that has all `texts`.
    pub(crate) fn wait_for(&self, texts: &[&str]) -> String {
        let find = || {
            self.received
                .lock()
                .iter()
                .find(|message| texts.iter().all(|text| message.contains(text)))
                .cloned()
        };
        wait_until(&format!("a message has {texts:?}"), || find().is_some());
        find().expect("messages are kept")
    }

    /// Returns the ID of the first incident of this kind whose beginning the webhook has received.
    fn wait_for_incident(&self, kind: &str) -> u64 {
        let request = self.wait_for(&[&format!(r#""kind":"{kind}""#), r#""phase":"began""#]);
        let (_, body) = request.split_once("\r\n\r\n").expect("request has a body");
        let json: Value = serde_json::from_str(body).expect("parse JSON");
        let incidents = json["incidents"].as_array().expect("message has incidents");
        incidents
            .iter()
            .find(|found| found["kind"] == kind)
            .and_then(|found| found["id"].as_u64())
            .expect("has an ID")
    }
}

/// Returns a self-signed certificate for `localhost`, and a TLS server that uses it.
pub(crate) fn self_signed() -> (String, SslAcceptor) {
    let generated =
        rcgen::generate_simple_self_signed(["localhost".to_owned()]).expect("generate certificate");
    let pem = generated.cert.pem();
    let key = PKey::private_key_from_der(&generated.signing_key.serialize_der()).expect("parse key");
    let mut acceptor = SslAcceptor::mozilla_intermediate_v5(SslMethod::tls()).expect("configure TLS");
    acceptor
        .set_certificate(&X509::from_pem(pem.as_bytes()).expect("parse certificate"))
        .expect("configure TLS");
    acceptor.set_private_key(&key).expect("configure TLS");
    (pem, acceptor.build())
}

#[test]
fn test_passes_through_tls_and_secrets_stay_hidden() {
    let cluster = Cluster::start(1);
    let directory = cluster.nodes[0].directory();
    let command = |line: &str| command_in(&cluster, 0, directory, line);
    let (certificate, tls) = self_signed();
    fs::write(directory.join("ca.pem"), certificate).expect("write file");
    fs::write(directory.join("password"), format!("{SECRET}\n")).expect("write file");
    let mail = Server::mail(tls.clone());
    let webhook =
        Server::start(move |server, stream| server.serve_http(tls.accept(stream).map_err(io::Error::other)?));

    let add_mail =
        format!("notification add admin --mail root --server smtp://localhost:{}", mail.address.port());
    mail.is_refusing.store(true, Ordering::SeqCst);
    expect_error(&mut command(&add_mail), 5, "550 relay not permitted");
    assert!(succeed(&mut command("notification list")).contains("no receivers are configured"));
    mail.is_refusing.store(false, Ordering::SeqCst);
    succeed(&mut command(&add_mail));
    mail.wait_for(&[
        "plain\n",
        "RCPT TO:<root@localhost>",
        "Subject: [Ashlar] Test",
        "Date: ",
        "Message-ID: ",
    ]);
    expect_error(&mut command(&add_mail), 4, "--replace");

    let login = "--replace --user me@example.com --password-file password";
    succeed(&mut command(&format!("{add_mail} {login} --ca-file ca.pem")));
    let credentials = STANDARD_NO_PAD.encode(format!("\0me@example.com\0{SECRET}"));
    mail.wait_for(&["encrypted\n", &credentials, "MAIL FROM:<me@example.com>"]);
    // This address reaches the same server, but is not a loopback address.
    let add_relay =
        format!("notification add relay --mail a@b.test --server smtp://0.0.0.0:{}", mail.address.port());
    expect_error(&mut command(&format!("{add_relay} {login}")), 5, "failed to start TLS");
    expect_error(&mut command(&add_relay), 5, "smtp+insecure://");
    succeed(&mut command(&add_relay.replace("smtp:", "smtp+insecure:")));
    mail.wait_for(&["encrypted\n", "RCPT TO:<a@b.test>"]);

    let add_webhook =
        format!("notification add chat --webhook https://localhost:{}/{SECRET}", webhook.address.port());
    let trusting = format!("{add_webhook} --ca-file ca.pem");
    webhook.is_refusing.store(true, Ordering::SeqCst);
    let mut shown = String::new();
    for (line, cause) in [(&add_webhook, "certificate"), (&trusting, "503")] {
        let error =
            String::from_utf8_lossy(&command(line).output().expect("run command").stderr).into_owned();
        assert!(error.contains(cause), "{error}");
        shown += &error;
    }
    webhook.is_refusing.store(false, Ordering::SeqCst);
    shown += &succeed(&mut command(&trusting));
    webhook.wait_for(&[&format!("POST /{SECRET} "), "application/json", r#""text":"This is a test"#]);

    shown += &succeed(&mut command("notification list -o json"));
    succeed(&mut command("cluster backup state.backup"));
    shown += &fs::read_to_string(directory.join("state.backup")).expect("read backup");
    shown += &cluster.nodes[0].log();
    assert!(
        shown.contains("SetReceiver") && shown.contains("me@example.com") && !shown.contains(SECRET),
        "{shown}"
    );
    succeed(&mut command("notification remove chat"));
    expect_error(&mut command("notification remove chat"), 3, "receiver chat not found");
}

#[test]
fn dead_node_and_lost_quorum_are_announced_and_ended() {
    let mut cluster = Cluster::start(3);
    let mail = Server::mail(self_signed().1);
    let webhook = Server::webhook();
    let server = format!("smtp://{}", mail.address);
    // The node that fails first is the one that would send.
    for args in [
        &["admin", "--mail", "root", "--server", &server][..],
        &["chat", "--webhook", &format!("http://{}/hook", webhook.address)],
    ] {
        succeed(cluster.command_on(2, &["notification", "add"]).args(args));
    }

    webhook.is_refusing.store(true, Ordering::SeqCst);
    cluster.nodes[2].crash().expect("kill node");
    mail.wait_for(&["began (warning): node c is down"]);
    wait_until("the list shows the failure", || cluster.run(&["notification", "list"]).contains("503"));
    webhook.is_refusing.store(false, Ordering::SeqCst);
    let node_down = webhook.wait_for_incident("NodeDown");

    cluster.nodes[1].crash().expect("kill node");
    let outage = webhook.wait_for_incident("NoLeader");
    assert_ne!(outage, node_down);
    mail.wait_for(&[&format!("Incident {outage} began (critical)")]);

    for node in &mut cluster.nodes[1..] {
        node.restart().expect("restart node");
    }
    for id in [outage, node_down] {
        for receiver in [&mail, &webhook] {
            receiver.wait_for(&[&format!("Incident {id} ended")]);
        }
    }
    assert!(!cluster.run(&["notification", "list"]).contains("failing"));
}
