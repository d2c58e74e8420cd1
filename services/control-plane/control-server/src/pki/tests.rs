//! Tests authentication with real handshakes, across rotations and removals.

use std::time::{Duration, SystemTime};

use ashlar_control::State;
use ashlar_control::cluster::ControlMember;
use ashlar_control::ids::MemberId;
use ashlar_control::pki::{CaGeneration, CertificateAuthority, Holdings, MemberKey};
use ashlar_proto::SERVER_NAME;
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{PrivateKeyDer, ServerName};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{CipherSuite, RootCertStore};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use uuid::Uuid;

use super::authority::{CaKey, EARLIER_CAS_MAX};
use super::trust::Trust;
use super::*;

type Chain = Vec<CertificateDer<'static>>;

fn disk(number: u64) -> DiskId {
    DiskId(Uuid::from_u128(number.into()))
}

fn generate_cas(count: usize) -> Vec<CaKey> {
    let generate = |number| CaKey::generate().expect("generate CA").with_generation(CaGeneration(number));
    (1..).map(generate).take(count).collect()
}

/// Returns the keyring of a node that trusts only `ca`, which has signed its certificate.
fn node(number: u64, ca: &CaKey, signer_keys: &[CaKey]) -> Keyring {
    let mut keyring = Keyring::generate(Uuid::nil(), disk(number)).expect("generate key");
    let key = PublicKey::of(&keyring.node_key).expect("parse key");
    let signed = ca.sign(&key, &[], signer_keys, SystemTime::now()).expect("sign key");
    keyring.enroll(&ca.certificate, ca.generation, signed);
    keyring
}

fn chain(keyring: &Keyring) -> Chain {
    let pem = &keyring.certificate.as_ref().expect("node has a certificate").chain;
    CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<_, _>>().expect("parse chain")
}

/// Returns a state that trusts `ca`, and in which `members` have registered their keys.
fn state(ca: &CaKey, members: &[&Keyring]) -> State {
    let mut state = State::new(Uuid::nil());
    let trusted = CertificateAuthority { certificate: ca.certificate.clone(), ..Default::default() };
    state.certificate_authorities.insert(ca.generation, trusted);
    for (id, keyring) in (1..).zip(members) {
        state.members.insert(MemberId(id), ControlMember::new(keyring.disk, String::new()));
        let fingerprint = PublicKey::of(&keyring.node_key).expect("parse key").fingerprint();
        state.member_keys.insert(keyring.disk, MemberKey { fingerprint, holdings: Holdings::default() });
    }
    state
}

fn pki(keyring: &Keyring) -> Pki {
    Pki::from_keyring(keyring.clone()).expect("build TLS configurations")
}

/// Returns the cipher suite of a handshake, or `None` if `client` rejects `server`.
async fn handshake(client: impl Into<Arc<ClientConfig>>, server: &Keyring) -> Option<CipherSuite> {
    let (client_io, server_io) = tokio::io::duplex(1 << 16);
    let name = ServerName::try_from(SERVER_NAME).expect("parse server name");
    let client = TlsConnector::from(client.into()).connect(name, client_io);
    let server = TlsAcceptor::from(pki(server).server().expect("node has a certificate")).accept(server_io);
    let (client_result, _server_result) = tokio::join!(client, server);
    let stream = client_result.ok()?;
    Some(stream.get_ref().1.negotiated_cipher_suite()?.suite())
}

async fn accepts(client: impl Into<Arc<ClientConfig>>, server: &Keyring) -> bool {
    handshake(client, server).await.is_some()
}

fn der(ca: &CaKey) -> CertificateDer<'static> {
    CertificateDer::from_pem_slice(ca.certificate.as_bytes()).expect("parse CA")
}

/// Returns the configuration of an API client, which uses the standard verifier.
fn api_client(ca: &CaKey) -> ClientConfig {
    let mut roots = RootCertStore::empty();
    roots.add(der(ca)).expect("add CA");
    let builder =
        ClientConfig::builder_with_provider(crypto::provider()).with_safe_default_protocol_versions();
    builder.expect("select TLS versions").with_root_certificates(roots).with_no_client_auth()
}

/// Presents the certificate of `owner`, and signs with the key of `signer`.
fn presenting(owner: &Keyring, signer: &Keyring) -> Arc<SingleCertAndKey> {
    let key = PrivateKeyDer::from_pem_slice(signer.node_key.0.as_bytes()).expect("parse key");
    let key = crypto::provider().key_provider.load_private_key(key).expect("load key");
    Arc::new(CertifiedKey::new(chain(owner), key).into())
}

