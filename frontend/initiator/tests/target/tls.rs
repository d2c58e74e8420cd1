//! Tests of TLS between the host and the real target.

use std::io::{Read, Write};
use std::net::TcpStream;

use ashlar_auth::dhchap::{Failure, Parties};
use ashlar_auth::tls::ClientHandshake;
use ashlar_auth::{DhchapKey, DhchapKeys, HostKeys, Requirement, SecurityPolicy, TlsCredential, TlsKey};
use ashlar_initiator::TlsMode;
use ashlar_nvme::Wire as _;
use ashlar_nvme::fabrics::{ConnectAttributes, ConnectCommand, ConnectData};
use ashlar_nvme::ids::Cntlid;

use super::*;

fn key() -> TlsKey {
    TlsKey::generate().expect("generate key")
}

fn with_key(key: &TlsKey) -> HostConfig {
    HostConfig { tls: TlsMode::Key(key.clone()), ..config() }
}

fn policy(keys: &[&TlsKey]) -> SecurityPolicy {
    let keys = HostKeys { tls: keys.iter().copied().cloned().collect(), ..HostKeys::default() };
    SecurityPolicy { hosts: [(config().host_nqn, Arc::new(keys))].into(), ..SecurityPolicy::default() }
}

fn failures(target: &Target<Memory>, reason: Failure) -> u64 {
    target.metrics().authentication.failed[&reason]
}

async fn connect(address: SocketAddr, config: &HostConfig) -> Result<Association, HostError> {
    Association::connect(address, &subsystem(), config).await
}

async fn assert_invalid_host(address: SocketAddr, config: &HostConfig) {
    let error = connect(address, config).await.expect_err("Connect is rejected");
    assert_eq!(error.status(), Some(Status::CONNECT_INVALID_HOST), "{error}");
}

#[test]
fn data_of_every_size_round_trips() {
    TargetFixture::start().with_host(|address, target| async move {
        let key = key();
        target.set_security(&subsystem(), policy(&[&key])).await.expect("set policy");
        for digests in [DigestUse::Off, DigestUse::On] {
            let config = HostConfig { header_digest: digests, data_digest: digests, ..with_key(&key) };
            retry_on_disconnect(async || {
                let association = connect(address, &config).await?;
                let queue = &association.queues[0];
                for blocks in [1, 4, 5, 33, 256] {
                    let data = pattern(blocks, blocks as usize * BLOCK);
                    queue.write(NSID, Lba(7), blocks, payload(&data), Fua::No).await?;
                    assert!(read(queue, 7, blocks).await? == data, "{blocks} blocks differ");
                }
                let connections = target.connections().await.expect("list connections");
                assert!(
                    !connections.is_empty() && connections.iter().all(|connection| connection.is_encrypted)
                );
                Ok(())
            })
            .await;
        }
        assert_eq!(failures(&target, Failure::TlsRecord), 0);
    });
}

#[test]
fn neither_side_falls_back_to_plaintext() {
    TargetFixture::start().with_host(|address, target| async move {
        let wrong = key();
        let key = key();
        let is_refused =
            async |key| matches!(connect(address, &with_key(key)).await, Err(HostError::Tls { .. }));
        assert!(is_refused(&key).await, "the target has no key");

        let listen = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let portal =
            Portal { listen, advertise: None, port_id: 2, discovery_only: false, tls: Requirement::Required };
        let strict = target.add_portal(portal).await.expect("add portal");
        assert_invalid_host(strict, &config()).await;

        let required = SecurityPolicy { tls: Requirement::Required, ..SecurityPolicy::default() };
        for policy in [required, policy(&[&key])] {
            target.set_security(&subsystem(), policy).await.expect("set policy");
            assert_invalid_host(address, &config()).await;
        }
        assert!(is_refused(&wrong).await);
        // The target counts a failed handshake after it has sent the alert.
        while failures(&target, Failure::TlsHandshake) < 2 {
            ashlar_reactor::sleep(Duration::from_millis(1)).await;
        }
        assert_eq!(failures(&target, Failure::TlsHandshake), 2);
        assert_eq!(failures(&target, Failure::TlsRequired), 3);
        retry_on_disconnect(async || connect(strict, &with_key(&key)).await).await;
    });
}

#[test]
fn removing_a_key_closes_only_its_connections() {
    TargetFixture::start().with_host(|address, target| async move {
        let old = key();
        let new = key();
        retry_on_disconnect(async || {
            target.set_security(&subsystem(), policy(&[&new, &old])).await.expect("set policy");
            let revoked = connect(address, &with_key(&old)).await?;
            let kept = connect(address, &with_key(&new)).await?;
            read(&revoked.queues[0], 0, 1).await?;
            target.set_security(&subsystem(), policy(&[&new])).await.expect("set policy");
            assert!(read(&revoked.queues[0], 0, 1).await.is_err_and(|error| error.is_lost()));
            read(&kept.queues[0], 0, 1).await
        })
        .await;
    });
}

