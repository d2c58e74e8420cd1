//! Tests of peer links: messages arrive intact, or the connection fails.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use std::io::Write;

use ashlar_io::{Dial, KEY_BYTES, Link, LinkKeys, World};
use ashlar_reactor::net::{Listener, Stream, StreamOptions};
use ashlar_reactor::world::{ReactorWorld, TcpDialer, TcpLink};
use ashlar_reactor::{Cores, CoresConfig};

const DRAIN: Duration = Duration::from_secs(20);

/// Runs `test` on a core, with a listener.
fn run(test: impl AsyncFnOnce(Listener) + Send + 'static) {
    let work = move || async move {
        let any: SocketAddr = "127.0.0.1:0".parse().expect("parse address");
        test(Listener::bind(&any).expect("bind listener")).await;
    };
    Cores::run_here(&CoresConfig::unpinned(1), DRAIN, work).expect("stop cores without leaks");
}

/// Returns both ends of an unencrypted link.
async fn pair(mut listener: Listener) -> (TcpLink, TcpLink) {
    let dial = TcpDialer { address: listener.local_address(), options: StreamOptions::default() };
    let client = dial.dial().await.expect("connect");
    (client, TcpLink::new(listener.accept().await.expect("accept")))
}

/// Returns both ends of an encrypted link.
async fn encrypted_pair(mut listener: Listener) -> (TcpLink, TcpLink) {
    let (client_key, server_key) = ([1; KEY_BYTES], [2; KEY_BYTES]);
    let stream = Stream::connect(&listener.local_address(), StreamOptions::default()).await;
    let client =
        TcpLink::encrypted(stream.expect("connect"), &LinkKeys { sent: client_key, received: server_key });
    let stream = listener.accept().await.expect("accept");
    let server = TcpLink::encrypted(stream, &LinkKeys { sent: server_key, received: client_key });
    (client.expect("initialize cipher"), server.expect("initialize cipher"))
}

#[test]
fn messages_arrive_intact_and_in_order() {
    check_delivery(pair);
}

#[test]
fn encrypted_messages_arrive_intact_and_in_order() {
    check_delivery(encrypted_pair);
}

fn check_delivery(pair: impl AsyncFnOnce(Listener) -> (TcpLink, TcpLink) + Send + 'static) {
    run(async |listener| {
        let (client, server) = pair(listener).await;
        // Far more than the socket buffers hold, so that sending and receiving must interleave.
        let count = 3000_usize;
        let sending = async {
            for number in 0..count {
                let header = vec![number as u8; number * 7 % 5000];
                let blocks = number % 4;
                let data = (blocks > 0).then(|| {
                    let mut buffer = ReactorWorld.spare_buffer(blocks);
                    buffer.fill(number as u8);
                    buffer.freeze()
                });
                client.send(&header, data).await.expect("send message");
            }
        };
        ashlar_reactor::spawn(async move {
            for number in 0..count {
                let message = server.receive().await.expect("receive message");
                assert_eq!(message.head, vec![number as u8; number * 7 % 5000]);
                let len = message.data.as_ref().map_or(0, |data| data.len());
                assert_eq!(len, number % 4 * 4096);
                assert!(message.data.iter().flat_map(|data| data.iter()).all(|byte| *byte == number as u8));
            }
            server.send(b"all", None).await.expect("send message");
            server.receive().await.expect_err("link should be closed");
        });
        sending.await;
        assert_eq!(client.receive().await.expect("receive response").head, b"all");
        client.close();
        assert!(client.send(b"late", None).await.is_err());
    });
}

/// Sends raw bytes to a link and returns the resulting error message.
fn receive_error(bytes: &'static [u8]) -> String {
    let (sender, receiver) = std::sync::mpsc::channel();
    run(async move |mut listener| {
        let address = listener.local_address();
        std::thread::spawn(move || {
            TcpStream::connect(address).and_then(|mut stream| stream.write_all(bytes))
        });
        let link = TcpLink::new(listener.accept().await.expect("accept"));
        sender.send(link.receive().await.expect_err("input should be rejected").0).expect("send result");
    });
    receiver.recv().expect("receive result")
}