/// Certificates are public, and the verifier is our own. The API identifies its clients with the same one.
#[tokio::test]
async fn certificate_is_useless_without_its_key() {
    let ca = &generate_cas(1)[0];
    let [first, second, thief] = [1, 2, 3].map(|number| node(number, ca, &[]));
    let succeeds = async |client_signer: &Keyring, server_signer: &Keyring| {
        let client = pki(&first).client(WorkClass::Failover).expect("node has a certificate");
        let mut client = Arc::unwrap_or_clone(client);
        client.client_auth_cert_resolver = presenting(&first, client_signer);
        let mut server = Arc::unwrap_or_clone(pki(&second).server().expect("node has a certificate"));
        server.cert_resolver = presenting(&second, server_signer);
        let (client_io, server_io) = tokio::io::duplex(1 << 16);
        let name = ServerName::try_from(SERVER_NAME).expect("parse server name");
        let client = TlsConnector::from(Arc::new(client)).connect(name, client_io);
        let server = TlsAcceptor::from(Arc::new(server)).accept(server_io);
        let (client_result, server_result) = tokio::join!(client, server);
        client_result.is_ok() && server_result.is_ok()
    };
    assert!(succeeds(&first, &second).await);
    assert!(!succeeds(&thief, &second).await, "the server accepts a copied certificate");
    assert!(!succeeds(&first, &thief).await, "the client accepts a copied certificate");
}

#[tokio::test]
async fn only_data_links_use_aes_128() {
    let ca = &generate_cas(1)[0];
    let server = node(1, ca, &[]);
    let client = pki(&node(2, ca, &[]));
    let link = client.link().expect("node has a certificate");
    let member = client.client(WorkClass::Failover).expect("node has a certificate");
    assert_eq!(handshake(link, &server).await, Some(CipherSuite::TLS13_AES_128_GCM_SHA256));
    assert_eq!(handshake(member, &server).await, Some(CipherSuite::TLS13_AES_256_GCM_SHA384));
    assert_eq!(handshake(api_client(ca), &server).await, Some(CipherSuite::TLS13_AES_256_GCM_SHA384));
}

#[tokio::test]
async fn clients_tokens_and_stopped_nodes_follow_rotations() {
    let cas = generate_cas(EARLIER_CAS_MAX + 2);
    let mut signer = node(9, &cas[0], &[]);
    signer.add_ca_keys(cas.clone());
    let server = node(1, &cas[EARLIER_CAS_MAX + 1], &signer.ca_keys);
    for (index, ca) in cas.iter().enumerate() {
        let joining = join_config(&fingerprint(&der(ca))).expect("build configuration");
        let stopped = pki(&node(2, ca, &[])).client(WorkClass::Failover).expect("node has a certificate");
        let accepted = [
            accepts(api_client(ca), &server).await,
            accepts(joining, &server).await,
            accepts(stopped, &server).await,
        ];
        // Only the oldest CA is more than `EARLIER_CAS_MAX` rotations behind the server.
        assert_eq!(accepted, [index > 0; 3], "CA {}", ca.generation);
    }
}

#[tokio::test]
async fn retired_ca_admits_only_registered_keys() {
    let cas = generate_cas(2);
    // The signer of the old certificates already has the new key.
    let [was_down, forged] = [2, 3].map(|number| node(number, &cas[0], &cas));
    let mut local = node(1, &cas[1], &cas);
    let just_joined = node(4, &cas[1], &cas);
    local.follow(&state(&cas[1], &[&local, &was_down]));
    let client = pki(&local).client(WorkClass::Failover).expect("node has a certificate");
    for (peer, is_member) in [(&was_down, true), (&just_joined, true), (&forged, false)] {
        assert_eq!(local.trust.authenticate(&chain(peer)).is_ok(), is_member);
        assert_eq!(accepts(Arc::clone(&client), peer).await, is_member);
    }
    assert!(!accepts(api_client(&cas[1]), &forged).await);
    // The new CA's certificates are public, so presenting them proves nothing.
    let padded = [chain(&forged), chain(&local)].concat();
    assert_eq!(local.trust.authenticate(&padded), Err(PeerError::Untrusted));
}

#[test]
fn ca_key_does_not_allow_acting_as_a_registered_member() {
    let cas = generate_cas(1);
    let [first, second, forged] = [1, 2, 2].map(|number| node(number, &cas[0], &[]));
    let trust = Trust::from_state(&state(&cas[0], &[&first, &second]));
    let claim = |peer: &Keyring| {
        trust.check_claim(&trust.authenticate(&chain(peer)).expect("authenticate peer"), disk(2))
    };
    assert_eq!(claim(&first), Err(PeerError::WrongMember));
    assert_eq!(claim(&second), Ok(()));
    assert_eq!(claim(&forged), Err(PeerError::WrongMember));
}