#[test]
fn concatenation_encrypts_every_queue_until_the_host_key_is_removed() {
    TargetFixture::start().with_host(|address, target| async move {
        let host = DhchapKey::generate().expect("generate key");
        let controller = DhchapKey::generate().expect("generate key");
        let other = DhchapKey::generate().expect("generate key");
        let set_policy = async |dhchap: &[DhchapKeys], tls_keys: &[TlsKey], tls| {
            let keys = Arc::new(HostKeys { dhchap: dhchap.to_vec(), tls: tls_keys.to_vec() });
            let policy = SecurityPolicy {
                tls,
                hosts: [(config().host_nqn, keys)].into(),
                ..SecurityPolicy::default()
            };
            target.set_security(&subsystem(), policy).await.expect("set policy");
        };
        let with_keys = |keys: &DhchapKeys, tls| HostConfig { dhchap: Some(keys.clone()), tls, ..config() };
        let one_way = [DhchapKeys { host: host.clone(), controller: None }];
        let both_ways = [DhchapKeys { host, controller: Some(controller) }];
        let replaced = [DhchapKeys { host: other, controller: None }];
        let concatenating = with_keys(&one_way[0], TlsMode::Concatenation);
        assert!(matches!(connect(address, &concatenating).await, Err(HostError::ConcatenationUnavailable)));

        for (keys, tls, next) in
            [(&one_way, Requirement::Optional, &[][..]), (&both_ways, Requirement::Required, &replaced)]
        {
            retry_on_disconnect(async || {
                set_policy(keys, &[], tls).await;
                let association = connect(address, &with_keys(&keys[0], TlsMode::Concatenation)).await?;
                read(&association.queues[0], 0, 1).await?;
                let connections = target.connections().await.expect("list connections");
                assert!(matches!(&connections[..], [only] if only.is_encrypted && only.is_authenticated));
                set_policy(next, &[], tls).await;
                assert!(read(&association.queues[0], 0, 1).await.is_err_and(|error| error.is_lost()));
                Ok(())
            })
            .await;
        }
        assert!(matches!(connect(address, &concatenating).await, Err(HostError::Authentication(_))));
        let plaintext = with_keys(&replaced[0], TlsMode::Off);
        assert!(matches!(connect(address, &plaintext).await, Err(HostError::ConcatenationRequired)));
        // A generated key cannot stand in for a configured one.
        set_policy(&one_way, &[key()], Requirement::Optional).await;
        assert_invalid_host(address, &concatenating).await;
    });
}

/// Sends the Connect of I/O queue 1 without TLS, and returns the status code type and status code of the response.
fn connect_plaintext_queue(address: SocketAddr, cntlid: Cntlid) -> u16 {
    let mut stream = TcpStream::connect(address).expect("connect");
    let mut response = [0; 128];
    let icreq = [&[0, 0, 128, 0, 128][..], &[0; 123]].concat();
    stream.write_all(&icreq).and_then(|()| stream.read_exact(&mut response)).expect("initialize");
    let capsule_header = [4, 0, 72, 72, 72, 4, 0, 0];
    let command = ConnectCommand::new(CommandId(0), Qid(1), 3, ConnectAttributes(0), 0);
    let data = ConnectData::new(config().host_id, cntlid, &subsystem(), &config().host_nqn);
    stream.write_all(&[&capsule_header, command.bytes(), data.bytes()].concat()).expect("send Connect");
    stream.read_exact(&mut response[..24]).expect("receive response");
    (u16::from_le_bytes([response[22], response[23]]) >> 1) & 0x7FF
}

#[test]
fn controller_with_tls_refuses_plaintext_io_queues() {
    const CONNECT_INVALID_PARAMETERS: u16 = 0x182;
    TargetFixture::start().with_host(|address, target| async move {
        let keys = DhchapKeys { host: DhchapKey::generate().expect("generate key"), controller: None };
        let host_keys = Arc::new(HostKeys { dhchap: vec![keys.clone()], ..HostKeys::default() });
        let policy = SecurityPolicy { hosts: [(config().host_nqn, host_keys)].into(), ..Default::default() };
        target.set_security(&subsystem(), policy).await.expect("set policy");
        for (tls, expected) in [(TlsMode::Off, 0), (TlsMode::Concatenation, CONNECT_INVALID_PARAMETERS)] {
            let config = HostConfig { dhchap: Some(keys.clone()), tls, ..config() };
            let controller =
                retry_on_disconnect(async || Controller::connect(address, &subsystem(), &config).await).await;
            assert_eq!(connect_plaintext_queue(address, controller.info().cntlid), expected);
        }
    });
}

