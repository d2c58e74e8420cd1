//! Tests of failures during the handshake and Connect.

use super::*;

fn handshake_fails(
    config: HostConfig,
    respond: impl FnOnce(&mut PeerConnection) -> Vec<u8> + Send + 'static,
) -> HostError {
    let script = move |wire: &mut PeerConnection| {
        wire.read_exact(128);
        let bytes = respond(wire);
        wire.send(&bytes);
        wire.read_to_end();
    };
    let (address, peer) = listen_raw(PeerConfig::default(), script);
    let error = connect_fails(address, config);
    peer.join().expect("peer script passes");
    error
}

fn connect_fails(address: SocketAddr, config: HostConfig) -> HostError {
    on_core(move || async move {
        Controller::connect(address, &subsystem(), &config).await.expect_err("connect should fail")
    })
}

#[test]
fn invalid_icresp_is_rejected() {
    let cases: [(usize, u8, &str); 7] = [
        (0, 5, "PDU-Type"),
        (4, 127, "PLEN"),
        (8, 1, "PFV"),
        (10, 32, "CPDA"),
        (11, 1, "DGST"),
        (12, 2, "MAXH2CDATA"),
        (13, 0x0f, "MAXH2CDATA"),
    ];
    for (offset, value, name) in cases {
        let error = handshake_fails(config(), move |wire| {
            let mut response = wire.ic_resp(0);
            response[offset] = value;
            response
        });
        let HostError::ConnectionLost {
            cause: DisconnectReason::Protocol(ProtocolError::IcResp { field, .. }),
            ..
        } = error
        else {
            panic!("byte {offset} = {value}: {error}");
        };
        assert_eq!(field, name);
    }
}

#[test]
fn icresp_without_requested_digest_is_rejected() {
    let with_digest = HostConfig { data_digest: DigestUse::On, ..config() };
    let error = handshake_fails(with_digest, |wire| wire.ic_resp(0));
    assert!(error.to_string().contains("DGST"), "{error}");
}

#[test]
fn terminated_handshake_reports_reason() {
    let error = handshake_fails(config(), |wire| wire.termination(6, 8));
    let HostError::ConnectionLost { cause: DisconnectReason::Terminated { reason, .. }, .. } = error else {
        panic!("{error}");
    };
    assert_eq!(reason, Some(FatalErrorStatus::UnsupportedParameter));
}

#[test]
fn handshake_with_unresponsive_peer_times_out() {
    let config = HostConfig { admin_timeout: Duration::from_millis(200), ..config() };
    let error = handshake_fails(config, |_| Vec::new());
    assert!(matches!(error, HostError::TimedOut { .. }), "{error}");
    assert!(error.to_string().contains("127.0.0.1:"), "{error}");
}

#[test]
fn connection_error_includes_address() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("bind listener");
    let address = listener.local_addr().expect("get local address");
    drop(listener);
    let error = connect_fails(address, config());
    assert!(error.to_string().contains(&address.to_string()), "{error}");
}

#[test]
fn rejected_connect_reports_status_and_parameter() {
    let script = |wire: &mut PeerConnection| {
        wire.read_exact(128);
        let response = wire.ic_resp(0);
        wire.send(&response);
        let command = wire.command();
        let response = wire.response(
            command.cid(),
            256 | 1 << 16,
            0,
            Status::CONNECT_INVALID_PARAMETERS.code() | 1 << 14,
        );
        wire.send(&response);
        wire.read_to_end();
    };
    let (address, peer) = listen_raw(PeerConfig::default(), script);
    let error = connect_fails(address, config());
    peer.join().expect("peer script passes");
    let HostError::Command(error) = error else { panic!("{error}") };
    assert_eq!(error.status(), Status::CONNECT_INVALID_PARAMETERS);
    assert_eq!(error.result, 256 | 1 << 16, "invalid parameter location");
}

#[test]
fn dropping_host_with_outstanding_command_leaks_nothing() {
    let (address, peer) = listen(PeerConfig::default(), |wire| {
        wire.command();
        wire.read_to_end();
    });
    on_core(move || async move {
        let controller =
            Controller::connect(address, &subsystem(), &config()).await.expect("connect controller");
        let queue = IoQueue::connect(&controller.connector(), Qid(1)).await.expect("connect I/O queue");
        let pending = queue
            .submit(ashlar_nvme::nvm::flush(ashlar_nvme::CommandId(0), NSID), Data::None)
            .await
            .expect("submit command");
        ashlar_reactor::yield_now().await;
        drop((queue, controller));
        assert!(pending.await.expect_err("connection should be lost").is_lost());
    });
    peer.join().expect("peer script passes");
}
