//! Tests of peer links: messages arrive intact, or the connection fails.

use std::cell::Cell;
use std::io::Write;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use ashlar_io::{Dial, Link, World};
use ashlar_reactor::net::{Gather, Listener, MaybeTlsStream, Stream, StreamOptions};
use ashlar_reactor::sync::first;
use ashlar_reactor::world::{ReactorWorld, TcpDialer, TcpLink};
use ashlar_reactor::{Cores, CoresConfig, IoBuf};
use ashlar_tls::{CipherSuite, HEADER_BYTES, KeyLimit, Role, Session, TRAILER_BYTES, TrafficSecret};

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

/// Returns one side of a session whose keys are updated after every MiB.
fn session(role: Role) -> Session {
    let client = TrafficSecret::new(&[1; 48], 0);
    let server = TrafficSecret::new(&[2; 48], 0);
    Session { role, suite: CipherSuite::Aes256GcmSha384, client, server, key_limit: KeyLimit(1 << 16) }
}

async fn streams(mut listener: Listener) -> (Stream, Stream) {
    let client = Stream::connect(&listener.local_address(), StreamOptions::default()).await;
    (client.expect("connect"), listener.accept().await.expect("accept"))
}

/// Returns both ends of an encrypted link.
async fn encrypted_pair(listener: Listener) -> (TcpLink, TcpLink) {
    let (client, server) = streams(listener).await;
    let link = |stream, role| TcpLink::encrypted(stream, session(role)).expect("derive keys");
    (link(client, Role::Client), link(server, Role::Server))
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
        // One header is larger than a batch.
        let header_bytes = |number| if number == 1000 { 3 << 20 } else { number * 7 % 5000 };
        let sending = async {
            for number in 0..count {
                let header = vec![number as u8; header_bytes(number)];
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
                let mut header = vec![1];
                let reports = Cell::new(0);
                let report = || reports.update(|count| count + 1);
                let data = server.receive_with_progress(&mut header, report).await.expect("receive message");
                assert_eq!(header, vec![number as u8; header_bytes(number)]);
                assert!(reports.get() >= header.len() >> 20, "no receive takes more than 1 MiB");
                let len = data.as_ref().map_or(0, |data| data.len());
                assert_eq!(len, number % 4 * 4096);
                assert!(data.iter().flat_map(|data| data.iter()).all(|byte| *byte == number as u8));
            }
            server.send(b"all", None).await.expect("send message");
            server.receive(&mut Vec::new()).await.expect_err("link should be closed");
        });
        sending.await;
        let mut header = Vec::new();
        client.receive(&mut header).await.expect("receive response");
        assert_eq!(header, b"all");
        client.close();
        assert!(client.send(b"late", None).await.is_err());
    });
}

/// Sends raw bytes to a link and returns the resulting error message.
fn receive_error(bytes: &[u8]) -> String {
    let bytes = bytes.to_vec();
    let (sender, receiver) = std::sync::mpsc::channel();
    run(async move |mut listener| {
        let address = listener.local_address();
        std::thread::spawn(move || {
            TcpStream::connect(address).and_then(|mut stream| stream.write_all(&bytes))
        });
        let link = TcpLink::new(listener.accept().await.expect("accept"));
        sender
            .send(link.receive(&mut Vec::new()).await.expect_err("input should be rejected").to_string())
            .expect("send result");
    });
    receiver.recv().expect("receive result")
}

#[test]
fn malformed_input_breaks_connection() {
    assert!(receive_error(b"GET / HTTP/1.1\r\nHost: ashlar\r\n\r\n").contains("invalid record length"));
    assert!(receive_error(&[0; 8]).contains("invalid record length"));
    assert!(receive_error(&[1, 0, 0, 0, 5, 9, 9, 9, 9]).contains("checksum mismatch"));
    assert!(receive_error(&[0, 1, 0, 0, 5]).contains("closed"));
    let message_error = |header_bytes: u32, data_bytes: u32| {
        let content = [header_bytes.to_le_bytes(), data_bytes.to_le_bytes()].concat();
        receive_error(&[&[8, 0, 0, 0], &content[..], &crc32c::crc32c(&content).to_le_bytes()].concat())
    };
    for (header_bytes, data_bytes) in [(u32::MAX, 0), (0, 1 << 30), (0, 512)] {
        assert!(message_error(header_bytes, data_bytes).contains("invalid message length"));
    }
    assert!(message_error(1 << 24, 0).contains("closed"));
}