#[tokio::test]
async fn removal_closes_connections_even_if_the_keyring_cannot_be_saved() {
    let cas = generate_cas(1);
    let [mut local, staying, removed] = [1, 2, 3].map(|number| node(number, &cas[0], &[]));
    let mut state = state(&cas[0], &[&local, &staying, &removed]);
    local.follow(&state);
    let local = Arc::new(Pki { directory: "/dev/null/control".into(), ..pki(&local) });
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind listener");
    let connect = async |peer| {
        let remote = TcpStream::connect(listener.local_addr().expect("get address")).await.expect("connect");
        let (socket, _) = listener.accept().await.expect("accept connection");
        local.admit(Some(&chain(peer)), &socket, Closing::Immediate).map(|guard| (remote, socket, guard))
    };
    let (_kept_remote, kept_socket, _kept_guard) = connect(&staying).await.expect("admit");
    let (mut closed_remote, _closed_socket, _closed_guard) = connect(&removed).await.expect("admit");

    let before = state.clone();
    state.members.remove(&MemberId(3));
    state.revision.advance();
    local
        .update(disk(1), move |keyring| keyring.follow(&state))
        .await
        .expect_err("no directory can be created");
    assert_eq!(closed_remote.read(&mut [0]).await.expect("read from closed connection"), 0);
    kept_socket.writable().await.expect("wait for the socket");
    kept_socket.try_write(b"x").expect("the other connection is open");

    local
        .update(disk(1), move |keyring| keyring.follow(&before))
        .await
        .expect("an older state changes nothing");
    assert_eq!(connect(&removed).await.expect_err("refuse").kind(), io::ErrorKind::PermissionDenied);
}

/// Returns the key of `sender`, and the report that it sends once it has applied `state`.
fn report(sender: &Keyring, state: &State) -> (String, TrustReport) {
    (PublicKey::of(&sender.node_key).expect("parse key").fingerprint(), Trust::from_state(state).report())
}

fn without_members(state: &State, ids: &[u64]) -> State {
    let mut state = state.clone();
    for id in ids {
        state.members.remove(&MemberId(*id));
    }
    state
}

fn check(local: &Pki, peer: &Keyring) -> Result<(), PeerError> {
    local.check(&local.identify(Some(&chain(peer))).expect("identify peer"))
}

#[test]
fn stale_member_refuses_a_reported_removal_and_the_retired_ca() {
    let cas = generate_cas(2);
    let [mut stale, honest, removed, forged] = [1, 2, 3, 9].map(|number| node(number, &cas[0], &[]));
    let joined = node(4, &cas[1], &cas);
    let before = state(&cas[0], &[&stale, &honest, &removed]);
    stale.follow(&before);
    let local = pki(&stale);
    let verdicts = || [&honest, &joined, &removed, &forged].map(|peer| check(&local, peer));
    local.add_reports([report(&honest, &before), report(&forged, &without_members(&before, &[2]))].into());
    assert_eq!(
        verdicts(),
        [Ok(()); 4],
        "reports with nothing new, or from unregistered keys, have no effect"
    );

    let after = without_members(&state(&cas[1], &[&stale, &honest, &removed, &joined]), &[3]);
    let false_state = state(&cas[1], &[&stale, &honest, &removed, &forged]);
    local.add_reports([report(&honest, &after), report(&removed, &false_state)].into());
    let disputed = Err(PeerError::Disputed);
    assert_eq!(verdicts(), [Ok(()), Ok(()), disputed, disputed], "honest, joined, removed, forged");

    // A member that went down between the removal and the retirement of the CA.
    stale.follow(&without_members(&before, &[3]));
    let local = pki(&stale);
    local.add_reports([report(&honest, &after)].into());
    assert_eq!([&joined, &forged].map(|peer| check(&local, peer)), [Ok(()), disputed], "joined, forged");
}

#[test]
fn false_report_admits_no_removed_node_and_is_outvoted() {
    let cas = generate_cas(1);
    let [mut stale, first, second, removed] = [1, 2, 3, 4].map(|number| node(number, &cas[0], &[]));
    let before = state(&cas[0], &[&stale, &first, &second, &removed]);
    stale.follow(&before);
    let local = pki(&stale);
    let after = without_members(&before, &[4]);
    let verdicts = || [&first, &second, &removed].map(|peer| check(&local, peer));
    let disputed = Err(PeerError::Disputed);
    local.add_reports([report(&first, &after), report(&removed, &without_members(&before, &[2, 3]))].into());
    assert_eq!(verdicts(), [disputed; 3], "one report against another");
    local.add_reports([report(&second, &after)].into());
    assert_eq!(verdicts(), [Ok(()), Ok(()), disputed], "two reports against one");
}

#[test]
fn keyring_is_created_once_and_never_prints_its_keys() {
    let directory = tempfile::tempdir().expect("create temp directory");
    let open = || Keyring::open(directory.path(), Uuid::from_u128(7), disk(1)).expect("open keyring");
    let keyring = open();
    assert_eq!(open(), keyring);
    assert!(!format!("{keyring:?}").contains("PRIVATE KEY"));
}

#[test]
fn certificate_is_renewed_after_a_day_a_clock_jump_or_a_change_of_names() {
    let keyring = node(1, &generate_cas(1)[0], &[]);
    let now = SystemTime::now();
    let day = Duration::from_hours(24);
    assert!(keyring.is_renewal_due(&[], now - day));
    assert!(!keyring.is_renewal_due(&[], now));
    assert!(keyring.is_renewal_due(&[], now + day));
    assert!(keyring.is_renewal_due(&["moved.example".to_owned()], now));
}
