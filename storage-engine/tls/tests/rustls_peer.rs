//! Tests of the record layer against rustls as the peer.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Read, Write};
use std::sync::{Arc, Mutex};

use ashlar_tls::{
    CONTENT_BYTES_MAX, CipherSuite, Decryptor, Encryptor, HEADER_BYTES, KEY_UPDATE_BYTES, KeyLimit, Role,
    Session, TRAILER_BYTES, TlsError, TrafficSecret,
};
use tokio_rustls::rustls::pki_types::PrivateKeyDer;
use tokio_rustls::rustls::{
    self, AlertDescription, ClientConfig, ClientConnection, Connection, KeyLog, RootCertStore, ServerConfig,
    ServerConnection,
};

#[derive(Debug, Default)]
struct Secrets(Mutex<BTreeMap<String, Vec<u8>>>);

impl KeyLog for Secrets {
    fn log(&self, label: &str, _: &[u8], secret: &[u8]) {
        self.0.lock().expect("lock secrets").insert(label.to_owned(), secret.to_vec());
    }
}

fn output(connection: &mut Connection) -> Vec<u8> {
    let mut bytes = Vec::new();
    while connection.wants_write() {
        connection.write_tls(&mut bytes).expect("write records");
    }
    bytes
}

/// Passes records to rustls and returns their application data.
fn input(connection: &mut Connection, mut records: &[u8]) -> Result<Vec<u8>, rustls::Error> {
    let mut content = Vec::new();
    while !records.is_empty() {
        connection.read_tls(&mut records).expect("read records");
        connection.process_new_packets()?;
        let result = connection.reader().read_to_end(&mut content);
        assert!(result.err().is_none_or(|error| error.kind() == ErrorKind::WouldBlock));
    }
    Ok(content)
}

struct Pair {
    encryptor: Encryptor,
    decryptor: Decryptor,
    peer: Connection,
}

impl Pair {
    /// Completes a handshake between two instances of rustls and replaces the one that has `role`. The server's session
    /// tickets are still unsent.
    fn new(role: Role, suite: CipherSuite, key_limit: KeyLimit) -> Self {
        #[expect(deprecated, reason = "the provider that the nodes use")]
        let mut provider = rustls::crypto::ring::default_provider();
        provider.cipher_suites.retain(|offered| u16::from(offered.suite()) == suite as u16);
        let provider = Arc::new(provider);
        let secrets = Arc::new(Secrets::default());
        let identity = rcgen::generate_simple_self_signed(["peer".to_owned()]).expect("generate certificate");
        let key = PrivateKeyDer::Pkcs8(identity.signing_key.serialize_der().into());
        let mut roots = RootCertStore::empty();
        roots.add(identity.cert.der().clone()).expect("add root");
        let client =
            ClientConfig::builder_with_provider(Arc::clone(&provider)).with_safe_default_protocol_versions();
        let mut client = client.expect("select versions").with_root_certificates(roots).with_no_client_auth();
        client.key_log = Arc::<Secrets>::clone(&secrets);
        let server = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let server = server.expect("select versions").with_no_client_auth();
        let server =
            server.with_single_cert(vec![identity.cert.der().clone()], key).expect("set certificate");
        let name = "peer".try_into().expect("parse name");
        let mut client =
            Connection::from(ClientConnection::new(Arc::new(client), name).expect("start client"));
        let mut server = Connection::from(ServerConnection::new(Arc::new(server)).expect("start server"));
        input(&mut server, &output(&mut client)).expect("process ClientHello");
        input(&mut client, &output(&mut server)).expect("process ServerHello");
        input(&mut server, &output(&mut client)).expect("process Finished");

        let secret = |label| TrafficSecret::new(&secrets.0.lock().expect("lock secrets")[label], 0);
        let peer = if role == Role::Client { server } else { client };
        let session = Session {
            role,
            suite,
            client: secret("CLIENT_TRAFFIC_SECRET_0"),
            server: secret("SERVER_TRAFFIC_SECRET_0"),
            key_limit,
        };
        let (encryptor, decryptor) = session.into_halves().expect("derive keys");
        Self { encryptor, decryptor, peer }
    }