#[test]
fn sender_waits_while_the_batch_is_full() {
    run(async |listener| {
        let (client, _server) = pair(listener).await;
        let mut queued = 0;
        while first(client.send(&[0; 1024], None), async {}).await.is_ok() {
            queued += 1;
            assert!(queued < 1024, "send queue is unbounded");
        }
    });
}

#[test]
fn messages_queued_together_share_one_record() {
    let [high, low] = ((3 * MESSAGE_BYTES + TRAILER_BYTES) as u16).to_be_bytes();
    assert_eq!(encrypted_wire_bytes(3)[..HEADER_BYTES], [23, 3, 3, high, low]);
}

/// Size of a message of [`encrypted_wire_bytes`]: two lengths, the header and one block.
const MESSAGE_BYTES: usize = 8 + 6 + 4096;

/// Returns the wire bytes of `count` encrypted messages.
fn encrypted_wire_bytes(count: usize) -> Vec<u8> {
    let (sender, receiver) = std::sync::mpsc::channel();
    run(async move |listener| {
        let (client, server) = streams(listener).await;
        let client = TcpLink::encrypted(client, session(Role::Client)).expect("derive keys");
        let mut block = ReactorWorld.spare_buffer(1);
        block.fill(b's');
        let block = block.freeze();
        for _ in 0..count {
            client.send(b"secret", Some(block.clone())).await.expect("send message");
            ashlar_reactor::sync::yield_now().await;
        }
        let mut seen = Vec::new();
        while seen.len() < HEADER_BYTES + count * MESSAGE_BYTES + TRAILER_BYTES {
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
        let stream = listener.accept().await.expect("accept");
        let link = TcpLink::encrypted(stream, session(Role::Server)).expect("derive keys");
        let mut header = Vec::new();
        let first = link.receive(&mut header).await.map(|_| header).map_err(|error| error.to_string());
        // A replayed message must be rejected.
        assert!(link.receive(&mut Vec::new()).await.is_err());
        sender.send(first).expect("send result");
    });
    receiver.recv().expect("receive result")
}

#[test]
fn encryption_hides_content_and_detects_tampering() {
    let sent = encrypted_wire_bytes(1);
    assert!(!sent.windows(6).any(|window| window == b"secret" || window == b"ssssss"));
    assert_eq!(decrypt_header([&sent[..], &sent].concat()), Ok(b"secret".to_vec()));
    let stripped =
        [&[23, 3, 3, 0, 31], &sent[HEADER_BYTES..][..14], &sent[HEADER_BYTES + MESSAGE_BYTES..]].concat();
    let mut flipped = sent;
    flipped[2000] ^= 1;
    for forged in [stripped, flipped] {
        assert!(decrypt_header(forged).is_err_and(|error| error.contains("authentication failed")));
    }
}

#[test]
fn tls_stream_delivers_a_gather_list_whatever_the_size_of_the_receives() {
    for (limit, len) in [(3, 20_000), (5000, 200_000), (usize::MAX, 3 << 20)] {
        run(async move |listener| {
            let (client, server) = streams(listener).await;
            let client = MaybeTlsStream::encrypted(client, session(Role::Client)).expect("derive keys");
            let server = MaybeTlsStream::encrypted(server, session(Role::Server)).expect("derive keys");
            let mut payload = IoBuf::heap(len);
            for (index, byte) in payload.iter_mut().enumerate() {
                *byte = (index % 251) as u8;
            }
            let expected = [b"head", &payload[..], &[0; 100]].concat();
            let mut gather = Box::<Gather>::default();
            gather.header(4).expect("append to gather").copy_from_slice(b"head");
            gather.buffer(payload, 0..len).expect("append to gather");
            assert!(gather.zeroes(100));
            ashlar_reactor::spawn(async move {
                while !gather.is_empty() {
                    let result;
                    (result, gather) = client.send(gather).await;
                    result.expect("send");
                }
                client.shut_down_write();
            });
            let mut received = Vec::new();
            while let Some(bytes) = server.receive_at_most(limit).await.expect("receive") {
                received.extend_from_slice(&bytes);
            }
            assert!(received == expected, "received {} of {} bytes", received.len(), expected.len());
        });
    }
}

#[test]
fn dial_error_includes_address() {
    let unused_address =
        TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr()).expect("a free port");
    run(async move |_| {
        let dial = TcpDialer { address: unused_address, options: StreamOptions::default() };
        let error = dial.dial().await.expect_err("connection should be refused");
        assert!(error.to_string().contains(&unused_address.to_string()), "{error}");
    });
}