#[test]
fn malformed_input_breaks_connection() {
    assert!(receive_error(b"GET / HTTP/1.1\r\nHost: ashlar\r\n\r\n").contains("invalid message length"));
    assert!(
        receive_error(&[1, 0, 0, 0, 0, 0, 0, 0, 9, 9, 9, 9, 0, 0, 0, 0, 5]).contains("checksum mismatch")
    );
    assert!(receive_error(&[0, 0, 0, 1, 0, 0, 0, 0]).contains("closed"));
}

/// Returns the wire bytes of an encrypted message with one data block.
fn encrypted_wire_bytes() -> Vec<u8> {
    let (sender, receiver) = std::sync::mpsc::channel();
    run(async move |mut listener| {
        let stream = Stream::connect(&listener.local_address(), StreamOptions::default()).await;
        let keys = LinkKeys { sent: [1; KEY_BYTES], received: [2; KEY_BYTES] };
        let client = TcpLink::encrypted(stream.expect("connect"), &keys).expect("initialize cipher");
        let server = listener.accept().await.expect("accept");
        let mut block = ReactorWorld.spare_buffer(1);
        block.fill(b's');
        client.send(b"secret", Some(block.freeze())).await.expect("send message");
        let mut seen = Vec::new();
        // Frame prefix, header with two tags, and the block.
        while seen.len() < 16 + 6 + 32 + 4096 {
            seen.extend_from_slice(&server.receive().await.expect("receive").expect("stream is open"));
        }
        sender.send(seen).expect("send result");
    });
    receiver.recv().expect("receive result")
}

/// Sends raw bytes to an encrypted link and returns the first message's header.
fn decrypt_header(bytes: Vec<u8>) -> Result<Vec<u8>, String> {
    let (sender, receiver) = std::sync::mpsc::channel();
    run(async move |mut listener| {
        let address = listener.local_address();
        std::thread::spawn(move || {
            TcpStream::connect(address).and_then(|mut stream| stream.write_all(&bytes))
        });
        let keys = LinkKeys { sent: [2; KEY_BYTES], received: [1; KEY_BYTES] };
        let stream = listener.accept().await.expect("accept");
        let link = TcpLink::encrypted(stream, &keys).expect("initialize cipher");
        let first = link.receive().await.map(|message| message.head).map_err(|error| error.0);
        // A replayed message must be rejected.
        assert!(link.receive().await.is_err());
        sender.send(first).expect("send result");
    });
    receiver.recv().expect("receive result")
}

#[test]
fn encryption_hides_content_and_detects_tampering() {
    let sent = encrypted_wire_bytes();
    assert!(!sent.windows(6).any(|window| window == b"secret" || window == b"ssssss"));
    assert_eq!(decrypt_header([&sent[..], &sent].concat()), Ok(b"secret".to_vec()));
    // Strip the data block and recompute the checksums, as an attacker could.
    let (lengths, header) = ([38_u32.to_le_bytes(), 0_u32.to_le_bytes()].concat(), &sent[16..16 + 38]);
    let crc = crc32c::crc32c_append(crc32c::crc32c(&lengths), header).to_le_bytes();
    let stripped = [&lengths[..], &crc, &[0; 4], header].concat();
    assert!(decrypt_header(stripped).is_err_and(|error| error.contains("authentication failed")));
}

#[test]
fn dial_error_includes_address() {
    let unused_address =
        TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr()).expect("a free port");
    run(async move |_| {
        let dial = TcpDialer { address: unused_address, options: StreamOptions::default() };
        let error = dial.dial().await.expect_err("connection should be refused");
        assert!(error.0.contains(&unused_address.to_string()), "{error}");
    });
}