    /// Sends `content` to the peer in one record and returns the size of any KeyUpdate before it.
    fn send(&mut self, content: &[u8]) -> usize {
        let update = self.encryptor.key_update().expect("update key").map_or(Vec::new(), Vec::from);
        let mut record = [&[0; HEADER_BYTES], content, &[0; TRAILER_BYTES]].concat();
        self.encryptor.encrypt(&mut record).expect("encrypt record");
        assert_eq!(input(&mut self.peer, &[&update[..], &record].concat()).as_deref(), Ok(content));
        update.len()
    }

    /// Receives the peer's output in pieces that do not align with records.
    fn receive(&mut self) -> Vec<u8> {
        let mut buffer = Vec::new();
        let mut content = Vec::new();
        for piece in output(&mut self.peer).chunks(33_001) {
            buffer.extend(piece);
            let decrypted = self.decryptor.decrypt_all(&mut buffer);
            content.extend(buffer.drain(..decrypted.record_bytes).take(decrypted.content_bytes));
        }
        content
    }
}

fn pairs(key_limit: KeyLimit) -> impl Iterator<Item = Pair> {
    let suites = [CipherSuite::Aes128GcmSha256, CipherSuite::Aes256GcmSha384];
    [Role::Client, Role::Server]
        .into_iter()
        .flat_map(move |role| suites.map(|suite| Pair::new(role, suite, key_limit)))
}

#[test]
fn data_is_exchanged_in_both_roles_with_both_suites() {
    let data: Vec<u8> = (0..60_000_u32).map(|index| (index % 251) as u8).collect();
    for mut pair in pairs(KeyLimit::STANDARD) {
        for len in [1, 15, 16, 4096, CONTENT_BYTES_MAX] {
            assert_eq!(pair.send(&data[..len]), 0);
        }
        pair.peer.writer().write_all(&data).expect("write data");
        assert_eq!(pair.receive(), data);
        assert!(
            pair.encryptor.encrypt(&mut [0; HEADER_BYTES + CONTENT_BYTES_MAX + 1 + TRAILER_BYTES]).is_err()
        );
    }
}

#[test]
fn key_is_updated_at_its_limit() {
    for mut pair in pairs(KeyLimit(512)) {
        let updates = [(); 5].map(|()| pair.send(&[1; 4096]));
        assert_eq!(updates, [0, 0, KEY_UPDATE_BYTES, 0, KEY_UPDATE_BYTES]);
    }
}

#[test]
fn key_update_of_the_peer_is_applied_and_answered_once() {
    for mut pair in pairs(KeyLimit::STANDARD) {
        pair.peer.writer().write_all(b"old, ").expect("write data");
        pair.peer.refresh_traffic_keys().expect("send KeyUpdate");
        pair.peer.writer().write_all(b"new").expect("write data");
        assert_eq!(pair.receive(), b"old, new");
        assert_eq!(pair.send(b"first"), KEY_UPDATE_BYTES);
        assert_eq!(pair.send(b"second"), 0);
    }
}

#[test]
fn close_notify_ends_the_stream_after_its_data() {
    for mut pair in pairs(KeyLimit::STANDARD) {
        pair.peer.writer().write_all(b"last").expect("write data");
        pair.peer.send_close_notify();
        assert_eq!(pair.receive(), b"last".to_vec());
        assert_eq!(pair.decryptor.failure(), Some(TlsError::Closed));
        input(&mut pair.peer, &pair.encryptor.close().expect("close_notify")).expect("process close_notify");
        assert!(pair.peer.process_new_packets().expect("query state").peer_has_closed());
        assert!(pair.encryptor.close().is_none() && pair.encryptor.encrypt(&mut [0; 64]).is_err());
    }
}

#[test]
fn modified_records_are_reported_with_alerts() {
    let forged = || [&[23, 3, 3, 0, 32][..], &[0; 32]].concat();
    for mut pair in pairs(KeyLimit::STANDARD) {
        assert_eq!(pair.decryptor.decrypt(&mut forged()), Err(TlsError::BadRecordMac));
        let received = input(&mut pair.peer, &pair.encryptor.close().expect("alert"));
        assert_eq!(received, Err(rustls::Error::AlertReceived(AlertDescription::BadRecordMac)));
    }
    for mut pair in pairs(KeyLimit::STANDARD) {
        input(&mut pair.peer, &forged()).expect_err("record is forged");
        assert!(pair.receive().is_empty());
        assert_eq!(pair.decryptor.failure(), Some(TlsError::Alert(20)));
        assert_eq!(pair.encryptor.close(), None);
    }
}