/// Listens for one plaintext connection and forwards it over TLS, with a PSK identity of the caller's choice.
async fn tunnel(address: SocketAddr, key: &TlsKey, identity: Parties) -> SocketAddr {
    use ashlar_reactor::net::{Gather, Listener, MaybeTlsStream, Stream, StreamOptions};

    async fn forward(from: &MaybeTlsStream, to: &MaybeTlsStream) {
        while let Ok(Some(bytes)) = from.receive().await {
            let mut gather = Box::<Gather>::default();
            gather.header(bytes.len()).expect("append to gather").copy_from_slice(&bytes);
            let (sent, _) = to.send(gather).await;
            sent.expect("forward bytes");
        }
    }
    let stream = Stream::connect(&address, StreamOptions::default()).await.expect("connect");
    let mut handshake =
        ClientHandshake::new(&TlsCredential::Configured(key.clone()), &identity).expect("start handshake");
    let mut record = Vec::new();
    let session = loop {
        let step = handshake.step(&record);
        stream.send_bytes(&step.output).await.expect("send records");
        match step.result.expect("continue handshake") {
            Some(session) => break session,
            None => record = stream.receive_tls_record(Vec::new()).await.expect("receive record"),
        }
    };
    let outer = MaybeTlsStream::encrypted(stream, session).expect("derive keys");
    let mut listener = Listener::bind(&(Ipv4Addr::LOCALHOST, 0).into()).expect("bind listener");
    let entrance = listener.local_address();
    ashlar_reactor::spawn(async move {
        let inner = MaybeTlsStream::plaintext(listener.accept().await.expect("accept"));
        let _ = ashlar_reactor::first(forward(&inner, &outer), forward(&outer, &inner)).await;
    });
    entrance
}

#[test]
fn connect_must_name_the_host_and_subsystem_of_the_psk_identity() {
    TargetFixture::start().with_host(|address, target| async move {
        let key = key();
        let other = Nqn::parse("nqn.2014-08.org.example:other").expect("parse NQN");
        // The key is valid for both hosts and both subsystems, so only the identity can cause the rejection.
        let mut policy = policy(&[&key]);
        policy.hosts.insert(other.clone(), Arc::clone(&policy.hosts[&config().host_nqn]));
        for subsystem in [subsystem(), Nqn::discovery()] {
            target.set_security(&subsystem, policy.clone()).await.expect("set policy");
        }
        for (host, subsystem) in [(other, subsystem()), (config().host_nqn, Nqn::discovery())] {
            assert_invalid_host(tunnel(address, &key, Parties { host, subsystem }).await, &config()).await;
        }
        assert_eq!(failures(&target, Failure::TlsIdentity), 2);
    });
}

#[test]
fn thousand_failing_handshakes_do_not_disturb_an_established_host() {
    const HANDSHAKES: u64 = 1000;
    TargetFixture::start().with_host(|address, target| async move {
        let key = key();
        target.set_security(&subsystem(), policy(&[&key])).await.expect("set policy");
        let identity = Parties { host: config().host_nqn, subsystem: subsystem() };
        let mut hello = ClientHandshake::new(&TlsCredential::Configured(key.clone()), &identity)
            .expect("start handshake")
            .step(&[])
            .output;
        // The ClientHello ends with the binder, which proves knowledge of the key.
        *hello.last_mut().expect("ClientHello is not empty") ^= 1;
        retry_on_disconnect(async || {
            let association = connect(address, &with_key(&key)).await?;
            let hello = hello.clone();
            let before = failures(&target, Failure::TlsHandshake);
            let flood = std::thread::spawn(move || {
                for _ in 0..HANDSHAKES {
                    let mut stream = TcpStream::connect(address).expect("connect");
                    let mut reply = Vec::new();
                    stream.write_all(&hello).and_then(|()| stream.read_to_end(&mut reply)).expect("exchange");
                    assert_eq!(reply.first(), Some(&21), "expected an alert");
                }
            });
            let mut result = Ok(Vec::new());
            while !flood.is_finished() {
                result = result.and(read(&association.queues[0], 0, 1).await);
                ashlar_reactor::sleep(Duration::from_millis(1)).await;
            }
            flood.join().expect("join flood");
            assert_eq!(failures(&target, Failure::TlsHandshake) - before, HANDSHAKES);
            result
        })
        .await;
    });
}
